//! Draining a member: other members stop opening connections to it.

use std::collections::BTreeMap;

use gossip::id::{HostId, MemberId, NetworkId};
use serde::{Deserialize, Serialize};

use crate::agent::{
    AgentState, Confirmations, Handle, HostRequest, ask_network, confirm_change, lost_at_restart,
};
use crate::error::Error;
use crate::host::model::{Entry, ItemId};

/// Respond as soon as your kernel follows this state of my member.
#[derive(Serialize, Deserialize)]
pub(super) struct ConfirmDrain {
    network: NetworkId,
    member: MemberId,
    drained: bool,
}

impl HostRequest for ConfirmDrain {
    const NAME: &'static [&'static str] = &["confirm-drain"];
    type Response = Result<(), String>;
}

/// Drains members, or undoes that. Returns the responses of their networks' live hosts.
pub(crate) async fn drain(
    handle: &Handle,
    entries: Vec<Entry>,
    drained: bool,
) -> Result<Confirmations, Error> {
    let mut confirmations = BTreeMap::new();
    for Entry { network, member, .. } in entries {
        let id = member.clone();
        handle
            .change(move |local| _ = local.journal_mut().change(&id, |e| e.discovery.drained = drained))
            .await?;
        handle.wait_for_disk(ItemId::Member(member.clone())).await.map_err(lost_at_restart)?;
        for (host, response) in ask_network(handle, network, &ConfirmDrain { network, member, drained }).await
        {
            if confirmations.get(&host).is_none_or(Result::is_ok) {
                confirmations.insert(host, response);
            }
        }
    }
    // Dead hosts send nothing, and must not fail every deploy.
    let view = handle.snapshot().view;
    confirmations.retain(|host, _| view.hosts.get(host).is_some_and(|host| host.liveness.is_up()));
    Ok(confirmations)
}

pub(super) async fn answer(handle: Handle, from: HostId, asked: ConfirmDrain) -> Option<Result<(), String>> {
    let key = (asked.network, asked.member);
    let has_arrived = |state: &AgentState| {
        let record = state.view.hosts.get(&from).and_then(|host| host.records.members.get(&key));
        record.is_some_and(|record| record.discovery.drained == asked.drained)
    };
    Some(confirm_change(&handle, &from, asked.network, has_arrived).await)
}
