//! What is saved for the engine, and what the next agent makes of it.

use std::net::Ipv4Addr;

use gossip::Liveness;
use gossip::view::RecordSource;
use node_state::host::projection::fixtures::{entry, pn, view};
use parking_lot::Mutex;
use resolver::{Preference, PublishedPort, ServerList, StableZone, ZoneMember};

use super::following::RETRY_INTERVAL;
use super::saved::{ChangeBatch, SavedChange, SavedContainer, ZoneSettings};
use super::*;
use gossip::View;
use gossip::record::MemberState;
use node_state::host::allocation::{ChangedNetworks, Ledger};

/// Opens no sockets, and keeps the log in memory.
#[derive(Clone, Default)]
struct MemoryNames(Arc<Mutex<MemoryLog>>);

#[derive(Default)]
struct MemoryLog {
    bytes: Option<Vec<u8>>,
    is_full: bool,
}

impl DnsSockets for MemoryNames {
    fn open(&self, _netns: &NetnsRef, _listener: SocketAddrV4) -> io::Result<Option<Sockets>> {
        Ok(None)
    }

    fn name_store(&self) -> Option<Arc<dyn NameStore>> {
        Some(Arc::new(self.clone()))
    }

    fn retain(&self, _cookies: &BTreeSet<u64>) {}
}

impl NameStore for MemoryNames {
    fn read(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().bytes.clone())
    }

    fn replace(&self, bytes: &[u8]) -> io::Result<()> {
        self.clear();
        self.append(bytes)
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        let mut log = self.0.lock();
        if log.is_full {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        log.bytes.get_or_insert_default().extend(bytes);
        Ok(())
    }

    fn clear(&self) {
        self.0.lock().bytes = None;
    }
}

impl MemoryNames {
    fn service(&self) -> DnsService {
        DnsService::new(&Dns { forward: false, ..Dns::default() }, Arc::new(self.clone()))
    }

    fn bytes(&self) -> Vec<u8> {
        self.0.lock().bytes.clone().unwrap_or_default()
    }

    /// The last byte of each saved member's address.
    fn members(&self) -> Vec<u8> {
        members_in(&self.bytes())
    }
}

fn members_in(log: &[u8]) -> Vec<u8> {
    SavedNames::read(log).unwrap().members().map(|(_, member)| member.address.octets()[3]).collect()
}

fn entries(numbers: impl IntoIterator<Item = u8>) -> Vec<Entry> {
    numbers.into_iter().map(|number| entry(number, MemberState::Ready)).collect()
}

/// A complete view in which this host has the member 1, and another host has `others`.
fn view_with(others: impl IntoIterator<Item = u8>) -> View {
    let hosts = [("a", Liveness::Alive, &entries([1])[..]), ("b", Liveness::Alive, &entries(others)[..])];
    View { complete: true, ..view(&hosts) }
}

fn follow(service: &mut DnsService, view: &View) {
    let journal = Journal::restore(entries([1]), BTreeMap::new(), Instant::now());
    service.update(view, &Ledger::from_view(view), &journal, &ChangedNetworks::all(), Default::default());
}

#[tokio::test(start_paused = true)]
async fn a_change_appends_only_its_member_and_the_log_stays_short() {
    let store = MemoryNames::default();
    let mut service = store.service();
    follow(&mut service, &view_with(2..200));
    let whole_bytes = store.bytes().len();

    follow(&mut service, &view_with(2..=200));
    assert!(store.bytes().len() - whole_bytes < whole_bytes / 100);
    assert_eq!(store.members(), Vec::from_iter(1..=200));

    for round in 0..40 {
        follow(&mut service, &view_with(2..if round % 2 == 0 { 3 } else { 200 }));
        assert!(store.bytes().len() < 2 * whole_bytes + 256 * 1024);
    }
    assert_eq!(store.members(), Vec::from_iter(1..200));
}

#[tokio::test(start_paused = true)]
async fn a_change_that_is_half_written_has_no_effect() {
    let store = MemoryNames::default();
    let mut service = store.service();
    follow(&mut service, &view_with([2]));
    let before = store.bytes().len();
    follow(&mut service, &view_with([3, 4]));

    let log = store.bytes();
    for length in before..log.len() {
        assert_eq!(members_in(&log[..length]), [1, 2], "{length} bytes");
    }
    assert_eq!(members_in(&log), [1, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn an_old_view_from_disk_does_not_replace_the_saved_members() {
    let store = MemoryNames::default();
    follow(&mut store.service(), &view_with([3]));

    let mut service = store.service();
    let mut stored = View { complete: false, ..view_with([2]) };
    stored.hosts.get_mut(&"b".parse::<gossip::id::HostId>().unwrap()).unwrap().source = RecordSource::Disk;
    follow(&mut service, &stored);
    assert_eq!((service.containers.len(), store.members()), (1, vec![1, 3]));

    follow(&mut service, &view_with([4]));
    assert_eq!(store.members(), [1, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_dead_host_keeps_its_saved_members_only_if_the_view_has_none_to_probe() {
    for (in_view, expected) in [(vec![], vec![1, 3]), (vec![2], vec![1])] {
        let store = MemoryNames::default();
        follow(&mut store.service(), &view_with([3]));

        let mut stored = view_with(in_view);
        let host = stored.hosts.get_mut(&"b".parse::<gossip::id::HostId>().unwrap()).unwrap();
        host.source = RecordSource::Disk;
        host.liveness = Liveness::Dead;
        follow(&mut store.service(), &stored);
        assert_eq!(store.members(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn names_that_cannot_be_saved_are_reported_and_do_not_become_outdated() {
    let store = MemoryNames::default();
    let mut service = store.service();
    let faults = service.faults();
    let host = "a".parse().unwrap();
    follow(&mut service, &view_with([2]));

    store.0.lock().is_full = true;
    follow(&mut service, &view_with([3]));
    assert_eq!(faults.findings(&host, &Journal::default(), "")[0].code, "dns-unsaved");
    assert!(store.bytes().is_empty());

    store.0.lock().is_full = false;
    tokio::time::advance(RETRY_INTERVAL).await;
    assert!(service.is_due(Instant::now()));
    follow(&mut service, &view_with([3]));
    assert!(faults.findings(&host, &Journal::default(), "").is_empty());
    assert_eq!(store.members(), [1, 3]);
}

/// An engine outlives the agent that started it, so later builds must write these bytes.
#[tokio::test]
async fn the_first_format_never_changes() {
    let address = Ipv4Addr::new(10, 240, 0, 2);
    let servers = vec!["[fe80::1%2]:53".parse().unwrap()];
    let host_servers = Forwarder::new(watch::channel(servers.clone()).1).host_servers();
    let subnet = "10.240.0.0/22".parse().unwrap();
    let settings = ZoneSettings { ttl_s: 5, serial: 7, subnet, name: Some("n".into()), name_is_domain: true };
    let member = ZoneMember {
        app: "a".into(),
        app_name: Some("b".into()),
        aliases: vec![("c".into(), "d".into())],
        dotted_names: vec!["e".into()],
        project: Some("f".into()),
        preference: Preference::Normal,
        process_type: "g".into(),
        ordinal: Some(1),
        address,
        address6: Some("fd00::2".parse().unwrap()),
        ports: vec![PublishedPort { service: "h".into(), protocol: "tcp".into(), number: 80 }],
        txt: ["host=i"].into_iter().collect(),
        suspect: false,
    };
    let mut stable = StableZone::default();
    stable.add_short(None, "j", address);
    let container = SavedContainer {
        networks: [pn()].into(),
        forward: true,
        project: Some("k".into()),
        namespace: Some("l".into()),
        namespace_names: vec!["m".into()],
        hidden: vec!["o".into()],
        balanced: [(pn(), true)].into(),
        own_names: vec!["p".into()],
        own_servers: ServerList(servers),
        search_domains: vec!["q".into()],
    };

    let mut batch = ChangeBatch::new();
    batch.push(&SavedChange::Server(SavedServer { domain: "z".into(), address, host_servers }));
    batch.push(&SavedChange::Zone { network: pn(), settings: Some(settings) });
    batch.push(&SavedChange::Member { network: pn(), address, member: Some(member) });
    batch.push(&SavedChange::Stable { network: pn(), zone: Some(Arc::new(stable)) });
    batch.push(&SavedChange::Container { cookie: 9, container: Some(container) });

    let hex = String::from_iter(batch.into_bytes().iter().map(|byte| format!("{byte:02x}")));
    let network = "27706e2d61643066643661312d643035652d343065612d626636332d633466386137356139643863";
    let expected = [
        "6201000000017a0af00002010e5b666538303a3a3125325d3a35330000",
        "01{pn}0105070af000001601016e01",
        "02{pn}0af00002010161010162010163016401016501016603016701010af00002",
        "01fd00000000000000000000000000000201016803746370500706686f73743d6900",
        "03{pn}010102016a0af00002",
        "04090101{pn}0101016b01016c01016d01016f01{pn}01010170010e5b666538303a3a3125325d3a3533010171",
    ];
    assert_eq!(hex, expected.concat().replace("{pn}", network));
}
