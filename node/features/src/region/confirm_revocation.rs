//! Finds out on which hosts a revocation is in force.

use std::collections::BTreeMap;

use gossip::id::HostId;
use gossip::trust::key::VerifyingKey;
use gossip::view::Host;
use gossip::{Ability, Identity, Liveness};
use node_agent::{AgentState, CONFIRMATION_TIMEOUT, Confirmations, Handle, HostRequest, ask_hosts};
use node_state::error::Error;
use node_state::host::HostState;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

/// Respond as soon as the revocation of this key is on your disk, and its host's members have left your kernel.
#[derive(Serialize, Deserialize)]
pub(super) struct ConfirmRevocation(VerifyingKey);

impl HostRequest for ConfirmRevocation {
    const NAME: &'static [&'static str] = &["revocation", "confirm"];
    type Response = Result<(), String>;
}

/// What the region's hosts say about a revocation.
#[derive(Debug, Default)]
pub struct RevocationSpread {
    /// The live hosts that can confirm it, including this one.
    pub asked: Confirmations,
    /// Hosts that are down or cut off.
    pub away: Vec<HostId>,
    /// Live hosts whose version applies a revocation, but cannot confirm it.
    pub older: Vec<HostId>,
}

impl RevocationSpread {
    /// Whether no live host is missing, and the revocation would not be lost with this host.
    pub fn is_confirmed(&self) -> bool {
        let is_only_copy = self.asked.len() <= 1 && self.older.is_empty() && !self.away.is_empty();
        self.asked.values().all(Result::is_ok) && !is_only_copy
    }
}

pub(super) async fn ask(handle: &Handle, identity: &Identity, key: VerifyingKey) -> RevocationSpread {
    let request = ConfirmRevocation(key);
    // This also takes the hosts that have lost the region's trust out of the view.
    let own = confirm(handle, identity, &request).await;
    let (view, mut spread, mut live) = (handle.snapshot().view, RevocationSpread::default(), BTreeMap::new());
    for (id, host) in view.remaining_hosts().filter(|(id, host)| **id != handle.host && !has_key(host, key)) {
        if matches!(host.liveness, Liveness::Dead | Liveness::Expired) {
            spread.away.push(id.clone());
        } else if host.supports(Ability::ConfirmRevocations) {
            live.insert(id, host);
        } else {
            spread.older.push(id.clone());
        }
    }
    spread.asked = ask_hosts(handle, live, &request).await;
    spread.asked.insert(handle.host.clone(), own);
    spread
}

pub(super) async fn confirm(
    handle: &Handle,
    identity: &Identity,
    &ConfirmRevocation(key): &ConfirmRevocation,
) -> Result<(), String> {
    let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
    let arrival = async {
        identity.trust.subscribe().wait_for(|trust| trust.revoked().contains_key(&key)).await.ok()?;
        let is_gone = |state: &AgentState| !state.gossiped.hosts.values().any(|host| has_key(host, key));
        handle.state.clone().wait_for(is_gone).await.ok().map(drop)
    };
    let arrived = timeout_at(deadline, arrival).await.ok().flatten();
    arrived.ok_or("the revocation has not taken effect there; run `warren status` on it")?;
    let removal = async {
        let ((), revision) = handle.change_kernel(HostState::distrust_unknown_peers).await?;
        handle.wait_for_kernel(revision, deadline).await
    };
    let kernel = removal.await.map_err(|error: Error| error.message)?;
    if let Some(error) = &kernel.unremoved {
        return Err(format!("its containers may still have the revoked host's as peers: {error}"));
    }
    identity.trust.save().map_err(|error| format!("it has not saved the revocation: {error}"))
}

fn has_key(host: &Host, key: VerifyingKey) -> bool {
    host.records.seal.as_ref().and_then(|seal| seal.key()) == Some(key)
}
