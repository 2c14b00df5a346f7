//! The packets that arrive on a link.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use tokio::time::Instant;

use super::relay;
use super::table::{MessageKind, OpenLink, message};
use crate::transport::datagram::{Dropped, Piece, Reassembly};
use crate::transport::prefixes::Prefixes;
use crate::transport::quic::Shared;

/// How many waiting datagrams are handled together: enough for a full batch in pieces.
const BURST_MAX: usize = 108;

/// Delivers or relays the link's datagrams.
pub(super) async fn receive_packets(shared: Arc<Shared>, link: Arc<OpenLink>) {
    let (mut reassembly, mut prefixes) = (Reassembly::default(), Prefixes::default());
    let dropped = |why| shared.counters.link_dropped(why);
    let connection = &link.established.connection;
    while let Ok(first) = connection.read_datagram().await {
        let waiting = std::iter::from_fn(|| connection.read_datagram().now_or_never()?.ok());
        let mut complete = BTreeMap::<_, Vec<_>>::new();
        for datagram in [first].into_iter().chain(waiting).take(BURST_MAX) {
            let packet = prefixes.expand(&datagram).or_else(|| {
                let piece = Piece::parse(&datagram).map_err(dropped).ok()?;
                Some((piece.label, reassembly.add(&piece, dropped)?))
            });
            packet.into_iter().for_each(|(label, packet)| complete.entry(label).or_default().push(packet));
        }
        for (label, packets) in complete {
            if let Some(offer) = prefixes.offer(label, &packets[0], Instant::now()) {
                let body = postcard::to_vec(&offer).expect("an offer is serializable");
                if link.outbox.try_send(message(MessageKind::Prefix as u8, link.id, &body)).is_ok() {
                    prefixes.add(offer);
                }
            }
            match label.is_relayed || label.host == shared.links.own {
                true => deliver(&shared, label.vni, &packets),
                false => relay::forward(&shared, link.id, label, packets),
            }
        }
        // quinn never yields while it has datagrams.
        tokio::task::coop::consume_budget().await;
    }
}

fn deliver(shared: &Shared, vni: u32, mut packets: &[Vec<u8>]) {
    while !packets.is_empty() {
        let taken = shared.links.sink.get().map_or(Err(Dropped::Network), |sink| sink(vni, packets));
        match taken {
            Ok(count) => shared.counters.link_bytes.received.add(packets[..count].iter().map(Vec::len).sum()),
            Err(why) => shared.counters.link_dropped(why),
        }
        packets = &packets[taken.unwrap_or(1)..];
    }
}
