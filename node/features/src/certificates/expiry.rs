//! The findings about certificates that have expired, or will while their hosts are away.

use std::collections::BTreeSet;

use gossip::id::HostId;
use gossip::liveness::Liveness;
use gossip::trust::certificate::HostCertificate;
use gossip::view::Host;
use node_agent::AgentState;
use node_state::finding::{Finding, Impact};
use node_state::text::{duration, some_names};

use super::{Certificates, grace};

/// How long before the expiry of an absent host's certificate an issuer warns, in seconds.
const WARNING_S: i64 = 30 * 86_400;
/// How many absent hosts are reported at a time.
const ABSENT_NAMED_MAX: usize = 10;

/// This host's certificate, if it has expired.
pub(super) fn own(certificates: &Certificates, state: &AgentState, now: i64) -> Option<Finding> {
    let here = &state.here.host;
    let has_expired = certificates.identity.certificate().validity.to < now;
    let problem = certificates.validity_problem(now).filter(|_| has_expired)?;

    // A host that nobody accepts cannot tell whether the region has an issuer.
    let view = &state.view;
    let is_alone =
        view.seeds_unreachable || (view.hosts_up().count() <= 1 && view.remaining_hosts().count() > 1);
    let goes_on = certificates.identity.trust.has_grace() && view.complete && !is_alone;
    let validity = certificates.identity.certificate().validity;
    let problem = grace::problem(&validity, now).filter(|_| goes_on).unwrap_or(problem);

    let command = format!("warren hosts readmit {here}");
    let issuer = state.issuer().filter(|issuer| *issuer != here);
    let fix = match issuer {
        Some(issuer) if goes_on => {
            format!("If {issuer} is running, run `{command}` there. Otherwise, {}", grace::RESTORE_ISSUER)
        }
        Some(issuer) => {
            format!("if this machine's clock is right, run `{command}` on {issuer}, or on another issuer")
        }
        None => problem.hint.unwrap_or_default().replace("HOST", here.as_str()),
    };

    let finding = Finding::problem("certificate-unusable", Impact::Trust, here, problem.message, fix);
    let finding = if goes_on { finding.explains_silence_of(issuer) } else { finding.explains_silence() };
    Some(match issuer {
        Some(issuer) => finding.repaired_by(issuer, command).only_if(format!("the clock of {here} is right")),
        None => finding,
    })
}

/// The hosts that cannot connect, because their certificates have expired. An issuer renews its own.
pub(super) fn expired_hosts(certificates: &Certificates, state: &AgentState, now: i64) -> BTreeSet<HostId> {
    let mut hosts = BTreeSet::from_iter(certificates.waiting.names());
    hosts.retain(|host| {
        let is_removed = state.journal.region.removals.hosts.get(host).is_some()
            && !state.journal.region.absent.contains_key(host);
        !is_removed && !state.view.hosts.contains_key(host)
    });

    for (id, host) in state.view.remaining_hosts() {
        if host.liveness != Liveness::Alive
            && !host.records.host.issues
            && is_refused(certificates, host, now)
        {
            hosts.insert(id.clone());
        }
    }
    hosts
}

fn is_refused(certificates: &Certificates, host: &Host, now: i64) -> bool {
    let certificate = host.certificate().and_then(|certificate| HostCertificate::read(&certificate).ok());
    certificate.is_some_and(|of| of.validity.to < now && !certificates.identity.trust.has_grace_for(&of))
}

/// The problem to report for [`expired_hosts`].
pub(super) fn of_others(state: &AgentState, hosts: &BTreeSet<HostId>) -> Finding {
    let names = some_names(hosts);
    let what = format!("the certificates of these hosts have expired, so they cannot connect: {names}");
    let command =
        format!("warren hosts readmit {}", Vec::from_iter(hosts.iter().map(HostId::as_str)).join(" "));
    let fix = match state.issuer() {
        Some(issuer) => format!("If they are still yours, run `{command}` on {issuer}"),
        None => "Give each a new one with `warren region issue --force`".to_owned(),
    };

    let finding =
        Finding::problem("certificates-expired", Impact::Trust, names, what, fix).explains_silence_of(hosts);
    match state.issuer() {
        Some(issuer) => finding.repaired_by(issuer, command).only_if("these hosts are still yours"),
        None => finding,
    }
}

/// On an issuer, the absent hosts that will be locked out soon, or are already. Leaves out those that are `reported`.
pub(super) fn absent_hosts(state: &AgentState, reported: &BTreeSet<HostId>, now: i64) -> Vec<Finding> {
    if !state.host.issues {
        return Vec::new();
    }

    let mut findings = Vec::new();
    let due = state
        .journal
        .region
        .absent
        .iter()
        .filter(|(id, host)| host.expires - now < WARNING_S && !reported.contains(*id));
    for (id, host) in due.take(ABSENT_NAMED_MAX) {
        let span = duration(host.expires.abs_diff(now));
        let what = match now <= host.expires {
            true => format!("host {id} is absent, and its certificate expires in {span}"),
            false => format!("host {id} is absent, and its certificate expired {span} ago"),
        };
        let start = match now <= host.expires || host.issues {
            true => "Start it, and it renews the certificate".to_owned(),
            false => format!("Start it, and run `warren hosts readmit {id}`"),
        };

        let command = format!("warren hosts rm {id}");
        let fix = format!("{start}. If it is gone for good, run `{command}`");
        let finding = Finding::warning("host-absent", id, what, fix).follows_from_silence();
        findings
            .push(finding.repaired_by(&state.here.host, command).only_if(format!("{id} is gone for good")));
    }
    findings
}
