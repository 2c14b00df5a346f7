//! Reads the values that a guard was built from. An agent adopts the guards of its predecessor this way. Pure.

use std::net::{Ipv6Addr, SocketAddrV4};

use ipnet::{Ipv4Net, Ipv6Net};

use super::DESTINATION6;
use crate::linux::dump::{attributes, nested};
use crate::model::state::GuardRules;

/// The name of an expression, and the path of attributes to one of its values.
type Operand = (&'static [u8], &'static [u16]);
const COMPARED: Operand = (b"cmp\0", &[2, 3, 1]);
const MASK: Operand = (b"bitwise\0", &[2, 4, 1]);
const OFFSET: Operand = (b"payload\0", &[2, 3]);
const IMMEDIATE: Operand = (b"immediate\0", &[2, 2, 1]);

/// Positions of comparisons in a rule.
const GUARD_IFNAME: usize = 0;
const GUARD_ADDRESS: usize = 2;
const DNS_ADDRESS: usize = 1;

/// The values in the rules of a member's chain, and in a rule that leads to the listener. The rest is not checked.
pub(crate) fn guard_values(chain: &[Vec<u8>], to_listener: &[u8]) -> Option<GuardRules> {
    let [accept, destination, source, ipv6 @ ..] = chain else { return None };
    let ifname = operand::<16>(accept, COMPARED, GUARD_IFNAME)?;
    let port = u16::from_be_bytes(operand(to_listener, IMMEDIATE, 0)?);
    let mut rules = GuardRules {
        ifname: str::from_utf8(&ifname).ok()?.trim_end_matches('\0').to_owned(),
        address: operand(destination, COMPARED, GUARD_ADDRESS)?.into(),
        subnet: Ipv4Net::new(operand(source, COMPARED, GUARD_ADDRESS)?.into(), prefix_length::<4>(source))
            .ok()?,
        address6: None,
        ula: None,
        listener: SocketAddrV4::new(operand(to_listener, COMPARED, DNS_ADDRESS)?.into(), port),
    };
    for rule in ipv6 {
        let address = Ipv6Addr::from(operand::<16>(rule, COMPARED, GUARD_ADDRESS)?);
        match u32::from_be_bytes(operand(rule, OFFSET, 0)?) {
            DESTINATION6 => rules.address6 = Some(address),
            _ => rules.ula = Some(Ipv6Net::new(address, prefix_length::<16>(rule)).ok()?),
        }
    }
    Some(rules)
}

/// The value in the rule's `nth` expression of this kind.
fn operand<const N: usize>(rule: &[u8], (name, path): Operand, nth: usize) -> Option<[u8; N]> {
    let (_, expression) = attributes(rule).filter(|(_, of)| nested(of, &[1]) == Some(name)).nth(nth)?;
    nested(expression, path)?.try_into().ok()
}

fn prefix_length<const N: usize>(rule: &[u8]) -> u8 {
    operand(rule, MASK, 0).unwrap_or([0xff; N]).iter().map(|byte| byte.count_ones() as u8).sum()
}
