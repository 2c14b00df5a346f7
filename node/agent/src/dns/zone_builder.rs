//! Builds the zone of one network, member by member.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use gossip::View;
use gossip::id::{Name, NetworkId};
use ipnet::Ipv4Net;
use node_state::host::allocation::{ChangedMembers, Ledger};
use node_state::host::projection;
use resolver::{MutableZone, Zone, ZoneError, ZoneMember};

use super::inherited::InheritedZones;
use super::saved::{ChangeBatch, SavedChange, ZoneSettings};

pub(super) struct ZoneBuilder {
    network: NetworkId,
    zone: MutableZone,
    /// The sum of the members' fingerprints. The zone's serial is derived from it.
    fingerprints: u64,
    settings: ZoneSettings,
    /// The addresses whose members have changed since they were saved.
    unsaved: BTreeSet<Ipv4Addr>,
}

impl ZoneBuilder {
    /// Creates a builder for an empty zone. Returns the same errors as [`MutableZone::new`].
    pub(super) fn new(
        network: NetworkId,
        domain: &str,
        ttl_s: u32,
        subnet: Ipv4Net,
    ) -> Result<ZoneBuilder, ZoneError> {
        let zone = MutableZone::new(&network.to_string(), domain, ttl_s, subnet)?;
        let settings = ZoneSettings { ttl_s, serial: 0, subnet, name: None, name_is_domain: false };
        Ok(ZoneBuilder { network, zone, fingerprints: 0, settings, unsaved: BTreeSet::new() })
    }

    /// Updates the changed members. Returns whether that changed the zone.
    pub(super) fn update(
        &mut self,
        view: &View,
        ledger: &Ledger,
        changed: &ChangedMembers,
        inherited: &InheritedZones,
    ) -> bool {
        let addresses = match changed {
            ChangedMembers::Addresses(addresses) => addresses.clone(),
            ChangedMembers::All => {
                let mut addresses = self.addresses(ledger);
                addresses.extend(inherited.addresses(self.network));
                addresses
            }
        };

        let mut has_changed = false;
        for address in addresses {
            let member = inherited.member(view, ledger, self.network, address);
            has_changed |= self.set(ledger, address, member);
        }
        has_changed
    }

    /// Sets the TTL, and the subnet whose addresses have PTR records. Returns whether that changed the zone.
    pub(super) fn set_ttl_and_subnet(&mut self, ttl_s: u32, subnet: Ipv4Net) -> bool {
        self.settings.ttl_s = ttl_s;
        self.settings.subnet = subnet;
        self.zone.configure(ttl_s, subnet)
    }

    /// Sets the network's name, and whether it is one of its domains. Returns whether that changed the zone.
    pub(super) fn set_name(&mut self, name: Option<&Name>, is_domain: bool) -> bool {
        let is_renamed = self.zone.set_name(name.map(Name::as_str)).unwrap_or_else(|error| {
            tracing::error!(network = %self.network, "cannot add the network's name to DNS: {error}");
            false
        });
        if is_renamed {
            self.settings.name = name.map(ToString::to_string);
        }
        self.settings.name_is_domain = is_domain;
        self.zone.set_name_is_domain(is_domain) || is_renamed
    }

    pub(super) fn build(&mut self) -> Zone {
        self.settings.serial = projection::serial(self.fingerprints);
        self.zone.build(self.settings.serial)
    }

    /// Adds what has changed since the last call.
    pub(super) fn save_changes(&mut self, batch: &mut ChangeBatch) {
        let unsaved = std::mem::take(&mut self.unsaved);
        self.save(batch, unsaved.into_iter());
    }

    pub(super) fn save_all(&self, batch: &mut ChangeBatch) {
        self.save(batch, self.zone.members().map(|member| member.address));
    }

    fn save(&self, batch: &mut ChangeBatch, addresses: impl Iterator<Item = Ipv4Addr>) {
        let network = self.network;
        batch.push(&SavedChange::Zone { network, settings: Some(self.settings.clone()) });
        for address in addresses {
            batch.push(&SavedChange::Member { network, address, member: self.zone.member(address).cloned() });
        }
    }

    /// All claimed addresses, and those in the zone.
    fn addresses(&self, ledger: &Ledger) -> BTreeSet<Ipv4Addr> {
        let claimed = ledger.claims(self.network).addresses().map(|(address, _)| address);
        claimed.chain(self.zone.members().map(|member| member.address)).collect()
    }

    /// Sets the member at an address. Returns whether that changed the zone.
    fn set(&mut self, ledger: &Ledger, address: Ipv4Addr, member: Option<ZoneMember>) -> bool {
        let old = self.zone.member(address);
        if old == member.as_ref() {
            return false;
        }
        self.unsaved.insert(address);
        let old = old.map_or(0, projection::fingerprint);
        let new = member.as_ref().map_or(0, projection::fingerprint);
        self.fingerprints = self.fingerprints.wrapping_sub(old);
        match member.map(|member| self.zone.insert(member)) {
            None => self.zone.remove(address),
            Some(Ok(())) => self.fingerprints = self.fingerprints.wrapping_add(new),
            Some(Err(error)) => {
                let network = ledger.networks.written(self.network);
                tracing::error!(%network, %address, "cannot add the member to DNS: {error}");
            }
        }
        true
    }
}
