//! Decides which incoming connections get a handshake. Pure.
//!
//! A handshake costs a signature and 26 kB of memory, and its first packet may have a forged source address. If many
//! handshakes are open, senders must first validate their address (Retry, RFC 9000, section 8.1.2), and each address
//! has a limit. A failed handshake keeps its slot until the handshake timeout, so an attacker gains nothing by making
//! handshakes fail quickly.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use tokio::time::Instant;

use super::HANDSHAKE_BOUND;

/// Number of open handshakes at which senders must start to validate their address.
const RETRY_FROM: usize = 16;
/// Maximum number of open handshakes in total.
const OPEN_MAX: usize = 1024;
/// Maximum number of open handshakes per source.
const OPEN_MAX_PER_SOURCE: usize = 32;
/// Maximum number of concurrent hosts without a certificate. Each can use 1 MB of memory.
const JOINS_MAX: usize = 32;
/// Maximum number of concurrent hosts without a certificate from one source.
const JOINS_MAX_PER_SOURCE: usize = 4;

/// What to do with an incoming connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AdmissionDecision {
    /// Start the handshake. Pass the ticket to [`OpenHandshakes::succeeded`].
    Accept(Ticket),
    /// Ask the sender to validate its address.
    Retry,
    /// Do not respond. A legitimate host will retransmit its first packet.
    Ignore,
}

/// One open handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ticket(u64);

/// The open handshakes.
#[derive(Debug, Default)]
pub(super) struct OpenHandshakes {
    last: u64,
    open: Vec<(Ticket, SocketAddr, Instant)>,
}

impl OpenHandshakes {
    /// Decides whether to accept a connection. One slot is reserved for the IP address and port of each `known` host,
    /// so that other senders at the same IP address cannot lock it out.
    pub(super) fn decide(
        &mut self,
        from: SocketAddr,
        validated: bool,
        known: bool,
        now: Instant,
    ) -> AdmissionDecision {
        self.open.retain(|(_, _, at)| now < *at + HANDSHAKE_BOUND);
        if !validated && self.open.len() >= RETRY_FROM {
            return AdmissionDecision::Retry;
        }
        let open = self.open.iter().filter(|(_, other, _)| source(other.ip()) == source(from.ip())).count();
        let reserved = known && !self.open.iter().any(|(_, other, _)| *other == from);
        if !reserved && (open >= OPEN_MAX_PER_SOURCE || self.open.len() >= OPEN_MAX) {
            return AdmissionDecision::Ignore;
        }
        self.last += 1;
        let ticket = Ticket(self.last);
        self.open.push((ticket, from, now));
        AdmissionDecision::Accept(ticket)
    }

    /// Frees the slot of a handshake that has succeeded.
    pub(super) fn succeeded(&mut self, ticket: Ticket) {
        self.open.retain(|(other, ..)| *other != ticket);
    }
}

/// The hosts without a certificate that are being served. They hold memory for as long as their connection lasts.
#[derive(Debug, Default)]
pub(super) struct OpenJoins(Vec<IpAddr>);

impl OpenJoins {
    /// Reserves a slot for a joining host, or returns false if none is free. Call [`end`](Self::end) to free the slot.
    pub(super) fn begin(&mut self, from: IpAddr) -> bool {
        let open = self.0.iter().filter(|other| **other == source(from)).count();
        let is_free = self.0.len() < JOINS_MAX && open < JOINS_MAX_PER_SOURCE;
        if is_free {
            self.0.push(source(from));
        }
        is_free
    }

    /// Frees the slot.
    pub(super) fn end(&mut self, from: IpAddr) {
        if let Some(at) = self.0.iter().position(|other| *other == source(from)) {
            self.0.swap_remove(at);
        }
    }
}

/// The source that per-source limits apply to: an IPv4 address, or an IPv6 /64.
fn source(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn at(ip: &str, port: usize) -> SocketAddr {
        SocketAddr::new(ip.parse().unwrap(), port as u16)
    }

    fn accepted(decision: AdmissionDecision) -> bool {
        matches!(decision, AdmissionDecision::Accept(_))
    }

    #[tokio::test(start_paused = true)]
    async fn s05_under_load_senders_validate_their_address_first() {
        let (mut admission, now) = (OpenHandshakes::default(), Instant::now());
        for port in 0..RETRY_FROM {
            assert!(accepted(admission.decide(at("192.0.2.1", port), false, false, now)));
        }
        for port in 0..10_000 {
            assert_eq!(admission.decide(at("192.0.2.2", port), false, false, now), AdmissionDecision::Retry);
        }
        assert!(accepted(admission.decide(at("192.0.2.3", 1), true, false, now)));
        let later = now + HANDSHAKE_BOUND;
        assert!(accepted(admission.decide(at("192.0.2.3", 2), false, false, later)));
    }

    #[tokio::test(start_paused = true)]
    async fn s05_each_source_has_a_limit_and_known_hosts_have_a_slot() {
        let (mut admission, now) = (OpenHandshakes::default(), Instant::now());
        let mut flood = |ip: &str| {
            (0..2 * OPEN_MAX_PER_SOURCE)
                .filter(|port| accepted(admission.decide(at(ip, *port), true, false, now)))
                .count()
        };
        assert_eq!(flood("192.0.2.1"), OPEN_MAX_PER_SOURCE);
        assert_eq!(flood("2001:db8::1") + flood("2001:db8::2"), OPEN_MAX_PER_SOURCE);
        let others: usize = (2..250).map(|last| flood(&format!("192.0.2.{last}"))).sum();
        assert_eq!(others, OPEN_MAX - 2 * OPEN_MAX_PER_SOURCE);

        let host = at("192.0.2.1", 7946);
        assert_eq!(admission.decide(host, true, false, now), AdmissionDecision::Ignore);
        let AdmissionDecision::Accept(ticket) = admission.decide(host, true, true, now) else {
            panic!("a known host must be accepted")
        };
        assert_eq!(
            admission.decide(host, true, true, now),
            AdmissionDecision::Ignore,
            "the host's slot is taken"
        );
        admission.succeeded(ticket);
        assert!(accepted(admission.decide(host, true, true, now)));
    }

    #[test]
    fn one_source_does_not_keep_others_from_joining() {
        let mut joins = OpenJoins::default();
        let [flooder, host] = ["192.0.2.1", "192.0.2.2"].map(|ip| ip.parse().unwrap());
        assert_eq!((0..100).filter(|_| joins.begin(flooder)).count(), JOINS_MAX_PER_SOURCE);
        assert!(joins.begin(host));
        joins.end(flooder);
        assert!(joins.begin(flooder) && !joins.begin(flooder));
        let others = (3..250).filter(|last| joins.begin(Ipv4Addr::new(192, 0, 2, *last).into())).count();
        assert_eq!(others, JOINS_MAX - JOINS_MAX_PER_SOURCE - 1);
    }
}
