//! Targets and replies for tests.

use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::Liveness;
use gossip::id::NetworkId;
use netplumb::kernel::{ProbePair, TunnelAnswer, TunnelReply};

use super::targets::{SharedNetwork, TunnelTarget};

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(1);

pub(super) fn network(number: u32) -> NetworkId {
    format!("pn-00000000-0000-4000-8000-{number:012}").parse().unwrap()
}

fn pair(network: u32) -> ProbePair {
    ProbePair { from: format!("member-{network}"), to: Ipv4Addr::new(10, 0, 0, 2) }
}

/// A live host that shares this many networks.
pub(super) fn target(networks: u32) -> TunnelTarget {
    let networks =
        (0..networks).map(|number| SharedNetwork { id: network(number), pairs: vec![pair(number)] });
    TunnelTarget { generation: 1, liveness: Liveness::Alive, is_remote: false, networks: networks.collect() }
}

pub(super) fn lossless_answer() -> TunnelAnswer {
    TunnelAnswer { pair: pair(0), lost_attempts: 0, has_udp: true, is_lossless: true, round_trip: ROUND_TRIP }
}

pub(super) fn answered() -> TunnelReply {
    TunnelReply::Answered(lossless_answer())
}

pub(super) fn ping_only() -> TunnelReply {
    TunnelReply::Answered(TunnelAnswer { has_udp: false, is_lossless: false, ..lossless_answer() })
}
