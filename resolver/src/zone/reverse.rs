//! Reverse lookup of IPv4 addresses: `d.c.b.a.in-addr.arpa` (RFC 1035 §3.5).

use crate::message::name::{Labels, QuestionName};
use ipnet::Ipv4Net;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The PTR records of one subnet. Queries for its addresses are never forwarded.
///
/// Reverse zones end at octet boundaries and subnets need not, so a /22 is served as four /24 zones.
#[derive(Clone, Debug)]
pub(crate) struct ReverseZone {
    subnet: Ipv4Net,
    apex_octets: usize,
    /// Maps each address to its name, stored without the network's suffix. Clones share the map until one of them
    /// modifies it.
    pointers: Arc<BTreeMap<Ipv4Addr, Labels>>,
}

/// The result of looking up a reverse name.
pub(crate) enum ReverseLookup<'r> {
    /// The name of a zone.
    Apex,
    /// The name has no records, but there are names below it.
    Empty,
    /// The name has a PTR record, whose target is these labels followed by the network's suffix.
    Pointer(&'r [u8]),
    /// The name does not exist.
    Missing,
}

impl ReverseZone {
    pub(crate) fn new(subnet: Ipv4Net) -> ReverseZone {
        let apex_octets = usize::from(subnet.prefix_len()).div_ceil(8);
        ReverseZone { subnet, apex_octets, pointers: Arc::default() }
    }

    /// Sets or removes the name of an address. Ignores addresses outside the subnet.
    pub(crate) fn set(&mut self, address: Ipv4Addr, target: Option<Labels>) {
        let target = target.filter(|_| self.subnet.contains(&address));
        if self.pointers.get(&address) == target.as_ref() {
            return;
        }
        let pointers = Arc::make_mut(&mut self.pointers);
        match target {
            Some(target) => _ = pointers.insert(address, target),
            None => _ = pointers.remove(&address),
        }
    }

    /// Number of labels in a reverse zone's name: its octets plus `in-addr.arpa`.
    pub(crate) fn apex_labels(&self) -> usize {
        self.apex_octets + 2
    }

    /// Looks up a name. `None` if it is outside the subnet.
    pub(crate) fn lookup(&self, name: &QuestionName) -> Option<ReverseLookup<'_>> {
        let in_addr_arpa =
            name.label_from_right(0) == Some(b"arpa") && name.label_from_right(1) == Some(b"in-addr");
        let below =
            name.labels().checked_sub(2).filter(|below| in_addr_arpa && *below >= self.apex_octets)?;
        let mut octets = [0; 4];
        for (index, target) in octets.iter_mut().enumerate().take(self.apex_octets) {
            *target = octet(name.label_from_right(2 + index)?)?;
        }
        if !self.subnet.contains(&Ipv4Addr::from(octets)) {
            return None;
        }
        for index in self.apex_octets..below {
            match (octets.get_mut(index), name.label_from_right(2 + index).and_then(octet)) {
                (Some(target), Some(value)) => *target = value,
                _ => return Some(ReverseLookup::Missing),
            }
        }
        Some(self.lookup_inside(octets, below))
    }

    /// Looks up a name whose first `given` octets are `octets`.
    fn lookup_inside(&self, octets: [u8; 4], given: usize) -> ReverseLookup<'_> {
        if let Some(target) = self.pointers.get(&Ipv4Addr::from(octets)).filter(|_| given == 4) {
            return ReverseLookup::Pointer(target);
        }
        let mut last = octets;
        last[given..].fill(u8::MAX);
        let has_names_below =
            self.pointers.range(Ipv4Addr::from(octets)..=Ipv4Addr::from(last)).next().is_some();
        match (given == self.apex_octets, has_names_below) {
            (true, _) => ReverseLookup::Apex,
            (false, true) => ReverseLookup::Empty,
            (false, false) => ReverseLookup::Missing,
        }
    }
}

/// Parses an octet: decimal, without leading zeros.
fn octet(label: &[u8]) -> Option<u8> {
    let canonical = label == b"0" || label.first().is_some_and(|first| *first != b'0');
    let digits = label.iter().all(u8::is_ascii_digit);
    std::str::from_utf8(label).ok().filter(|_| canonical && digits)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::name::Suffix;

    #[test]
    fn reverse_names_are_classified_by_subnet_and_records() {
        let check = |subnet: &str, name: &str, expected: &str| {
            let mut reverse = ReverseZone::new(subnet.parse().unwrap());
            for (address, target) in [("10.240.1.7", b"\x01x"), ("192.0.2.1", b"\x01y")] {
                reverse.set(address.parse().unwrap(), Some(target.as_slice().into()));
            }
            let wire = Suffix::parse(name).unwrap();
            let found = match reverse.lookup(&QuestionName::parse(wire.wire()).unwrap()) {
                None => "outside",
                Some(ReverseLookup::Apex) => "apex",
                Some(ReverseLookup::Empty) => "empty",
                Some(ReverseLookup::Pointer(_)) => "pointer",
                Some(ReverseLookup::Missing) => "missing",
            };
            assert_eq!(found, expected, "{name} in {subnet}");
        };
        let cases = [
            ("7.1.240.10.in-addr.arpa", "pointer"),
            ("8.1.240.10.in-addr.arpa", "missing"),
            ("255.3.240.10.in-addr.arpa", "missing"),
            ("07.1.240.10.in-addr.arpa", "missing"),
            ("256.1.240.10.in-addr.arpa", "missing"),
            ("x.1.240.10.in-addr.arpa", "missing"),
            ("1.7.1.240.10.in-addr.arpa", "missing"),
            ("1.240.10.in-addr.arpa", "apex"),
            ("3.240.10.in-addr.arpa", "apex"),
            ("4.240.10.in-addr.arpa", "outside"),
            ("1.4.240.10.in-addr.arpa", "outside"),
            ("240.10.in-addr.arpa", "outside"),
            ("in-addr.arpa", "outside"),
            ("arpa", "outside"),
            ("1.2.0.192.in-addr.arpa", "outside"),
            ("7.1.240.10.in-addr.example", "outside"),
            ("7.1.240.10.ip6.arpa", "outside"),
        ];
        for (name, expected) in cases {
            check("10.240.0.0/22", name, expected);
        }
        check("10.0.0.0/8", "1.240.10.in-addr.arpa", "empty");
        check("10.0.0.0/8", "2.240.10.in-addr.arpa", "missing");
        check("10.0.0.0/8", "10.in-addr.arpa", "apex");
        check("10.240.1.0/28", "7.1.240.10.in-addr.arpa", "pointer");
        check("10.240.1.0/28", "8.1.240.10.in-addr.arpa", "apex");
        check("10.240.1.0/28", "16.1.240.10.in-addr.arpa", "outside");
        check("0.0.0.0/0", "in-addr.arpa", "apex");
        check("0.0.0.0/0", "240.10.in-addr.arpa", "empty");
    }
}
