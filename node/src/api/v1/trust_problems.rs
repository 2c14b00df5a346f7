//! Problems with certificates, issuers and versions. They make hosts look dead or firewalled, so they are named first.

use gossip::View;
use gossip::id::HostId;
use gossip::liveness::Liveness;
use gossip::trust::certificate::HostCertificate;
use gossip::view::FIRST_RELEASE;

use crate::agent::AgentState;
use crate::api::ApiState;
use crate::text::duration;

/// These problems, and whether they explain why no other host responds.
pub(crate) fn all(api: &ApiState, state: &AgentState, now: i64) -> (Vec<String>, bool) {
    let (view, refused) = (&state.view, refused_here(api, state, now));
    let (expired, outdated) = (expired_hosts(view, now), outdated_hosts(view));
    let named = expired.len() + outdated.len();
    let explains_all = refused.is_some() || (named > 0 && named + 1 == view.remaining_hosts().count());
    let versions = (!outdated.is_empty()).then(|| {
        format!(
            "these hosts last ran warren {FIRST_RELEASE}, which cannot talk to this version: {}. Their containers \
             cannot reach those here. Upgrade them now",
            outdated.join(", ")
        )
    });
    let problems = [no_issuer(api, state, now), refused.or_else(|| expiry(view, &expired)), versions];
    (problems.into_iter().flatten().collect(), explains_all)
}

fn outdated_hosts(view: &View) -> Vec<&str> {
    view.remaining_hosts().filter(|(_, host)| host.is_outdated()).map(|(host, _)| host.as_str()).collect()
}

/// Why other hosts refuse this one.
fn refused_here(api: &ApiState, state: &AgentState, now: i64) -> Option<String> {
    let expired = state.host.certificate.clone().filter(|_| api.identity.certificate().validity.to < now);
    expired.or_else(|| {
        let why = api.metrics.name_refused()?;
        Some(format!(
            "the region refuses this host: {why}. Run `warren down`, and join again with another --host"
        ))
    })
}

/// The hosts that do not respond, and whose last certificate has expired.
fn expired_hosts(view: &View, now: i64) -> Vec<&HostId> {
    let silent = view.remaining_hosts().filter(|(_, host)| host.liveness != Liveness::Alive);
    let expired = silent.filter(|(_, host)| {
        let certificate = host.certificate().and_then(|of| HostCertificate::read(&of).ok());
        certificate.is_some_and(|certificate| certificate.validity.to < now)
    });
    expired.map(|(host, _)| host).collect()
}

/// The problem to report for [`expired_hosts`].
fn expiry(view: &View, hosts: &[&HostId]) -> Option<String> {
    let names: Vec<&str> = hosts.iter().map(|host| host.as_str()).collect();
    let issuer = view.issuers().find(|(_, host)| host.liveness == Liveness::Alive);
    let issuer = issuer.map_or("an issuer", |(host, _)| host.as_str());
    (!hosts.is_empty()).then(|| {
        format!(
            "the certificates of these hosts have expired, so they cannot connect: {}. Run `warren invite --uses {}` on \
             {issuer}, and the command that it prints on each of them",
            names.join(", "),
            names.len()
        )
    })
}

/// Reports a region that has lost its last issuer.
fn no_issuer(api: &ApiState, state: &AgentState, now: i64) -> Option<String> {
    let expires = api.identity.certificate().validity.to;
    let is_lost = state.journal.host.invitations.renewable_until == Some(expires)
        && (state.view.complete || !state.view.removed_hosts.is_empty())
        && !state.host.issues
        && state.view.issuers().next().is_none();
    is_lost.then(|| {
        format!(
            "no host can issue certificates: no host can join, and the region stops working when its certificates expire \
             (this host's in {}). Copy the backup of ca.key to {} on any host. Without one, start a new region: run `warren \
             down --yes` on every host, `warren up` on one and the printed command on the next, and restart the containers",
            duration((expires - now).max(0).unsigned_abs()),
            api.config.state_dir.display()
        )
    })
}

/// Warns if one failure would leave the region without an issuer.
pub(crate) fn few_issuers(view: &View, here: &HostId) -> Option<String> {
    let [(only, issuer)] = view.issuers().collect::<Vec<_>>()[..] else { return None };
    let others = view.remaining_hosts().map(|(host, _)| host).filter(|host| *host != only);
    let second = others.max_by_key(|host| (*host == here, view.hosts[*host].liveness == Liveness::Alive))?;
    Some(match issuer.liveness {
        Liveness::Dead => format!(
            "only {only} can issue and renew certificates, and it is dead: start it, or copy the backup of ca.key to \
             another host's state directory"
        ),
        _ => format!(
            "only {only} can issue and renew certificates; add a second issuer by running `warren region issuer add \
             {second}` on the host with ca.key"
        ),
    })
}
