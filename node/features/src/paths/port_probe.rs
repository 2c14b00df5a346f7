//! What probes say about the way between the VXLAN ports of two hosts. Unlike a ping through a tunnel, a port probe
//! needs no members. Pure.

use std::net::SocketAddr;

use gossip::id::HostId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The size of the smallest probe, in bytes.
pub const SMALL: u16 = 128;
/// The most sizes in one round of probes.
pub const SIZES_MAX: usize = 8;

/// The results for both directions between this host and another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PortProbe {
    /// From this host to the other one.
    pub outbound: Passage,
    /// From the other host to this one.
    pub inbound: Passage,
}

/// What arrives at a host's VXLAN port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Passage {
    /// The address and port that the probes were sent to.
    pub to: SocketAddr,
    /// The region's underlay MTU: the size of the largest probe, in bytes.
    pub mtu: u16,
    /// The size of the largest probe that arrived in one piece; 0 if none did.
    pub largest: u16,
    /// Whether larger packets arrive as fragments.
    pub fragments: bool,
    /// Whether UDP inside VXLAN is lost although the port is open, as with a network card whose offload is broken.
    /// False if either host runs a version before 0.6.0.
    #[serde(default)]
    pub loses_udp: bool,
    /// The receiving host's interface on the underlay; null if it is not known.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub interface: Option<InterfaceName>,
}

/// The name of an interface, padded with zeros. It is safe in a command for the user, even if another host has sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct InterfaceName([u8; 15]);

impl TryFrom<String> for InterfaceName {
    type Error = &'static str;

    fn try_from(name: String) -> Result<InterfaceName, Self::Error> {
        let mut bytes = [0; 15];
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        if !is_plain || !(1..=bytes.len()).contains(&name.len()) {
            return Err("an interface's name has 1 to 15 letters, digits, dots, hyphens or underscores");
        }

        bytes[..name.len()].copy_from_slice(name.as_bytes());
        Ok(InterfaceName(bytes))
    }
}

impl From<InterfaceName> for String {
    fn from(name: InterfaceName) -> String {
        name.0.into_iter().take_while(|byte| *byte != 0).map(char::from).collect()
    }
}

/// A request for one round of probes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProbeOrder {
    /// The tunnel endpoint of the host that asks.
    pub to: SocketAddr,
    /// Identifies the probes.
    pub nonce: u32,
    /// The sizes of the probes, in bytes.
    pub sizes: Vec<u16>,
    /// Whether they may be fragmented, as VXLAN packets may.
    pub may_fragment: bool,
}

/// Sizes that divide the range between one that passes and one that fails. Empty if none is left.
pub fn sizes_between(passes: u16, fails: u16) -> Vec<u16> {
    let step = usize::from(fails - passes).div_ceil(SIZES_MAX + 1).max(1);
    (passes..fails).step_by(step).skip(1).collect()
}

impl Passage {
    fn works(&self) -> bool {
        self.largest == self.mtu || self.fragments
    }

    /// The command that makes the receiving host's kernel compute the checksums of what that host sends.
    fn ethtool_command(&self) -> String {
        let interface = self.interface.map_or_else(|| "INTERFACE".to_owned(), String::from);
        format!("`ethtool -K {interface} tx off`")
    }
}

impl PortProbe {
    /// The path's MTU, if it is open in both directions but narrower than the region's MTU.
    pub fn narrowed_to(&self) -> Option<u16> {
        let narrow =
            [self.outbound, self.inbound].into_iter().filter(|passage| passage.largest < passage.mtu);
        narrow.map(|passage| passage.largest).min().filter(|largest| *largest > 0)
    }

    /// Whether UDP inside VXLAN is lost in either direction.
    pub fn loses_udp(&self) -> bool {
        self.outbound.loses_udp || self.inbound.loses_udp
    }

    /// Like [`fault`](Self::fault), for an open port. The sender's card computes the checksums, so it gets the blame.
    fn offload_fault(&self, other: &HostId) -> Option<(String, String)> {
        let mut ways = Vec::new();
        let mut commands = Vec::new();
        if self.outbound.loses_udp {
            ways.push(format!("from this host to {other}"));
            commands.push(format!("{} on this host", self.inbound.ethtool_command()));
        }
        if self.inbound.loses_udp {
            ways.push(format!("from {other} to this host"));
            commands.push(format!("{} on {other}", self.outbound.ethtool_command()));
        }

        let what = format!(
            "UDP inside VXLAN is lost {}, as with a network card whose offload is broken",
            ways.join(" and ")
        );
        let fix = format!("run {}, now and at every boot", commands.join(" and "));
        self.loses_udp().then_some((what, fix))
    }

    /// Why containers on this host and on `other` cannot talk, and what to do.
    pub fn fault(&self, other: &HostId) -> Option<(String, String)> {
        let PortProbe { outbound, inbound } = self;
        if outbound.works() && inbound.works() {
            return self.offload_fault(other);
        }
        if let Some(mtu) = self.narrowed_to() {
            let what = format!(
                "packets of more than {mtu} bytes are lost between this host and {other}, but the region's MTU is {}",
                outbound.mtu
            );
            let fix = match gossip::record::UNDERLAY_MTUS.contains(&mtu.into()) {
                true => format!("run `warren up`, which sets underlay.mtu to {mtu}"),
                false => "raise the path's MTU to 1280 or more".to_owned(),
            };
            return Some((what, fix));
        }
        let ways = [(outbound, format!("this host to {other}")), (inbound, format!("{other} to this host"))];
        let blocked = ways.iter().filter(|(passage, _)| passage.largest == 0);
        let (what, rules): (Vec<_>, Vec<_>) = blocked
            .map(|(passage, way)| {
                (format!("from {way} ({})", passage.to), format!("UDP {} from {way}", passage.to.port()))
            })
            .unzip();
        Some((
            format!("no VXLAN packet arrives {}", what.join(" or ")),
            format!("allow {} in the hosts' and the provider's firewalls", rules.join(" and ")),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_finds_every_mtu_in_five_rounds() {
        for mtu in (SMALL..9001).step_by(7) {
            let (mut passes, mut fails) = (SMALL, 9001);
            for _ in 0..5 {
                let sizes = sizes_between(passes, fails);
                assert!(sizes.len() <= SIZES_MAX);
                passes = sizes.iter().copied().rfind(|size| *size <= mtu).unwrap_or(passes);
                fails = sizes.iter().copied().find(|size| *size > mtu).unwrap_or(fails);
            }
            assert_eq!((passes, sizes_between(passes, fails)), (mtu, Vec::new()));
        }
    }

    #[test]
    fn the_passage_of_an_earlier_release_is_no_fault() {
        let json = r#"{"to":"192.0.2.2:4789","mtu":1500,"largest":1500,"fragments":false}"#;
        let passage: Passage = serde_json::from_str(json).unwrap();
        assert_eq!(PortProbe { outbound: passage, inbound: passage }.fault(&"b".parse().unwrap()), None);
    }

    #[test]
    fn only_plain_interface_names_get_into_a_command() {
        for name in ["bond0.12", "enx00e04c680001"] {
            assert_eq!(String::from(InterfaceName::try_from(name.to_owned()).unwrap()), name);
        }
        for name in ["", "eth0;id", "enx00e04c6800012"] {
            assert!(InterfaceName::try_from(name.to_owned()).is_err(), "{name}");
        }
    }

    #[test]
    fn a_fault_names_its_direction_and_its_fix() {
        let passage = |largest, fragments| Passage {
            to: "192.0.2.2:4789".parse().unwrap(),
            mtu: 1500,
            largest,
            fragments,
            loses_udp: false,
            interface: None,
        };
        let fault = |outbound, inbound| {
            PortProbe { outbound, inbound }
                .fault(&"b".parse().unwrap())
                .map(|(what, fix)| format!("{what}: {fix}"))
        };
        let (open, blocked) = (passage(1500, false), passage(0, false));
        assert_eq!(fault(open, open), None);
        assert_eq!(fault(open, passage(1400, true)), None);
        for (outbound, inbound, words) in [
            (blocked, open, "allow UDP 4789 from this host to b in"),
            (passage(1400, false), blocked, "allow UDP 4789 from b to this host in"),
            (blocked, blocked, "to b and UDP 4789 from b"),
            (open, passage(1400, false), "sets underlay.mtu to 1400"),
            (passage(1000, false), open, "raise the path's MTU"),
        ] {
            let fault = fault(outbound, inbound).unwrap();
            assert!(fault.contains(words), "{fault}");
        }
    }
}
