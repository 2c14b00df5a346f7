//! Judges the path to one host by its probes, for `status`, `doctor` and `up` alike. Pure.

use gossip::id::HostId;

use super::port_probe::PortProbe;
use super::report::{PathDetail, PathKind};

/// What is wrong with the path to a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PathFault {
    /// Neither VXLAN nor a link reaches the host.
    Missing {
        /// What is wrong.
        what: String,
        /// What to do.
        fix: String,
    },
    /// A port probe has failed, and no link has taken over.
    Blocked {
        /// What is wrong.
        what: String,
        /// What to do.
        fix: String,
    },
    /// VXLAN should reach the host, but a slower link has had to take over.
    Bypassed {
        /// What is wrong.
        what: String,
        /// What to do.
        fix: String,
    },
    /// Pings through VXLAN are lost.
    SilentTunnel,
    /// Pings through an open link are lost.
    SilentLink,
}

/// What the probes of a path have shown.
pub struct PathEvidence<'a> {
    /// None from an agent without links, which has only VXLAN.
    pub path: Option<&'a PathDetail>,
    /// Whether nothing, such as NAT, is known to keep VXLAN from reaching the host.
    pub expects_vxlan: bool,
    /// The result of probing the VXLAN port, if that was tried.
    pub port_probe: Option<PortProbe>,
    /// Whether pings between members are lost.
    pub is_silent: bool,
}

impl PathEvidence<'_> {
    /// None if the path works as well as it can.
    pub fn fault(&self, host: &HostId) -> Option<PathFault> {
        let kind = self.path.map_or(PathKind::Vxlan, |path| path.kind);
        let what = self.path.and_then(|path| path.reason.clone()).unwrap_or_default();
        let fix = self.path.and_then(|path| path.hint.clone()).unwrap_or_default();
        match (kind, self.port_probe.and_then(|probe| probe.fault(host))) {
            (PathKind::Direct | PathKind::Relay, _) if self.is_silent => Some(PathFault::SilentLink),
            (PathKind::Direct | PathKind::Relay, _) => {
                self.expects_vxlan.then_some(PathFault::Bypassed { what, fix })
            }
            (PathKind::None, _) if !self.expects_vxlan => Some(PathFault::Missing { what, fix }),
            (_, Some((what, fix))) if self.port_probe.is_some_and(|probe| probe.loses_udp()) => {
                Some(PathFault::Blocked { what, fix })
            }
            _ if self.is_silent => Some(PathFault::SilentTunnel),
            (_, Some((what, fix))) => Some(PathFault::Blocked { what, fix }),
            (PathKind::None, None) => Some(PathFault::Missing { what, fix }),
            (PathKind::Vxlan, None) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paths::port_probe::Passage;

    #[test]
    fn a_blocked_port_is_judged_by_what_carries_the_packets() {
        let passage = Passage {
            to: "192.0.2.2:4789".parse().unwrap(),
            mtu: 1500,
            largest: 0,
            fragments: false,
            loses_udp: false,
            interface: None,
        };
        let blocked = Some(PortProbe { outbound: passage, inbound: passage });
        for (kind, expects_vxlan, port_probe, is_silent, expected) in [
            (PathKind::Vxlan, true, None, false, "None"),
            (PathKind::Vxlan, true, blocked, false, "Blocked"),
            (PathKind::Vxlan, true, blocked, true, "SilentTunnel"),
            (PathKind::None, true, blocked, false, "Blocked"),
            (PathKind::Direct, true, blocked, false, "Bypassed"),
            (PathKind::Relay, false, None, false, "None"),
            (PathKind::Relay, false, None, true, "SilentLink"),
            (PathKind::None, false, None, true, "Missing"),
        ] {
            let path = PathDetail {
                kind,
                relay: None,
                tcp: false,
                address: None,
                rtt_us: None,
                reason: None,
                hint: None,
            };
            let evidence = PathEvidence { path: Some(&path), expects_vxlan, port_probe, is_silent };
            let fault = format!("{:?}", evidence.fault(&"b".parse().unwrap()));
            assert!(fault.contains(expected), "{kind} {expects_vxlan} {is_silent}: {fault}");
        }
    }
}
