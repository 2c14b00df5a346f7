//! Whether calls from here reach a host's containers: its agent's heartbeats and its tunnel's probes together. Pure.

use gossip::View;
use gossip::id::NetworkId;
use gossip::liveness::Liveness;
use gossip::view::{Host, TunnelState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Whether calls from the responding host reach another host's containers, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum HostReach {
    /// Its agent is silent, and no probe is answered. Its members get no calls.
    Down,
    /// Its agent is heard, but its tunnel is silent or its engine hangs. Its members are the very last resort.
    Blocked,
    /// Its agent is silent, but its tunnel answers. Its members get calls if no healthy replica is reached normally.
    WithoutAgent,
    /// Nothing is known against it, or the responding host is the one that is cut off.
    Normal,
}

impl HostReach {
    /// The reach of a host in the view.
    pub fn of(view: &View, host: &Host) -> HostReach {
        // The hosts that an isolated host calls dead are probably up.
        if view.isolated && host.liveness == Liveness::Dead {
            return HostReach::Normal;
        }

        let is_agent_up = host.liveness.is_up();
        if !is_agent_up && host.tunnel != TunnelState::Answers {
            HostReach::Down
        } else if host.tunnel == TunnelState::Silent || host.records.host.engine_down {
            HostReach::Blocked
        } else if is_agent_up {
            HostReach::Normal
        } else {
            HostReach::WithoutAgent
        }
    }

    /// The reach of a host's members in one network.
    pub fn in_network(view: &View, host: &Host, network: NetworkId) -> HostReach {
        let reach = HostReach::of(view, host);
        if host.is_silent_in(network) { reach.min(HostReach::Blocked) } else { reach }
    }
}
