use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::Liveness;
use gossip::id::HostId;
use gossip::record::MemberState;
use gossip::view::{LineFaults, TunnelState};
use node_state::host::model::Entry;
use node_state::host::projection::fixtures::{entry, pn, view};
use tokio::time::Instant;

use super::description::{ContainerDescription, MemberDescription};
use super::listing::{Listing, Omission};
use super::local::Descriptions;
use super::sources::{LabelSource, SourceFault};

fn member(number: u8) -> Entry {
    entry(number, MemberState::Ready)
}

/// Describes a member as a container whose id consists of `digit`.
fn answer(entry: &Entry, digit: &str) -> Descriptions {
    let container =
        ContainerDescription { id: digit.repeat(64), name: entry.container.clone(), ..Default::default() };
    let members = BTreeMap::from([(entry.member.clone(), MemberDescription::new(vec![Arc::new(container)]))]);
    Descriptions { members, ..Descriptions::default() }
}

/// A host with one member, which has given this answer.
fn source(own: &Entry, answer: Descriptions) -> LabelSource {
    let mut source = LabelSource::default();
    source.set_members(1, BTreeSet::from([own.member.clone()]));
    source.question(Instant::now()).unwrap();
    source.receive(Some(answer), Instant::now());
    source
}

/// The listing on host `b`, whose own container has the digit `b`. Host `a` has `theirs`.
fn listing(own: &Entry, theirs: &Entry, their_answer: Descriptions) -> Listing {
    listing_after(&Listing::default(), own, theirs, their_answer)
}

fn listing_after(previous: &Listing, own: &Entry, theirs: &Entry, their_answer: Descriptions) -> Listing {
    let here: HostId = "b".parse().unwrap();
    let view = view(&[
        ("a", Liveness::Alive, std::slice::from_ref(theirs)),
        ("b", Liveness::Alive, std::slice::from_ref(own)),
    ]);
    let sources =
        [("a".parse().unwrap(), source(theirs, their_answer)), (here.clone(), source(own, answer(own, "b")))];
    Listing::new(&view, &here, BTreeMap::from([(pn(), own.claim.clone())]), &sources.into(), previous)
}

fn names(listing: &Listing) -> Vec<&str> {
    listing.containers.values().map(|container| container.description.name.as_str()).collect()
}

#[test]
fn a_host_describes_only_its_own_containers() {
    let own = member(1);
    let honest = member(2);
    assert_eq!(names(&listing(&own, &honest, answer(&honest, "a"))), ["c2", "c1"]);

    let outside = Entry { address: [192, 168, 1, 1].into(), ..member(2) };
    let thief = Entry { address: own.address, ..member(2) };
    for (theirs, their_answer, expected) in [
        (&honest, answer(&own, "a"), Omission::Undescribed),
        (&honest, answer(&honest, "/"), Omission::Undescribed),
        (&honest, answer(&honest, "b"), Omission::IdTaken("b".parse().unwrap())),
        (&outside, answer(&outside, "a"), Omission::AddressLost),
        (&thief, answer(&thief, "a"), Omission::AddressLost),
    ] {
        let listing = listing(&own, theirs, their_answer);
        assert_eq!(names(&listing), ["c1"], "{expected:?}");
        assert_eq!(listing.containers[&"b".repeat(64)].endpoints.len(), 1);
        assert_eq!(Vec::from_iter(listing.omissions.into_values()), [expected]);
    }
}

#[test]
fn a_drained_container_stays_until_its_successor_is_listed() {
    let mut old = member(1);
    let new = member(2);
    let before = listing(&old, &new, Descriptions::default());
    old.discovery.drained = true;
    assert_eq!(names(&listing_after(&before, &old, &new, Descriptions::default())), ["c1"]);

    let after = listing_after(&before, &old, &new, answer(&new, "a"));
    assert_eq!(names(&after), ["c2"]);
    assert!(names(&listing_after(&after, &old, &member(3), Descriptions::default())).is_empty());

    let worker = Entry { process: "worker".parse().unwrap(), ..member(2) };
    assert!(names(&listing_after(&before, &old, &worker, Descriptions::default())).is_empty());
}

#[test]
fn a_silent_host_keeps_its_descriptions_and_is_asked_until_it_answers() {
    let mut source = source(&member(1), answer(&member(1), "a"));
    let mut now = Instant::now();
    assert!(source.question(now).is_none());

    source.ask_soon();
    for second in 0..12 {
        assert!(source.question(now).is_some());
        source.receive(None, now);
        assert_eq!(source.fault, (second >= 10).then_some(SourceFault::Silent));
        now += Duration::from_secs(1);
    }

    assert!(source.question(now).is_some());
    source.receive(Some(Descriptions::default()), now);
    assert_eq!(source.fault, None);
    assert_eq!(source.descriptions.len(), 1);
}

#[test]
fn a_container_on_a_bad_line_is_listed_unless_a_replica_can_take_over() {
    let here: HostId = "b".parse().unwrap();
    let there: HostId = "a".parse().unwrap();
    let theirs = member(2);
    let worker = Entry { process: "worker".parse().unwrap(), ..member(1) };

    for (own, is_listed) in [(&worker, true), (&member(1), false)] {
        let mut view = view(&[
            ("a", Liveness::Alive, std::slice::from_ref(&theirs)),
            ("b", Liveness::Alive, std::slice::from_ref(own)),
        ]);
        view.hosts[&there].line = Some(LineFaults { is_bad: true, ..LineFaults::default() }.into());
        let sources = [
            (there.clone(), source(&theirs, answer(&theirs, "a"))),
            (here.clone(), source(own, answer(own, "b"))),
        ];
        let networks = BTreeMap::from([(pn(), own.claim.clone())]);

        let listing = Listing::new(&view, &here, networks, &sources.into(), &Listing::default());
        assert_eq!(names(&listing).contains(&"c2"), is_listed, "beside {}", own.process);
    }
}

#[test]
fn a_container_without_its_agent_or_tunnel_is_listed_unless_a_replica_can_take_over() {
    let here: HostId = "b".parse().unwrap();
    let there: HostId = "a".parse().unwrap();
    let theirs = member(2);
    let worker = Entry { process: "worker".parse().unwrap(), ..member(1) };

    for (liveness, tunnel, own, is_listed) in [
        (Liveness::Dead, TunnelState::Answers, &worker, true),
        (Liveness::Expired, TunnelState::Answers, &worker, true),
        (Liveness::Alive, TunnelState::Silent, &worker, true),
        (Liveness::Dead, TunnelState::Silent, &worker, false),
        (Liveness::Dead, TunnelState::Answers, &member(1), false),
        (Liveness::Alive, TunnelState::Silent, &member(1), false),
    ] {
        let mut view = view(&[
            ("a", liveness, std::slice::from_ref(&theirs)),
            ("b", Liveness::Alive, std::slice::from_ref(own)),
        ]);
        view.hosts[&there].tunnel = tunnel;
        let sources = [
            (there.clone(), source(&theirs, answer(&theirs, "a"))),
            (here.clone(), source(own, answer(own, "b"))),
        ];
        let networks = BTreeMap::from([(pn(), own.claim.clone())]);

        let listing = Listing::new(&view, &here, networks, &sources.into(), &Listing::default());
        assert_eq!(
            names(&listing).contains(&"c2"),
            is_listed,
            "{liveness:?}, {tunnel:?}, beside {}",
            own.process
        );
    }
}
