mod inherited;
mod successors;
mod versions;

use tokio::time::Instant;

use super::*;
use crate::fixtures::{config, host, member};
use crate::records::record::{HostRecord, Key, Record};
use crate::records::view::KnownHost;
use crate::replication::replica::LooseState;

const INTERVAL: Duration = Duration::from_millis(500);

/// A region under test: its hosts and their records.
struct Region {
    builder: ViewBuilder,
    now: Instant,
    seen: Vec<Seen>,
}

#[derive(Clone)]
struct Seen {
    node_id: String,
    generation: u64,
    address: SocketAddr,
    version: u64,
    live: bool,
    key_values: Vec<(String, String)>,
}

fn address(host: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, host], 7946))
}

fn key_values(records: &[Record]) -> Vec<(String, String)> {
    records.iter().map(|record| (record.key().to_string(), record.encode())).collect()
}

fn seen(node_id: &str, generation: u64, version: u64, records: &[Record]) -> Seen {
    let address = address(node_id.as_bytes()[0]);
    Seen {
        node_id: node_id.into(),
        generation,
        address,
        version,
        live: true,
        key_values: key_values(records),
    }
}

impl Seen {
    fn owner(&self) -> Owner {
        Owner::new(self.node_id.as_str(), self.generation, self.address)
    }

    fn state(&self) -> LooseState {
        LooseState::new(&self.owner(), &self.key_values, self.version)
    }
}

impl Region {
    fn of(known: &[KnownHost]) -> Self {
        Self::configured(&Config { known_hosts: known.to_vec(), ..config("a") })
    }

    fn configured(config: &Config) -> Self {
        let now = Instant::now();
        let mut builder = ViewBuilder::new(config, Arc::default(), now);
        builder.begin_generation(1, address(b'a'), now);
        Self { builder, now, seen: vec![seen("a", 1, 1, &[host("a")])] }
    }

    /// Replaces a generation's state and returns the updated view.
    fn read_state(&mut self, new: Seen) -> Arc<View> {
        self.seen.retain(|old| (&old.node_id, old.generation) != (&new.node_id, new.generation));
        self.seen.push(new);
        self.after(Duration::from_millis(100))
    }

    fn after(&mut self, pause: Duration) -> Arc<View> {
        self.now += pause;
        let heartbeat = self.now.duration_since(Instant::now()).as_millis() as u64;
        let states: BTreeMap<Owner, (LooseState, bool)> =
            self.seen.iter().map(|seen| (seen.owner(), (seen.state(), seen.live))).collect();
        for state in self.builder.changed_states(states.values().map(|(state, _)| state.stored())) {
            self.builder.read_state(state, RecordSource::Gossip, self.now);
        }
        let beats = states.values().map(|(state, live)| GenerationHeartbeat {
            state: state.stored(),
            heartbeat,
            timeout: live.then_some(Duration::from_secs(3600)),
        });
        self.builder.update_liveness(beats, self.now);
        self.builder.build();
        self.builder.view().clone()
    }

    fn members(&self, host: &str) -> usize {
        self.builder
            .view()
            .hosts
            .get(&host.parse::<HostId>().unwrap())
            .map_or(0, |host| host.records.members.len())
    }
}

fn known(view: &View) -> Vec<KnownHost> {
    known_at(view, Instant::now())
}

fn known_at(view: &View, now: Instant) -> Vec<KnownHost> {
    view.known_hosts(&"a".parse().unwrap(), now)
}

#[tokio::test(start_paused = true)]
async fn a_generation_counts_once_its_host_record_has_arrived() {
    let mut region = Region::of(&[]);
    region.read_state(seen("b", 5, 1, &[member(1)]));
    assert!(!region.builder.view().hosts.contains_key(&"b".parse::<HostId>().unwrap()));
    region.read_state(seen("b", 5, 3, &[member(1), member(2), host("b")]));
    assert_eq!(region.members("b"), 2);
    // The next generation arrives in parts.
    region.read_state(seen("b", 6, 1, &[member(1)]));
    assert_eq!(region.members("b"), 2);
    let view = region.read_state(seen("b", 6, 2, &[member(1), host("b")]));
    assert_eq!((region.members("b"), view.hosts[&"b".parse::<HostId>().unwrap()].generation), (1, 6));
    // Further records of the old generation are ignored.
    region.read_state(seen("b", 5, 9, &[member(1), member(2), member(3), host("b")]));
    assert_eq!(region.members("b"), 1);
}

#[tokio::test(start_paused = true)]
async fn within_a_generation_the_view_never_goes_back() {
    let mut region = Region::of(&[]);
    region.read_state(seen("b", 5, 9, &[member(1), member(2), host("b")]));
    // chitchat has reset the state and refills it.
    for version in 0..9 {
        region.read_state(seen("b", 5, version, &[]));
        assert_eq!(region.members("b"), 2, "at version {version}");
    }
    // The state was garbage-collected, and is received again.
    region.seen.pop();
    region.after(INTERVAL);
    assert_eq!(region.members("b"), 2);
    region.read_state(seen("b", 5, 10, &[member(1), host("b")]));
    assert_eq!(region.members("b"), 1);
}

#[tokio::test(start_paused = true)]
async fn records_are_parsed_only_after_a_new_version() {
    let mut region = Region::of(&[]);
    let first = region.read_state(seen("b", 5, 2, &[member(1), host("b")]));
    let quarantined = |region: &Region| {
        region.builder.parser.counters.get("records_rejected_total", &[("reason", "value")])
    };
    let mut broken = seen("b", 5, 3, &[member(1), host("b")]);
    broken
        .key_values
        .push((Key::Network(crate::fixtures::NETWORK.parse().unwrap()).to_string(), "junk".into()));
    for _ in 0..5 {
        region.read_state(broken.clone());
    }
    assert_eq!(quarantined(&region), 1);
    let view = region.read_state(seen("c", 1, 1, &[host("c")]));
    let id: HostId = "b".parse().unwrap();
    assert_eq!(first.hosts[&id].records, view.hosts[&id].records);
    let again = region.read_state(seen("c", 1, 2, &[host("c"), member(3)]));
    assert!(Arc::ptr_eq(&view.hosts[&id].records, &again.hosts[&id].records));
}

#[tokio::test(start_paused = true)]
async fn a_malformed_host_record_leaves_the_previous_one() {
    let mut region = Region::of(&[]);
    region.read_state(seen("b", 5, 2, &[member(1), host("b")]));
    let mut broken = seen("b", 5, 4, &[member(1), member(2)]);
    broken.key_values.push(("host".into(), host("b").encode().replace(r#""v":1"#, r#""v":9"#)));
    region.read_state(broken);
    assert_eq!(region.members("b"), 2);
    // A host record published by another owner is ignored.
    let view = region.read_state(seen("d", 1, 1, &[host("b")]));
    assert_eq!(view.hosts.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn stored_hosts_stay_in_the_view_until_gossip_replaces_them() {
    let mut before = Region::of(&[]);
    let view = before.read_state(seen("b", 5, 4, &[member(1), member(2), host("b")]));
    let known = known(&view);
    let stored: Vec<KnownHost> = serde_json::from_str(&serde_json::to_string(&known).unwrap()).unwrap();
    let mut region = Region::of(&stored);
    let view = region.after(Duration::ZERO);
    let id: HostId = "b".parse().unwrap();
    assert_eq!((view.hosts[&id].liveness, region.members("b"), view.complete), (Liveness::Alive, 2, false));
    // The same generation arrives in parts: nothing is lost meanwhile.
    region.read_state(seen("b", 5, 3, &[member(1), host("b")]));
    assert_eq!(region.members("b"), 2);
    let view = region.read_state(seen("b", 5, 5, &[member(2), host("b")]));
    assert_eq!((region.members("b"), view.complete), (1, true));
}

#[tokio::test(start_paused = true)]
async fn a_view_is_complete_if_alone_or_after_a_live_host_has_sent_its_records() {
    let mut region = Region::of(&[]);
    assert!(region.after(Duration::ZERO).complete, "a lone host has a complete view");
    let mut newborn = seen("b", 5, 0, &[]);
    newborn.live = false;
    assert!(!region.read_state(newborn.clone()).complete, "another host is known");
    newborn.live = true;
    assert!(!region.read_state(newborn).complete, "b is live, but its records have not arrived");
    assert!(region.read_state(seen("b", 5, 1, &[host("b")])).complete);
    assert!(region.read_state(seen("c", 5, 0, &[])).complete, "a complete view stays complete");
}

#[tokio::test(start_paused = true)]
async fn seeds_are_unreachable_until_another_host_responds() {
    let last = known(&Region::of(&[]).read_state(seen("b", 5, 3, &[host("b")])));
    for known in [&[][..], &last] {
        assert!(!Region::of(known).after(Duration::ZERO).seeds_unreachable, "there are no seeds to reach");
        let mut region = Region::of(known);
        region.builder.set_has_seeds(true);
        // `seeds_unreachable` never times out, because the region may still exist after all known hosts have expired.
        assert!(
            region.after(Duration::ZERO).seeds_unreachable
                && region.after(Duration::from_secs(2000)).seeds_unreachable
        );
        assert!(!region.read_state(seen("b", 6, 1, &[host("b")])).seeds_unreachable);
        region.seen.clear();
        assert!(
            !region.after(Duration::from_secs(60)).seeds_unreachable,
            "another host has responded before"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_of_three_that_reaches_no_other_is_isolated() {
    let silent = |node_id: &str, record: Record| Seen { live: false, ..seen(node_id, 1, 2, &[record]) };
    let away = |name: &str| match host(name) {
        Record::Host(record) => Record::Host(HostRecord { restart_window_s: Some(120), ..record }),
        other => other,
    };
    let check = |others: Vec<Seen>, expected: bool| {
        let mut region = Region::of(&[]);
        for other in others {
            region.read_state(other);
        }
        assert!(!region.after(Duration::ZERO).isolated, "new hosts count as reachable");
        assert_eq!(region.after(Duration::from_secs(7)).isolated, expected);
    };
    check(vec![], false);
    check(vec![silent("b", host("b"))], false);
    check(vec![silent("b", host("b")), silent("c", host("c"))], true);
    check(vec![silent("b", host("b")), seen("c", 1, 1, &[host("c")])], false);
    // A host that left gracefully does not count as unreachable.
    check(vec![silent("b", host("b")), silent("c", away("c"))], false);
}

/// The builder keeps the last version that contained each vanished member, as proof of the member's claim.
#[tokio::test(start_paused = true)]
async fn s34_a_host_cannot_fill_the_memory_of_others_with_vanished_members() {
    let mut region = Region::of(&[]);
    for version in 1..100 {
        region.read_state(seen("b", 1, version.into(), &[member(version), host("b")]));
    }
    let kept: BTreeSet<u64> =
        region.builder.vanished().values().map(|vanished| vanished.last.version).collect();
    assert!((1..10).contains(&kept.len()), "{} versions", kept.len());
}

#[tokio::test(start_paused = true)]
async fn a_removed_host_has_no_members_until_it_returns() {
    let with_removal = |generation: Option<u64>| match host("b") {
        Record::Host(record) => {
            let removed_hosts =
                generation.map(|generation| ("c".to_owned(), generation)).into_iter().collect();
            Record::Host(HostRecord { removed_hosts, ..record })
        }
        other => other,
    };
    let c: HostId = "c".parse().unwrap();
    let mut region = Region::of(&[]);
    let mut check = |own_generation: u64,
                     removed: Option<u64>,
                     (generation, live): (u64, bool),
                     expected: (usize, bool)| {
        region.read_state(seen("b", own_generation, 1, &[with_removal(removed)]));
        region.read_state(Seen { live, ..seen("c", generation, 2, &[member(1), host("c")]) });
        for _ in 0..100 {
            region.after(Duration::from_millis(100));
        }
        let view = region.builder.view().clone();
        let found = (region.members("c"), view.removed_hosts.contains_key(&c));
        assert_eq!(found, expected, "removed: {removed:?}, live: {live}, generation: {generation}");
        let known = view.known_hosts(&"a".parse().unwrap(), Instant::now());
        let known = known.iter().find(|known| known.host == c).unwrap();
        assert_eq!(
            known.version == 0,
            expected.1,
            "after a restart, c's members are read again if c returns"
        );
    };
    check(1, None, (5, true), (1, false));
    check(2, Some(5), (5, true), (1, false));
    check(2, Some(5), (5, false), (0, true));
    check(3, None, (5, false), (1, false));
    check(4, Some(4), (5, false), (1, false));
    check(5, Some(5), (5, false), (0, true));
    check(5, Some(5), (5, true), (1, false));
    check(5, Some(5), (6, true), (1, false));
    check(5, Some(5), (6, false), (1, false));
}

#[tokio::test(start_paused = true)]
async fn a_newer_agent_with_the_same_name_is_a_duplicate_host() {
    let elsewhere =
        |generation, live, at| Seen { live, address: address(at), ..seen("a", generation, 1, &[host("a")]) };
    let check = |twin: Seen, expected: Option<SocketAddr>| {
        let mut region = Region::of(&[]);
        region.after(Duration::ZERO);
        assert_eq!(region.read_state(twin).duplicate_host, expected);
        let own = &region.builder.view().hosts[&"a".parse::<HostId>().unwrap()];
        assert_eq!((own.generation, own.liveness), (1, Liveness::Alive));
    };
    check(elsewhere(2, true, b'x'), Some(address(b'x')));
    check(elsewhere(2, false, b'x'), None);
    check(elsewhere(0, true, b'x'), None);
    check(elsewhere(2, true, b'a'), None);
}

#[tokio::test(start_paused = true)]
async fn starting_a_new_generation_does_not_mark_other_hosts_dead() {
    let mut region = Region::of(&[]);
    region.read_state(seen("b", 5, 1, &[host("b")]));
    let view = region.after(Duration::from_secs(100));
    let b: HostId = "b".parse().unwrap();
    assert_eq!(view.hosts[&b].liveness, Liveness::Alive);
    // The new failure detector has received no heartbeats yet.
    region.builder.begin_generation(1, address(b'a'), region.now);
    let unheard = Seen { live: false, ..seen("b", 5, 1, &[host("b")]) };
    assert_eq!(region.read_state(unheard).hosts[&b].liveness, Liveness::Alive);
    assert_eq!(region.after(Duration::from_secs(7)).hosts[&b].liveness, Liveness::Dead);
}

#[tokio::test(start_paused = true)]
async fn a_long_name_is_known_by_its_record() {
    let name = "host-00001.eu-west-1.example.internal";
    let id: HostId = name.parse().unwrap();
    let mut region = Region::of(&[]);
    let view = region.read_state(seen(&id.node_id(), 1, 1, &[host(name)]));
    assert!(view.hosts.contains_key(&id));
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_host_leaves_nothing_behind() {
    let mut region = Region::of(&[]);
    region.read_state(Seen { live: false, ..seen("b", 1, 2, &[host("b"), member(1)]) });
    region.seen.pop();
    let gone = Duration::from_secs(6 + 15 * 60 + 1);
    region.after(Duration::from_secs(7));
    let view = region.after(gone);
    assert_eq!((view.hosts.len(), view.members().count()), (2, 0), "expired, but still in the view");
    assert_eq!(region.after(Duration::from_secs(24 * 3600)).hosts.len(), 2, "no other host is heard");

    region.read_state(seen("c", 1, 1, &[host("c")]));
    let view = region.after(Duration::from_millis(100));
    assert!(view.hosts.keys().map(HostId::as_str).eq(["a", "c"]));
}

#[tokio::test(start_paused = true)]
async fn a_host_stays_expired_for_as_long_as_chitchat_stores_it() {
    let mut region = Region::of(&[]);
    region.read_state(Seen { live: false, ..seen("b", 1, 2, &[host("b"), member(1)]) });
    region.after(Duration::from_secs(7));
    region.after(Duration::from_secs(48 * 3600));

    region.read_state(seen("c", 1, 1, &[host("c")]));
    region.after(Duration::from_millis(100));
    let view = region.after(Duration::from_millis(100));
    assert_eq!(view.hosts[&"b".parse::<HostId>().unwrap()].liveness, Liveness::Expired);

    region.seen.retain(|seen| seen.node_id != "b");
    let view = region.after(Duration::from_millis(100));
    assert!(view.hosts.keys().map(HostId::as_str).eq(["a", "c"]));
}

#[tokio::test(start_paused = true)]
async fn records_from_disk_are_stale_until_another_host_confirms_them() {
    let mut before = Region::of(&[]);
    let written = known(&before.read_state(seen("b", 5, 3, &[member(1), host("b")])));
    let check = |received: Option<Seen>, stale: bool| {
        let mut region = Region::of(&written);
        assert!(region.after(Duration::ZERO).stale);
        if let Some(received) = received {
            region.read_state(received);
        }
        assert_eq!(region.after(Duration::ZERO).stale, stale);
        // An expired host no longer makes the view stale.
        let gone = Timings::of(INTERVAL).expiry;
        region.seen.clear();
        region.after(gone);
        assert!(!region.after(gone).stale);
    };
    check(None, true);
    check(Some(seen("b", 5, 2, &[host("b")])), true);
    check(Some(Seen { live: false, ..seen("b", 5, 3, &[member(1), host("b")]) }), false);
    check(Some(seen("b", 5, 4, &[host("b")])), false);
    check(Some(seen("b", 6, 1, &[host("b")])), false);
    // A generation without its `host` record is ignored and removes nothing.
    check(Some(seen("b", 6, 1, &[member(1)])), true);
    let mut region = Region::of(&written);
    region.builder.set_complete();
    assert!(!region.after(Duration::ZERO).stale, "a snapshot is complete");
}

/// A dead host's expiry timer survives a restart of the observing agent.
#[tokio::test(start_paused = true)]
async fn a_dead_host_stays_dead_after_a_restart_of_this_agent() {
    let timings = Timings::of(INTERVAL);
    let silent = Seen { live: false, ..seen("b", 5, 2, &[member(1), host("b")]) };
    let b: HostId = "b".parse().unwrap();
    for (minutes, expected) in [(1, Liveness::Dead), (14, Liveness::Dead), (16, Liveness::Expired)] {
        let mut before = Region::of(&[]);
        before.read_state(silent.clone());
        before.after(timings.detection);
        let view = before.after(Duration::from_secs(minutes * 60));
        assert_eq!(view.hosts[&b].liveness, expected);
        let mut region = Region::of(&known_at(&view, before.now));
        assert_eq!(region.after(Duration::ZERO).hosts[&b].liveness, expected, "after {minutes} min");
        // The host's 15-minute expiry timer does not restart.
        let gone = region.after(timings.expiry - Duration::from_secs(minutes.min(14) * 60));
        assert_eq!(gone.hosts[&b].liveness, Liveness::Expired, "after {minutes} min");
        region.read_state(seen("b", 5, 3, &[host("b")]));
        let mut view = region.after(timings.stabilization / 3);
        assert!(!view.hosts[&b].liveness.is_up(), "one heartbeat is not enough");
        for _ in 0..3 {
            view = region.after(timings.stabilization / 3);
        }
        assert_eq!(view.hosts[&b].liveness, Liveness::Alive, "heartbeats have arrived for long enough");
    }
}

/// The restart window of another host is counted from its stop, not from this agent's start.
#[tokio::test(start_paused = true)]
async fn a_restart_window_does_not_start_again_after_a_restart_of_this_agent() {
    let timings = Timings::of(INTERVAL);
    let Record::Host(record) = host("b") else { unreachable!("expected a host record") };
    let goodbye = Record::Host(HostRecord { restart_window_s: Some(120), ..record });
    let mut before = Region::of(&[]);
    before.read_state(seen("b", 5, 2, std::slice::from_ref(&goodbye)));
    let b: HostId = "b".parse().unwrap();
    assert_eq!(before.after(timings.detection).hosts[&b].liveness, Liveness::Restarting);
    let view = before.after(timings.restart_window_max);
    assert_eq!(view.hosts[&b].liveness, Liveness::Dead);
    let mut region = Region::of(&known_at(&view, before.now));
    assert_eq!(region.after(Duration::ZERO).hosts[&b].liveness, Liveness::Dead);
}

/// Liveness from another host applies even if the records are unchanged.
#[tokio::test(start_paused = true)]
async fn a_snapshot_updates_the_liveness_of_hosts_with_unchanged_records() {
    let (start, b) = (Instant::now(), "b".parse::<HostId>().unwrap());
    let silent = |seconds: u64| Some(start - Duration::from_secs(seconds));
    let last = known(&Region::of(&[]).read_state(seen("b", 5, 2, &[host("b")])));
    let remembered = |generation, down_since| KnownRecords {
        node_id: "b",
        generation,
        version: 2,
        address: address(b'b'),
        source: RecordSource::Snapshot,
        down_since,
    };
    let check = |written_ms: Option<u64>, memory: KnownRecords<'_>, gossips: bool, expected: Liveness| {
        let known_hosts = vec![KnownHost { down_ms: written_ms, ..last[0].clone() }];
        let mut builder = ViewBuilder::new(&Config { known_hosts, ..config("a") }, Arc::default(), start);
        if gossips {
            builder.begin_generation(1, address(b'a'), start);
        }
        let key_values = key_values(&[host("b")]);
        builder.restore(&memory, key_values.iter().map(|(k, v)| (k.as_str(), v.as_str())), start);
        builder.build();
        assert_eq!(builder.view().hosts[&b].liveness, expected, "{written_ms:?}, {memory:?}, {gossips}");
    };
    for gossips in [false, true] {
        check(None, remembered(5, silent(60)), gossips, Liveness::Dead);
        check(None, remembered(5, silent(1000)), gossips, Liveness::Expired);
        // A host does not expire early because the snapshot's sender lost contact with it earlier.
        check(Some(60_000), remembered(5, silent(1000)), gossips, Liveness::Dead);
        // Liveness that a snapshot reports for an older generation is ignored.
        check(None, remembered(4, silent(60)), gossips, Liveness::Alive);
    }
    check(Some(1000), remembered(5, None), false, Liveness::Alive);
    // Once gossip has started, a snapshot cannot mark a dead host as up.
    check(Some(1000), remembered(5, None), true, Liveness::Dead);
}

#[tokio::test(start_paused = true)]
async fn s34_members_beyond_the_limit_of_a_host_are_skipped() {
    let mut region = Region::of(&[]);
    let records: Vec<_> = (1..600).map(member).chain([host("b")]).collect();
    region.read_state(seen("b", 5, 600, &records));
    assert_eq!(region.members("b"), crate::records::record::MEMBERS_MAX);
}
