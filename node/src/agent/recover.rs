//! Recovers state from the agent's previous run: journal entries on disk, and members whose entries were lost. A lost
//! entry is rebuilt from a copy of the member's record, here or on other hosts, and from its interface and key in the kernel.

use std::collections::{BTreeMap, BTreeSet};

use gossip::KnownHost;
use gossip::id::{MemberId, NetworkId};
use gossip::record::{MemberRecord, MemberState, NetworkRecord, Record};
use netplumb::kernel::{FoundInterface, Kernel};
use netplumb::state::PublicKey;
use rand::seq::IteratorRandom as _;
use tokio::time::Instant;

use super::command::Command;
use super::host_requests::{HostRequest, PublishedMember};
use super::{EventLoop, TICK};
use crate::allocation::{DEFAULT_SUBNET, vni_candidate};
use crate::model::Entry;
use crate::projection;
use crate::state::EventKind;
use crate::store::Store;

/// Whether members without a journal entry may still be recovered.
pub(super) struct Recovery {
    /// Whether the journal was complete, or the search for its missing members has finished.
    pub(super) is_done: bool,
    /// Members that were detached while recovery was pending. They must not be restored.
    pub(super) detached: BTreeSet<MemberId>,
    /// This host's records, as its last run saved them.
    saved: Vec<Record>,
}

impl Recovery {
    pub(super) fn new(is_done: bool, saved: Option<KnownHost>) -> Recovery {
        let saved = saved.iter().filter(|_| !is_done).flat_map(KnownHost::records).collect();
        Recovery { is_done, detached: BTreeSet::new(), saved }
    }
}

/// Releases entries that belong to an earlier boot, an unfinished attach, or a namespace that no longer exists. The
/// reconciler then removes their kernel objects. An unfinished attach is kept if it was already reported to a runtime.
pub(super) async fn release_dead_entries<K: Kernel>(
    mut entries: Vec<Entry>,
    boot_id: &str,
    kernel: &K,
) -> Vec<Entry> {
    for entry in &mut entries {
        let is_alive = entry.boot == boot_id && kernel.netns_exists(&entry.netns, entry.inode).await;
        let is_promised = entry.state == MemberState::Ready || entry.endpoint_id().is_some();
        if entry.state == MemberState::Released || (is_promised && is_alive) {
            continue;
        }
        let Entry { member, container, .. } = &*entry;
        tracing::info!(%member, %container, is_alive, "releasing a member from the previous run");
        entry.state = MemberState::Released;
    }
    entries
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Recovers the members that another host reported, unless recovery has already run.
    pub(super) async fn recover_once(&mut self, remembered: Vec<PublishedMember>) {
        if !self.recovery.is_done {
            self.recover_members(remembered).await;
            self.update().await;
        }
    }

    /// Recovers members that appear in the region's records and whose interfaces still exist, and removes all of
    /// warren's kernel objects that no journal entry refers to. Call it only once the region's records are known, or if
    /// this is the only host: before that, leftovers may belong to live members.
    pub(super) async fn recover_members(&mut self, remembered: Vec<PublishedMember>) {
        self.recovery.is_done = true;
        let here = self.here.host.clone();
        let (mut saved, mut claims) = (Vec::new(), BTreeMap::new());
        for record in std::mem::take(&mut self.recovery.saved) {
            match record {
                Record::Member(network, member, record) => {
                    saved.push(PublishedMember { network, member, record })
                }
                Record::Network(network, record) => _ = claims.insert(network, record),
                Record::Host(_) => {}
            }
        }
        // The later copies of a record are the newer ones.
        let all = saved.into_iter().chain(remembered).chain(self.published_members(&here));
        let lost: BTreeMap<MemberId, (NetworkId, MemberRecord)> = all
            .filter(|r| r.record.state != MemberState::Released && self.journal.get(&r.member).is_none())
            .map(|r| (r.member, (r.network, r.record)))
            .collect();
        let keys =
            lost.iter().map(|(member, (_, record))| (member.to_string(), PublicKey(record.key.0))).collect();
        for found in self.handle.kernel.find_interfaces(&keys).await {
            let Ok(member) = found.member.parse::<MemberId>() else { continue };
            if let Some((network, record)) = lost.get(&member) {
                self.recover_member(member, (*network, claims.get(network)), record, found);
            }
        }
        let owned = projection::owned_objects(self.journal.all());
        if let Err(error) = self.handle.kernel.remove_orphans(&owned).await {
            tracing::warn!("failed to clean up state left by a previous run: {error}");
        }
    }

    /// Requests this host's member records from a random live host. If there is no response, the next tick retries.
    pub(super) fn request_own_members(&mut self) {
        if self.recovery.is_done || !self.region.view.complete {
            return;
        }
        let hosts = self.region.live_hosts().map(|(host, _)| host.clone());
        let Some(host) = hosts.choose(&mut rand::rng()) else { return };
        let commands = self.handle.commands.clone();
        self.ask(host, &HostRequest::ListMyMembers, TICK, move |response| {
            if let Some(members) = response.ok().and_then(|body| serde_json::from_slice(&body).ok()) {
                let _ = commands.try_send(Command::RecoverMembers(members));
            }
        });
    }

    fn recover_member(
        &mut self,
        member: MemberId,
        (network, saved): (NetworkId, Option<&NetworkRecord>),
        record: &MemberRecord,
        found: FoundInterface,
    ) {
        let own = self.region.own_host().and_then(|h| h.records.networks.get(&network));
        let claim = self.resources.ledger.networks.get(network).or_else(|| own.or(saved).cloned());
        // No other host has the record of a network that only this host used, so rebuild the record from the member's
        // interface.
        let claim = claim.unwrap_or_else(|| {
            let (counter, vni) = (self.resources.ledger.next_counter(), vni_candidate(network, 0));
            NetworkRecord::new(counter, vni, found.subnet.unwrap_or(DEFAULT_SUBNET))
        });
        // Release the member if its attach never finished (the caller was never told about it), or if it was detached
        // in the meantime.
        let is_kept = record.state == MemberState::Ready && !self.recovery.detached.contains(&member);
        let entry = Entry {
            // The caller's name for the container was lost with the journal entry, so use the member id instead.
            container: member.to_string(),
            member,
            network,
            claim,
            app: record.app,
            app_name: record.app_name.clone(),
            discovery: record.discovery.clone(),
            process: record.process_type.clone(),
            ordinal: record.ordinal,
            ordinal_chosen: record.ordinal_chosen,
            netns: found.netns,
            inode: found.inode,
            boot: self.settings.boot_id.clone(),
            ifname: found.ifname,
            address: record.address,
            address6: record.address6,
            ipv6: record.address6.is_some(),
            public_key: record.key,
            // The key's age was lost with the journal entry, so treat the key as new.
            key_since_ms: self.events.now_ms(),
            private_key: found.private_key,
            ports: record.ports().collect(),
            state: if is_kept { MemberState::Ready } else { MemberState::Released },
            counter: record.counter,
            endpoint: None,
            resolv_conf: None,
            container_id: None,
            stable_name: None,
            warnings: Vec::new(),
        };
        let what = format!(
            "member {} of {} recovered from the region's records, in {}",
            entry.member,
            entry.network(),
            entry.netns.path.display()
        );
        tracing::warn!("{what}");
        self.events.add(EventKind::MemberRecovered, what);
        let until = Instant::now() + self.settings.cool_down;
        self.journal_mut().restore_entry(entry, until);
    }
}
