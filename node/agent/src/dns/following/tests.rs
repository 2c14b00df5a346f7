//! Whatever follows the changes of the journal and the view has to equal what is computed from scratch.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddrV4;

use gossip::Change;
use gossip::record::{Key, Record};
use gossip::view::HostRecords;
use netplumb::state::{Desired, NetnsRef, Network};
use node_state::config::Dns;
use node_state::host::model::{Item, ItemId, ItemWrites};
use node_state::host::{HostState, projection};
use parking_lot::Mutex;
use rand::RngExt as _;
use resolver::Sockets;

use super::random_host::{CONTAINERS, RandomHost};
use super::*;
use crate::dns::DnsSockets;
use crate::publish;

/// Notes the open sockets, and refuses some containers.
#[derive(Default)]
struct FallibleSockets {
    open: Mutex<BTreeSet<u64>>,
    refused: Mutex<Option<u64>>,
}

impl DnsSockets for FallibleSockets {
    fn open(&self, netns: &NetnsRef, _listener: SocketAddrV4) -> io::Result<Option<Sockets>> {
        self.open.lock().insert(netns.cookie);
        if *self.refused.lock() == Some(netns.cookie) {
            Err(io::ErrorKind::AddrInUse.into())
        } else {
            Ok(None)
        }
    }

    fn close(&self, cookie: u64) {
        self.open.lock().remove(&cookie);
    }

    fn retain(&self, cookies: &BTreeSet<u64>) {
        self.open.lock().retain(|cookie| cookies.contains(cookie));
    }
}

/// What gossip, the disk and DNS have made of the changes.
struct Followers {
    last_records: Option<Arc<HostRecords>>,
    published: BTreeMap<Key, Record>,
    last_journal: Arc<Journal>,
    stored: BTreeMap<ItemId, Item>,
    sockets: Arc<FallibleSockets>,
    dns: DnsService,
}

fn dns_service(sockets: Arc<FallibleSockets>) -> DnsService {
    // With a longer TTL, a zone would depend on when it last changed.
    let mut dns = DnsService::new(&Dns { forward: false, ttl_s: 1, ..Dns::default() }, sockets);
    dns.skip_waiting();
    dns
}

impl Followers {
    fn new() -> Followers {
        let sockets = Arc::<FallibleSockets>::default();
        Followers {
            last_records: None,
            published: BTreeMap::new(),
            last_journal: Arc::default(),
            stored: BTreeMap::new(),
            dns: dns_service(sockets.clone()),
            sockets,
        }
    }

    fn update(&mut self, local: &mut HostState) {
        let changed = local.update();
        self.dns.update(
            local.view(),
            &local.resources().ledger,
            &local.journal,
            &changed,
            ReachableNames::of(local),
        );

        let records = local.own_records().unwrap();
        for change in publish::changes(self.last_records.replace(records.clone()).as_deref(), records) {
            match change {
                Change::Put(record) => self.published.insert(record.key(), record),
                Change::Delete(key) => self.published.remove(&key),
            };
        }

        let last_journal = std::mem::replace(&mut self.last_journal, local.journal.clone());
        for (id, item) in local.journal.writes_since(&last_journal) {
            match item {
                Some(item) => self.stored.insert(id, item),
                None => self.stored.remove(&id),
            };
        }
    }
}

#[tokio::test(start_paused = true)]
async fn following_random_changes_gives_the_result_from_scratch() {
    for seed in 0..40 {
        let mut host = RandomHost::new(seed);
        let mut followers = Followers::new();
        for step in 0..100 {
            let refused = host.rng.random_bool(0.2).then(|| host.rng.random_range(0..CONTAINERS));
            *followers.sockets.refused.lock() = refused;
            for _ in 0..host.rng.random_range(1..4) {
                host.change();
            }
            followers.update(&mut host.local);

            if !followers.dns.faults.is_empty() || host.rng.random_bool(0.1) {
                *followers.sockets.refused.lock() = None;
                tokio::time::advance(RETRY_INTERVAL).await;
                host.local.advance(Instant::now(), host.local.kernel().clone());
                host.local.tick();
                followers.update(&mut host.local);
            }

            let place = format!("seed {seed}, step {step}");
            assert_records_and_disk(&followers, &host.local, &place);
            assert_kernel(&host.local, &place);
            assert_conflicts(&host.local, &place);
            assert_names(&followers, &host.local, &place);
        }
    }
}

fn assert_records_and_disk(followers: &Followers, local: &HostState, place: &str) {
    let records =
        BTreeMap::from_iter(local.journal_records().into_iter().map(|record| (record.key(), record)));
    assert_eq!(followers.published, records, "{place}");
    let stopped = local.journal.host.inventories.stopped_services(&local.journal);
    assert_eq!(local.own_records().unwrap().host.stopped_services, stopped, "{place}");
    assert_eq!(local.journal.writes_over(followers.stored.clone()), ItemWrites::new(), "{place}");

    let entries = local.journal.durable().cloned().collect();
    let restored = Journal::restore(entries, BTreeMap::new(), Instant::now());
    if restored.live().eq(local.journal.live()) {
        assert!(restored.shadowed().eq(local.journal.shadowed()), "{place}");
    }
}

fn assert_kernel(local: &HostState, place: &str) {
    let target = &local.desired().target;
    assert_eq!(*target.owned, projection::owned_objects(local.journal.in_kernel()), "{place}");

    let ledger = Ledger::from_view(local.view());
    let desired = projection::desired(local.view(), &ledger, &local.here, local.journal.active(), |_| false);
    assert_eq!(without_history(&target.desired), without_history(&desired), "{place}");
}

/// Who starts a handshake depends on when a member appeared.
fn without_history(desired: &Desired) -> Vec<Network> {
    let mut networks = Vec::new();
    for network in desired.networks.values() {
        let mut network = Network::clone(network);
        network.peers.values_mut().for_each(|peer| peer.initiate_handshake = false);
        networks.push(network);
    }
    networks
}

fn assert_conflicts(local: &HostState, place: &str) {
    if local.is_joined() {
        let losers = local.journal.live().filter(|entry| local.lost_resources(entry).is_some());
        let losers = BTreeSet::from_iter(losers.map(|entry| entry.member.clone()));
        assert_eq!(local.conflicts().losers, losers, "{place}");
    }
    for entry in local.journal.live() {
        assert_eq!(
            entry.address6.is_some(),
            local.ipv6_address(entry.network, entry.address, entry.ipv6).is_some()
        );
    }
}

fn assert_names(followers: &Followers, local: &HostState, place: &str) {
    let mut fresh = dns_service(Arc::default());
    // Namespaces remember former names on purpose. Those that the followers lack are added below.
    fresh.namespaces = followers.dns.namespaces();
    let ledger = Ledger::from_view(local.view());
    fresh.update(local.view(), &ledger, &local.journal, &ChangedNetworks::all(), ReachableNames::of(local));

    let dns = &followers.dns;
    assert!(dns.zones().keys().eq(fresh.zones().keys()), "{place}");
    for (network, zone) in &*fresh.zones() {
        assert_eq!(dns.zones()[network].names(), zone.names(), "{place}");
    }

    for (cookie, container) in &fresh.containers {
        assert!(
            dns.containers.get(cookie).is_some_and(|served| served.visible == container.visible),
            "{place}"
        );
    }
    // A container whose first member is no longer ready stays served.
    for cookie in dns.containers.keys().chain(followers.sockets.open.lock().iter()) {
        assert!(!fresh.members_inside(&local.journal, *cookie).is_empty(), "{place}");
    }
}
