//! The two promises: programs written for a release keep working, and what a release has stored opens whole.
//! `tests/releases` holds what each release's own binary has written; `make release` adds one.

mod backup;
mod scene;
mod surface;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use gossip::record::Record;
use gossip::{Identity, Limit};
use node::host::model::PlacementId;
use node::host::policy::{RuleMode, Rulebook};
use node::store::{DirStore, Store as _, StoredState};
use scene::Scene;
use serde_json::Value;
use tests::lab::warren;
use tests::{Host, eventually, process, seconds, want};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("releases")
}

fn lines(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect()
}

/// The three numbers of a version, which compare in the order of releases.
type Version = [u32; 3];

const FIRST: Version = [0, 1, 0];
const FIRST_WITH_RULES: Version = [0, 3, 0];
const FIRST_WITH_PLACEMENTS: Version = [0, 4, 0];
const FIRST_WITH_LIMITS: Version = [0, 5, 0];
const FIRST_WITH_FORWARDS: Version = [0, 7, 0];
const FIRST_WITH_GUESTS: Version = [0, 8, 0];
const FIRST_WITH_BACKUPS: Version = [0, 9, 0];

fn parse_version(text: &str) -> Version {
    let numbers: Vec<u32> = text.split('.').map(|number| number.parse().unwrap()).collect();
    numbers.try_into().unwrap()
}

/// What `make release` has recorded.
struct Recording {
    dir: PathBuf,
    version: Version,
}

fn releases() -> Vec<Recording> {
    let mut releases = Vec::new();
    for line in lines(&root().join("list")) {
        let (commit, version) = line.split_once(' ').unwrap();
        releases.push(Recording { dir: root().join(commit), version: parse_version(version) });
    }
    assert!(releases.len() >= 2);
    releases
}

/// The files below a directory, sorted.
fn files(dir: &Path) -> Vec<PathBuf> {
    let paths: BTreeSet<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.into_iter().flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn copy(from: &Path, to: &Path) {
    for file in files(from).iter().filter(|file| !file.ends_with("lock")) {
        let copy = to.join(file.strip_prefix(from).unwrap());
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(file, copy).unwrap();
    }
}

/// The numbers, strings and `true`s in a document. A field that is not read loses its value.
fn values(value: &Value) -> Vec<String> {
    match value {
        Value::Array(all) => all.iter().flat_map(values).collect(),
        Value::Object(all) => all.values().flat_map(values).collect(),
        Value::Null | Value::Bool(false) => Vec::new(),
        value => vec![value.to_string()],
    }
}

#[track_caller]
fn assert_whole(file: &Path, read: Value) {
    let mut kept = values(&read);
    for value in values(&serde_json::from_slice(&fs::read(file).unwrap()).unwrap()) {
        let at = kept.iter().position(|kept| *kept == value);
        kept.swap_remove(at.unwrap_or_else(|| panic!("{value} in {} is lost", file.display())));
    }
}

/// Checks what [`Scene::add_rules`] and [`Scene::add_history`] have left in a state directory.
fn assert_rules_and_history(state: &Path, stored: &StoredState, region: &Path) {
    let (host, network) = (&stored.host, tests::ids::PN2.parse().unwrap());
    for (file, read) in [
        ("rules.json", serde_json::json!(stored.region.rules)),
        ("denials.json", serde_json::json!(host.denials)),
        ("paths.json", serde_json::json!(host.paths)),
        ("former-addresses.json", serde_json::json!(host.former_addresses)),
        ("invitations.json", serde_json::json!(host.invitations)),
        ("published.json", serde_json::json!(stored.published)),
        ("view.json", serde_json::json!(stored.known)),
        ("events.json", serde_json::json!(*stored.events)),
    ] {
        assert_whole(&state.join(file), read);
    }

    // `assert_whole` does not look into signed texts, gossip records, or the keys of maps.
    let [ca, cert, key] = ["ca.pem", "b.pem", "b.key"].map(|file| region.join(file));
    let trust = Identity::load(&ca, &cert, &key).unwrap().trust.current();
    let policy = Rulebook::verify(stored.region.rules.statements(network).next().unwrap(), &trust).unwrap();
    let to_port = |port: u16| format!("web.{0} web.{0}:{port}", tests::ids::AP).try_into().unwrap();
    assert_eq!(policy.mode(), RuleMode::Enforce);
    assert!(policy.allows(&to_port(80)) && !policy.allows(&to_port(81)), "{policy:?}");
    assert!(host.denials.of(network).0[&to_port(81)].packets > 0);
    let paths: Value = serde_json::from_slice(&fs::read(state.join("paths.json")).unwrap()).unwrap();
    assert_eq!(serde_json::json!(host.paths.vxlan), paths["vxlan"]);
    assert_eq!(paths["vxlan"]["b"], false);
    assert!(stored.networks[&network].balances());
    let mut published = stored.published.as_ref().unwrap().records();
    assert!(published.any(|record| matches!(record, Record::Network(_, record) if record.balances())));
}

/// Checks what [`Scene::add_placements`] has left in a state directory.
fn assert_placements(stored: &StoredState) {
    let placements: BTreeSet<_> = stored.entries.iter().filter_map(|entry| entry.placement.clone()).collect();
    let allocation = PlacementId::Allocation(scene::ALLOCATION.into());
    let pod = PlacementId::Pod(scene::POD.into());
    assert_eq!(placements, [allocation, pod].into());

    let entry = stored.entries.iter().find(|entry| entry.container == "pod").unwrap();
    assert!(entry.discovery.unhealthy, "no orchestrator has reported the pod as ready");

    let published = stored.published.as_ref().unwrap().records();
    assert_eq!(published.filter(|record| matches!(record, Record::Member(..))).count(), stored.entries.len());
}

/// Checks what [`Scene::add_forwards`] has left in a state directory.
fn assert_forwards(state: &Path, stored: &StoredState) {
    assert_whole(&state.join("forwards.json"), serde_json::json!(*stored.host.forwards));

    let unlabelled = stored.host.forwards.values().filter(|forward| forward.labels.is_empty());
    let ports = unlabelled.flat_map(|forward| &forward.ports);
    let listeners: Vec<String> = ports.map(|port| port.listen_text()).collect();
    assert_eq!(listeners, ["db:5432", "db:53/udp", "127.0.0.1:8080"]);
    assert_eq!(stored.networks.values().filter(|network| network.is_internal()).count(), 1);
}

/// Checks what [`Scene::add_guest_label_and_withdrawal`] has left in a state directory.
fn assert_guest_label_and_withdrawal(state: &Path, stored: &StoredState) {
    assert_whole(&state.join("guests.json"), serde_json::json!(stored.host.guest_book.as_deref()));
    let guest = stored.host.guests().next().unwrap();
    assert_eq!(guest.name.as_str(), "alice");
    assert!(guest.expires_s.is_some());

    let labelled = stored.host.forwards.values().find(|forward| !forward.labels.is_empty()).unwrap();
    assert_eq!(labelled.labels["traefik.enable"], "true");

    let invitations = serde_json::json!(stored.host.invitations);
    assert_eq!(invitations["withdrawn"].as_object().unwrap().len(), 1, "{invitations}");
}

/// Checks what [`Scene::add_takeover`] has left in a state directory, and the events that say who has changed access.
fn assert_takeover_and_events(stored: &StoredState) {
    let successor = stored.entries.iter().find(|entry| entry.container == "successor").unwrap();
    assert!(successor.discovery.takeover);
    assert_eq!(successor.ordinal, Some(7));

    let events = serde_json::json!(*stored.events);
    for kind in ["network-created", "rules-changed", "guest-added"] {
        let mut all = events.as_array().unwrap().iter();
        assert!(
            all.any(|event| event["kind"] == kind && event.to_string().contains("root")),
            "{kind}: {events}"
        );
    }
}

/// Checks what [`Scene::add_limited_host`] has left in a state directory.
fn assert_limits(stored: &StoredState, region: &Path) {
    let limit = Limit::try_from(vec![tests::ids::PN3.parse().unwrap()]).unwrap();
    let identity =
        Identity::load(&region.join("ca.pem"), &region.join("pi.pem"), &region.join("pi.key")).unwrap();
    assert_eq!(identity.limit, limit);

    // The host, its network and its member.
    let pi = stored.known.iter().find(|known| known.host == identity.host).unwrap();
    assert_eq!(pi.records().filter_map(|record| record.within(&limit)).count(), 3, "{pi:?}");

    let invitations = serde_json::to_string(&stored.host.invitations).unwrap();
    assert!(invitations.contains(tests::ids::PN3), "{invitations}");
}

#[test]
fn every_release_in_the_changelog_is_recorded() {
    let recorded: Vec<Version> = releases().iter().map(|release| release.version).collect();
    assert!(recorded.is_sorted(), "{recorded:?}");

    let changelog = fs::read_to_string(root().join("../../CHANGELOG.md")).unwrap();
    for heading in changelog.lines().filter_map(|line| line.strip_prefix("## ")) {
        let version = heading.split(' ').next().unwrap();
        if version != env!("CARGO_PKG_VERSION") {
            assert!(recorded.contains(&parse_version(version)), "record {version} with `make release`");
        }
    }
}

#[test]
fn the_state_of_every_release_opens_whole() {
    for release in releases() {
        let dir = tempfile::tempdir().unwrap();
        copy(&release.dir, dir.path());
        let state = dir.path().join("state");
        let stored = DirStore::open(&state).unwrap().load().unwrap();
        assert_eq!(node::store::damaged_files(&state), [""; 0].map(PathBuf::from));

        let has_placements = release.version >= FIRST_WITH_PLACEMENTS;
        let has_limits = release.version >= FIRST_WITH_LIMITS;
        let has_forwards = release.version >= FIRST_WITH_FORWARDS;
        let has_guests = release.version >= FIRST_WITH_GUESTS;
        let containers = if has_placements { 5 } else { 3 };
        let forwards = if has_forwards { 2 } else { 0 };
        let guest_and_labelled = if has_guests { 2 } else { 0 };
        let has_takeover = release.version >= FIRST_WITH_BACKUPS;
        let replicas = if has_takeover { 2 } else { 0 };
        assert_eq!(stored.entries.len(), containers + forwards + guest_and_labelled + replicas);
        assert_eq!(stored.networks.len(), if has_forwards { 3 } else { 2 });
        assert_eq!(stored.known.len(), if has_limits { 2 } else { 1 });
        for entry in &stored.entries {
            assert_whole(&state.join(format!("members/{}.json", entry.member)), serde_json::json!(entry));
        }
        for (id, network) in &stored.networks {
            assert_whole(&state.join(format!("networks/{id}.json")), serde_json::json!(network));
            assert_eq!(network.forwards(), id.to_string() != tests::ids::PN2);
        }
        // The host, its two networks and its two members.
        let b = stored.known.iter().find(|known| known.host.as_str() == "b").unwrap();
        assert_eq!(b.records().count(), 5, "{b:?}");
        assert!(stored.generation > 0);

        let region = dir.path().join("region");
        let load = |host: &str| {
            let [cert, key] = ["pem", "key"].map(|end| region.join(format!("{host}.{end}")));
            Identity::load(&region.join("ca.pem"), &cert, &key).map(|identity| identity.host.to_string())
        };
        let issue = || {
            warren(&[
                "region",
                "issue",
                "--dir",
                region.to_str().unwrap(),
                "--host",
                "c",
                "--address",
                "192.0.2.3",
            ])
        };
        if release.version == FIRST {
            issue().refused(1, &["from warren 0.1.0", "warren region upgrade"]);
            let upgrade = |dir: &Path| warren(&["region", "upgrade", "--dir", dir.to_str().unwrap()]);
            let of_host = dir.path().join("etc");
            upgrade(&of_host).refused(1, &["ca.pem: No such file", "warren region init"]);
            copy(&region, &of_host);
            fs::remove_file(of_host.join("ca.key")).unwrap();
            let before = files(&of_host);
            upgrade(&of_host).refused(1, &["ca.key: No such file", "warren region init"]);
            assert_eq!(files(&of_host), before);
            upgrade(&region).ok();
            upgrade(&region).refused(6, &["upgraded already"]);
            assert_eq!(
                fs::read(region.join("0.1.0/ca.key")).unwrap(),
                fs::read(release.dir.join("region/ca.key")).unwrap()
            );
        }
        if release.version >= FIRST_WITH_RULES {
            assert_rules_and_history(&state, &stored, &region);
        }
        if has_placements {
            assert_placements(&stored);
            // These two files came with the same release.
            assert_whole(&state.join("rules-copy.json"), serde_json::json!(stored.region.rules_copy));
            assert_whole(&state.join("enforced.json"), serde_json::json!(*stored.region.enforced));
        }
        if has_limits {
            assert_limits(&stored, &region);
        }
        if has_forwards {
            assert_forwards(&state, &stored);
        }
        if has_guests {
            assert_guest_label_and_withdrawal(&state, &stored);
        }
        if has_takeover {
            assert_takeover_and_events(&stored);
        }
        issue().ok();
        assert_eq!(["a", "b", "c"].map(|host| load(host).unwrap()), ["a", "b", "c"]);
    }
}

#[test]
fn the_backup_of_every_release_is_restored_whole() {
    let releases =
        Vec::from_iter(releases().into_iter().filter(|release| release.version >= FIRST_WITH_BACKUPS));
    assert!(!releases.is_empty());
    for release in releases {
        backup::assert_restored_whole(&release.dir.join("backup"));
    }
}

#[test]
fn nothing_is_missing_from_the_surface_of_any_release() {
    let mut scene = Scene::start("surface", &process::warren());
    scene.add_rules();
    scene.add_finding();
    let today = surface::describe(&scene, include_str!("../../../../docs/reference/metrics.md"));
    let changed = lines(&root().join("changed"));
    let items: BTreeSet<String> =
        releases().iter().flat_map(|release| lines(&release.dir.join("surface"))).collect();
    let missing =
        items.iter().filter(|item| !today.contains(*item) && !surface::accepts(&scene.hosts[0], item));
    let (known, missing): (Vec<&String>, Vec<&String>) = missing.partition(|item| changed.contains(item));
    assert!(missing.is_empty(), "a release has these, so they must stay: {missing:#?}");
    assert_eq!(known.len(), changed.len(), "tests/releases/changed lists more than {known:#?}");
}

#[test]
fn an_unreadable_journal_costs_no_container_its_network() {
    let lab = tests::Lab::new("unreadable");
    let hosts = lab.region(&["a"]);
    let (host, containers) = (&hosts[0], ["one", "two"].map(|name| hosts[0].container(name)));
    let attached = containers.each_ref().map(|container| container.join("shop", container.name(), "web"));
    assert_eq!(host.stop_agent(), 0);
    let members = host.dir().join("state/members");
    files(&members).iter().for_each(|file| fs::write(file, "{\"another\":\"form\"}").unwrap());
    host.restart_agent();
    eventually(seconds(10), "the containers talk by name", || {
        let found = containers[0].addresses("two.shop.internal");
        want(found == [attached[1].address] && containers[0].ping(attached[1].address, 100), found)
    });
    let status = host.warren(&["status", "--check"]);
    assert!(status.code == 7 && status.stdout.contains("could not read 2 state files"), "{status:?}");
    assert!(host.warren(&["events"]).stdout.contains("state-damaged"));
    node::store::damaged_files(&host.dir().join("state"))
        .iter()
        .for_each(|file| fs::remove_file(file).unwrap());
    host.warren(&["status", "--check"]).ok();
}

fn previous_binary() -> PathBuf {
    std::env::var_os("WARREN_PREVIOUS_BIN").expect("make sets WARREN_PREVIOUS_BIN").into()
}

/// Waits until both hosts have saved all members of the other one.
fn wait_saved(scene: &Scene) {
    wait_for_saved_members(&scene.hosts[0], 2);
    wait_for_saved_members(&scene.hosts[1], 3);
}

/// Waits until the host has saved this many members of other hosts.
fn wait_for_saved_members(host: &Host, members: usize) {
    eventually(seconds(20), "the view is saved", || {
        let view = fs::read_to_string(host.dir().join("state/view.json")).unwrap_or_default();
        want(view.matches(r#"\"ready\""#).count() == members, view)
    });
}

#[test]
#[ignore = "needs the binary of 0.1.0: make upgrade-check-first"]
fn hosts_of_the_first_release_are_upgraded_in_place() {
    let (scene, current) = (Scene::start("in-place", &previous_binary()), process::warren());
    let ([a, b], before) = (&scene.hosts, scene.facts());
    wait_saved(&scene);
    a.stop_agent();
    a.install(&current);
    a.try_agent().refused(1, &["from warren 0.1.0", "warren region upgrade"]);
    warren(&["region", "upgrade", "--dir", scene.lab.dir().join("region").to_str().unwrap()]).ok();
    a.start_agent();
    eventually(seconds(20), "status names the version", || {
        let status = a.warren(&["status"]).stdout;
        want(
            status.contains("1. problem: these hosts last ran warren 0.1.0") && !status.contains("firewall"),
            status,
        )
    });
    let doctor = a.warren(&["doctor"]).stdout;
    assert!(doctor.contains("last ran warren 0.1.0") && !doctor.contains("allow UDP"), "{doctor}");
    let remote =
        b.warren(&["ps", "-o", "json"]).rows().into_iter().find(|row| row["container"] == "c1").unwrap();
    let explained = a.warren(&["explain", "c0", remote["address"].as_str().unwrap()]);
    assert!(explained.code == 7 && explained.stdout.contains("upgrade warren on b"), "{explained:?}");
    b.stop_agent();
    b.install(&current);
    b.restart_agent();
    a.wait_ready();
    scene.talks();
    assert_eq!(scene.facts(), before);
    for command in ["CHECK", "ADD", "GC"] {
        scene.cni(&current, command).ok();
    }
    assert_eq!(scene.facts(), before);
    eventually(seconds(20), "nothing is wrong", || {
        let status = a.warren(&["status", "--check"]);
        want(status.code == 0, status)
    });
    scene.cni(&current, "DEL").ok();
    assert_eq!(a.warren(&["ps", "-o", "json"]).rows().len(), 2);
}

#[test]
#[ignore = "writes tests/releases: make release"]
fn record() {
    let commit = std::env::var("WARREN_RELEASE").expect("the Makefile sets WARREN_RELEASE");
    let version = parse_version(&std::env::var("WARREN_VERSION").expect("the Makefile sets WARREN_VERSION"));
    let dir = root().join(&commit);

    let mut scene = Scene::start("record", &previous_binary());
    let has_rules = version >= FIRST_WITH_RULES;
    if has_rules {
        scene.add_rules();
    }
    let mut git = process::command("git", process::Place::Here);
    let page = git.args(["show", &format!("{commit}:docs/reference/metrics.md")]).output().unwrap().stdout;
    let surface = surface::describe(&scene, &String::from_utf8_lossy(&page));
    for kind in ["command", "config", "json", "label", "metric", "route"] {
        assert!(surface.iter().any(|item| item.starts_with(kind)), "no {kind} was found");
    }
    if has_rules {
        scene.add_history();
    }
    wait_saved(&scene);
    if version >= FIRST_WITH_PLACEMENTS {
        scene.add_placements();
        wait_for_saved_members(&scene.hosts[1], 5);
    }
    let _limited =
        if version >= FIRST_WITH_LIMITS { Some(scene.add_limited_host(&previous_binary())) } else { None };
    if version >= FIRST_WITH_FORWARDS {
        scene.add_forwards();
    }
    if version >= FIRST_WITH_GUESTS {
        scene.add_guest_label_and_withdrawal();
    }
    if version >= FIRST_WITH_BACKUPS {
        scene.add_takeover();
    }

    scene.hosts[0].stop_agent();
    let _ = fs::remove_dir_all(&dir);
    copy(&scene.hosts[0].dir().join("state"), &dir.join("state"));
    copy(&scene.lab.dir().join("region"), &dir.join("region"));
    fs::write(dir.join("surface"), surface.into_iter().map(|item| item + "\n").collect::<String>()).unwrap();
    if version >= FIRST_WITH_BACKUPS {
        backup::record(&previous_binary(), &dir.join("backup"));
    }
}
