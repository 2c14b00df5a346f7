use gossip::id::HostId;
use gossip::record::MemberState;
use gossip::view::LineFaults;

use super::*;
use crate::host::allocation::Ledger;
use crate::host::model::Entry;
use crate::host::projection::desired;
use crate::host::projection::fixtures::{entry, here, pn, view};

fn member(last: u8, app: &str, change: fn(&mut Entry)) -> Entry {
    let name: Name = app.parse().unwrap();
    let mut entry = Entry {
        app: gossip::id::AppId::of_name(pn(), &name),
        app_name: Some(name),
        ..entry(last, MemberState::Ready)
    };
    change(&mut entry);
    entry
}

fn address(name: &str) -> Ipv4Addr {
    StableName::Short { name: name.parse().unwrap(), project: None }.address(pn())
}

/// The last bytes of the destinations of `name`, after host b has come to have these members.
fn after(balancing: &mut Balancing, host: (Liveness, &[Entry]), now: Instant, name: &str) -> Option<Vec<u8>> {
    after_in(balancing, true, host, now, name)
}

fn after_in(
    balancing: &mut Balancing,
    is_whole: bool,
    (liveness, members): (Liveness, &[Entry]),
    now: Instant,
    name: &str,
) -> Option<Vec<u8>> {
    let own = [member(200, "client", |_| ())];
    let view = view(&[("a", Liveness::Alive, &own), ("b", liveness, members)]);
    let ledger = Ledger::from_view(&view);
    let desired = desired(&view, &ledger, &here(), &own, |_| false);
    let network = &desired.networks[&pn().to_string()];
    balancing.tick(now);
    balancing.update(
        &PeerRecords { view: &view, ledger: &ledger, id: pn(), network, changed: &ChangedMembers::All },
        is_whole,
    );
    balancing.settle(now);
    Some(
        balancing
            .balancer(pn())?
            .destinations
            .get(&address(name))?
            .iter()
            .map(|to| to.address.octets()[3])
            .collect(),
    )
}

#[tokio::test(start_paused = true)]
async fn one_member_gives_its_app_a_stable_address_and_no_other() {
    let (mut balancing, start) = (Balancing::default(), Instant::now());
    let members =
        [member(1, "db", |_| ()), member(2, "api", |_| ()), member(3, "api", |e| e.discovery.stable = true)];
    let mut at = |seconds, is_whole, count| {
        let (host, now) = ((Liveness::Alive, &members[..count]), start + Duration::from_secs(seconds));
        let [db, api] = ["db", "api"].map(|name| after_in(&mut balancing, is_whole, host, now, name));
        let in_dns = balancing.networks.get(&pn()).map(|network| network.listed.contains(&address("api")));
        (db, api, in_dns)
    };
    assert_eq!(at(0, false, 2), (None, None, None));
    assert_eq!(at(1, false, 3), (None, Some(vec![2, 3]), Some(true)));
    assert_eq!(at(2, false, 1), (None, Some(vec![]), Some(true)), "the app is being recreated");
    assert_eq!(at(3, false, 2), (None, Some(vec![2]), Some(false)), "clients may have the address");
    assert_eq!(at(33, false, 2), (None, None, Some(false)));
    assert_eq!(at(34, true, 3), (Some(vec![1]), Some(vec![2, 3]), Some(true)));
    assert_eq!(at(35, false, 3), (None, Some(vec![2, 3]), Some(true)));
}

#[test]
fn stable_addresses_never_change() {
    assert_eq!(address("api").to_string(), "245.225.107.116");
}

#[tokio::test(start_paused = true)]
async fn the_most_willing_members_get_the_connections() {
    let members = [
        member(1, "api", |e| e.discovery.stopping = true),
        member(2, "api", |e| e.discovery.drained = true),
        member(3, "api", |e| e.state = MemberState::Joining),
        member(4, "api", |e| e.discovery.unhealthy = true),
        member(5, "api", |e| e.discovery.starting = true),
        member(6, "api", |_| ()),
        member(7, "db", |_| ()),
    ];
    let of = |liveness, count| {
        after(&mut Balancing::default(), (liveness, &members[..count]), Instant::now(), "api")
    };
    assert_eq!(of(Liveness::Alive, 7), Some(vec![6]));
    assert_eq!(of(Liveness::Suspect, 7), Some(vec![4, 5, 6]));
    assert_eq!(of(Liveness::Alive, 5), Some(vec![4, 5]));
    assert_eq!(of(Liveness::Alive, 3), Some(vec![]));
    assert_eq!(of(Liveness::Dead, 7), None);
}

#[tokio::test(start_paused = true)]
async fn a_new_member_comes_after_the_older_ones() {
    let members = [
        member(1, "api", |e| e.counter = 9),
        member(2, "api", |e| e.counter = 3),
        member(3, "api", |e| e.counter = 4),
    ];
    let order = after(&mut Balancing::default(), (Liveness::Alive, &members), Instant::now(), "api");
    assert_eq!(order, Some(vec![2, 3, 1]));
}

#[tokio::test(start_paused = true)]
async fn connections_wait_for_a_limited_time_and_never_follow_a_reused_address() {
    let (mut balancing, start) = (Balancing::default(), Instant::now());
    let mut at = |seconds, app| {
        after(
            &mut balancing,
            (Liveness::Alive, &[member(1, app, |_| ())]),
            start + Duration::from_secs(seconds),
            "api",
        )
    };
    assert_eq!(
        [at(0, "api"), at(10, "db"), at(39, "db"), at(40, "db"), at(41, "api")],
        [Some(vec![1]), Some(vec![]), Some(vec![]), None, Some(vec![1])]
    );
}

#[tokio::test(start_paused = true)]
async fn names_with_the_same_address_both_go_without_it() {
    let mut seen = BTreeMap::new();
    let pair = (0..100_000)
        .map(|n| format!("app{n}"))
        .find_map(|name| Some([seen.insert(address(&name), name.clone())?, name]))
        .unwrap();
    let (mut balancing, now) = (Balancing::default(), Instant::now());
    let members = [member(1, &pair[0], |_| ()), member(2, &pair[1], |_| ())];
    assert_eq!(after(&mut balancing, (Liveness::Alive, &members), now, &pair[0]), None);
    assert_eq!(
        balancing.collisions().map(|(_, name)| name).collect::<BTreeSet<_>>(),
        pair.iter().cloned().collect()
    );
    assert_eq!(
        after(&mut balancing, (Liveness::Alive, &members[..1]), now, &pair[0]),
        None,
        "clients of the other may remain"
    );
    assert_eq!(
        after(&mut balancing, (Liveness::Alive, &members[..1]), now + PATIENCE, &pair[0]),
        Some(vec![1])
    );
}

#[tokio::test(start_paused = true)]
async fn unknown_addresses_are_refused_only_after_the_view_had_time_to_arrive() {
    let (mut balancing, start) = (Balancing::default(), Instant::now());
    let waits = [0, 29, 30].map(|seconds| {
        after(&mut balancing, (Liveness::Alive, &[]), start + Duration::from_secs(seconds), "api");
        balancing.balancer(pn()).unwrap().may_be_incomplete
    });
    assert_eq!(waits, [true, true, false]);
}

#[test]
fn a_destination_that_leaves_moves_only_the_last_one() {
    let all = |lasts: &[u8]| {
        Vec::from_iter(
            lasts.iter().map(|last| Destination { address: [10, 0, 0, *last].into(), is_young: false }),
        )
    };
    for expected in [&[2, 4, 3][..], &[5, 4, 3], &[5, 4, 3, 2, 1], &[5, 1, 3, 2], &[2, 4], &[]] {
        let mut chosen = all(expected);
        chosen.sort_by_key(|to| to.address);
        assert_eq!(numbered(&all(&[5, 4, 3, 2]), chosen), all(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn at_most_half_of_the_members_are_avoided_for_their_line_but_all_in_a_silent_network() {
    let bad = LineFaults { is_bad: true, ..LineFaults::default() };
    let silent = LineFaults { silent_networks: [pn()].into(), ..LineFaults::default() };
    let members = [1, 2, 3].map(|last| member(last, "api", |_| ()));
    let own = [member(200, "client", |_| ())];

    for (faults, on_b, expected) in
        [(&bad, 1, &[2, 3][..]), (&bad, 2, &[1, 2, 3]), (&silent, 2, &[3]), (&silent, 3, &[1, 2, 3])]
    {
        let mut view = view(&[
            ("a", Liveness::Alive, &own),
            ("b", Liveness::Alive, &members[..on_b]),
            ("d", Liveness::Alive, &members[on_b..]),
        ]);
        view.hosts[&"b".parse::<HostId>().unwrap()].line = Some(Arc::new(faults.clone()));
        let ledger = Ledger::from_view(&view);
        let desired = desired(&view, &ledger, &here(), &own, |_| false);
        let network = &desired.networks[&pn().to_string()];

        let mut balancing = Balancing::default();
        balancing.update(
            &PeerRecords { view: &view, ledger: &ledger, id: pn(), network, changed: &ChangedMembers::All },
            true,
        );
        balancing.settle(Instant::now());

        let destinations = &balancing.balancer(pn()).unwrap().destinations[&address("api")];
        let chosen = Vec::from_iter(destinations.iter().map(|to| to.address.octets()[3]));
        assert_eq!(chosen, expected, "{faults:?}, {on_b} on b");
    }
}
