//! The names that one container can resolve.

use crate::failed_lookups::FailedLookups;
use crate::message::name::{QuestionName, Suffix, push_label};
use crate::message::question::Question;
use crate::message::{HEADER_BYTES, rtype};
use crate::namespace::in_namespace;
use crate::stable::{StableZone, after_any};
use crate::zone::reverse::ReverseLookup;
use crate::zone::{NameRecords, Zone, ZoneError, dotted_key, parse_suffix, project_prefix};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::time::Instant;

/// First label of the name server's name. The scope's suffix follows.
pub(crate) const NAME_SERVER_LABEL: &[u8] = b"\x02ns";
/// `localhost` is never resolved as an app's short name: it always means the container itself (RFC 6761 §6.3).
const LOCALHOST_LABEL: &[u8] = b"\x09localhost";

/// The zones of a container's networks.
#[derive(Clone, Debug)]
pub enum ScopeZones {
    /// The agent has not received all records yet. Names below the suffix get SERVFAIL, which clients retry, rather
    /// than NXDOMAIN, which they would cache.
    NotReady,
    /// One zone for each of the container's networks.
    Ready(Vec<Arc<Zone>>),
}

/// What one container can resolve. Each listener has a scope.
#[derive(Clone, Debug)]
pub struct Scope {
    suffix: Suffix,
    name_server: Ipv4Addr,
    zones: ScopeZones,
    forward: bool,
    /// For a guest, the public domains that its device may search.
    guest_domains: Option<Vec<Suffix>>,
    project_prefix: Option<Vec<u8>>,
    /// The namespace of a pod or an allocation, if its apps have it in their names.
    namespace: Option<String>,
    /// The names of that namespace's apps, with or without members.
    namespace_names: BTreeSet<Vec<u8>>,
    hidden: BTreeSet<Vec<u8>>,
    /// By network id.
    stable: BTreeMap<String, Arc<StableZone>>,
    /// The container's own short names.
    own: BTreeSet<Vec<u8>>,
    failed_lookups: Option<Arc<FailedLookups>>,
}

impl Scope {
    /// Creates a scope that is authoritative for `suffix` (`private-network.internal`).
    ///
    /// `name_server` is the address that containers send queries to; `ns.<suffix>` resolves to it. If `forward` is set,
    /// upstreams answer for all other names; otherwise those names get NXDOMAIN.
    ///
    /// # Errors
    /// `suffix` is not a domain name, or a zone is outside it.
    pub fn new(
        suffix: &str,
        name_server: Ipv4Addr,
        zones: ScopeZones,
        forward: bool,
    ) -> Result<Scope, ZoneError> {
        let scope = Scope {
            suffix: parse_suffix(suffix)?,
            name_server,
            zones,
            forward,
            guest_domains: None,
            project_prefix: None,
            namespace: None,
            namespace_names: BTreeSet::new(),
            hidden: BTreeSet::new(),
            stable: BTreeMap::new(),
            own: BTreeSet::new(),
            failed_lookups: None,
        };
        for zone in scope.zones() {
            let inside = QuestionName::parse(zone.suffix().wire())
                .and_then(|name| name.strip(&scope.suffix).map(|before| !before.is_empty()));
            if inside != Some(true) {
                let network = zone.network().to_owned();
                return Err(ZoneError::OutsideSuffix { network, suffix: suffix.to_owned() });
            }
        }
        Ok(scope)
    }

    /// Sets the container's Compose project. If a short name matches members of this project, it resolves only to those
    /// members.
    #[must_use]
    pub fn in_project(self, project: Option<&str>) -> Scope {
        Scope { project_prefix: project.map(project_prefix), ..self }
    }

    /// Sets the container's namespace. In `staging`, the short name `db` means the app `db--staging` if that has members, or
    /// is among the `known` names.
    #[must_use]
    pub fn in_namespace<'n>(
        self,
        namespace: Option<&str>,
        known: impl IntoIterator<Item = &'n str>,
    ) -> Scope {
        let namespace_names = known.into_iter().map(|name| name.as_bytes().to_vec()).collect();
        Scope { namespace: namespace.map(str::to_owned), namespace_names, ..self }
    }

    /// Sets the short names that must not resolve to members outside the container's project.
    #[must_use]
    pub fn hiding<'n>(self, names: impl IntoIterator<Item = &'n str>) -> Scope {
        Scope { hidden: names.into_iter().map(|name| name.as_bytes().to_vec()).collect(), ..self }
    }

    /// Sets the stable addresses by network id; only those networks have names with `any`. The container's `own` short
    /// names still resolve to containers, so that it can bind to its address and find its replicas.
    #[must_use]
    pub fn balancing<'n>(
        self,
        stable: BTreeMap<String, Arc<StableZone>>,
        own: impl IntoIterator<Item = &'n str>,
    ) -> Scope {
        Scope { stable, own: own.into_iter().map(|name| name.as_bytes().to_vec()).collect(), ..self }
    }

    /// Makes this the scope of a guest, whose device searches these public domains after the private ones.
    #[must_use]
    pub fn for_guest<'d>(self, domains: impl IntoIterator<Item = &'d str>) -> Scope {
        Scope { guest_domains: Some(domains.into_iter().filter_map(Suffix::parse).collect()), ..self }
    }

    /// Sets where the container's failed lookups are noted.
    #[must_use]
    pub fn noting(self, failed_lookups: Arc<FailedLookups>) -> Scope {
        Scope { failed_lookups: Some(failed_lookups), ..self }
    }

    /// Notes how a query has ended.
    pub(crate) fn note_lookup(&self, query: &[u8], has_answers: bool, now: Instant) {
        let Some(failed) = &self.failed_lookups else { return };
        if has_answers && !failed.has_names() {
            return;
        }

        let Some(question) = Question::parse(query) else { return };
        if has_answers {
            failed.resolve(question.name.wire());
        } else if question.rtype == rtype::A
            && let Some(stem) = self.private_stem(&question.name)
        {
            failed.add(stem, question.name.wire(), now);
        }
    }

    /// A short name, or the labels before the domain of one of the container's networks. None for any other name.
    fn private_stem<'n>(&self, name: &'n QuestionName) -> Option<&'n [u8]> {
        let stem = self.zones().iter().find_map(|zone| {
            name.single_label()
                .or_else(|| name.strip(zone.suffix()))
                .or_else(|| name.strip(&zone.name()?.suffix))
        });
        stem.filter(|stem| !stem.is_empty() && *stem != LOCALHOST_LABEL)
    }

    pub(crate) fn guest_domains(&self) -> Option<&[Suffix]> {
        self.guest_domains.as_deref()
    }

    /// Whether private names have their AAAA records. A guest's tunnel carries no IPv6.
    pub(crate) fn has_ipv6(&self) -> bool {
        self.guest_domains.is_none()
    }

    /// Whether a name has the form of a full private name, in any network.
    pub(crate) fn looks_private(&self, name: &QuestionName) -> bool {
        (name.labels() > 1 && name.label_from_right(0) == Some(b"internal"))
            || name.strip(&self.suffix).is_some()
    }

    /// The zones in their original order. Empty while they are not ready.
    pub fn zones(&self) -> &[Arc<Zone>] {
        match &self.zones {
            ScopeZones::NotReady => &[],
            ScopeZones::Ready(zones) => zones,
        }
    }

    pub(crate) fn forwards(&self) -> bool {
        self.forward
    }

    /// Whether the suffix is below `name`. After NXDOMAIN for such a name, clients would not query any name below it,
    /// including ours (RFC 8020).
    pub(crate) fn is_above_suffix(&self, name: &QuestionName) -> bool {
        self.suffix.is_below(name)
    }

    pub(crate) fn suffix(&self) -> &Suffix {
        &self.suffix
    }

    pub(crate) fn name_server(&self) -> Ipv4Addr {
        self.name_server
    }

    /// Looks up a name.
    pub(crate) fn lookup(&self, name: &QuestionName) -> Lookup<'_> {
        for (index, zone) in self.zones().iter().enumerate() {
            if let Some(labels) = name.strip(zone.suffix()) {
                let content = self.content(zone, labels, |labels| zone.records(labels));
                let apex = name.len() - zone.suffix().wire().len();
                return Lookup::inside(
                    Authority::forward(self, name, apex, zone.serial()),
                    Some(index),
                    content,
                );
            }
        }
        let Some(labels) = name.strip(&self.suffix) else {
            let named = self
                .short_lookup(name)
                .or_else(|| self.dotted_lookup(name))
                .or_else(|| self.named_lookup(name))
                .or_else(|| self.qualified_lookup(name));
            return named.or_else(|| self.reverse_lookup(name)).unwrap_or(Lookup::Outside);
        };
        let inside = |content| Lookup::inside(self.authority(name), None, content);
        match (&self.zones, suffix_content(labels)) {
            (ScopeZones::NotReady, _) => Lookup::NotReady,
            // The suffix may be `internal` itself.
            (_, Content::Missing) => {
                let named = self.dotted_lookup(name).or_else(|| self.named_lookup(name));
                named.unwrap_or_else(|| inside(Content::Missing))
            }
            (_, content) => inside(content),
        }
    }

    /// Whether these labels are an existing name below the suffix or below `<network name>.internal`.
    pub(crate) fn has_private_name(&self, labels: &[u8]) -> bool {
        let Some(name) = QuestionName::parse(&[labels, b"\0"].concat()) else { return false };
        let lookup = match name.strip(&self.suffix) {
            Some(_) => Some(self.lookup(&name)),
            None => self.named_lookup(&name),
        };
        matches!(lookup, Some(Lookup::Inside { content: Content::Records(..) | Content::Stable(..), .. }))
    }

    /// Looks up a single label as the name of an app with addresses. If several networks have such an app, the first
    /// network in alphabetical order wins; unnamed networks come last.
    fn short_lookup(&self, name: &QuestionName) -> Option<Lookup<'_>> {
        let label = name.single_label().filter(|label| *label != LOCALHOST_LABEL)?;
        self.label_lookup(label, |_| true)
    }

    /// Looks up Docker's `<short name>.<network name>`. Other names in that domain are forwarded.
    fn qualified_lookup(&self, name: &QuestionName) -> Option<Lookup<'_>> {
        if name.labels() != 2 {
            return None;
        }
        let domain = name.label_from_right(0)?;
        self.label_lookup(&name.wire()[..name.start_of_last(1)?], |zone| zone.has_domain(domain))
    }

    /// Looks up a short name in some of the zones, in the container's own namespace or project first.
    fn label_lookup(&self, label: &[u8], is_searched: impl Fn(&Zone) -> bool) -> Option<Lookup<'_>> {
        let (index, zone) = self.zones().iter().enumerate().find(|(_, zone)| is_searched(zone))?;
        let missing = Lookup::inside(Authority::outside_suffix(0, zone), Some(index), Content::Missing);

        if let Some(own_label) = self.label_in_namespace(label) {
            if let Some(found) = self.app_lookup(&[], &own_label, &is_searched) {
                return Some(found);
            }
            if self.namespace_names.contains(&own_label[1..]) {
                return Some(missing);
            }
        }
        if let Some(prefix) = &self.project_prefix
            && let Some(found) = self.app_lookup(prefix, label, &is_searched)
        {
            return Some(found);
        }
        // Answer here, because Docker's resolver would return the other project's container.
        if self.hidden.contains(&label[1..]) {
            return Some(missing);
        }
        self.app_lookup(&[], label, &is_searched)
    }

    /// The label of an app in the container's namespace. Both labels are in wire format.
    fn label_in_namespace(&self, label: &[u8]) -> Option<Vec<u8>> {
        let namespace = self.namespace.as_ref()?;
        let name = in_namespace(str::from_utf8(&label[1..]).ok()?, namespace)?;
        let mut wire = Vec::new();
        push_label(&mut wire, &name)?;
        Some(wire)
    }

    /// Looks up an app's name or an alias among the members with this project prefix.
    fn app_lookup(
        &self,
        prefix: &[u8],
        label: &[u8],
        is_searched: impl Fn(&Zone) -> bool,
    ) -> Option<Lookup<'_>> {
        self.first(|zone| {
            if !is_searched(zone) {
                return None;
            }
            self.stable_short(zone, prefix, label)
                .or_else(|| addresses(zone, zone.records_below_app(prefix, label)))
        })
    }

    /// Looks up a member's complete name outside our zones. Other names in its domain are forwarded.
    fn dotted_lookup(&self, name: &QuestionName) -> Option<Lookup<'_>> {
        // `db.prod.internal` selects the network `prod`, whatever aliases the container's other networks have.
        let owns = |zone: &Zone| zone.name().is_some_and(|of| name.strip(&of.suffix).is_some());
        let is_free = !self.zones().iter().any(|zone| owns(zone));
        let below = |prefix: &[u8]| {
            let key = dotted_key(prefix, name.wire());
            self.first(|zone| addresses(zone, zone.records(&key).filter(|_| is_free || owns(zone))))
        };
        self.project_prefix.as_deref().and_then(below).or_else(|| below(&[]))
    }

    fn first<'s>(&'s self, find: impl Fn(&'s Zone) -> Option<Content<'s>>) -> Option<Lookup<'s>> {
        let found =
            self.zones().iter().enumerate().filter_map(|(index, zone)| Some((index, zone, find(zone)?)));
        let (index, zone, content) =
            found.min_by_key(|&(_, zone, _)| (zone.name().is_none(), zone.name().map(|name| &name.text)))?;
        Some(Lookup::inside(Authority::outside_suffix(0, zone), Some(index), content))
    }

    /// The stable address of an app's name or an alias.
    fn stable_short<'s>(&self, zone: &'s Zone, prefix: &[u8], label: &[u8]) -> Option<Content<'s>> {
        let address = self.stable.get(zone.network())?.get(prefix, label)?;
        (!self.own.contains(&label[1..])).then_some(Content::Stable(zone, address))
    }

    /// The content of the name with these labels in a zone. A name with `any` that has no stable address resolves to
    /// the containers of its process type.
    fn content<'s>(
        &self,
        zone: &'s Zone,
        labels: &[u8],
        find: impl Fn(&[u8]) -> Option<&'s NameRecords>,
    ) -> Content<'s> {
        let content =
            match after_any(labels).and_then(|of_type| Some((of_type, self.stable.get(zone.network())?))) {
                _ if labels.is_empty() => Some(Content::Apex),
                Some((of_type, stable)) => stable
                    .get(&[], labels)
                    .map(|address| Content::Stable(zone, address))
                    .or_else(|| addresses(zone, find(of_type))),
                None => find(labels).map(|records| Content::Records(zone, records)),
            };
        content.unwrap_or(Content::Missing)
    }

    /// Looks up a name that ends in `<network name>.internal`.
    fn named_lookup(&self, name: &QuestionName) -> Option<Lookup<'_>> {
        self.zones().iter().enumerate().find_map(|(index, zone)| {
            let labels = name.strip(&zone.name()?.suffix)?;
            let find = |labels: &[u8]| zone.records_by_app_name(labels).or_else(|| zone.records(labels));
            let content =
                self.stable_short(zone, &[], labels).unwrap_or_else(|| self.content(zone, labels, find));
            Some(Lookup::inside(Authority::outside_suffix(labels.len(), zone), Some(index), content))
        })
    }

    /// The authority for the suffix itself. Its serial is the highest serial among the scope's zones.
    pub(crate) fn authority(&self, name: &QuestionName) -> Authority {
        let serial = self.zones().iter().map(|zone| zone.serial()).max().unwrap_or(0);
        Authority::forward(self, name, name.len() - self.suffix.wire().len(), serial)
    }

    fn reverse_lookup(&self, name: &QuestionName) -> Option<Lookup<'_>> {
        self.zones().iter().enumerate().find_map(|(index, zone)| {
            let content = match zone.reverse().lookup(name)? {
                ReverseLookup::Apex => Content::Apex,
                ReverseLookup::Empty => Content::Empty,
                ReverseLookup::Pointer(labels) => Content::Pointer(zone, labels),
                ReverseLookup::Missing => Content::Missing,
            };
            let apex = name.start_of_last(zone.reverse().apex_labels())?;
            Some(Lookup::inside(Authority::outside_suffix(apex, zone), Some(index), content))
        })
    }
}

/// The content of a name, if it has addresses.
fn addresses<'s>(zone: &'s Zone, records: Option<&'s NameRecords>) -> Option<Content<'s>> {
    records.filter(|records| !records.a.is_empty()).map(|records| Content::Records(zone, records))
}

/// The content of a name below the suffix that belongs to none of the container's networks. Other networks' names get
/// NXDOMAIN like any unknown name, so a container cannot find out which networks exist.
fn suffix_content(labels: &[u8]) -> Content<'static> {
    match labels {
        [] => Content::Apex,
        NAME_SERVER_LABEL => Content::NameServer,
        _ => Content::Missing,
    }
}

/// The result of looking up a question's name.
pub(crate) enum Lookup<'s> {
    /// The name is outside of our zones.
    Outside,
    /// The name is below the suffix, and the zones are not ready.
    NotReady,
    /// The name is in one of our zones. `zone` is an index into [`Scope::zones`], or `None` for the suffix's zone.
    Inside { authority: Authority, zone: Option<usize>, content: Content<'s> },
}

impl<'s> Lookup<'s> {
    fn inside(authority: Authority, zone: Option<usize>, content: Content<'s>) -> Lookup<'s> {
        Lookup::Inside { authority, zone, content }
    }
}

/// The content of a name in one of our zones.
pub(crate) enum Content<'s> {
    /// The name does not exist: NXDOMAIN.
    Missing,
    /// The name has no records, but there are names below it: NODATA (RFC 8020).
    Empty,
    /// The zone's own name, with SOA and NS records.
    Apex,
    /// Records of a network's containers.
    Records(&'s Zone, &'s NameRecords),
    /// A stable address.
    Stable(&'s Zone, Ipv4Addr),
    /// The reverse name of a container's address. Its PTR target consists of these labels followed by the network's
    /// suffix.
    Pointer(&'s Zone, &'s [u8]),
    /// The name server's own name.
    NameServer,
}

/// The data for the SOA and NS records of the zone that is authoritative for a name. Names are given by their offsets
/// in the reply, whose question starts at [`HEADER_BYTES`].
#[derive(Clone, Copy)]
pub(crate) struct Authority {
    /// Offset of the zone's name.
    pub(crate) owner: u16,
    /// Offset of the scope's suffix, if the question ends in it.
    pub(crate) suffix: Option<u16>,
    pub(crate) serial: u32,
}

impl Authority {
    /// The authority for a question that need not end in the scope's suffix. The zone's name starts at offset `apex` in
    /// the queried name.
    fn outside_suffix(apex: usize, zone: &Zone) -> Authority {
        Authority { owner: (HEADER_BYTES + apex) as u16, suffix: None, serial: zone.serial() }
    }

    fn forward(scope: &Scope, name: &QuestionName, apex: usize, serial: u32) -> Authority {
        let suffix = name.len() - scope.suffix.wire().len();
        Authority {
            owner: (HEADER_BYTES + apex) as u16,
            suffix: Some((HEADER_BYTES + suffix) as u16),
            serial,
        }
    }
}
