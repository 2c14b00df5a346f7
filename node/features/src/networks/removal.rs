//! Removes a network through any host. Keepers that are up drop it at once, and the others when they fetch the region's
//! removals.

use std::time::Duration;

use futures::future::join_all;
use gossip::View;
use gossip::id::{HostId, IdOrName, NetworkId};
use gossip::record::MemberState;
use node_agent::{Handle, HostRequest, lost_at_restart, wait_for_change};
use node_state::error::Error;
use node_state::host::model::ItemId;
use node_state::host::projection::LocalHost;
use node_state::host::{EventKind, HostState, limit};
use node_state::text::some_names;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::records::{is_ending, is_wanted, not_found};
use super::usage::{check_empty, check_unused_here};

/// How long a removal waits for another keeper.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(1);

/// Stop keeping this network, or say why it has to stay.
#[derive(Serialize, Deserialize)]
pub(super) struct DropNetwork {
    network: NetworkId,
    /// The counter of its claim.
    counter: u64,
}

impl HostRequest for DropNetwork {
    const NAME: &'static [&'static str] = &["networks", "drop"];
    type Response = Result<(), String>;
}

pub(super) async fn remove(handle: &Handle, written: IdOrName<NetworkId>) -> Result<(), Error> {
    let network = written.id(&handle.region);
    let Some(counter) = handle.change(move |local| remove_network(local, &written)).await?? else {
        return Ok(());
    };
    handle.wait_for_disk(ItemId::Network(network)).await.map_err(lost_at_restart)?;

    let view = handle.snapshot().view;
    let request = DropNetwork { network, counter };
    let mut answers = Vec::new();
    for (id, _) in view.hosts_up().filter(|(_, host)| host.records.keeps(network)) {
        answers.push(ask_keeper(handle, id, &request));
    }
    join_all(answers).await.into_iter().collect()
}

async fn ask_keeper(handle: &Handle, keeper: &HostId, request: &DropNetwork) -> Result<(), Error> {
    let network = request.network;
    match handle.ask(keeper, request, KEEPER_TIMEOUT).await {
        Ok(Ok(())) => {
            let dropped = wait_for_change(handle, keeper, Instant::now() + KEEPER_TIMEOUT, |state| {
                state.view.hosts.get(keeper).is_none_or(|host| !host.records.keeps(network))
            });
            dropped.await;
        }
        Ok(Err(reason)) => {
            handle.change(move |local| local.announce_removals().networks.undo(network)).await?;
            let written = handle.snapshot().networks.written(network);
            handle
                .record(
                    EventKind::NetworkChanged,
                    format!("{written}: host {keeper} has refused its removal"),
                )
                .await;
            return Err(
                Error::conflict(format!("host {keeper} refuses: {reason}")).hint("run the command there")
            );
        }
        Err(error) => tracing::debug!(%keeper, %network, "a keeper will learn of the removal later: {error}"),
    }
    Ok(())
}

pub(super) async fn answer(handle: Handle, _: HostId, request: DropNetwork) -> Option<Result<(), String>> {
    let DropNetwork { network, counter } = request;
    let dropped = handle.change(move |local| {
        check_unused_here(local, &local.resources().ledger.networks.written(network))
            .map_err(|error| error.message)?;
        if local.journal.live_in(network).next().is_some() {
            return Err("the network has a new member".to_owned());
        }

        if local.journal.created_networks().get(&network).is_some_and(|record| record.counter == counter) {
            local.networks_mut().follow_removal(network);
        }
        Ok(())
    });
    dropped.await.ok()
}

/// Removes a network without members. Returns the counter of its claim, unless another host has already removed it.
fn remove_network(local: &mut HostState, written: &IdOrName<NetworkId>) -> Result<Option<u64>, Error> {
    let network = written.id(&local.here.region);
    limit::check(&local.here, local.view(), network)?;
    check_unused_here(local, written)?;
    check_empty(local, written)?;

    // A program may remove a network on each host on which it has created it.
    let was_created_here = local.networks_mut().take_removed_elsewhere(network);
    let Some(record) = local.resources().ledger.networks.get(network) else {
        return if was_created_here { Ok(None) } else { Err(not_found(written)) };
    };

    let creators = unreached_keepers(local.view(), &local.here, network);
    if !creators.is_empty() && !local.journal.has_created(network) {
        let message = format!("{written} was created on {}, not on this host", some_names(&creators));
        return Err(Error::not_found(message)
            .hint("run the command there; if that host is gone for good, first run `warren hosts rm`"));
    }

    if !creators.is_empty() {
        let what =
            format!("{written}: this host no longer keeps it, but it stays on {}", some_names(&creators));
        local.events.add(EventKind::NetworkChanged, what);
        local.networks_mut().stop_keeping(network);
        return Ok(Some(record.counter));
    }

    if !is_ending(local.view(), &local.journal, network, &record) {
        report_removal(local, network);
    }

    // The network disappears when its keepers have dropped it, and its last addresses have cooled down.
    local.announce_removals().networks.add(network, record.counter);
    local.networks_mut().remove(network);
    Ok(Some(record.counter))
}

fn report_removal(local: &mut HostState, network: NetworkId) {
    let written = local.resources().ledger.networks.written(network);
    local.events.add(EventKind::NetworkRemoved, format!("network {written} removed"));
}

/// Takes a network out of the runtimes of all hosts, unless somebody has created it or it has members.
pub fn remove_if_unused(local: &mut HostState, network: NetworkId) {
    let record = local.resources().ledger.networks.get(network);
    let has_only_settings = record.as_ref().is_some_and(|record| record.created == Some(false))
        && local.view().hosts.values().all(|host| {
            !host.records.has_created(network)
                && host.records.members_in(network).all(|(_, member)| member.state == MemberState::Released)
        });
    if is_wanted(local.view(), network) && !has_only_settings {
        return;
    }

    if record.is_some() {
        report_removal(local, network);
    }
    if has_only_settings {
        local.networks_mut().stop_keeping(network);
    }
    let claim = record.map_or(0, |record| record.counter);
    local.announce_removals().networks.add(network, claim);
}

/// Stops publishing removals of networks that are in use again.
pub(super) fn expire_removed_networks(local: &mut HostState) {
    let in_use: Vec<NetworkId> = local
        .run()
        .removed_networks(&local.journal.host)
        .filter(|network| local.view().is_in_use(*network))
        .collect();
    for network in &in_use {
        local.networks_mut().stop_publishing_removal(*network);
    }
}

/// The other keepers that would not fetch this host's removal: early releases fetch none, and nobody asks a limited host.
pub fn unreached_keepers(view: &View, here: &LocalHost, network: NetworkId) -> Vec<HostId> {
    let mut keepers = Vec::new();
    for (id, host) in view.remaining_hosts().filter(|(id, _)| **id != here.host) {
        if host.records.keeps(network) && (here.limit.is_set() || host.records.host.removals.is_none()) {
            keepers.push(id.clone());
        }
    }
    keepers
}
