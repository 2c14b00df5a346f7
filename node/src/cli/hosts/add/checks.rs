//! The checks of `warren hosts add` before it changes the machine.

use std::collections::BTreeSet;

use gossip::Limit;
use gossip::id::{HostId, IdOrName};
use gossip::record::MemberState;
use gossip::trust::certificate::CertificateHash;
use node_agent::store::remember_limit;
use node_api::client::Client;
use node_api::{MemberRow, NetworkDetail, RegionDetail};
use node_features::certificates::limits;
use node_state::error::{Error, ErrorKind};
use node_state::text::count;

use super::AddArgs;
use crate::cli::output;
use crate::setup::inspection::Inspection;

/// What the machine is to this region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MachineRole {
    Stranger,
    /// It has been a host, but needs a new certificate.
    FormerHost,
    Host,
}

/// The limit that the machine is to have. None keeps the one that it has.
pub(super) fn asked_limit(
    client: &Client,
    args: &AddArgs,
    region: &RegionDetail,
) -> Result<Option<Limit>, Error> {
    let limit = limits::of(&args.limit.networks, region.trust()?.region())?;

    for network in &args.limit.networks {
        match client.get::<NetworkDetail>(&format!("/v1/networks/{network}")) {
            Ok(_) => {}
            Err(error) if error.kind == ErrorKind::NotFound => return Err(limits::unknown_network(network)),
            Err(error) => return Err(error),
        }
    }
    Ok((limit.is_set() || args.limit.all_networks).then_some(limit))
}

/// Fails if the machine, which the user calls `name`, may not join.
pub(super) fn role(
    name: &str,
    machine: &Inspection,
    region: &RegionDetail,
    limit: Option<&Limit>,
) -> Result<MachineRole, Error> {
    let trust = region.trust()?;
    let is_ours = trust.authorities().cas.iter().any(|ca| machine.cas.contains(&CertificateHash::of(ca)));

    if let Some(other) = machine.region.as_ref().filter(|_| !is_ours && machine.is_in_use) {
        return Err(Error::conflict(format!("{name} belongs to another region, {other}"))
            .hint("leave it with `warren down` there, and run this again"));
    }
    if machine.key.is_some_and(|key| trust.revoked().contains_key(&key)) {
        return Err(Error::conflict(format!("the region has revoked {name}"))
            .hint("if you trust that machine again, run `warren down` there, and then this command"));
    }

    let keeps_certificate = machine.limit.is_some() && (limit.is_none() || limit == machine.limit.as_ref());
    Ok(match (is_ours, keeps_certificate) {
        (false, _) => MachineRole::Stranger,
        (true, false) => MachineRole::FormerHost,
        (true, true) => MachineRole::Host,
    })
}

/// Notes whether the machine at the address `dialled` is limited. Returns whether it ever was.
pub(super) fn was_limited(
    region: &RegionDetail,
    dialled: &str,
    machine: &Inspection,
    limit: Option<&Limit>,
) -> Result<bool, Error> {
    let is_limited = limit.into_iter().chain(&machine.limit).any(Limit::is_set);
    remember_limit(&region.state_dir, dialled, is_limited)
        .map_err(|error| Error::failed(format!("cannot update {}: {error}", region.state_dir.display())))
}

/// Asks before a new limit cuts containers off. Without a terminal, the answer is no.
pub(super) fn confirm_losses(client: &Client, host: &HostId, limit: &Limit) -> Result<(), Error> {
    let mut lost = 0;
    let mut networks = BTreeSet::new();
    for member in client.get::<Vec<MemberRow>>("/v1/members")? {
        if member.host == *host && member.state != MemberState::Released && !limit.allows(member.network) {
            lost += 1;
            networks.insert(IdOrName::new(member.network, member.network_name).to_string());
        }
    }
    if lost == 0 {
        return Ok(());
    }

    let networks = Vec::from_iter(networks).join(", ");
    let what = format!("{} on {host} would be cut off from {networks}", count(lost, "container"));
    if output::ask(&what) {
        return Ok(());
    }
    Err(Error::conflict(what).hint("add --network for each network that the host keeps, or --yes to confirm"))
}
