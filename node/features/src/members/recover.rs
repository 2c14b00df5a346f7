//! Recovers state from the agent's previous run: journal entries on disk, and members whose entries were lost. A lost
//! entry is rebuilt from a copy of the member's record, here or on other hosts, and from its interface and key in the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use gossip::Limit;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::{MemberRecord, MemberState, NetworkRecord, PublicKey, Record};
use gossip::{KnownHost, View};
use netplumb::kernel::{FoundInterface, Kernel};
use node_agent::{Handle, HostRequest, Registry, TICK, interval};
use node_state::error::Error;
use node_state::host::allocation::{DEFAULT_SUBNET, vni_candidate};
use node_state::host::model::Entry;
use node_state::host::{EventKind, HostState, projection};
use parking_lot::{Mutex, MutexGuard};
use rand::seq::IteratorRandom as _;
use serde::{Deserialize, Serialize};

/// How many hosts are asked at once, after one has not answered.
const ASKED_MAX: usize = 64;

/// List my members that are in your view.
#[derive(Serialize, Deserialize)]
struct ListMyMembers;

impl HostRequest for ListMyMembers {
    const NAME: &'static [&'static str] = &["list-my-members"];
    type Response = Vec<PublishedMember>;

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

/// A member as it appears in another host's view.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PublishedMember {
    network: NetworkId,
    member: MemberId,
    record: MemberRecord,
}

/// A search for members without a journal entry that has yet to happen.
#[derive(Default)]
pub(crate) struct Search {
    /// Members that were detached in the meantime. They must not be restored.
    detached: BTreeSet<MemberId>,
    /// This host's records, as its last run saved them.
    saved: Vec<Record>,
}

impl Search {
    pub(crate) fn new(saved: Option<&KnownHost>) -> Search {
        Search { saved: saved.into_iter().flat_map(KnownHost::records).collect(), ..Search::default() }
    }
}

/// Recovers the members whose journal entries were lost.
pub(crate) struct Recovery<K> {
    handle: Handle,
    kernel: Arc<K>,
    /// None if the journal was complete, or once the search has finished.
    search: Mutex<Option<Search>>,
    /// Locked during the search. Nothing else may remove a container's leftovers then.
    pub(super) running: tokio::sync::Mutex<()>,
    /// Keeps new members from being built, because their objects would look like leftovers.
    builds: Arc<tokio::sync::Mutex<()>>,
}

impl<K: Kernel> Recovery<K> {
    pub(super) fn start(
        handle: &Handle,
        registry: &mut Registry,
        kernel: Arc<K>,
        search: Option<Search>,
        builds: Arc<tokio::sync::Mutex<()>>,
    ) -> Arc<Recovery<K>> {
        let (search, running) = (Mutex::new(search), tokio::sync::Mutex::default());
        let recovery = Arc::new(Recovery { handle: handle.clone(), kernel, search, running, builds });
        registry.answer(handle, async |handle: Handle, from: HostId, ListMyMembers| {
            Some(published_members(&handle.state.borrow().gossiped, &from))
        });
        registry.spawn(recovery.clone().ask_other_hosts());
        recovery
    }

    /// Whether members may still be missing from the journal.
    pub(super) fn is_pending(&self) -> bool {
        self.lock().is_some()
    }

    /// Prevents the recovery of a member that is missing from the journal. Returns whether recovery was still possible.
    pub(super) fn exclude(&self, local: &HostState, member: &MemberId) -> bool {
        let mut search = self.lock();
        let search = search.as_mut().filter(|_| local.journal.get(member).is_none());
        search.map(|search| search.detached.insert(member.clone())).is_some()
    }

    /// Requests this host's member records from live hosts, until one responds.
    async fn ask_other_hosts(self: Arc<Self>) -> Result<(), Error> {
        let mut tick = interval(TICK);
        while self.lock().is_some() {
            tick.tick().await;
            let chosen = self.handle.change(|local| askable_hosts(local).choose(&mut rand::rng())).await?;
            let Some(host) = chosen else { continue };

            let mut remembered = self.handle.ask(&host, &ListMyMembers, TICK).await.ok();
            if remembered.is_none() {
                tracing::debug!(%host, "no answer about this host's members, asking more hosts");
                remembered = self.ask_many_hosts().await?;
            }
            if let Some(remembered) = remembered {
                self.clone().recover(remembered).await?;
            }
        }
        Ok(())
    }

    /// The first answer of several hosts. In a partition, most live hosts may be known only from the gossip of others.
    async fn ask_many_hosts(&self) -> Result<Option<Vec<PublishedMember>>, Error> {
        let hosts =
            self.handle.change(|local| askable_hosts(local).sample(&mut rand::rng(), ASKED_MAX)).await?;
        let mut answers = FuturesUnordered::new();
        for host in &hosts {
            answers.push(self.handle.ask(host, &ListMyMembers, TICK));
        }

        while let Some(answer) = answers.next().await {
            if let Ok(remembered) = answer {
                return Ok(Some(remembered));
            }
        }
        Ok(None)
    }

    /// Recovers members that appear in the region's records and whose interfaces still exist, and removes all of
    /// warren's kernel objects that no journal entry refers to. Call it only once the region's records are known, or if
    /// this is the only host: before that, leftovers may belong to live members.
    pub(crate) async fn recover(self: Arc<Self>, remembered: Vec<PublishedMember>) -> Result<(), Error> {
        if self.lock().is_none() {
            return Ok(());
        }
        let _alone = (self.running.lock().await, self.builds.lock().await);
        let Some(records) = self.lock().as_ref().map(|search| search.saved.clone()) else { return Ok(()) };
        let state = self.handle.snapshot();
        let (mut saved, mut claims) = (Vec::new(), BTreeMap::new());
        for record in records {
            match record {
                Record::Member(network, member, record) => {
                    saved.push(PublishedMember { network, member, record })
                }
                Record::Network(network, record) => _ = claims.insert(network, record),
                Record::Host(_) => {}
            }
        }
        // The later copies of a record are the newer ones.
        let all =
            saved.into_iter().chain(remembered).chain(published_members(&state.gossiped, &self.handle.host));
        let lost: BTreeMap<MemberId, (NetworkId, MemberRecord)> = all
            .filter(|r| r.record.state != MemberState::Released && state.journal.get(&r.member).is_none())
            .map(|r| (r.member, (r.network, r.record)))
            .collect();
        let ids = lost.keys().map(MemberId::to_string).collect();
        let found = self.kernel.find_interfaces(&ids).await;
        tracing::debug!(?ids, interfaces = found.len(), "searched for the members that the journal lacks");

        let rebuild = move |local: &mut HostState| {
            let mut entries = Vec::new();
            for (member, (network, record)) in lost {
                if let Some(interface) = choose_interface(&found, &member, record.key) {
                    let claim = (network, claims.get(&network));
                    entries.push(rebuild_entry(local, member, claim, &record, interface.clone()));
                }
            }
            (projection::owned_objects(local.journal.all().chain(&entries)), entries)
        };
        let (owned, entries) = self.handle.change(rebuild).await?;
        if let Err(error) = self.kernel.remove_orphans(&owned).await {
            tracing::warn!("failed to clean up state left by a previous run: {error}");
        }
        let recovery = self.clone();
        self.handle.change(move |local| recovery.restore(local, entries)).await
    }

    /// Adds the recovered members to the journal, and ends the search.
    fn restore(&self, local: &mut HostState, entries: Vec<Entry>) {
        let search = self.lock().take().unwrap_or_default();
        for mut entry in entries {
            // Release the member if its attach never finished (the caller was never told about it), or if it was
            // detached in the meantime.
            if entry.state != MemberState::Ready || search.detached.contains(&entry.member) {
                entry.state = MemberState::Released;
            }
            let what = format!(
                "member {} of {} recovered from the region's records, in {}",
                entry.member,
                entry.network(),
                entry.netns.path.display()
            );
            tracing::warn!("{what}");
            local.events.add(EventKind::MemberRecovered, what);
            let until = local.now + local.settings.cool_down;
            local.members_mut().restore_entry(entry, until);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Search>> {
        self.search.lock()
    }
}

/// The hosts that may be asked for this host's members.
fn askable_hosts(local: &HostState) -> impl Iterator<Item = HostId> {
    let hosts = local.live_hosts().filter(|(_, host)| local.gossiped().complete && !host.is_limited());
    hosts.map(|(host, _)| host.clone())
}

/// A member's interface. One in the engine may have a newer key than the record, because it gets a new key first. For
/// one in the kernel, only the published key proves that it is the member's.
fn choose_interface<'a>(
    found: &'a [FoundInterface],
    member: &MemberId,
    published_key: PublicKey,
) -> Option<&'a FoundInterface> {
    let mut marked = found.iter().filter(|interface| interface.member == member.as_str());
    marked.find(|interface| interface.is_in_engine || interface.private_key.public().0 == published_key.0)
}

fn rebuild_entry(
    local: &HostState,
    member: MemberId,
    (network, saved): (NetworkId, Option<&NetworkRecord>),
    record: &MemberRecord,
    found: FoundInterface,
) -> Entry {
    let own = local.own_host().and_then(|h| h.records.networks.get(&network));
    let claim = local.resources().ledger.networks.get(network).or_else(|| own.or(saved).cloned());
    // No other host has the record of a network that only this host used, so rebuild the record from the member's
    // interface.
    let claim = claim.unwrap_or_else(|| {
        let (counter, vni) = (local.resources().ledger.next_counter(), vni_candidate(network, 0));
        NetworkRecord::new(counter, vni, found.subnet.unwrap_or(DEFAULT_SUBNET))
    });
    Entry {
        // The caller's name for the container was lost with the journal entry, so use the member id instead.
        container: member.to_string(),
        member,
        network,
        claim,
        app: record.app,
        app_name: record.app_name.clone(),
        // Only a watcher would clear this flag again, and it sets it if it applies.
        discovery: gossip::record::Discovery { starting: false, ..record.discovery.clone() },
        process: record.process_type.clone(),
        ordinal: record.ordinal,
        ordinal_chosen: record.ordinal_chosen,
        netns: found.netns,
        inode: found.inode,
        boot: local.settings.boot_id.clone(),
        ifname: found.ifname,
        address: record.address,
        address6: record.address6,
        ipv6: record.address6.is_some(),
        public_key: PublicKey(found.private_key.public().0),
        // The key's age was lost with the journal entry, so treat the key as new.
        key_since_ms: local.events.now_ms(),
        private_key: found.private_key,
        ports: record.ports().collect(),
        state: record.state,
        counter: record.counter,
        endpoint: None,
        resolv_conf: None,
        container_id: None,
        stable_name: None,
        placement: None,
        is_reported: false,
        is_cut_off: false,
        warnings: Vec::new(),
    }
}

/// A host's members in this host's view, including those that vanished when the host's generation changed.
fn published_members(view: &View, host: &HostId) -> Vec<PublishedMember> {
    let published = view.hosts.get(host).map(|h| &h.records.members).into_iter().flatten();
    let published = published.map(|((network, member), record)| (*network, member, record));
    let vanished = view.vanished_members.iter().filter(|((owner, ..), _)| owner == host);
    let vanished = vanished.map(|((_, network, member), v)| (*network, member, &v.record));
    let all = published.chain(vanished).map(|(network, member, record)| PublishedMember {
        network,
        member: member.clone(),
        record: record.clone(),
    });
    all.collect()
}

/// Releases entries that belong to an earlier boot, an unfinished attach, or a namespace that no longer exists. The
/// reconciler then removes their kernel objects. An unfinished attach is kept if it was already reported to a runtime.
pub(crate) async fn release_dead_entries<K: Kernel>(
    mut entries: Vec<Entry>,
    (boot_id, limit): (&str, &Limit),
    kernel: &K,
) -> Vec<Entry> {
    for entry in &mut entries {
        let is_alive = entry.boot == boot_id && kernel.netns_exists(&entry.netns, entry.inode).await;
        let is_promised = entry.state == MemberState::Ready || entry.endpoint_id().is_some();
        if entry.state == MemberState::Released || (is_promised && is_alive && limit.allows(entry.network)) {
            continue;
        }
        let Entry { member, container, .. } = &*entry;
        tracing::info!(%member, %container, is_alive, "releasing a member from the previous run");
        entry.state = MemberState::Released;
    }
    entries
}

#[cfg(test)]
mod tests {
    use netplumb::state::{NetnsRef, PrivateKey};

    use super::*;

    const MEMBER: &str = "00000000000000aa";

    fn interface(member: &str, key: u8) -> FoundInterface {
        FoundInterface {
            member: member.to_owned(),
            netns: NetnsRef { path: "/run/netns/web".into(), cookie: key.into() },
            inode: 1,
            ifname: "wg0".to_owned(),
            private_key: PrivateKey([key; 32]),
            subnet: None,
            is_in_engine: false,
        }
    }

    #[test]
    fn only_an_interface_in_the_engine_may_have_another_key_than_the_published_one() {
        let member = MEMBER.parse().unwrap();
        let published_key = PublicKey(PrivateKey([1; 32]).public().0);
        let current = interface(MEMBER, 1);
        let rotated = FoundInterface { is_in_engine: true, ..interface(MEMBER, 2) };
        let forged = interface(MEMBER, 3);
        let foreign = interface("00000000000000bb", 1);

        for (found, expected) in [
            (vec![foreign.clone(), rotated.clone()], Some(&rotated)),
            (vec![forged.clone(), current.clone()], Some(&current)),
            (vec![forged], None),
            (vec![foreign], None),
        ] {
            assert_eq!(choose_interface(&found, &member, published_key), expected, "{found:?}");
        }
    }
}
