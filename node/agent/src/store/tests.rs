//! Contract tests for all stores, and tests specific to the directory store.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use gossip::Liveness;
use gossip::id::{HostId, NetworkId};
use gossip::record::{MemberState, NetworkRecord};
use node_state::host::model::{Entry, Item, ItemFile};
use node_state::host::projection::fixtures;

use super::file::{Durability, replace};
use super::{DirStore, MemoryStore, Store};

#[tokio::test]
async fn a_docker_network_is_found_by_its_id_and_no_id_names_another_file() {
    let dir = tempfile::tempdir().unwrap();
    let id = "8d235e92d7ec";
    let network =
        super::DockerNetwork { network: "shop".parse().unwrap(), ifname_prefix: "eth".parse().ok() };
    DirStore::open(dir.path()).unwrap().put_docker_network(id, &network).await.unwrap();
    let again = DirStore::open(dir.path()).unwrap();
    assert_eq!(again.docker_network(id).unwrap(), Some(network.clone()));
    for outside in ["../generation", "", "a/b", "."] {
        assert!(again.put_docker_network(outside, &network).await.is_err(), "{outside:?}");
        assert!(again.docker_network(outside).is_err(), "{outside:?}");
    }
    again.remove_docker_network(id).await.unwrap();
    assert_eq!(again.docker_network(id).unwrap(), None);
}

#[test]
fn an_event_of_an_unknown_kind_does_not_discard_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let events = [(1, "host-dead"), (2, "newer"), (3, "host-alive")]
        .map(|(number, kind)| serde_json::json!({ "number": number, "at": "", "at_ms": 0, "kind": kind, "detail": "" }));
    fs::write(dir.path().join("events.json"), serde_json::to_vec(&events).unwrap()).unwrap();
    let loaded = DirStore::open(dir.path()).unwrap().load().unwrap().events;
    assert_eq!(loaded.iter().map(|event| event.number).collect::<Vec<_>>(), [1, 3]);
}

fn entry(id: &str) -> Entry {
    let ports = vec!["tcp/3000:http".parse().unwrap()];
    Entry { member: id.parse().unwrap(), ports, ..fixtures::entry(1, MemberState::Ready) }
}

fn item(id: &str) -> Item {
    Item::Member(Box::new(entry(id)))
}

/// Checks that a store returns the last written state after a restart. `open` reopens the store.
async fn check_contents_after_restart<S: Store>(open: impl Fn() -> S) {
    let (a, b) = (entry("00000000000000aa"), item("00000000000000bb"));
    let store = open();
    assert_eq!(store.load().unwrap().generation, 0);
    store.put(&b).await.unwrap();
    store.put(&Item::Member(Box::new(a.clone()))).await.unwrap();
    let released = Entry { state: MemberState::Released, ..a.clone() };
    store.put(&Item::Member(Box::new(released.clone()))).await.unwrap();
    store.remove(&b.id()).await.unwrap();
    let records = [42, 43].map(|vni| NetworkRecord { vni, ..a.claim.clone() });
    for record in &records {
        store.put(&Item::Network(a.network, record.clone())).await.unwrap();
    }
    let other = Item::Network(NetworkId::random(), records[0].clone());
    store.put(&other).await.unwrap();
    store.remove(&other.id()).await.unwrap();
    let removed_hosts = [1_u64, 2].map(|generation| BTreeMap::from([("dead".to_owned(), generation)]));
    for hosts in &removed_hosts {
        store.put(&Item::Host(ItemFile::REMOVED_HOSTS, Arc::new(hosts.clone()))).await.unwrap();
    }
    store.put(&Item::Draining).await.unwrap();
    store.set_generation(41).unwrap();
    store.set_generation(42).unwrap();
    store.set_starts(&[1, 2, 3]).unwrap();
    let own_host: HostId = "own".parse().unwrap();
    let view = fixtures::view(&[("own", Liveness::Alive, &[]), ("other", Liveness::Alive, &[])]);
    store.set_known_hosts(&own_host, Arc::new(view)).await.unwrap();
    drop(store);

    let stored = open().load().unwrap();
    assert_eq!(stored.entries, [released]);
    assert_eq!(stored.networks, BTreeMap::from([(a.network, records[1].clone())]));
    assert_eq!(stored.host.removed_hosts, removed_hosts[1]);
    assert_eq!(stored.generation, 42);
    assert!(stored.host.draining);
    assert_eq!(stored.starts, [1, 2, 3]);
    assert_eq!(Vec::from_iter(stored.known.iter().map(|known| known.host.as_str())), ["other"]);
    assert_eq!(stored.published.map(|published| published.host), Some(own_host));
    assert!(stored.damaged.is_empty());
}

/// Checks that every kind of item can be removed, and that removing it twice is not an error.
async fn check_removal<S: Store>(store: S) {
    let network = Item::Network(NetworkId::random(), entry("00000000000000aa").claim);
    let hosts = Item::Host(ItemFile::REMOVED_HOSTS, Arc::new(BTreeMap::from([("dead".to_owned(), 1_u64)])));
    for item in [item("00000000000000aa"), network, hosts, Item::Draining] {
        store.put(&item).await.unwrap();
        assert_eq!(
            store.load().unwrap().items().into_values().collect::<Vec<_>>(),
            std::slice::from_ref(&item)
        );
        for _ in 0..2 {
            store.remove(&item.id()).await.unwrap();
        }
        assert!(store.load().unwrap().items().is_empty(), "{}", item.id());
    }
}

#[tokio::test]
async fn a_directory_returns_what_was_last_written() {
    let dir = tempfile::tempdir().unwrap();
    check_contents_after_restart(|| DirStore::open(&dir.path().join("state")).unwrap()).await;
    check_removal(DirStore::open(&dir.path().join("other")).unwrap()).await;
}

#[tokio::test]
async fn memory_returns_what_was_last_written() {
    let store = MemoryStore::default();
    check_contents_after_restart(|| store.clone()).await;
    check_removal(MemoryStore::default()).await;
}

#[tokio::test]
async fn a_full_disk_reports_an_error_and_a_torn_write_is_found_at_the_next_load() {
    let (a, b) = (item("00000000000000aa"), item("00000000000000bb"));
    let store = MemoryStore::default();
    store.set_full(true);
    assert!(store.put(&a).await.is_err() && store.set_generation(1).is_err());
    store.set_full(false);
    store.put(&a).await.unwrap();
    store.tear_next();
    store.put(&b).await.unwrap();
    let stored = store.load().unwrap();
    assert_eq!((stored.entries.len(), stored.damaged.len()), (1, 1));
    assert!(store.load().unwrap().damaged.is_empty(), "damage is reported once");
    store.wipe();
    assert!(store.load().unwrap().entries.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_write_does_not_happen() {
    let store = MemoryStore::default();
    let second = std::time::Duration::from_secs(1);
    store.slow_writes(second);
    let item = item("00000000000000aa");
    assert!(tokio::time::timeout(second / 2, store.put(&item)).await.is_err());
    assert!(store.load().unwrap().entries.is_empty());
    let started = tokio::time::Instant::now();
    store.put(&item).await.unwrap();
    assert_eq!(started.elapsed(), second);
    assert_eq!(store.load().unwrap().entries.len(), 1);
}

#[tokio::test]
async fn damaged_files_are_renamed_and_the_others_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let store = DirStore::open(dir.path()).unwrap();
    store.put(&item("00000000000000aa")).await.unwrap();
    fs::write(dir.path().join("members/00000000000000bb.json"), "{\"member\":").unwrap();
    fs::write(dir.path().join("generation"), "x").unwrap();
    fs::write(dir.path().join("view.json"), "[").unwrap();
    let stored = store.load().unwrap();
    assert_eq!(stored.entries.len(), 1);
    assert_eq!(stored.damaged.len(), 3);
    assert!(dir.path().join("members/00000000000000bb.damaged").exists(), "nothing is deleted");
    assert!(store.load().unwrap().has_damaged_members, "the next start searches for the member too");
}

#[test]
fn every_damaged_host_item_is_set_aside_and_only_essential_ones_are_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str, extension| dir.path().join(name).with_extension(extension);
    let essential = ["removed-hosts", "invitations", "rules"];
    let all = [&essential[..], &["former-addresses", "inventory", "paths", "denials"]].concat();
    let damage = || all.iter().for_each(|name| fs::write(path(name, "json"), "{").unwrap());
    damage();
    let stored = DirStore::open(dir.path()).unwrap().load().unwrap();
    assert_eq!(stored.damaged, essential.map(|name| path(name, "damaged")));
    assert_eq!(super::damaged_files(dir.path()).len(), all.len());
    damage();
    super::forget_region(dir.path()).unwrap();
    assert!(all.iter().all(|name| !path(name, "json").exists()));
}

#[test]
fn the_next_start_removes_incomplete_files() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("members")).unwrap();
    let half = [dir.path().join("view.new"), dir.path().join("members/00000000000000aa.new")];
    for path in &half {
        fs::write(path, "{").unwrap();
    }
    let store = DirStore::open(dir.path()).unwrap();
    assert!(half.iter().all(|path| !path.exists()));
    assert!(store.load().unwrap().entries.is_empty());
}

#[test]
fn a_second_agent_cannot_open_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    let _first = DirStore::open(dir.path()).unwrap();
    assert!(DirStore::open(dir.path()).unwrap_err().to_string().contains("another agent"));
}

#[test]
fn private_keys_are_readable_by_root_alone_and_not_printed() {
    use std::os::unix::fs::MetadataExt as _;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.json");
    replace(&path, b"{}", Durability::ContentAndName).unwrap();
    assert_eq!(fs::metadata(path).unwrap().mode() & 0o777, 0o600);
    assert!(!format!("{:?}", entry("00000000000000aa")).contains("7, 7"));
}
