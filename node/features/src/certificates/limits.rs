//! Limited hosts, for their issuer: when one may be invited, what becomes of its former key, and what can go wrong.

use gossip::Ability;
use gossip::id::{HostId, IdOrName, NetworkId, Region};
use gossip::view::RecordSource;
use gossip::{Limit, View, unix_s};
use node_agent::{AgentState, Handle};
use node_state::error::Error;
use node_state::finding::{Finding, Impact};
use node_state::host::HostState;

use super::names::HostNames;
use super::{Certificates, statements};

/// How long a replaced key stays valid at most, in seconds. Revoking it before its host is back with the new key would end the
/// connections of that host's containers.
const HANDOVER_S: i64 = 30;

/// The limit to these networks.
pub fn of(networks: &[IdOrName<NetworkId>], region: &Region) -> Result<Limit, Error> {
    let ids = Vec::from_iter(networks.iter().map(|network| network.id(region)));
    Limit::try_from(ids).map_err(|error| Error::invalid(error.to_string()).hint("name fewer networks"))
}

/// The error for a limit to a network that does not exist.
pub fn unknown_network(network: &IdOrName<NetworkId>) -> Error {
    Error::not_found(format!("network {network} not found")).hint(format!(
        "create it first with `warren network create {network}`; `warren networks` lists all networks"
    ))
}

fn older_hosts(view: &View) -> Option<String> {
    let older = Vec::from_iter(
        view.remaining_hosts().filter(|(_, host)| !host.supports(Ability::Limits)).map(|(id, _)| id.as_str()),
    );
    (!older.is_empty()).then(|| older.join(", "))
}

/// Fails unless all hosts can take a limited one.
pub fn check_region(view: &View) -> Result<(), Error> {
    older_hosts(view).map_or(Ok(()), |hosts| {
        Err(Error::conflict(format!(
            "limited hosts need warren 0.5.0 on all hosts, but these run an older one: {hosts}"
        ))
        .hint("upgrade each with `warren hosts add USER@HOST`, or remove a dead one with `warren hosts rm`"))
    })
}

/// Revokes the keys that hosts have replaced to get another limit.
pub(super) async fn revoke_replaced(certificates: &Certificates, handle: &Handle) -> Result<(), Error> {
    for (key, (host, since)) in handle.snapshot().journal.host.invitations.replaced.clone() {
        let (identity, name, trust) =
            (certificates.identity.clone(), host.clone(), &certificates.identity.trust);
        let published =
            move |local: &mut HostState| HostNames { local, identity: &identity }.published_key(&name);
        if handle.change(published).await? == Some(key) && (since..since + HANDOVER_S).contains(&unix_s()) {
            continue;
        }
        if let Ok(Some(authority)) = certificates.authority()
            && let Ok(revocation) = statements::revoke(&trust.current(), &authority, &host, key, unix_s())
            && let Err(error) = trust.merge(&revocation)
        {
            tracing::debug!(%host, "cannot revoke a replaced key: {error}");
        }
        if trust.current().revoked().contains_key(&key) && trust.save().is_ok() {
            handle.change(move |local| local.invitations_mut().replaced.remove(&key)).await?;
        }
    }
    Ok(())
}

pub(super) fn findings(state: &AgentState, now: i64) -> Vec<Finding> {
    let limited = || state.gossiped.remaining_hosts().filter(|(_, host)| host.is_limited());
    let exceeding =
        limited().filter(|(_, host)| !host.records.is_sealed() && host.source != RecordSource::Disk);
    let mut findings = Vec::from_iter(exceeding.map(|(host, _)| {
        let what =
            format!("the limited host {host} publishes records that it may not, which this agent ignores");
        let command = format!("warren region revoke {host}");
        let fix = format!("Its agent may have been changed: expel it with `{command}`");
        let finding = Finding::problem("limit-exceeded", Impact::Security, host, what, fix);
        match state.issuer() {
            Some(issuer) => {
                finding.repaired_by(issuer, command).only_if(format!("you no longer trust {host}"))
            }
            None => finding,
        }
    }));
    findings.extend(limited().next().and_then(|_| older_hosts(&state.gossiped)).map(|hosts| {
        let what = format!("these hosts run warren before 0.5.0, so they and the limited hosts cannot reach each other: {hosts}");
        Finding::problem("limits-unknown", Impact::Trust, hosts, what, "Upgrade each with `warren hosts add USER@HOST`")
    }));
    let is_overdue = |(_, since): &&(HostId, i64)| now > since + 2 * HANDOVER_S;
    findings.extend(state.journal.host.invitations.replaced.values().filter(is_overdue).map(|(host, _)| {
        let what = format!("{host} has a new limit, but this host cannot revoke its former key");
        let fix = "Copy ca.key to this host's state directory, and check that the disk has space";
        Finding::problem("key-unrevoked", Impact::Security, host, what, fix)
    }));
    findings
}
