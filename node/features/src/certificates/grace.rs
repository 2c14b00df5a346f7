//! Notices that the region has no issuer, and lets the hosts that know each other go on with expired certificates.

use std::collections::BTreeMap;
use std::path::Path;

use gossip::id::HostId;
use gossip::trust::certificate::Validity;
use gossip::{Identity, KnownHost, unix_s};
use node_agent::store::{known_hosts, stored_item};
use node_agent::{Handle, TICK, interval};
use node_state::config::Config;
use node_state::error::Error;
use node_state::host::model::{AbsentHost, GracePeriod, Invitations, IssuerContact, ItemFile};
use node_state::host::{ClockStanding, HostState};
use node_state::text::duration;
use rand::seq::IndexedRandom as _;

use super::clocks::{ReadClock, accepted_time_s};
use super::{Certificates, ISSUE_TIMEOUT, load, load_valid};

/// How far a stored time may lag, in seconds. This spares the disk.
const STEP_S: u64 = 3600;
/// The advice for a host that knows no issuer.
pub(super) const RESTORE_ISSUER: &str =
    "give the region an issuer again, as \"The last issuer is lost\" in the manual says";

/// As [`load_valid`], but also accepts an expired certificate with which the agent has gone on in its region.
///
/// # Errors
/// Other hosts would reject the certificate.
pub fn load_accepted(config: &Config) -> Result<Identity, Error> {
    if config.tls.strict_expiry {
        return load_valid(config);
    }

    let identity = load(config)?;
    let own = identity.certificate().validity;
    let contact: IssuerContact = stored_item(&config.state_dir, ItemFile::ISSUER_CONTACT);
    if let Some(period) = contact.period(own).filter(|period| period.confirmed_s.is_some()) {
        identity.trust.set_grace(Some(period.terms()));
        return Ok(identity);
    }

    // An agent before 0.10.0 stores no contact, and it takes `warren up` to upgrade it.
    if contact == IssuerContact::default() && has_seen_issuers_go(&config.state_dir, own) {
        return Ok(identity);
    }
    load_valid(config)
}

/// Whether the region has had an issuer for this certificate, and the stored view has other hosts, but no live issuer.
fn has_seen_issuers_go(state_dir: &Path, own: Validity) -> bool {
    let invitations: Invitations = stored_item(state_dir, ItemFile::INVITATIONS);
    let known = known_hosts(state_dir).unwrap_or_default();
    let absent: BTreeMap<HostId, AbsentHost> = stored_item(state_dir, ItemFile::ABSENT);

    let mut live = known.iter().filter(|host| host.down_ms.is_none()).filter_map(KnownHost::host_record);
    let knows_hosts = !known.is_empty() || !absent.is_empty();
    invitations.renewable_until == Some(own.to) && knows_hosts && !live.any(|record| record.issues)
}

/// What is wrong with a host that goes on with this certificate, if it has expired.
pub fn problem(validity: &Validity, now: i64) -> Option<Error> {
    let span = duration(now.abs_diff(validity.to));
    let message = format!(
        "the certificate expired {span} ago: only hosts that hear no issuer still accept this host. \
         Without one, no host can join, and no rule can change"
    );
    (validity.to < now).then(|| Error::failed(message).hint(RESTORE_ISSUER))
}

/// Keeps the journal and the transport up to date.
pub(super) async fn keep(certificates: Certificates, handle: Handle) -> Result<(), Error> {
    let mut tick = interval(TICK);
    loop {
        tick.tick().await;
        let certificates = certificates.clone();
        handle.change(move |local| update(local, &certificates)).await?;
    }
}

/// Notes when an issuer last answered. The view is no proof of that: a dead host looks alive to an agent that has just
/// started.
pub(super) async fn listen_for_issuers(certificates: Certificates, handle: Handle) -> Result<(), Error> {
    let mut tick = interval(TICK);
    loop {
        tick.tick().await;
        let now = unix_s();
        let heard_s = handle.state.borrow().journal.host.issuer_contact.heard_s;
        let is_recent = heard_s.is_some_and(|heard_s| now.abs_diff(heard_s) < STEP_S);
        // An issuer that does not renew this host's certificate must not end the grace that the host depends on.
        if is_recent || certificates.identity.certificate().validity.is_overdue(now) {
            continue;
        }

        let issues = handle.state.borrow().host.issues;
        let issuers = handle.change(|local| local.live_issuers()).await?;
        let issuer = issuers.choose(&mut rand::rng()).cloned();
        if issues || answers(&handle, issuer).await {
            handle.change(move |local| local.issuer_contact_mut().heard_s = Some(now)).await?;
        }
    }
}

async fn answers(handle: &Handle, issuer: Option<HostId>) -> bool {
    match issuer {
        Some(issuer) => handle.ask(&issuer, &ReadClock, ISSUE_TIMEOUT).await.is_ok(),
        None => false,
    }
}

/// Begins, continues or ends the period of grace.
pub(crate) fn update(local: &mut HostState, certificates: &Certificates) {
    let own = certificates.identity.certificate().validity;
    let period = next_period(local, own, unix_s());

    let before = local.journal.host.issuer_contact.grace.clone();
    let is_ending = before.is_some() && period.is_none();
    // A copied key renews the certificate before the facts show that key. Only then can the others be readmitted.
    if is_ending && !local.facts.issues && certificates.can_issue() {
        return;
    }

    if before != period {
        match (&before, &period) {
            (None, Some(period)) => tracing::info!(period.since_s, "no issuer has been heard for long"),
            (Some(before), None) => end(local, before),
            _ => {}
        }
        local.issuer_contact_mut().grace.clone_from(&period);
    }

    let applied = period.filter(|_| !certificates.config.tls.strict_expiry);
    certificates.identity.trust.set_grace(applied.as_ref().map(GracePeriod::terms));
}

fn next_period(local: &HostState, own: Validity, now: i64) -> Option<GracePeriod> {
    let items = &local.journal.host;
    let view = local.gossiped();
    let before = items.issuer_contact.period(own);

    // A host that returns has not asked the issuers yet. With a valid certificate, it could let expired hosts into the region.
    let has_issuer = view.issuers().any(|(_, issuer)| issuer.liveness.is_up());
    if local.facts.issues || (before.is_none() && has_issuer && now <= own.to) {
        return None;
    }

    let confirmed_s = confirmed_time(local, own, before.and_then(|period| period.confirmed_s));
    // Beside an issuer, a clock that is ahead begins no grace. One that is behind ends none.
    let knows_issuer = view.issuers().next().is_some();
    let earliest_s = match local.clock {
        ClockStanding::Doubted { others_ahead_s } if knows_issuer => {
            now.saturating_add(others_ahead_s.min(0))
        }
        _ => now,
    };
    let time_s = earliest_s.max(confirmed_s.unwrap_or(earliest_s));

    let was_renewable = items.invitations.renewable_until == Some(own.to);
    let since_s = items.issuer_contact.lost_since(own, was_renewable, time_s)?;
    let hosts = before.map(|period| period.hosts.clone()).unwrap_or_default();
    let mut period = GracePeriod { own_expires: own.to, since_s, confirmed_s, hosts };
    period.follow(view, &local.journal.region.absent, &local.journal.region.removals.hosts);
    Some(period)
}

/// The next value of [`GracePeriod::confirmed_s`]. Two clocks that were never set agree too, but are before `own`.
fn confirmed_time(local: &HostState, own: Validity, stored_s: Option<i64>) -> Option<i64> {
    let view = local.gossiped();
    let is_in_region = view.complete && !view.seeds_unreachable && !view.isolated;
    let accepted_s = accepted_time_s(local).filter(|now| is_in_region && *now >= own.from);
    accepted_s.filter(|now| stored_s.is_none_or(|stored_s| now.abs_diff(stored_s) >= STEP_S)).or(stored_s)
}

/// A host that becomes an issuer readmits the hosts that it is connected to. It would otherwise cut them off.
fn end(local: &mut HostState, period: &GracePeriod) {
    tracing::info!("the region has an issuer again, or this host a new certificate");
    if !local.facts.issues {
        return;
    }

    for (id, host) in &period.hosts {
        if local.gossiped().hosts.get(id).is_some_and(|host| host.liveness.is_up()) {
            tracing::debug!(host = %id, "readmitting a host that has gone on without an issuer");
            local.invitations_mut().readmit(host.key, unix_s());
        }
    }
}
