//! The members of one network, by address. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use gossip::View;
use gossip::id::{AppId, HostId, MemberId, NetworkId};
use gossip::record::{MemberRecord, MemberState};
use netplumb::state::PublicKey;
use node_state::host::projection::address6;

use super::map::Workload;

/// A member as one end of a connection.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Party {
    pub host: HostId,
    pub member: MemberId,
    pub app: AppId,
    pub workload: Workload,
    /// The display name, such as `api.web.2`.
    pub name: String,
    pub key: PublicKey,
    pub is_live: bool,
}

impl Party {
    pub fn new(host: &HostId, member: &MemberId, record: &MemberRecord) -> Party {
        let (app, process) = (record.app().to_string(), record.process_type.to_string());
        let ordinal = record.ordinal.map(|ordinal| format!(".{ordinal}")).unwrap_or_default();
        Party {
            host: host.clone(),
            member: member.clone(),
            app: record.app,
            name: format!("{app}.{process}{ordinal}"),
            workload: Workload { app, process },
            key: PublicKey(record.key.0),
            is_live: record.state != MemberState::Released,
        }
    }
}

/// The members of a network, including those whose addresses are in cool-down.
#[derive(Debug)]
pub struct Directory {
    pub(super) network: NetworkId,
    pub(super) parties: BTreeMap<Ipv4Addr, Arc<Party>>,
    /// The network's IPv6 prefix.
    prefix: u128,
}

impl Directory {
    /// The members of `network` in the view.
    pub fn new(view: &View, network: NetworkId) -> Directory {
        let mut members: Vec<_> = view.members_in(network).collect();
        members.sort_by_key(|(.., record)| (record.state == MemberState::Released, record.counter));
        let mut parties = BTreeMap::new();
        for (host, member, record) in members {
            parties.entry(record.address).or_insert_with(|| Arc::new(Party::new(host, member, record)));
        }
        Directory { network, parties, prefix: address6(network, Ipv4Addr::UNSPECIFIED).into() }
    }

    /// The hosts with live members of `app`, or of any app if `app` is None.
    pub fn hosts(&self, app: Option<AppId>) -> BTreeSet<&HostId> {
        let live =
            self.parties.values().filter(|party| party.is_live && app.is_none_or(|app| app == party.app));
        live.map(|party| &party.host).collect()
    }

    /// A live member of a workload.
    pub fn member_of(&self, workload: &Workload) -> Option<MemberId> {
        self.parties
            .values()
            .find(|party| party.is_live && party.workload == *workload)
            .map(|party| party.member.clone())
    }

    /// Finds a member by its IPv4 or IPv6 address. A member's IPv6 address ends in its IPv4 address.
    pub(super) fn find(&self, address: impl Into<IpAddr>) -> Option<&Arc<Party>> {
        self.parties.get(&match address.into() {
            IpAddr::V4(address) => address,
            IpAddr::V6(address) => u32::try_from(u128::from(address) ^ self.prefix).ok()?.into(),
        })
    }

    pub(super) fn workloads(&self) -> BTreeSet<&Workload> {
        self.parties.values().map(|party| &party.workload).collect()
    }
}
