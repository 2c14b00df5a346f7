//! A zone that is updated incrementally as a network's members change.

use super::app_names::AppNames;
use super::records::{RecordSet, TxtRecord};
use super::reverse::ReverseZone;
use super::srv::{SrvRecordSet, SrvTarget};
use super::{
    NameRecords, NetworkName, Preference, Zone, ZoneError, ZoneMember, avoids_bad_lines, dotted_key,
    parse_suffix, project_prefix,
};
use crate::message::name::{self, Labels, Suffix};
use ipnet::Ipv4Net;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

/// The process type that an app's own name resolves to.
const DEFAULT_PROCESS_TYPE: &str = "web";

/// Rebuilds a [`Zone`] as its members change. Each build encodes only the names that changed since the
/// last one.
///
/// Each address belongs to at most one member.
#[derive(Debug)]
pub struct MutableZone {
    network: String,
    name: Option<NetworkName>,
    name_is_domain: bool,
    app_names: AppNames,
    suffix: Suffix,
    ttl_s: u32,
    subnet: Ipv4Net,
    members: BTreeMap<Ipv4Addr, Box<MemberNames>>,
    /// The uses of each name, keyed by the labels before the suffix. Each list is sorted and never empty.
    uses: BTreeMap<Labels, Vec<(Ipv4Addr, NameUse)>>,
    /// Names whose records in `names` are outdated.
    changed: BTreeSet<Labels>,
    /// The names of the last zone that was built.
    names: Arc<BTreeMap<Labels, Arc<NameRecords>>>,
    reverse: ReverseZone,
}

/// A member and its names.
#[derive(Debug)]
struct MemberNames {
    member: ZoneMember,
    /// The most specific name.
    primary: Labels,
    /// `primary` with the app's name in place of its id.
    short: Option<Labels>,
}

/// What a member adds to the zone. To save memory, this is not stored but computed again when the member is removed.
struct Contribution {
    /// The name and app id of each alias, and of the member's own app if it has a name.
    named_apps: Vec<(Labels, Labels)>,
    names: Vec<(Labels, NameUse)>,
}

impl MemberNames {
    /// The name that PTR and SRV records point to. It uses the app's name only in a named network, because app names
    /// resolve only below `<network name>.internal`.
    fn target(&self, network: Option<&NetworkName>) -> &Labels {
        network.and(self.short.as_ref()).unwrap_or(&self.primary)
    }
}

/// Why a member needs a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NameUse {
    /// The name is the parent of another of the member's names.
    Parent,
    /// The name resolves to the member's addresses. The name with the ordinal also has the TXT record.
    Address,
    /// The name resolves to the member's addresses, as an alias or within a project.
    Alias,
    /// The name identifies a service that the member publishes on this port.
    Service(u16),
}

impl MutableZone {
    /// Creates a zone without members. For the parameters see [`Zone::build`].
    ///
    /// # Errors
    /// [`ZoneError::Name`].
    pub fn new(network: &str, zone: &str, ttl_s: u32, subnet: Ipv4Net) -> Result<MutableZone, ZoneError> {
        let suffix = parse_suffix(&format!("{network}.{zone}"))?;
        // The network's own name exists even without members.
        let names = BTreeMap::from([(Labels::default(), Arc::default())]).into();
        Ok(MutableZone {
            network: network.to_owned(),
            name: None,
            name_is_domain: false,
            app_names: AppNames::default(),
            suffix,
            ttl_s,
            subnet,
            members: BTreeMap::new(),
            uses: BTreeMap::new(),
            changed: BTreeSet::new(),
            names,
            reverse: ReverseZone::new(subnet),
        })
    }

    /// Changes the TTL and the subnet. Returns whether either is different from before.
    pub fn configure(&mut self, ttl_s: u32, subnet: Ipv4Net) -> bool {
        if (self.ttl_s, self.subnet) == (ttl_s, subnet) {
            return false;
        }
        if self.ttl_s != ttl_s {
            self.changed.extend(self.uses.keys().cloned());
        }
        if self.subnet != subnet {
            self.rebuild_reverse(subnet);
        }
        (self.ttl_s, self.subnet) = (ttl_s, subnet);
        true
    }

    /// Sets the network's name, such as `shop`. Returns whether it is different from before.
    ///
    /// # Errors
    /// [`ZoneError::Name`].
    pub fn set_name(&mut self, name: Option<&str>) -> Result<bool, ZoneError> {
        if self.name.as_ref().map(|name| name.text.as_str()) == name {
            return Ok(false);
        }
        self.name = name.map(NetworkName::new).transpose()?;
        self.changed.extend(self.uses.keys().cloned());
        self.rebuild_reverse(self.subnet);
        Ok(true)
    }

    /// Sets whether `<short name>.<network name>` resolves, as in Docker. Returns whether that is different from before.
    pub fn set_name_is_domain(&mut self, is_domain: bool) -> bool {
        std::mem::replace(&mut self.name_is_domain, is_domain) != is_domain
    }

    fn rebuild_reverse(&mut self, subnet: Ipv4Net) {
        self.reverse = ReverseZone::new(subnet);
        for (address, member) in &self.members {
            self.reverse.set(*address, Some(member.target(self.name.as_ref()).clone()));
        }
    }

    /// All members, sorted by address.
    pub fn members(&self) -> impl Iterator<Item = &ZoneMember> {
        self.members.values().map(|names| &names.member)
    }

    /// The member with this address.
    pub fn member(&self, address: Ipv4Addr) -> Option<&ZoneMember> {
        self.members.get(&address).map(|names| &names.member)
    }

    /// Adds a member, replacing the one with the same address.
    ///
    /// # Errors
    /// A name is not valid in DNS. The previous member is still removed.
    pub fn insert(&mut self, member: ZoneMember) -> Result<(), ZoneError> {
        let address = member.address;
        self.remove(address);
        let (member, Contribution { named_apps, names }) = self.names_of(member)?;
        self.reverse.set(address, Some(member.target(self.name.as_ref()).clone()));
        for (labels, name_use) in names {
            let (uses, name_use) = (self.uses.entry(labels.clone()).or_default(), (address, name_use));
            uses.insert(uses.partition_point(|other| *other < name_use), name_use);
            self.changed.insert(labels);
        }
        for (name, id) in named_apps {
            self.app_names.add(name, id);
        }
        self.members.insert(address, Box::new(member));
        Ok(())
    }

    /// Removes the member with this address, if there is one.
    pub fn remove(&mut self, address: Ipv4Addr) {
        let Some(member) = self.members.remove(&address) else { return };
        let (_, Contribution { named_apps, names }) =
            self.names_of(member.member).expect("`insert` has validated the names");
        self.reverse.set(address, None);
        for (name, _) in &named_apps {
            self.app_names.remove(name);
        }
        for (labels, name_use) in names {
            if let Some(uses) = self.uses.get_mut(&labels) {
                if let Ok(index) = uses.binary_search(&(address, name_use)) {
                    uses.remove(index);
                }
                if uses.is_empty() {
                    self.uses.remove(&labels);
                }
            }
            self.changed.insert(labels);
        }
    }

    /// Builds the zone with the current members. For `serial` see [`Zone::build`].
    pub fn build(&mut self, serial: u32) -> Zone {
        let changed = std::mem::take(&mut self.changed);
        if !changed.is_empty() {
            let mut names = std::mem::take(&mut self.names);
            let records = Arc::make_mut(&mut names);
            for labels in changed {
                match self.uses.get(&labels) {
                    Some(uses) => _ = records.insert(labels.clone(), Arc::new(self.encode(&labels, uses))),
                    None => _ = records.remove(&labels),
                }
            }
            self.names = names;
        }
        Zone {
            network: self.network.clone(),
            name: self.name.clone(),
            name_is_domain: self.name_is_domain,
            app_names: self.app_names.clone(),
            suffix: self.suffix.clone(),
            ttl_s: self.ttl_s,
            serial,
            names: self.names.clone(),
            reverse: self.reverse.clone(),
        }
    }

    /// Determines the names of a member.
    fn names_of(&self, member: ZoneMember) -> Result<(MemberNames, Contribution), ZoneError> {
        let labels = MemberLabels::new(&member)?;
        self.check_length(&member, labels.primary())?;
        let mut names = vec![(labels.app.clone(), NameUse::Parent)];
        for name in labels.address_names() {
            names.push((name.clone(), NameUse::Address));
            for port in &member.ports {
                let protocol = prepend_label(&member, &format!("_{}", port.protocol), name)?;
                let service = prepend_label(&member, &format!("_{}", port.service), &protocol)?;
                self.check_length(&member, &service)?;
                names.push((protocol, NameUse::Parent));
                names.push((service, NameUse::Service(port.number)));
            }
        }
        let mut named_apps: Vec<(Labels, Labels)> = Vec::new();
        for (name, app) in &member.aliases {
            let app = prepend_label(&member, app, &[])?;
            named_apps.push((prepend_label(&member, name, &[])?.into(), self.intern(&app)));
            names.push((app, NameUse::Alias));
        }
        let prefix = member.project.as_deref().map(project_prefix);
        for name in &member.dotted_names {
            let name = Suffix::parse(name).ok_or_else(|| ZoneError::Name(name.clone()))?;
            let prefixes = prefix.as_deref().into_iter().chain([&[][..]]);
            names.extend(prefixes.map(|prefix| (dotted_key(prefix, name.wire()), NameUse::Alias)));
        }
        if let Some(prefix) = prefix {
            let apps = named_apps
                .iter()
                .map(|(_, app)| &**app)
                .chain(labels.is_default_type.then_some(&*labels.app));
            names.extend(apps.map(|app| ([&prefix, app].concat(), NameUse::Alias)));
        }
        names.sort();
        names.dedup();
        let by_name = names.chunk_by(|(one, _), (other, _)| one == other);
        let interned = by_name.flat_map(|uses| {
            let labels = self.intern(&uses[0].0);
            uses.iter().map(move |(_, name_use)| (labels.clone(), *name_use))
        });
        let names: Vec<(Labels, NameUse)> = interned.collect();
        let is_primary = |(name, _): &&(Labels, NameUse)| **name == *labels.primary();
        let primary =
            names.iter().find(is_primary).map_or_else(|| labels.primary().into(), |(name, _)| name.clone());
        let app_name = member.app_name.as_ref().map(|name| prepend_label(&member, name, &[])).transpose()?;
        let short = app_name.as_ref().map(|app| [name::split_last(&primary).0, app].concat().into());
        named_apps.extend(app_name.map(|name| (name.into(), self.intern(&labels.app))));
        Ok((MemberNames { member, primary, short }, Contribution { named_apps, names }))
    }

    /// Returns the existing copy of these labels, or a new one.
    fn intern(&self, labels: &[u8]) -> Labels {
        let in_last_zone = || self.names.get_key_value(labels).map(|(existing, _)| existing);
        let existing = self.uses.get_key_value(labels).map(|(existing, _)| existing).or_else(in_last_zone);
        existing.cloned().unwrap_or_else(|| labels.into())
    }

    fn check_length(&self, member: &ZoneMember, labels: &[u8]) -> Result<(), ZoneError> {
        if self.suffix.has_room(labels) { Ok(()) } else { Err(ZoneError::TooLong(member.address)) }
    }

    /// Encodes the records of a name.
    fn encode(&self, labels: &[u8], uses: &[(Ipv4Addr, NameUse)]) -> NameRecords {
        let is_unlisted = uses.iter().all(|(_, name_use)| *name_use == NameUse::Alias);
        let mut content = NameContent { is_unlisted, network: self.name.as_ref(), ..NameContent::default() };
        let uses = uses.iter().filter(|(_, name_use)| *name_use != NameUse::Parent);
        let uses = uses.filter_map(|(address, name_use)| Some((self.members.get(address)?, *name_use)));
        let listed = listed_preferences(uses.clone().map(|(names, _)| &names.member));
        for (names, name_use) in uses.filter(|(names, _)| listed.contains(&names.member.preference)) {
            content.add(labels, names, name_use);
        }
        content.encode(self.ttl_s, self.name.as_ref().map_or(&self.suffix, |name| &name.suffix))
    }
}

/// The preferences that a name lists. A member with several uses of the name comes several times in a row.
fn listed_preferences<'m>(members: impl Iterator<Item = &'m ZoneMember> + Clone) -> [Preference; 2] {
    let highest = members.clone().map(|member| member.preference).max().unwrap_or(Preference::Normal);

    let mut on_bad_lines = 0;
    let mut better = 0;
    let mut previous = None;
    for member in members {
        if previous.replace(member.address) != Some(member.address) {
            on_bad_lines += usize::from(member.preference == Preference::BadLine);
            better += usize::from(member.preference == highest);
        }
    }
    if avoids_bad_lines(on_bad_lines, better) { [highest; 2] } else { [highest, Preference::BadLine] }
}

/// Labels and port of a service's target.
type Target<'m> = (&'m [u8], u16);

/// The data for a name's records. In the maps, a boolean is true if all members behind that address or target are on
/// suspect hosts.
#[derive(Default)]
struct NameContent<'m> {
    is_unlisted: bool,
    network: Option<&'m NetworkName>,
    a: BTreeMap<Ipv4Addr, bool>,
    aaaa: BTreeMap<Ipv6Addr, bool>,
    targets: BTreeMap<Target<'m>, (bool, Option<Ipv4Addr>)>,
    /// The TXT record of the member with the lowest address.
    txt: Option<&'m TxtRecord>,
}

impl<'m> NameContent<'m> {
    fn add(&mut self, labels: &[u8], names: &'m MemberNames, name_use: NameUse) {
        let member = &names.member;
        match name_use {
            NameUse::Parent => {}
            NameUse::Address | NameUse::Alias => {
                self.a.insert(member.address, member.suspect);
                if let Some(address6) = member.address6 {
                    *self.aaaa.entry(address6).or_insert(true) &= member.suspect;
                }
                if member.ordinal.is_some() && *names.primary == *labels {
                    self.txt = self.txt.or(Some(&member.txt));
                }
            }
            NameUse::Service(port) => {
                let address = member.ordinal.map(|_| member.address);
                self.targets.entry((names.target(self.network), port)).or_insert((true, address)).0 &=
                    member.suspect;
            }
        }
    }

    fn encode(self, ttl_s: u32, suffix: &Suffix) -> NameRecords {
        let targets = self.targets.into_iter().map(|((labels, port), (suspect, address))| SrvTarget {
            name: [labels, suffix.wire()].concat(),
            port,
            suspect,
            address,
        });
        NameRecords {
            is_unlisted: self.is_unlisted,
            a: RecordSet::a(ttl_s, &self.a),
            aaaa: RecordSet::aaaa(ttl_s, &self.aaaa),
            txt: self.txt.cloned().unwrap_or_default(),
            srv: SrvRecordSet::new(ttl_s, targets),
        }
    }
}

/// The names of a member, in wire format and without the suffix.
struct MemberLabels {
    app: Vec<u8>,
    process_type: Vec<u8>,
    ordinal: Option<Vec<u8>>,
    is_default_type: bool,
}

impl MemberLabels {
    fn new(member: &ZoneMember) -> Result<MemberLabels, ZoneError> {
        let app = prepend_label(member, &member.app, &[])?;
        let process_type = prepend_label(member, &member.process_type, &app)?;
        let ordinal = match member.ordinal {
            Some(0) => return Err(ZoneError::Ordinal(member.address)),
            Some(ordinal) => Some(prepend_label(member, &ordinal.to_string(), &process_type)?),
            None => None,
        };
        let is_default_type = member.process_type.eq_ignore_ascii_case(DEFAULT_PROCESS_TYPE);
        Ok(MemberLabels { app, process_type, ordinal, is_default_type })
    }

    /// The most specific name.
    fn primary(&self) -> &[u8] {
        self.ordinal.as_ref().unwrap_or(&self.process_type)
    }

    /// All names that resolve to the member's addresses.
    fn address_names(&self) -> impl Iterator<Item = &Vec<u8>> {
        [self.is_default_type.then_some(&self.app), Some(&self.process_type), self.ordinal.as_ref()]
            .into_iter()
            .flatten()
    }
}

/// Returns the name `label.parent`.
fn prepend_label(member: &ZoneMember, label: &str, parent: &[u8]) -> Result<Vec<u8>, ZoneError> {
    let mut wire = Vec::new();
    name::push_label(&mut wire, label)
        .ok_or_else(|| ZoneError::Label { address: member.address, label: label.to_owned() })?;
    wire.extend_from_slice(parent);
    Ok(wire)
}

#[cfg(test)]
mod tests;
