//! A change to the settings of a network. Pure.

use std::collections::BTreeSet;

use gossip::id::{DomainName, IfnamePrefix};
use gossip::record::{NetworkRecord, Setting, Toggle};
use node_state::error::Error;

/// Space for domains in a network's record, in bytes. Each takes three more than its length.
const DOMAINS_BYTES_MAX: usize = 500;

/// A change to the settings of a network. What it omits stays as it is.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NetworkChange {
    /// Whether queries for public names are forwarded.
    pub forward: Option<bool>,
    /// Whether HTTP requests are observed.
    pub requests: Option<bool>,
    /// Whether apps have stable addresses.
    pub balance: Option<bool>,
    /// Whether containers get no route to the outside.
    pub internal: Option<bool>,
    /// Domains to add.
    pub add_domains: BTreeSet<DomainName>,
    /// Domains to remove.
    pub remove_domains: BTreeSet<DomainName>,
    /// How the names of new interfaces start.
    pub ifname_prefix: Option<IfnamePrefix>,
}

impl NetworkChange {
    /// The domains that a network has after the change. `record` is None for a new network.
    pub(super) fn domains(&self, record: Option<&NetworkRecord>) -> Result<BTreeSet<DomainName>, Error> {
        let before: BTreeSet<DomainName> =
            record.into_iter().flat_map(NetworkRecord::domains).cloned().collect();
        if let Some(unknown) = self.remove_domains.difference(&before).next() {
            let error = Error::not_found(format!("the network has no domain {unknown}"));
            return Err(error.hint("`warren network inspect` lists its domains"));
        }
        let value = &(&before | &self.add_domains) - &self.remove_domains;
        if value.iter().map(|domain| domain.as_str().len() + 3).sum::<usize>() > DOMAINS_BYTES_MAX {
            let message =
                format!("the domains of a network are limited to {DOMAINS_BYTES_MAX} characters in all");
            return Err(Error::invalid(message).hint("list a parent domain instead, or remove unused ones"));
        }
        Ok(value)
    }

    /// Gives `counter` to each value that this change names, even if the record has that value already. A host that is
    /// down may have another one, which an old disk lacks.
    pub(super) fn confirm(&self, record: &mut NetworkRecord, counter: u64) {
        for (setting, wanted) in [
            (&mut record.settings.forwarding, self.forward),
            (&mut record.settings.requests, self.requests),
            (&mut record.settings.balance, self.balance),
            (&mut record.settings.internal, self.internal),
        ] {
            if let Some(is_on) = wanted {
                *setting = Some(Toggle { counter, disabled: !is_on });
            }
        }

        if let Some(domains) = record.settings.domains.as_mut().filter(|_| !self.add_domains.is_empty()) {
            domains.counter = counter;
        }
        if let Some(value) = self.ifname_prefix.clone() {
            record.settings.ifname_prefix = Some(Setting { counter, value });
        }
    }

    /// The record with the new domains and interface prefix. Changed settings get `counter`.
    pub(super) fn apply_names(
        &self,
        mut record: NetworkRecord,
        counter: u64,
    ) -> Result<NetworkRecord, Error> {
        let value = self.domains(Some(&record))?;
        if !record.domains().eq(&value) {
            record.settings.domains = Some(Setting { counter, value });
        }
        if let Some(value) = self.ifname_prefix.clone().filter(|new| new.as_str() != record.ifname_prefix()) {
            record.settings.ifname_prefix = Some(Setting { counter, value });
        }
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use gossip::id::{HostId, NetworkId};
    use gossip::record::{COUNTER_MAX, Keeper, Record, VALUE_BYTES_MAX};

    use super::*;

    #[test]
    fn the_longest_record_fits_although_its_counters_are_times() {
        let domains = (0..10).map(|number| format!("{}{number}.lan", "d".repeat(42)).parse().unwrap());
        let change = NetworkChange {
            forward: Some(true),
            requests: Some(true),
            balance: Some(true),
            internal: Some(true),
            add_domains: domains.collect(),
            ifname_prefix: Some("p".repeat(12).parse().unwrap()),
            ..NetworkChange::default()
        };
        let mut record =
            NetworkRecord::new(COUNTER_MAX - 1, (1 << 24) - 1, "192.168.252.128/25".parse().unwrap());
        record.name = Some("n".repeat(63).parse().unwrap());
        record.ipv6 = true;
        record.created = Some(false);
        record.keeper = Some(Keeper::Creator("host".parse::<HostId>().unwrap().node_id()));

        let mut record = change.apply_names(record, COUNTER_MAX / 4).unwrap();
        change.confirm(&mut record, COUNTER_MAX / 4);
        let bytes = Record::Network(NetworkId::random(), record).encode().len();
        assert!(bytes <= VALUE_BYTES_MAX, "{bytes}");
    }
}
