//! The packets of a call after its SYN has been answered, and when TCP repeats them.
//!
//! The server speaks first, as many databases do. That is the worse case: no request makes up for a lost ACK.

use std::net::Ipv4Addr;
use std::time::Duration;

use crate::cluster::underlay::Underlay;

/// The first pause before TCP repeats a packet of the handshake, and one with data. Each further pause is twice as long.
const HANDSHAKE_RETRY: Duration = Duration::from_secs(1);
const DATA_RETRY: Duration = Duration::from_millis(200);

/// The packet that a call waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Segment {
    /// The last of the handshake.
    Ack,
    Greeting,
    Request,
    Response,
}

pub struct Connection {
    /// The server's own address, also if the client has dialled a stable one.
    pub address: Ipv4Addr,
    /// When the next packet is sent, or the response arrives.
    pub due: Duration,
    client_host: usize,
    server_host: usize,
    /// None once the response is on its way.
    segment: Option<Segment>,
    /// How often it has been lost.
    losses: u32,
}

impl Connection {
    /// A connection whose SYN is sent now, and will be answered.
    pub fn new(
        underlay: &Underlay,
        client_host: usize,
        server_host: usize,
        address: Ipv4Addr,
        now: Duration,
    ) -> Connection {
        let due = now + 2 * underlay.impairment(client_host, server_host).delay;
        Connection { address, due, client_host, server_host, segment: Some(Segment::Ack), losses: 0 }
    }

    pub fn has_sent_all(&self) -> bool {
        self.segment.is_none()
    }

    /// Sends the packet that is due, and returns whether it arrives.
    pub fn send(&mut self, underlay: &Underlay) -> bool {
        let Connection { client_host, server_host, .. } = *self;
        let is_lost = match self.segment {
            // Only a repeated SYN-ACK makes the client repeat its ACK.
            Some(Segment::Ack) if self.losses > 0 => underlay.loses_exchange(server_host, client_host),
            Some(Segment::Ack | Segment::Request) => underlay.loses_packet(client_host, server_host),
            _ => underlay.loses_packet(server_host, client_host),
        };
        if is_lost {
            self.back_off(underlay);
            return false;
        }

        self.due += underlay.impairment(client_host, server_host).delay;
        self.losses = 0;
        self.segment = match self.segment {
            Some(Segment::Ack) => Some(Segment::Greeting),
            Some(Segment::Greeting) => Some(Segment::Request),
            Some(Segment::Request) => Some(Segment::Response),
            Some(Segment::Response) | None => None,
        };
        true
    }

    /// Waits until the packet that was due is repeated.
    pub fn back_off(&mut self, underlay: &Underlay) {
        let first = match self.segment {
            Some(Segment::Ack) => HANDSHAKE_RETRY,
            _ => DATA_RETRY + underlay.round_trip(self.client_host, self.server_host),
        };
        self.due += first * 2_u32.pow(self.losses);
        self.losses += 1;
    }
}
