//! The names of one network.

mod app_names;
mod mutable;
pub(crate) mod records;
pub(crate) mod reverse;
pub(crate) mod srv;

use self::app_names::AppNames;
pub use self::mutable::MutableZone;
use self::records::RecordSet;
pub use self::records::TxtRecord;
use self::reverse::ReverseZone;
pub use self::srv::PublishedPort;
use self::srv::SrvRecordSet;
use crate::message::name::{self, Labels, NAME_BYTES_MAX, Suffix};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

/// A member of the network, with everything that its names and records need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneMember {
    /// The app, `ap-<uuid>`.
    pub app: String,
    /// The app's name, such as `api`. Within a network, a name always refers to the same app.
    pub app_name: Option<String>,
    /// Aliases, each paired with the app id that it maps to. The names of those apps resolve to this member too.
    pub aliases: Vec<(String, String)>,
    /// Complete names outside the zone, such as `kafka1.example.lan`, that resolve to this member too.
    pub dotted_names: Vec<String>,
    /// The Compose project. See [`Scope::in_project`](crate::Scope::in_project).
    pub project: Option<String>,
    /// Each name lists only those of its members that have the highest preference, except as [`avoids_bad_lines`] says.
    pub preference: Preference,
    /// The process type, such as `web`.
    pub process_type: String,
    /// The ordinal, starting from 1. A member without one has no name of its own.
    pub ordinal: Option<u32>,
    /// The IPv4 address.
    pub address: Ipv4Addr,
    /// The unique local IPv6 address, if IPv6 is enabled.
    pub address6: Option<Ipv6Addr>,
    /// The published ports.
    pub ports: Vec<PublishedPort>,
    /// The TXT record at the member's own name: `key=value` pairs for human readers.
    pub txt: TxtRecord,
    /// Whether the member's host is suspect. If so, the member comes last in every answer.
    pub suspect: bool,
}

/// How likely a call to a member is to succeed: the higher the number, the likelier. Saved names store a value's position in
/// this list, so a new one comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Preference {
    /// No packets reach its host.
    Blocked = 0,
    /// Its health check is failing, or it is leaving.
    Unhealthy = 1,
    /// It was healthy when its agent fell silent, and its host still answers.
    WithoutAgent = 3,
    /// Nothing is known against it.
    Normal = 4,
    /// The line to its host loses packets, or keeps failing.
    BadLine = 2,
}

/// Whether the replicas on bad lines get no calls. At most half are left out, because the rest might not bear the load.
pub fn avoids_bad_lines(on_bad_lines: usize, better: usize) -> bool {
    on_bad_lines <= better
}

/// Error from building a zone or a scope.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ZoneError {
    /// The name of the zone or the network is invalid.
    #[error(
        "invalid domain name {0:?}: use labels of 1 to 63 letters, digits, '-' or '_', and at most 200 bytes in total"
    )]
    Name(String),
    /// A member's app or process type is not a valid label.
    #[error("member {address}: invalid label {label:?}: use 1 to 63 letters, digits, '-' or '_'")]
    Label {
        /// The member's address.
        address: Ipv4Addr,
        /// The invalid label.
        label: String,
    },
    /// A member has the ordinal 0.
    #[error("member {0}: invalid ordinal 0: ordinals start at 1")]
    Ordinal(Ipv4Addr),
    /// A member's name would be longer than 255 bytes (RFC 1035 §2.3.4).
    #[error("member {0}: its name is longer than 255 bytes: use a shorter process type or zone")]
    TooLong(Ipv4Addr),
    /// The zone is not below the scope's suffix.
    #[error("the zone of network {network} is outside {suffix}: build it with the scope's suffix")]
    OutsideSuffix {
        /// The zone's network.
        network: String,
        /// The scope's suffix.
        suffix: String,
    },
}

/// The names of one network. Immutable: any change to the network requires a new zone.
///
/// Below the suffix `Z` there are these names:
/// - `<type>.<app>.<network>.Z`: all containers of a process type;
/// - `<app>.<network>.Z`: all containers of type `web`;
/// - `<ordinal>.<type>.<app>.<network>.Z`: one container;
/// - `_<service>._<protocol>` before any of these: the containers that publish the service, with their ports.
///
/// A network with a name has the same names below `<name>.internal`, where `<app>` may be an app's name too.
#[derive(Debug)]
pub struct Zone {
    network: String,
    name: Option<NetworkName>,
    /// Whether `<short name>.<network name>` resolves.
    name_is_domain: bool,
    app_names: AppNames,
    suffix: Suffix,
    ttl_s: u32,
    serial: u32,
    /// The records of each name, keyed by the labels before [`Self::suffix`]. Includes empty non-terminals (RFC 8020).
    names: Arc<BTreeMap<Labels, Arc<NameRecords>>>,
    reverse: ReverseZone,
}

/// The name of a network.
#[derive(Clone, Debug)]
pub(crate) struct NetworkName {
    pub(crate) text: String,
    /// `<name>.internal`.
    pub(crate) suffix: Suffix,
}

impl NetworkName {
    fn new(text: &str) -> Result<NetworkName, ZoneError> {
        Ok(NetworkName { text: text.to_owned(), suffix: parse_suffix(&format!("{text}.internal"))? })
    }
}

/// The records of one name.
#[derive(Debug, Default)]
pub(crate) struct NameRecords {
    /// Whether the name exists only for an alias or a project.
    is_unlisted: bool,
    pub(crate) a: RecordSet,
    pub(crate) aaaa: RecordSet,
    pub(crate) txt: TxtRecord,
    pub(crate) srv: SrvRecordSet,
}

/// A name and its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedAddresses {
    /// The complete name, without the final dot.
    pub name: String,
    /// The equivalent name that uses the app's and the network's names instead of their ids. None for an unnamed
    /// network.
    pub short_name: Option<String>,
    /// IPv4 addresses: sorted, those on suspect hosts last.
    pub addresses: Vec<Ipv4Addr>,
    /// IPv6 addresses, in the same order.
    pub addresses6: Vec<Ipv6Addr>,
}

impl Zone {
    /// Builds the names of `network` (`pn-<uuid>`) below `zone` (`private-network.internal`).
    ///
    /// `ttl_s` is the TTL of every answer in seconds. `serial` is the SOA serial (RFC 1035 §3.3.13) and has to be equal
    /// on all hosts with the same members. Addresses within `subnet` get PTR records. If several members have the same
    /// address, the last one wins.
    ///
    /// # Errors
    /// A name is not valid in DNS.
    pub fn build(
        network: &str,
        zone: &str,
        ttl_s: u32,
        serial: u32,
        subnet: Ipv4Net,
        members: &[ZoneMember],
    ) -> Result<Zone, ZoneError> {
        let mut zone = MutableZone::new(network, zone, ttl_s, subnet)?;
        for member in members {
            zone.insert(member.clone())?;
        }
        Ok(zone.build(serial))
    }

    /// The network's id, `pn-<uuid>`.
    pub fn network(&self) -> &str {
        &self.network
    }

    /// All names with an address, except aliases, sorted by app, process type and ordinal.
    pub fn names(&self) -> Vec<NamedAddresses> {
        let mut names: Vec<_> =
            self.names.iter().filter(|(_, records)| !records.a.is_empty() && !records.is_unlisted).collect();
        names.sort_by_cached_key(|(wire, _)| sort_key(&name::labels(wire)));
        let apps = self.app_names.by_id();
        names.into_iter().map(|(wire, records)| self.named(wire, records, &apps)).collect()
    }

    fn named(&self, wire: &[u8], records: &NameRecords, apps: &BTreeMap<&[u8], &[u8]>) -> NamedAddresses {
        let (before, id) = name::split_last(wire);
        let app = apps.get(id).copied().unwrap_or(id);
        let short =
            |network: &NetworkName| [before, app, network.suffix.wire()].map(name::labels).concat().join(".");
        let labels = [name::labels(wire), name::labels(self.suffix.wire())].concat();
        let addresses = records.a.data().filter_map(|data| <[u8; 4]>::try_from(data).ok());
        let addresses6 = records.aaaa.data().filter_map(|data| <[u8; 16]>::try_from(data).ok());
        NamedAddresses {
            name: labels.join("."),
            short_name: self.name.as_ref().map(short),
            addresses: addresses.map(Ipv4Addr::from).collect(),
            addresses6: addresses6.map(Ipv6Addr::from).collect(),
        }
    }

    /// Whether short names also resolve in this top-level domain.
    pub(crate) fn has_domain(&self, label: &[u8]) -> bool {
        self.name_is_domain && self.name.as_ref().is_some_and(|name| name.text.as_bytes() == label)
    }

    pub(crate) fn suffix(&self) -> &Suffix {
        &self.suffix
    }

    /// The TTL of answers in seconds.
    pub(crate) fn ttl_s(&self) -> u32 {
        self.ttl_s
    }

    pub(crate) fn serial(&self) -> u32 {
        self.serial
    }

    pub(crate) fn reverse(&self) -> &ReverseZone {
        &self.reverse
    }

    /// The records of the name with these labels before the suffix. `None` if it does not exist.
    pub(crate) fn records(&self, labels: &[u8]) -> Option<&NameRecords> {
        self.names.get(labels).map(Arc::as_ref)
    }

    pub(crate) fn name(&self) -> Option<&NetworkName> {
        self.name.as_ref()
    }

    /// Like [`Self::records`], but the last label is an app's name instead of its id. Does not allocate.
    pub(crate) fn records_by_app_name(&self, labels: &[u8]) -> Option<&NameRecords> {
        let (before, app) = name::split_last(labels);
        self.records_below_app(before, app)
    }

    /// The records of the name formed by the labels `before` and the id of the app named `app`.
    pub(crate) fn records_below_app(&self, before: &[u8], app: &[u8]) -> Option<&NameRecords> {
        let id = self.app_names.id(app)?;
        let mut buffer = [0; NAME_BYTES_MAX];
        let with_id = buffer.get_mut(..before.len() + id.len())?;
        with_id[..before.len()].copy_from_slice(before);
        with_id[before.len()..].copy_from_slice(id);
        self.records(with_id)
    }
}

/// The key prefix for an app's members in one project. No query can match it, because it starts with the root label.
pub(crate) fn project_prefix(project: &str) -> Vec<u8> {
    [b"\0", project.as_bytes(), b"\0"].concat()
}

/// The key of a name outside the zone, after an optional project prefix. No label is 255 bytes long, so no query below
/// the zone's suffix can match it.
pub(crate) fn dotted_key(prefix: &[u8], wire: &[u8]) -> Vec<u8> {
    [prefix, b"\xff", wire].concat()
}

/// Longest suffix. Leaves room for the labels of members and the name server.
const SUFFIX_BYTES_MAX: usize = 200;

/// Parses the name of a zone.
pub(crate) fn parse_suffix(text: &str) -> Result<Suffix, ZoneError> {
    Suffix::parse(text)
        .filter(|suffix| suffix.wire().len() <= SUFFIX_BYTES_MAX)
        .ok_or_else(|| ZoneError::Name(text.to_owned()))
}

/// Sorts by app, then process type, then ordinal: `10.web` comes after `9.web`.
fn sort_key(labels: &[&str]) -> Vec<(u32, String)> {
    labels.iter().rev().map(|label| (label.parse().unwrap_or(0), (*label).to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NETWORK: &str = "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";

    fn member(app: &str, process_type: &str, ordinal: Option<u32>, last: u8) -> ZoneMember {
        ZoneMember {
            app: app.into(),
            app_name: None,
            aliases: Vec::new(),
            dotted_names: Vec::new(),
            project: None,
            preference: crate::Preference::Normal,
            process_type: process_type.into(),
            ordinal,
            address: Ipv4Addr::new(10, 240, 0, last),
            address6: None,
            ports: Vec::new(),
            txt: TxtRecord::default(),
            suspect: false,
        }
    }

    fn build(members: &[ZoneMember]) -> Result<Zone, ZoneError> {
        Zone::build(NETWORK, "private-network.internal", 30, 1, "10.240.0.0/22".parse().unwrap(), members)
    }

    #[test]
    fn names_are_listed_by_app_type_and_ordinal() {
        let zone = build(&[
            member("ap-2", "worker", Some(1), 9),
            member("ap-1", "web", Some(10), 4),
            ZoneMember { suspect: true, ..member("ap-1", "web", Some(9), 3) },
            member("ap-2", "web", None, 5),
            ZoneMember { address6: Some("fd00::1".parse().unwrap()), ..member("AP-1", "Web", None, 5) },
        ])
        .unwrap();
        let end = format!(".{NETWORK}.private-network.internal");
        let names: Vec<_> = zone
            .names()
            .into_iter()
            .map(|named| {
                let last: Vec<u8> = named.addresses.iter().map(|a| a.octets()[3]).collect();
                (named.name.strip_suffix(&end).unwrap().to_owned(), last, named.addresses6.len())
            })
            .collect();
        let expected: [(&str, &[u8], usize); 6] = [
            ("ap-1", &[4, 5, 3], 1),
            ("web.ap-1", &[4, 5, 3], 1),
            ("9.web.ap-1", &[3], 0),
            ("10.web.ap-1", &[4], 0),
            ("worker.ap-2", &[9], 0),
            ("1.worker.ap-2", &[9], 0),
        ];
        let expected: Vec<_> = expected.map(|(n, last, six)| (n.to_owned(), last.to_vec(), six)).into();
        assert_eq!(names, expected);
    }

    #[test]
    fn members_with_invalid_names_are_rejected() {
        let address = Ipv4Addr::new(10, 240, 0, 1);
        let label = |label: &str| ZoneError::Label { address, label: label.into() };
        let cases = [
            (member("ap.1", "web", None, 1), label("ap.1")),
            (member("ap-1", "", None, 1), label("")),
            (member("ap-1", "wéb", None, 1), label("wéb")),
            (member("ap-1", "web", Some(0), 1), ZoneError::Ordinal(address)),
            (member(&"a".repeat(63), &"b".repeat(63), Some(u32::MAX), 1), ZoneError::TooLong(address)),
        ];
        for (member, expected) in cases {
            let long_zone = format!("{}.internal.example", "z".repeat(63));
            let built = Zone::build(NETWORK, &long_zone, 30, 1, "10.240.0.0/22".parse().unwrap(), &[member]);
            assert_eq!(built.unwrap_err(), expected);
        }
        let built = Zone::build("pn 1", "internal", 30, 1, "10.240.0.0/22".parse().unwrap(), &[]);
        assert_eq!(built.unwrap_err(), ZoneError::Name("pn 1.internal".into()));
    }
}
