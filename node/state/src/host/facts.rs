//! Facts about the host that can change while the agent runs: underlay, clock and certificate. Pure.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::Ipv4Net;

use crate::finding::{Finding, Impact};

/// The most recently read facts about the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFacts {
    /// The underlay address.
    pub address: IpAddr,
    /// The configuration key that sets the address. If none, the agent follows changes to the host's address.
    pub address_key: Option<&'static str>,
    /// MTU of the underlay in bytes; `None` if no interface has the underlay address.
    pub mtu: Option<u32>,
    /// The configured upper limit for `mtu`.
    pub mtu_max: u32,
    /// The destinations that the host has routes to, apart from default routes.
    pub routes: Arc<[Ipv4Net]>,
    /// What is wrong with the certificate's files, and what to do.
    pub certificate: Option<Finding>,
    /// Whether this host has a key to issue certificates.
    pub issues: bool,
    /// Net clock adjustment since the agent started, in seconds; negative if the clock was set back.
    pub clock_set_s: i64,
}

impl HostFacts {
    /// The problem to report if no interface has the underlay address.
    pub fn missing_underlay(&self) -> Option<Finding> {
        let next = match self.address_key {
            Some(key) => format!("restore the address, or change `{key}` and restart the agent"),
            None => "under systemd, the agent restarts as soon as it finds a new address; `warren doctor` shows why none was found"
                .into(),
        };
        let what = format!(
            "no interface has the underlay address {}, so containers here cannot reach other hosts",
            self.address
        );
        self.mtu
            .is_none()
            .then(|| Finding::problem("address-missing", Impact::Readiness, self.address, what, next))
    }

    /// Describes the changes since an earlier reading.
    pub fn changes_since(&self, before: &HostFacts) -> Vec<String> {
        let mtu = (self.mtu != before.mtu).then(|| match (before.mtu, self.mtu) {
            (Some(before), Some(now)) => format!("the MTU of the underlay changed from {before} to {now}"),
            (None, Some(mtu)) => format!("the underlay address {} is back, with MTU {mtu}", self.address),
            (_, None) => self.missing_underlay().map(|finding| finding.message).unwrap_or_default(),
        });
        let set = self.clock_set_s - before.clock_set_s;
        let direction = if set > 0 { "forward" } else { "back" };
        let clock = (set != 0).then(|| {
            format!(
                "the clock jumped {direction} by {} s: it was set, or the machine was suspended",
                set.abs()
            )
        });
        let certificate = (self.certificate != before.certificate).then(|| match &self.certificate {
            Some(problem) => problem.message.clone(),
            None => "the certificate is valid again".to_owned(),
        });
        let issues = (self.issues != before.issues).then(|| match self.issues {
            true => "this host can issue certificates".to_owned(),
            false => "this host can no longer issue certificates".to_owned(),
        });
        [mtu, clock, certificate, issues].into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(mtu: Option<u32>) -> HostFacts {
        let address = "192.0.2.1".parse().unwrap();
        HostFacts {
            address,
            address_key: Some("gossip.listen"),
            mtu,
            mtu_max: u32::MAX,
            routes: Arc::default(),
            certificate: None,
            issues: false,
            clock_set_s: 0,
        }
    }

    #[test]
    fn every_change_is_described() {
        let good = facts(Some(1500));
        let expired = HostFacts {
            certificate: Some(Finding::warning("test", "a", "expired", "renew it")),
            ..good.clone()
        };
        for (before, now, words) in [
            (&good, good.clone(), None),
            (&good, facts(Some(1400)), Some("changed from 1500 to 1400")),
            (&good, facts(None), Some("change `gossip.listen` and restart")),
            (&good, HostFacts { address_key: None, ..facts(None) }, Some("the agent restarts as soon as")),
            (&facts(None), good.clone(), Some("192.0.2.1 is back, with MTU 1500")),
            (&good, HostFacts { clock_set_s: -3600, ..good.clone() }, Some("back by 3600 s")),
            (&good, expired.clone(), Some("renew it")),
            (&expired, good.clone(), Some("valid again")),
            (&good, HostFacts { issues: true, ..good.clone() }, Some("can issue")),
        ] {
            let changes = now.changes_since(before);
            assert_eq!(changes.len(), usize::from(words.is_some()), "{changes:?}");
            assert!(words.is_none_or(|words| changes[0].contains(words)), "{changes:?}");
        }
        assert!(facts(None).missing_underlay().is_some() && good.missing_underlay().is_none());
    }
}
