//! What keeps a network from being removed. Pure.

use gossip::id::{HostId, IdOrName, NetworkId, ProcessType};
use gossip::record::MemberState;
use node_state::error::Error;
use node_state::host::HostState;
use node_state::text::count;

/// Fails if a forward or a guest of this host uses the network.
pub(super) fn check_unused_here(local: &HostState, written: &IdOrName<NetworkId>) -> Result<(), Error> {
    let network = written.id(&local.here.region);
    for (id, forward) in local.journal.host.forwards.iter() {
        if forward.network.id(&local.here.region) == network {
            return Err(Error::conflict(format!("{written} is used by {id} on this host"))
                .hint(format!("run `warren {} rm {id}` first", forward.command)));
        }
    }

    // A guest that is cut off has no member.
    for guest in local.journal.host.guests().filter(|guest| !guest.has_expired) {
        if guest.networks.iter().any(|joined| joined.network.id(&local.here.region) == network) {
            return Err(used_by_guest(written, &guest.name, &local.here.host));
        }
    }
    Ok(())
}

pub(super) fn check_empty(local: &HostState, written: &IdOrName<NetworkId>) -> Result<(), Error> {
    let network = written.id(&local.here.region);
    for (host, _, record) in local.view().members_in(network) {
        if record.discovery.guest && record.state != MemberState::Released {
            return Err(used_by_guest(written, &record.process_type, host));
        }
    }
    let live = local.view().members_in(network).filter(|(.., record)| record.state != MemberState::Released);
    let members = live.count();
    if members > 0 {
        return Err(Error::conflict(format!("{written} has {}", count(members, "member")))
            .hint(format!("detach them first; `warren ps --all --network {written}` lists them")));
    }
    Ok(())
}

fn used_by_guest(network: &IdOrName<NetworkId>, name: &ProcessType, host: &HostId) -> Error {
    Error::conflict(format!("{network} has the guest {name}"))
        .hint(format!("run `warren guest rm {name}` on {host} first"))
}
