//! Notices servers that choose a new port for each connection, as passive FTP does. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use netplumb::tables::IpProtocol;
use node_state::host::policy::{AllowRule, DenialCount, Policy, RulePorts};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const FTP: [u16; 2] = [21, 990];
/// The ports that Linux chooses from by default.
const EPHEMERAL: RangeInclusive<u16> = 32_768..=60_999;
const UNPRIVILEGED: RangeInclusive<u16> = 1024..=u16::MAX;
/// Fixed ports that gRPC servers often have.
const GRPC: RangeInclusive<u16> = 50_050..=50_060;
/// So many high ports that were each used once are no coincidence.
const SINGLE_USES: usize = 4;

/// A rule for a server whose ports look random.
#[derive(Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RangeOffer {
    /// The rule, such as `web ftp:32768-60999`.
    #[schemars(with = "String")]
    pub rule: AllowRule,
    /// The observed ports that look random, and that no rule with a range allows.
    pub ports: Vec<u16>,
    /// False if the only sign is one high port, which may be a fixed one.
    pub likely: bool,
}

/// The offers for this traffic. A rule for a port that was used once does not end an offer: it would not allow the next
/// port. Any other port with a rule of its own is a fixed one.
pub(super) fn offers(
    policy: &Policy,
    seen: &BTreeMap<AllowRule, DenialCount>,
    accepted: &BTreeMap<AllowRule, u64>,
) -> Vec<RangeOffer> {
    let mut pairs: BTreeMap<_, BTreeMap<u16, u64>> = BTreeMap::new();
    let mut fixed = BTreeSet::new();
    for (traffic, count) in seen {
        let uses = count.packets.max(accepted.get(traffic).copied().unwrap_or(0));
        if uses != 1 && policy.allows(traffic) {
            fixed.insert(traffic);
        }

        let ports = traffic.ports.ranges().filter(|ports| ports.protocol == IpProtocol::Tcp);
        pairs
            .entry((&traffic.from, &traffic.to))
            .or_default()
            .extend(ports.map(|ports| (ports.first, count.packets)));
    }
    let offers = pairs.into_iter().filter_map(|((from, to), attempts)| {
        let allowed = policy.between(from, to).flat_map(|rule| rule.ports.ranges());
        let (single, ranges): (Vec<_>, Vec<_>) = allowed.partition(|ports| ports.first == ports.last);
        let all = BTreeSet::from_iter(single.iter().map(|ports| ports.first).chain(attempts.keys().copied()));
        let is_ftp = FTP.iter().any(|port| all.contains(port));
        let used_once = BTreeSet::from_iter(
            attempts.range(10_000..).filter(|(_, count)| **count == 1).map(|(port, _)| *port),
        );
        let looks_random = |port: &u16| match is_ftp {
            true => UNPRIVILEGED.contains(port),
            false => {
                !GRPC.contains(port)
                    && (EPHEMERAL.contains(port)
                        || used_once.len() >= SINGLE_USES && used_once.contains(port))
            }
        };
        let mut ports = Vec::from_iter(attempts.into_keys().filter(looks_random));
        ports.retain(|port| !ranges.iter().any(|range| range.contains(IpProtocol::Tcp, *port)));
        ports.retain(|port| {
            let ports = RulePorts::one(IpProtocol::Tcp, *port);
            !fixed.contains(&AllowRule { from: from.clone(), to: to.clone(), ports })
        });
        let range = if ports.iter().all(|port| EPHEMERAL.contains(port)) { EPHEMERAL } else { UNPRIVILEGED };
        let rule = AllowRule { from: from.clone(), to: to.clone(), ports: RulePorts::tcp(range) };
        (all.len() > 1 && !ports.is_empty()).then_some(RangeOffer {
            rule,
            likely: is_ftp || ports.len() > 1,
            ports,
        })
    });
    offers.collect()
}

#[cfg(test)]
mod tests {
    use node_state::host::policy::{PolicyEdit, parse_rules};

    use super::*;

    #[test]
    fn random_ports_get_an_offer_until_a_range_allows_them() {
        for (seen, allowed, expected) in [
            ("21,41234", "", Some(("a b:32768-60999", true))),
            ("30004", "a b:21,30004", Some(("a b:1024-65535", true))),
            ("2121,41234,50977", "", Some(("a b:32768-60999", true))),
            ("2121,30001,30004,30005,30009", "", Some(("a b:1024-65535", true))),
            ("1099,41234", "", Some(("a b:32768-60999", false))),
            ("21,30004", "a b:30000-30009", None),
            ("9090,50051,50052", "", None),
            ("4369,5672,15672,25672", "", None),
            ("41234", "", None),
            ("53/udp,41234/udp,50977/udp", "", None),
        ] {
            let edit = PolicyEdit { allow: parse_rules(allowed).unwrap(), ..PolicyEdit::default() };
            let (policy, _) =
                Policy::new(&"lab".parse().unwrap(), &"shop".parse().unwrap()).edited(&edit, 1, 1);
            let traffic = parse_rules(&format!("a b:{seen}")).unwrap().into_iter();
            let counts = traffic.map(|traffic| (traffic, DenialCount { packets: 1, last_ms: 1 })).collect();
            let offer = offers(&policy, &counts, &BTreeMap::new())
                .pop()
                .map(|offer| (offer.rule.to_string(), offer.likely));
            assert_eq!(offer, expected.map(|(rule, likely)| (rule.to_owned(), likely)), "{seen}");
        }
    }
}
