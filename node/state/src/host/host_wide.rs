//! What the desired state and the names of every network depend on. Pure.
//!
//! Anything else that changes concerns one network, with three exceptions that report the networks which they affect:
//! the members of one container can [shadow](super::model::OwnMember::is_active) each other and share routes, two networks
//! can claim [one VNI](super::allocation::networks::Networks), and their names [one stable address](super::projection::Balancing).

use std::net::SocketAddr;

use gossip::id::HostId;

use super::HostState;
use super::policy::RuleStanding;
use super::projection::LinkUse;

/// If any of this changes, all networks count as changed.
#[derive(PartialEq)]
pub(super) struct HostWide {
    mtu: u32,
    links: LinkUse,
    is_joined: bool,
    /// Whether members must get no new peers.
    pub(super) awaits_rules: bool,
    is_complete: bool,
    are_seeds_unreachable: bool,
    is_stale: bool,
    is_isolated: bool,
    duplicate_host: Option<SocketAddr>,
    removed_hosts: Vec<HostId>,
}

impl HostWide {
    pub(super) fn of(local: &HostState) -> HostWide {
        let view = &local.view;
        // The first condition saves a look at every host.
        let awaits_rules = !local.rules.has_caught_up
            && matches!(local.rule_standing(), RuleStanding::Missing { is_up: true, .. });

        HostWide {
            mtu: local.desired.mtu,
            links: local.here.links.clone(),
            is_joined: local.is_joined(),
            awaits_rules,
            is_complete: view.complete,
            are_seeds_unreachable: view.seeds_unreachable,
            is_stale: view.stale,
            is_isolated: view.isolated,
            duplicate_host: view.duplicate_host,
            removed_hosts: view.removed_hosts.keys().cloned().collect(),
        }
    }
}
