//! Finds outdated records by comparing them with the members that the previous agent had in DNS. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use super::TrackedHost;
use crate::config::InheritedMember;
use crate::id::{MemberId, NetworkId};
use crate::records::owner::shared_node_id;
use crate::records::record::MemberState;
use crate::records::view::{Host, HostRecords, RecordSource};

/// The [inherited members](crate::Config::inherited_members), by network and address.
#[derive(Debug)]
pub(super) struct InheritedMembers(BTreeMap<NetworkId, BTreeMap<Ipv4Addr, InheritedMember>>);

impl InheritedMembers {
    pub(super) fn new(members: &[InheritedMember]) -> InheritedMembers {
        let mut networks = BTreeMap::<NetworkId, BTreeMap<_, _>>::new();
        for member in members {
            networks.entry(member.network).or_default().insert(member.address, member.clone());
        }
        InheritedMembers(networks)
    }

    fn iter(&self) -> impl Iterator<Item = &InheritedMember> {
        self.0.values().flat_map(BTreeMap::values)
    }

    /// Removes the members whose addresses belong to other inherited members, while the host is unconfirmed.
    ///
    /// Those are former holders, such as a container before its restart. In the kernel, they would displace the peer
    /// that is in use.
    pub(super) fn remove_former_holders(&self, host: &mut Host) {
        if host.source != RecordSource::Disk {
            return;
        }

        for key in self.former_holders(&host.records) {
            tracing::debug!(host = %host.records.host.name, ?key, "leaving a former holder out of the view");
            host.leave_out_member(&key);
        }
    }

    fn former_holders(&self, records: &HostRecords) -> Vec<(NetworkId, MemberId)> {
        let mut former_holders = Vec::new();
        for ((network, member), record) in records.members.iter() {
            let inherited = self.0.get(network).and_then(|members| members.get(&record.address));
            if record.state != MemberState::Released
                && inherited.is_some_and(|holder| holder.member != *member)
            {
                former_holders.push((*network, member.clone()));
            }
        }
        former_holders
    }

    /// Takes back a snapshot's confirmation of each host whose records would take the name from an inherited member,
    /// except the `gossiping` ones. Returns the node ids of those hosts.
    pub(super) fn doubt_outdated_hosts(
        &self,
        hosts: &mut BTreeMap<Arc<str>, TrackedHost>,
        gossiping: &BTreeSet<String>,
    ) -> Vec<Arc<str>> {
        let mut doubted = Vec::new();
        for member in self.iter() {
            let node_id = member.host.node_id();
            let Some(accepted) = hosts.get_mut(&*node_id).and_then(|track| track.accepted.as_mut()) else {
                continue;
            };
            if accepted.source != RecordSource::Snapshot || gossiping.contains(&node_id) {
                continue;
            }

            if !gives_name(&accepted.records, member) {
                tracing::debug!(?member, "the snapshot does not confirm an inherited member");
                accepted.source = RecordSource::Disk;
                doubted.push(shared_node_id(&node_id));
            }
        }
        doubted
    }
}

/// Whether these records of its host put the member into DNS, at its address.
fn gives_name(records: &HostRecords, member: &InheritedMember) -> bool {
    let Some(record) = records.members.get(&(member.network, member.member.clone())) else { return false };
    record.state == MemberState::Ready && record.address == member.address && !records.host.draining
}
