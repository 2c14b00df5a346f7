//! What a host remembers in order to go on without an issuer. Pure.

use std::collections::BTreeMap;

use gossip::View;
use gossip::id::HostId;
use gossip::trust::certificate::Validity;
use gossip::trust::grace::Grace;
use gossip::trust::key::VerifyingKey;
use serde::{Deserialize, Serialize};

use super::{AbsentHost, RemovalList};

/// How long the issuers have to be silent before grace begins, in seconds. A reboot of the only one changes nothing.
const SILENCE_S: i64 = 86_400;

/// This host's contact with the issuers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IssuerContact {
    /// When an issuer last answered, in seconds since 1970. It is up to an hour old.
    pub heard_s: Option<i64>,
    /// Set while there is no issuer.
    pub grace: Option<GracePeriod>,
}

/// A time without an issuer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GracePeriod {
    /// When this host's certificate ends. The period ends with a new one.
    pub own_expires: i64,
    /// See [`Grace::since_s`].
    pub since_s: i64,
    /// The latest time at which this host was in the region, and the other clocks agreed.
    pub confirmed_s: Option<i64>,
    /// The hosts that this one knows. They outlast the view, its file, and the limits of the list of absent hosts.
    pub hosts: BTreeMap<HostId, FamiliarHost>,
}

/// A host that grace applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FamiliarHost {
    /// Its key.
    pub key: VerifyingKey,
    /// Its last generation.
    pub generation: u64,
    /// Whether it is removed without an entry in the removals.
    pub ephemeral: bool,
}

impl IssuerContact {
    /// Since when the region has had no issuer, if that is long enough for grace. `own` is this host's certificate, and
    /// `was_renewable` says whether an issuer has been in the view since it was issued.
    pub fn lost_since(&self, own: Validity, was_renewable: bool, now: i64) -> Option<i64> {
        let heard_s = self.heard_s.filter(|heard_s| *heard_s >= own.issued());
        if heard_s.is_none() && !was_renewable {
            // The operator issues the certificates by hand, and is not missing until one is overdue.
            return own.is_overdue(now).then(|| own.overdue_after());
        }

        let since_s = heard_s.unwrap_or(own.issued());
        (now > since_s + SILENCE_S || own.is_overdue(now)).then_some(since_s)
    }

    /// The period of grace of a host with this certificate.
    pub fn period(&self, own: Validity) -> Option<&GracePeriod> {
        self.grace.as_ref().filter(|period| period.own_expires == own.to)
    }
}

impl GracePeriod {
    /// Adds the hosts that are in the view or absent, and drops those that were removed.
    pub fn follow(
        &mut self,
        view: &View,
        absent: &BTreeMap<HostId, AbsentHost>,
        removed: &RemovalList<HostId>,
    ) {
        for (id, host) in absent {
            let familiar = FamiliarHost { key: host.key, generation: host.generation, ephemeral: false };
            self.hosts.entry(id.clone()).or_insert(familiar);
        }

        for (id, host) in view.remaining_hosts() {
            let is_noted = self.hosts.get(id).is_some_and(|noted| noted.generation == host.generation);
            if !is_noted && let Some(key) = host.records.seal.as_ref().and_then(|seal| seal.key()) {
                let ephemeral = host.records.host.ephemeral;
                self.hosts.insert(id.clone(), FamiliarHost { key, generation: host.generation, ephemeral });
            }
        }

        self.hosts.retain(|id, host| {
            let is_forgotten = host.ephemeral && !view.hosts.contains_key(id);
            let is_removed = removed.get(id) >= Some(host.generation) || view.removed_hosts.contains_key(id);
            !is_forgotten && !is_removed
        });
    }

    /// What the transport needs to know.
    pub fn terms(&self) -> Grace {
        let keys = self.hosts.values().map(|host| host.key).collect();
        Grace { since_s: self.since_s, confirmed_s: self.confirmed_s, keys }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;
    const ISSUED: i64 = 1_800_000_000;

    #[test]
    fn grace_begins_a_day_after_the_last_issuer_however_long_the_own_certificate_lasts() {
        let own = Validity::after(ISSUED, 3650 * DAY);
        let loss = ISSUED + 200 * DAY;
        let contact = IssuerContact { heard_s: Some(loss), grace: None };

        assert_eq!(contact.lost_since(own, true, loss + DAY), None);
        assert_eq!(contact.lost_since(own, true, loss + DAY + 1), Some(loss));
    }

    #[test]
    fn a_host_stays_known_outside_the_view_unless_it_is_removed_or_ephemeral() {
        let mut period =
            GracePeriod { own_expires: 0, since_s: 0, confirmed_s: None, hosts: BTreeMap::new() };
        for name in ["away", "ephemeral", "removed", "successor"] {
            let host =
                FamiliarHost { key: VerifyingKey([1; 32]), generation: 7, ephemeral: name == "ephemeral" };
            period.hosts.insert(name.parse().unwrap(), host);
        }
        let mut removed = RemovalList::default();
        removed.add("removed".parse().unwrap(), 7);
        removed.add("successor".parse().unwrap(), 6);

        period.follow(&View::default(), &BTreeMap::new(), &removed);
        assert_eq!(Vec::from_iter(period.hosts.keys().map(HostId::as_str)), ["away", "successor"]);
    }

    #[test]
    fn a_host_that_was_upgraded_after_the_loss_counts_from_its_last_renewal() {
        let own = Validity::after(ISSUED, 90 * DAY);
        assert_eq!(IssuerContact::default().lost_since(own, true, ISSUED + 100 * DAY), Some(ISSUED));
    }

    #[test]
    fn certificates_that_are_issued_by_hand_expire_until_the_own_one_is_overdue() {
        let own = Validity::after(ISSUED, 360 * DAY);
        let contact = IssuerContact { heard_s: Some(ISSUED - DAY), grace: None };

        assert_eq!(contact.lost_since(own, false, ISSUED + 300 * DAY), None);
        assert_eq!(contact.lost_since(own, false, ISSUED + 400 * DAY), Some(ISSUED + 300 * DAY));
    }
}
