//! The members of a network as they appear in DNS. Pure.

use std::net::{Ipv4Addr, Ipv6Addr};

use blake2::Blake2b;
use blake2::digest::{Digest as _, consts::U8};
use gossip::View;
use gossip::id::{AppId, HostId, MemberId, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::MemberRecord;
use resolver::{Preference, TxtRecord, ZoneMember};

use super::network::held;
use super::numbered_name::{has_numbered_name, replaces_member_without_agent};
use super::readiness::Readiness;
use super::{HostReach, address6_of};
use crate::host::allocation::{Ledger, MemberKey};

/// The member to publish in DNS for an address, if it has a holder that belongs there.
pub fn zone_member(
    view: &View,
    ledger: &Ledger,
    network: NetworkId,
    address: Ipv4Addr,
) -> Option<ZoneMember> {
    let (key, host, record) = held(view, ledger, network, ledger.claims(network).address_holder(address)?)?;
    let reach = HostReach::in_network(view, host, network);
    let preference = match Readiness::of(view, host, record) {
        Readiness::Released | Readiness::HostDown | Readiness::HostDrained | Readiness::Joining => {
            return None;
        }
        _ if reach == HostReach::Blocked => Preference::Blocked,
        Readiness::Drained | Readiness::Stopping | Readiness::Pending | Readiness::Unhealthy => {
            Preference::Unhealthy
        }
        _ if host.has_bad_line() => Preference::BadLine,
        _ if reach == HostReach::WithoutAgent => Preference::WithoutAgent,
        // The app's name must not lose the container that serves for one that does not listen yet.
        Readiness::Starting if replaces_member_without_agent(view, ledger, network, record) => {
            Preference::WithoutAgent
        }
        // The replicas of a database find each other by name before any of them is ready.
        Readiness::Starting | Readiness::Serving => Preference::Normal,
    };

    let ports = record.ports().map(|port| resolver::PublishedPort {
        service: port.service(),
        protocol: port.protocol.as_str().into(),
        number: port.number.get(),
    });
    // Skip an alias that equals the member's own app name: the process type decides whether that name resolves to the
    // member.
    let aliases = record.discovery.aliases.iter().map(|name| (name, AppId::of_name(network, name)));
    let aliases = aliases.filter(|(_, app)| *app != record.app);
    let dotted_names = record.discovery.dotted_names.iter();
    let dotted_names = dotted_names.filter(|name| ledger.networks.publishes_name(network, name));
    Some(ZoneMember {
        app: record.app.to_string(),
        app_name: record.app_name.as_ref().map(ToString::to_string),
        aliases: aliases.map(|(name, app)| (name.to_string(), app.to_string())).collect(),
        dotted_names: dotted_names.map(ToString::to_string).collect(),
        project: record.discovery.project.as_ref().map(ToString::to_string),
        preference,
        process_type: record.process_type.to_string(),
        ordinal: record.ordinal.filter(|_| has_numbered_name(view, ledger, &key, record)),
        address: record.address,
        address6: address6_of(network, record).filter(|_| ledger.networks.publishes_ipv6(network)),
        ports: ports.collect(),
        txt: txt_record(&key, record),
        suspect: matches!(host.liveness, Liveness::Suspect | Liveness::Dead),
    })
}

/// The TXT record of a member: human-readable details.
fn txt_record(key: &MemberKey, record: &MemberRecord) -> TxtRecord {
    let MemberKey { host, member, .. } = key;
    let ports = record.ports.iter().map(|port| format!("port={port}"));
    [format!("member={member}"), format!("host={host}"), format!("address={}", record.address)]
        .into_iter()
        .chain(ports)
        .collect()
}

/// A member's host, from its TXT record.
pub fn host_of_member(member: &ZoneMember) -> Option<HostId> {
    txt_value(member, "host=")?.parse().ok()
}

/// A member's id, from its TXT record.
pub fn id_of_member(member: &ZoneMember) -> Option<MemberId> {
    txt_value(member, "member=")?.parse().ok()
}

fn txt_value<'m>(member: &'m ZoneMember, prefix: &str) -> Option<&'m str> {
    let value = member.txt.iter().find_map(|text| text.strip_prefix(prefix.as_bytes()))?;
    str::from_utf8(value).ok()
}

/// The SOA serial of a zone, from the sum of its members' fingerprints. All hosts compute the same serial, in whatever
/// order the members were added.
pub fn serial(prints: u64) -> u32 {
    (prints >> 32) as u32
}

/// A hash of the member's names, addresses, ports and health.
pub fn fingerprint(member: &ZoneMember) -> u64 {
    let mut hash = Blake2b::<U8>::new();
    let names = member.aliases.iter().map(|(name, _)| name).chain(&member.app_name).chain(&member.project);
    for label in [&member.app, &member.process_type].into_iter().chain(names).chain(&member.dotted_names) {
        hash.update((label.len() as u64).to_le_bytes());
        hash.update(label);
    }
    hash.update([u8::from(member.preference != Preference::Normal)]);
    hash.update(member.ordinal.unwrap_or_default().to_le_bytes());
    hash.update(member.address.octets());
    hash.update(member.address6.unwrap_or(Ipv6Addr::UNSPECIFIED).octets());
    for port in &member.ports {
        hash.update((port.service.len() as u64).to_le_bytes());
        hash.update(&port.service);
        hash.update(port.protocol.as_bytes());
        hash.update(port.number.to_le_bytes());
    }
    u64::from_be_bytes(hash.finalize().into())
}
