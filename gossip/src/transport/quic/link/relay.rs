//! What a relay does: it tells its linked hosts of each other, and passes on their packets and messages. It forwards one
//! hop, and names the sender itself.

use std::sync::Arc;

use tokio::time::Instant;

use super::table::{MessageKind, OpenLink, RELAYED, RosterEntry, message};
use crate::records::stand_in::LinkId;
use crate::transport::datagram::{Dropped, PACKET_BYTES_MAX, Piece};
use crate::transport::quic::{Shared, lock};

/// How many seconds' worth of the limit a relay may send at once.
const BURST_S: f64 = 0.1;

/// The limit on relayed packets, as a token bucket. It drops whole packets: a single missing piece would waste the others.
#[derive(Debug, Default)]
pub(super) struct Egress {
    /// The bytes that were sent ahead of the limit.
    debt: f64,
    at: Option<Instant>,
}

impl Egress {
    /// Whether a piece may pass. Later pieces of a packet have more room than its first one.
    fn admits(&mut self, bytes: usize, is_first: bool, mbit_max: u32, now: Instant) -> bool {
        let per_second = f64::from(mbit_max) * 125_000.0;
        let elapsed = self.at.replace(now).map_or(0.0, |at| (now - at).as_secs_f64());
        self.debt = (self.debt - elapsed * per_second).max(0.0);
        let room = per_second * BURST_S + if is_first { 0.0 } else { 4.0 * PACKET_BYTES_MAX as f64 };
        let is_admitted = self.debt < room;
        self.debt += if is_admitted { bytes as f64 } else { 0.0 };
        is_admitted
    }
}

/// Passes on the pieces that arrive on one link.
#[derive(Default)]
pub(super) struct Forwarding {
    /// The packet whose first piece was dropped.
    dropping: Option<(LinkId, u32, u8)>,
}

impl Forwarding {
    pub(super) fn forward(&mut self, shared: &Shared, from: LinkId, piece: Piece<'_>) {
        let packet = Some((piece.host, piece.vni, piece.number));
        if piece.index > 0 && self.dropping == packet {
            return;
        }
        let forwarded = forward_piece(shared, from, piece);
        self.dropping = forwarded.err().and(packet);
        forwarded.unwrap_or_else(|why| shared.counters.link_dropped(why));
    }
}

fn forward_piece(shared: &Shared, from: LinkId, piece: Piece<'_>) -> Result<(), Dropped> {
    let (link, datagram) = (next_hop(shared, piece.host)?, piece.relayed_from(from));
    let (connection, bytes, is_first) = (&link.established.connection, datagram.len(), piece.index == 0);
    if is_first && link.is_congested() {
        return Err(Dropped::Queue);
    }
    let limit = shared.links.plan.borrow().mbit_max;
    if limit.is_some_and(|mbit| !lock(&shared.links.egress).admits(bytes, is_first, mbit, Instant::now())) {
        return Err(Dropped::Refused);
    }
    connection.send_datagram(datagram).map_err(|_| Dropped::NoPath)?;
    shared.counters.link_bytes.relayed.add(bytes);
    Ok(())
}

/// Passes on a message. The limit does not apply, so that bulk traffic cannot make a host look dead.
pub(super) fn forward_message(shared: &Shared, from: LinkId, kind: MessageKind, to: LinkId, body: &[u8]) {
    let queue = |link: Arc<OpenLink>| {
        link.outbox.try_send(message(kind as u8 | RELAYED, from, body)).map_err(|_| Dropped::Queue)
    };
    next_hop(shared, to).and_then(queue).unwrap_or_else(|why| shared.counters.link_dropped(why));
}

fn next_hop(shared: &Shared, to: LinkId) -> Result<Arc<OpenLink>, Dropped> {
    if !shared.links.plan.borrow().is_relay {
        return Err(Dropped::Refused);
    }
    shared.links.table.borrow().direct(to).cloned().ok_or(Dropped::NoPath)
}

/// Sends the roster to all linked hosts if it differs from the `last` one in more than round-trip times.
pub(super) fn update_roster(shared: &Shared, last: &mut Vec<RosterEntry>) {
    let entry = |link: &Arc<OpenLink>| RosterEntry {
        host: link.established.hello.host.clone(),
        advertise: link.established.hello.advertise,
        observed: link.address(),
        local: link.hello.local,
        rtt_us: link.established.connection.rtt().as_micros().try_into().unwrap_or(u32::MAX),
    };
    let is_relay = shared.links.plan.borrow().is_relay;
    let roster: Vec<_> = shared.links.table.borrow().links().filter(|_| is_relay).map(entry).collect();
    let plain = |entry: &RosterEntry| RosterEntry { rtt_us: 0, ..entry.clone() };
    if !roster.iter().map(plain).eq(last.iter().map(plain)) {
        let body = postcard::to_stdvec(&roster).expect("a roster is serializable");
        shared.links.roster.send_replace(message(MessageKind::Roster as u8, shared.links.own, &body));
        *last = roster;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_limit_holds_whichever_pieces_a_host_sends() {
        for is_first in [true, false] {
            let (mut egress, start) = (Egress::default(), Instant::now());
            // 80 Mbit/s for ten seconds.
            let times = (0..100_000).map(|n| start + n * Duration::from_micros(100));
            let bytes = 1000 * times.filter(|now| egress.admits(1000, is_first, 8, *now)).count();
            assert!((10_000_000..10_400_000).contains(&bytes), "{bytes}");
        }
    }
}
