//! What a relay does: it tells its linked hosts of each other, and passes on their packets and messages. It forwards one
//! hop, and names the sender itself.

use std::sync::Arc;

use tokio::time::Instant;

use super::table::{MessageKind, OpenLink, RELAYED, RosterEntry, message};
use crate::records::stand_in::LinkId;
use crate::transport::datagram::{Dropped, PacketLabel};
use crate::transport::quic::Shared;

/// How many seconds' worth of the limit a relay may send at once.
const BURST_S: f64 = 0.1;

/// The limit on relayed packets, as a token bucket.
#[derive(Debug, Default)]
pub(super) struct Egress {
    /// The bytes that were sent ahead of the limit.
    debt: f64,
    at: Option<Instant>,
}

impl Egress {
    /// Whether a packet may pass.
    fn admits(&mut self, bytes: usize, mbit_max: u32, now: Instant) -> bool {
        let per_second = f64::from(mbit_max) * 125_000.0;
        let elapsed = self.at.replace(now).map_or(0.0, |at| (now - at).as_secs_f64());
        self.debt = (self.debt - elapsed * per_second).max(0.0);
        let is_admitted = self.debt < per_second * BURST_S;
        self.debt += if is_admitted { bytes as f64 } else { 0.0 };
        is_admitted
    }
}

/// Passes on packets that have arrived from a host.
pub(super) fn forward(shared: &Shared, from: LinkId, label: PacketLabel, mut packets: Vec<Vec<u8>>) {
    let (limit, arrived) = (shared.links.plan.borrow().mbit_max, packets.len());
    if let Some(mbit) = limit {
        packets.retain(|packet| shared.links.egress.lock().admits(packet.len(), mbit, Instant::now()));
        (packets.len()..arrived).for_each(|_| shared.counters.link_dropped(Dropped::Refused));
    }
    let relayed = PacketLabel { host: from, is_relayed: true, ..label };
    match next_hop(shared, label.host).and_then(|link| link.send(relayed, &packets)) {
        Ok(bytes) => shared.counters.link_bytes.relayed.add(bytes),
        Err(why) => packets.iter().for_each(|_| shared.counters.link_dropped(why)),
    }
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
        let body = postcard::to_vec(&roster).expect("a roster is serializable");
        shared.links.roster.send_replace(message(MessageKind::Roster as u8, shared.links.own, &body));
        *last = roster;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_limit_holds() {
        let (mut egress, start) = (Egress::default(), Instant::now());
        // 80 Mbit/s for ten seconds.
        let times = (0..100_000).map(|n| start + n * Duration::from_micros(100));
        let bytes = 1000 * times.filter(|now| egress.admits(1000, 8, *now)).count();
        assert!((10_000_000..10_400_000).contains(&bytes), "{bytes}");
    }
}
