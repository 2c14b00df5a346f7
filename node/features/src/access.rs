//! Keeps what was withdrawn from returning with an old disk, and reports what such a disk lacks. See
//! docs/design/persistence.md#an-old-disk.

mod exchange;
mod held;
mod own_list;
#[cfg(test)]
mod tests;

use node_agent::{AgentState, Handle, Registry, lost_at_restart, stopping};
use node_state::error::Error;
use node_state::finding::Finding;
use node_state::host::model::{ItemFile, ItemId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::held::describe;
pub(crate) use self::held::guest_key;
pub(crate) use self::own_list::{end, tracked};

const FORGET: &str = "warren region forget-lost";

/// What this host no longer reports as lost.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ForgottenAccess {
    /// The guests, forwards and invitations, each described for people.
    pub forgotten: Vec<String>,
}

pub(crate) fn start(handle: &Handle, registry: &mut Registry) {
    registry.findings.add(|state, _| findings(state));
    exchange::start(handle, registry);
}

/// Waits until a starting agent knows what it has withdrawn, or has found no host that could tell it.
pub(crate) async fn wait_until_compared(handle: &Handle) -> Result<(), Error> {
    let mut states = handle.state.clone();
    let compared = states.wait_for(|state| state.run.has_compared_access || state.is_revoked);
    compared.await.map(drop).map_err(|_| stopping())
}

/// Withdraws what this host has lost.
pub async fn forget_lost(handle: &Handle) -> Result<ForgottenAccess, Error> {
    let forgotten = handle.change(own_list::forget_lost).await?;
    handle.wait_for_disk(ItemId::Host(ItemFile::ACCESS)).await.map_err(lost_at_restart)?;
    Ok(ForgottenAccess { forgotten })
}

fn findings(state: &AgentState) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (key, entry) in own_list::lost(&state.journal, &state.here, gossip::unix_s().cast_unsigned()) {
        let what = format!("this host has lost {}, as after a restore or a new installation", entry.what);
        let fix = format!("add again what you still need, and then run `{FORGET}`");
        let finding = Finding::warning("access-lost", key.name(), what, fix);
        findings.push(
            finding.repaired_by(&state.here.host, FORGET).only_if("you need nothing that is still lost"),
        );
    }
    findings
}
