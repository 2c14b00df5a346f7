//! What is wrong with certificates, issuers and versions.

use std::collections::BTreeSet;

use gossip::View;
use gossip::id::HostId;
use gossip::liveness::Liveness;
use gossip::trust::Trust;
use gossip::view::FIRST_RELEASE;
use netplumb::netlink::has_carrier;
use node_agent::AgentState;
use node_state::config::Config;
use node_state::finding::{Finding, Impact};
use node_state::text::{count, duration, shell_word, some_names};

use super::holders::{awaiting_renewal, host_certificates};
use super::{Certificates, KEY_IN_BACKUP, REUSED_CA_KEY, expiry};

/// The advice for a region whose CA is lost for good.
const NEW_CA: &str = "With neither a backup nor that key, create a new CA with `warren region new-ca FILE` on one host, \
                      and run `warren region adopt FILE` on each";
/// How long before the end of an issuer's own certificate all hosts warn, in seconds.
const ISSUER_WARNING_S: i64 = 365 * 86_400;

/// `name_refused` is the reason for which another host has just refused this host's name.
pub(super) fn all(
    certificates: &Certificates,
    state: &AgentState,
    name_refused: Option<String>,
    now: i64,
) -> Vec<Finding> {
    let view = &state.view;
    let identity = &certificates.identity;
    // The finding about the clock is the cause of whatever the dates would show.
    let trusts_clock = !state.clock.is_doubted();
    let mut findings = Vec::from_iter(no_issuer(certificates, state, now));
    findings.extend(second_region(&certificates.config, view));

    // A host that lacks the new CA cannot be readmitted.
    let blames_expiry = trusts_clock && !identity.trust.current().is_replacing_ca();
    let expired =
        if blames_expiry { expiry::expired_hosts(certificates, state, now) } else { BTreeSet::new() };
    let outdated = outdated_hosts(view);
    let names_all = view
        .remaining_hosts()
        .all(|(id, _)| *id == identity.host || expired.contains(id) || outdated.contains(&id.as_str()));
    let of_others = |finding: Finding| if names_all { finding.explains_silence() } else { finding };

    let mut own = state
        .host
        .certificate
        .clone()
        .filter(|_| trusts_clock || certificates.validity_problem(now).is_none());
    if let Some(expiry) = expiry::own(certificates, state, now).filter(|_| trusts_clock) {
        own = Some(expiry);
    } else if let Some(why) = name_refused {
        let what = format!("the region refuses this host: {why}");
        let fix = "Run `warren down`, and join again with another --host";
        findings.push(
            Finding::problem("host-refused", Impact::Trust, &identity.host, what, fix).explains_silence(),
        );
    } else if !expired.is_empty() {
        findings.push(of_others(expiry::of_others(state, &expired)));
    }
    if !outdated.is_empty() {
        let hosts = outdated.join(", ");
        let what = format!(
            "these hosts last ran warren {FIRST_RELEASE}, which cannot talk to this version: {hosts}. Their \
             containers cannot reach those here"
        );
        findings.push(of_others(Finding::problem(
            "hosts-outdated",
            Impact::Trust,
            hosts,
            what,
            "Upgrade them now",
        )));
    }
    findings.extend(own);
    if blames_expiry {
        findings.extend(expiry::absent_hosts(state, &expired, now));
        findings.extend(expiring_issuers(&identity.trust.current(), state, now));
    }
    findings.extend(super::limits::findings(state, now));
    findings.extend(authorities(certificates, state));
    findings
}

fn outdated_hosts(view: &View) -> Vec<&str> {
    view.remaining_hosts().filter(|(_, host)| host.is_outdated()).map(|(host, _)| host.as_str()).collect()
}

/// Reports a region that has lost its last issuer.
fn no_issuer(certificates: &Certificates, state: &AgentState, now: i64) -> Option<Finding> {
    let expires = certificates.identity.certificate().validity.to;
    let is_lost = state.journal.host.invitations.renewable_until == Some(expires)
        && (state.view.complete || !state.view.removed_hosts.is_empty())
        && !state.host.issues
        // A revoked host sees no others.
        && certificates.identity.revocation().is_none()
        && state.view.issuers().next().is_none();
    if !is_lost {
        return None;
    }

    // A host that hears nobody knows nothing about the issuers.
    let state_dir = certificates.config.state_dir.display();
    let absent = state.journal.region.absent.iter().find(|(_, host)| host.issues).map(|(id, _)| id);
    let silent = state.issuer().or(absent);
    if state.view.hosts_up().count() == 1 && (silent.is_some() || state.view.remaining_hosts().count() > 1) {
        let what = format!("the issuer {} has not been heard for long, nor has any other host", silent?);
        let fix = "check this host's network, and start that issuer if it is off";
        return Some(Finding::warning("issuer-dead", silent?, what, fix).follows_from_silence());
    }

    let outlook = match certificates.config.tls.strict_expiry {
        true => format!(
            "With `tls.strict_expiry`, the region stops working when its certificates expire (this host's in {})",
            duration((expires - now).max(0).unsigned_abs())
        ),
        false => "The hosts that know each other go on".to_owned(),
    };
    let what = format!("no host can issue certificates: no host can join, and no rule can change. {outlook}");
    let fix = match silent {
        Some(issuer) => format!(
            "Start {issuer}, or check the way to it. If it is gone for good, run `warren up --restore FILE` with its backup on a \
             new machine. If you have only ca.key, copy that to {state_dir} on a host without a limit, and run \
             `warren hosts add --replace {issuer} USER@HOST` there. {NEW_CA}"
        ),
        None => format!(
            "Copy the backup of ca.key to {state_dir} on a host without a limit; {KEY_IN_BACKUP}. {NEW_CA}"
        ),
    };
    Some(Finding::problem("issuer-missing", Impact::Trust, &state.here.region, what, fix))
}

/// Changes of the region's authorities that an operator has to complete, and a lack of issuers.
fn authorities(certificates: &Certificates, state: &AgentState) -> Vec<Finding> {
    let identity = &certificates.identity;
    let trust = identity.trust.current();
    let ca_host = ca_host(state, &trust);
    let waiting =
        || count(awaiting_renewal(state, &trust, &host_certificates(identity, state)).len(), "host");
    if trust.is_replacing_ca() {
        let hosts = awaiting_renewal(state, &trust, &host_certificates(identity, state));
        if !hosts.is_empty() {
            let names = some_names(&hosts);
            let what = format!("the region has a new CA, and these hosts cannot connect without it: {names}");
            let fix = "Run `warren region adopt FILE` on each, with the file from `warren region new-ca`. Remove those that \
                       are gone with `warren hosts rm`";
            let finding = Finding::problem("ca-unadopted", Impact::Trust, names, what, fix);
            let is_first = state.view.seeds_unreachable;
            return vec![if is_first {
                finding.explains_silence()
            } else {
                finding.explains_silence_of(hosts)
            }];
        }
    }
    if trust.authorities().is_rotating() {
        let what = format!("a CA rotation is in progress, with {} still to renew", waiting());
        let command = "warren region rotate";
        let finding =
            Finding::warning("ca-rotating", &identity.region, what, format!("complete it with `{command}`"));
        return vec![on_ca_host(finding, ca_host, command)];
    }
    let retiring = trust.issuers().iter().filter(|issuer| trust.authorities().retiring.contains(&issuer.key));
    let removals = retiring.filter_map(|issuer| issuer.host.as_ref()).map(|host| {
        let what = format!("the removal of issuer {host} is in progress, with {} still to renew", waiting());
        let command = format!("warren region issuer rm {host}");
        let finding =
            Finding::warning("issuer-retiring", host, what, format!("complete it with `{command}`"));
        on_ca_host(finding, ca_host, &command)
    });
    removals.chain(few_issuers(&state.view, &certificates.config, ca_host)).collect()
}

/// Nothing renews the certificate that makes a host an issuer, and all that it has issued end with it.
fn expiring_issuers(trust: &Trust, state: &AgentState, now: i64) -> Option<Finding> {
    let lasting = trust.without_retiring();
    let issuers = lasting.issuers().iter().filter(|issuer| lasting.is_authority(&issuer.key));
    let first = issuers.min_by_key(|issuer| issuer.validity.to)?;
    let left_s = Some(first.validity.to - now).filter(|left_s| *left_s < ISSUER_WARNING_S)?;

    let host = first.host.as_ref()?;
    let what = format!(
        "the right of {host} to issue certificates ends in {}, and those that it has issued end with it",
        duration(left_s.max(0).unsigned_abs())
    );
    let command = "warren region rotate";
    let finding = Finding::warning("issuer-expiring", host, what, format!("renew it with `{command}`"));
    Some(on_ca_host(finding, ca_host(state, trust), command))
}

/// A host with the CA's key: it issues certificates without being listed as an issuer.
fn ca_host<'s>(state: &'s AgentState, trust: &Trust) -> Option<&'s HostId> {
    let mut issuers = state.view.issuers().map(|(host, _)| host);
    issuers.find(|host| trust.issuers().iter().all(|listed| listed.host.as_ref() != Some(host)))
}

/// Completes a finding whose fix ends with a command that needs the CA's key.
fn on_ca_host(mut finding: Finding, ca_host: Option<&HostId>, command: &str) -> Finding {
    finding.fix += &format!(" on {}", ca_host.map_or("the host with ca.key", HostId::as_str));
    match ca_host {
        Some(host) => finding.with_semicolon().repaired_by(host, command),
        None => finding.with_semicolon(),
    }
}

/// Warns if one failure would leave the region without an issuer.
fn few_issuers(view: &View, config: &Config, ca_host: Option<&HostId>) -> Option<Finding> {
    let here = &config.host;
    let [(only, issuer)] = view.issuers().collect::<Vec<_>>()[..] else { return None };
    let others = view
        .remaining_hosts()
        .filter(|(_, of)| !of.is_limited() && !of.records.host.ephemeral)
        .map(|(host, _)| host)
        .filter(|host| *host != only);
    let second = others.max_by_key(|host| (*host == here, view.hosts[*host].liveness == Liveness::Alive))?;
    let what = format!("only {only} can issue and renew certificates");
    // To an isolated host, all others look dead.
    if issuer.liveness == Liveness::Dead && !view.isolated {
        // One of two hosts does not count as isolated, even if its own cable is out.
        if !has_carrier(config.underlay.address) {
            let what = what + ", and this host is not connected";
            let fix = "check this host's network and its cable";
            return Some(Finding::warning("issuer-dead", only, what, fix).follows_from_silence());
        }

        let fix = format!(
            "start it, or check the way to it; only if it is gone for good, run `warren up --restore FILE` with its \
             backup on a new machine, or else copy its ca.key to another host's state directory, and run \
             `warren hosts add --replace {only} USER@HOST` there. {NEW_CA}"
        );
        return Some(
            Finding::warning("issuer-dead", only, what + ", and it is dead", fix).follows_from_silence(),
        );
    }

    let command = format!("warren region issuer add {second}");
    let finding =
        Finding::warning("issuer-single", only, what, format!("add a second issuer by running `{command}`"));
    Some(on_ca_host(finding, ca_host, &command).only_if(format!("you trust {second} to admit other hosts")))
}

/// A CA's key says neither what its region is called nor where its hosts are.
fn second_region(config: &Config, view: &View) -> Option<Finding> {
    let marker = config.state_dir.join(REUSED_CA_KEY);
    if view.hosts.len() > 1 || !marker.exists() {
        return None;
    }

    let Config { host, region, .. } = config;
    let command = format!("rm {}", shell_word(&marker.to_string_lossy()));
    let what = format!(
        "{region} is a new, empty region, although ca.key comes from an earlier one: that key alone restores nothing"
    );
    let fix = format!(
        "To return, copy ca.key to /var/lib/warren on a host of that region, and run `warren hosts add --replace {host} root@{}` \
         there, with the lost host's name if that was not {host}. With a file from `warren backup`, run `warren down` and `warren up --restore FILE` here instead. If you want \
         the new region, run `{command}`",
        config.underlay.address
    );
    Some(
        Finding::warning("region-new", region, what, fix)
            .repaired_by(host, command)
            .only_if("you want the new region"),
    )
}
