//! The part of a response that says where a change is in force.

use std::collections::BTreeMap;

use gossip::id::HostId;
use node_agent::Confirmations;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The hosts on which a change is in force.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Confirmed {
    /// The hosts that have the change in their kernels.
    #[schemars(with = "Vec<schema::HostId>")]
    pub applied: Vec<HostId>,
    /// The other hosts that it concerns, each with the reason. They apply the change when they can.
    #[schemars(with = "BTreeMap<String, String>")]
    pub missing: BTreeMap<HostId, String>,
}

impl From<Confirmations> for Confirmed {
    fn from(all: Confirmations) -> Confirmed {
        let applied =
            all.iter().filter(|(_, response)| response.is_ok()).map(|(host, _)| host.clone()).collect();
        Confirmed {
            applied,
            missing: all.into_iter().filter_map(|(host, response)| Some((host, response.err()?))).collect(),
        }
    }
}
