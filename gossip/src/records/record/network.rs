//! The record of a network, with its settings.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::{MalformedRecord, check_subnet};
use crate::id::{DomainName, IfnamePrefix, Name};

/// How the names of interfaces start, unless the network has its own prefix.
pub const DEFAULT_IFNAME_PREFIX: &str = "wg";

/// A network. All of its hosts publish the same values.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NetworkRecord {
    /// The Lamport counter of the claim. Other hosts copy it.
    #[serde(rename = "c")]
    pub counter: u64,
    /// VXLAN network identifier, 24 bits.
    pub vni: u32,
    /// The network's IPv4 subnet.
    pub subnet: Ipv4Net,
    /// The name that the network's id is derived from, if the network was given by name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// Whether names of the network's members have AAAA records.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// What any of the network's hosts can change.
    #[serde(flatten)]
    pub settings: NetworkSettings,
    /// False once a host keeps the network only for its settings, and true if somebody creates it after that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<bool>,
    /// Set by a host that publishes the network even without members. Unlike the other fields, it differs between hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeper: Option<Keeper>,
    /// Fields added by newer versions.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// The settings of a network. Each has its own counter, so hosts can change different ones at the same time.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSettings {
    /// Whether queries for names outside the network's zone are forwarded. `None` means that they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwarding: Option<Toggle>,
    /// Whether HTTP requests are observed. `None` means that they are not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<Toggle>,
    /// Whether apps have stable addresses. `None` means that they do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balance: Option<Toggle>,
    /// Whether the network gives its containers no route to the outside. `None` means that it does give one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub internal: Option<Toggle>,
    /// The domains in which the members' names with dots resolve on every host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domains: Option<Setting<BTreeSet<DomainName>>>,
    /// How the names of new members' interfaces start. `None` means `wg`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ifname_prefix: Option<Setting<IfnamePrefix>>,
}

impl NetworkSettings {
    /// The later value of each setting.
    #[must_use]
    pub fn merge(self, other: NetworkSettings) -> NetworkSettings {
        NetworkSettings {
            forwarding: self.forwarding.max(other.forwarding),
            requests: self.requests.max(other.requests),
            balance: self.balance.max(other.balance),
            internal: self.internal.max(other.internal),
            domains: self.domains.max(other.domains),
            ifname_prefix: self.ifname_prefix.max(other.ifname_prefix),
        }
    }

    /// Whether each setting is at least as new as the other one.
    pub fn includes(&self, other: &NetworkSettings) -> bool {
        self.clone().merge(other.clone()) == *self
    }

    fn counters(&self) -> impl Iterator<Item = u64> {
        // Without `..`, so that a new setting cannot be forgotten.
        let NetworkSettings { forwarding, requests, balance, internal, domains, ifname_prefix } = self;
        let toggles = [forwarding, requests, balance, internal].into_iter().flatten();
        toggles
            .map(|toggle| toggle.counter)
            .chain(domains.as_ref().map(|setting| setting.counter))
            .chain(ifname_prefix.as_ref().map(|setting| setting.counter))
    }

    fn counters_mut(&mut self) -> impl Iterator<Item = &mut u64> {
        let NetworkSettings { forwarding, requests, balance, internal, domains, ifname_prefix } = self;
        let toggles = [forwarding, requests, balance, internal].into_iter().flatten();
        toggles
            .map(|toggle| &mut toggle.counter)
            .chain(domains.as_mut().map(|setting| &mut setting.counter))
            .chain(ifname_prefix.as_mut().map(|setting| &mut setting.counter))
    }
}

/// Why a host keeps a network, with that host's node id. Older agents copy this field from other hosts' records, so it
/// counts only in the record of the host that it names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Keeper {
    /// The network was created on the host.
    Creator(String),
    /// The host stands in for a creator that is gone or lacks the latest settings, or for none.
    Heir(String),
}

impl NetworkRecord {
    /// A network with default settings, and without a name.
    pub fn new(counter: u64, vni: u32, subnet: Ipv4Net) -> NetworkRecord {
        let unknown = BTreeMap::new();
        NetworkRecord {
            counter,
            vni,
            subnet,
            name: None,
            ipv6: false,
            settings: NetworkSettings::default(),
            created: None,
            keeper: None,
            unknown,
        }
    }

    /// Whether queries for names outside of the zone are forwarded.
    pub fn forwards(&self) -> bool {
        self.settings.forwarding.is_none_or(|setting| !setting.disabled)
    }

    /// Whether the network's apps have stable addresses.
    pub fn balances(&self) -> bool {
        self.settings.balance.is_some_and(|setting| !setting.disabled)
    }

    /// Whether the network gives its containers no route to the outside.
    pub fn is_internal(&self) -> bool {
        self.settings.internal.is_some_and(|setting| !setting.disabled)
    }

    /// Whether agents observe the HTTP requests to the network's members.
    pub fn observes_requests(&self) -> bool {
        self.settings.requests.is_some_and(|setting| !setting.disabled)
    }

    /// The domains in which the members' names with dots resolve on every host.
    pub fn domains(&self) -> impl Iterator<Item = &DomainName> {
        self.settings.domains.iter().flat_map(|setting| &setting.value)
    }

    /// Whether a member's name with dots resolves on every host.
    pub fn publishes(&self, name: &DomainName) -> bool {
        self.domains().any(|domain| name.is_in(domain))
    }

    /// How the names of new members' interfaces start.
    pub fn ifname_prefix(&self) -> &str {
        self.settings.ifname_prefix.as_ref().map_or(DEFAULT_IFNAME_PREFIX, |setting| setting.value.as_str())
    }

    /// Checks VNI and subnet.
    pub fn check(&self) -> Result<(), MalformedRecord> {
        if self.vni == 0 || self.vni >= 1 << 24 {
            return Err(MalformedRecord::Vni(self.vni));
        }
        check_subnet(self.subnet)
    }

    /// The highest counter in the record, including those of its settings.
    pub fn counter_max(&self) -> u64 {
        self.counter.max(self.settings_counter())
    }

    /// The record in which each setting with at least this counter has the counter 0, and so loses to any other.
    #[must_use]
    pub fn with_settings_below(mut self, bound: u64) -> NetworkRecord {
        for counter in self.settings.counters_mut().filter(|counter| **counter >= bound) {
            *counter = 0;
        }
        self
    }

    /// Whether each of its settings is at least as new as that of another record.
    pub fn has_settings_of(&self, other: &NetworkRecord) -> bool {
        self.settings.includes(&other.settings)
    }

    /// The counter of the latest setting; 0 if there is none.
    pub fn settings_counter(&self) -> u64 {
        self.settings.counters().max().unwrap_or(0)
    }
}

/// A setting of a network that any of its hosts can turn on or off.
///
/// The `Ord` implementation resolves conflicts: the setting with the highest counter wins, and "disabled" wins a tie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Toggle {
    /// The Lamport counter of the setting.
    #[serde(rename = "c")]
    pub counter: u64,
    /// Whether it is off.
    #[serde(alias = "off")]
    pub disabled: bool,
}

/// A setting of a network that any of its hosts can change. The highest counter wins, as with [`Toggle`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Setting<T> {
    /// The Lamport counter of the setting.
    #[serde(rename = "c")]
    pub counter: u64,
    /// Its value.
    pub value: T,
}
