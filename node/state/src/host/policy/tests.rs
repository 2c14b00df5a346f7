use std::collections::BTreeSet;
use std::sync::Arc;

use gossip::id::{IdOrName, NetworkId, Region};
use gossip::liveness::Liveness;
use gossip::trust::statement::{InvalidStatement, Signed};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::host::projection::fixtures::view;

fn region() -> Region {
    "r".parse().unwrap()
}

fn empty() -> Policy {
    Policy::new(&region(), &"shop".parse::<IdOrName<NetworkId>>().unwrap())
}

fn allow(text: &str) -> PolicyEdit {
    PolicyEdit { allow: parse_rules(text).unwrap(), ..PolicyEdit::default() }
}

#[test]
fn a_file_is_read_as_people_write_it() {
    let clean = [
        "* dns:53/udp",
        "worker.api db:*",
        "web api:80",
        "web api:443",
        "web db:5432",
        "x y:*/tcp",
        "x y:1-9/udp",
    ];
    let text = "\u{feff}# rules\r\nweb\tdb:5432  # why\r\n\r\n  * dns:udp/53\rWeb api:80, 443/tcp\nworker.api db:*\nx y:1-9/UDP\nx y:*/tcp";
    assert_eq!(parse_rules(text).unwrap().iter().map(AllowRule::to_string).collect::<Vec<_>>(), clean);
    for (line, says) in [
        ("web db", "db has no port"),
        ("web", "FROM TO:PORT"),
        ("a b:0", "not a port"),
        ("a b:9-1", "not a port"),
        ("a b:70000", "not a port"),
        ("a.b.c d:1", "not an app"),
        ("web.* d:1", "not an app"),
    ] {
        let error = parse_rules(&format!("a b:1\r\n\r\n{line}")).unwrap_err();
        assert!(error.starts_with("line 3: ") && error.contains(says), "{error}");
    }
}

#[test]
fn a_rule_covers_its_apps_types_and_ports_in_one_direction() {
    let by_id = gossip::id::AppId::of_name(empty().network, &"cron".parse().unwrap());
    let (policy, _) =
        empty().edited(&allow(&format!("web db:5432\nworker.api *:9000-9001/udp\n{by_id} db:*")), 1, 1);
    for (traffic, expected) in [
        ("run.web web.db:5432", true),
        ("web.web web.db:5432/udp", false),
        ("web.db web.web:5432", false),
        ("web.web web.db:5433", false),
        ("worker.api web.x:9001/udp", true),
        ("web.api web.x:9001/udp", false),
        ("run.cron web.db:1/udp", true),
    ] {
        assert_eq!(policy.allows(&traffic.to_owned().try_into().unwrap()), expected, "{traffic}");
    }
}

/// The model keeps every addition, and which of them a withdrawal has seen.
#[test]
fn merges_agree_and_never_undo_a_withdrawal() {
    type Model = (BTreeSet<(u8, usize)>, BTreeSet<(u8, usize)>);
    let rule = |n: u8| parse_rules(&format!("a b:{}", n + 1)).unwrap();
    for seed in 0..300 {
        let (mut rng, mut hosts) = (SmallRng::seed_from_u64(seed), vec![(empty(), Model::default()); 3]);
        for step in 0..40 {
            let (at, n, (other, theirs)) =
                (rng.random_range(0..3), rng.random_range(0..4), hosts[rng.random_range(0..3)].clone());
            let (policy, (added, withdrawn)) = &mut hosts[at];
            let (version, had) = (policy.version(), rule(n).is_subset(policy.rules()));
            let edit = match rng.random_range(0..3) {
                0 => {
                    added.extend((!had).then_some((n, step)));
                    Some(PolicyEdit { allow: rule(n), ..PolicyEdit::default() })
                }
                1 => {
                    withdrawn.extend(added.iter().filter(|(of, _)| *of == n));
                    Some(PolicyEdit { withdraw: rule(n), ..PolicyEdit::default() })
                }
                _ => {
                    assert_eq!(policy.merged(&other).rules(), other.merged(policy).rules());
                    added.extend(theirs.0);
                    withdrawn.extend(theirs.1);
                    None
                }
            };
            // The clocks are wrong.
            let next = edit.map_or_else(
                || policy.merged(&other),
                |edit| policy.edited(&edit, at as u64, rng.random_range(0..50)).0,
            );
            assert!(
                next.version() > version || (next.version() == version && next.rules() == policy.rules())
            );
            *policy = next;
            let expected: BTreeSet<AllowRule> =
                added.difference(withdrawn).flat_map(|(n, _)| rule(*n)).collect();
            assert_eq!(*policy.rules(), expected, "seed {seed}, step {step}");
        }
    }
}

#[test]
fn the_stricter_mode_wins_a_tie_and_withdrawals_leave_nothing_behind() {
    let set = |mode, run| empty().edited(&PolicyEdit { mode: Some(mode), ..PolicyEdit::default() }, run, 5).0;
    let (off, enforce) = (set(RuleMode::Off, 1), set(RuleMode::Enforce, 2));
    assert_eq!([off.merged(&enforce).mode(), enforce.merged(&off).mode()], [RuleMode::Enforce; 2]);
    let replace = |policy: Policy, port| {
        policy.edited(&PolicyEdit { replaces: true, ..allow(&format!("a b:{port}")) }, 1, 0).0
    };
    assert!(serde_json::to_string(&(1..3000).fold(empty(), replace)).unwrap().len() < 200);
}

#[test]
fn books_converge_in_any_order_and_refuse_other_signers() {
    let (ca, host) =
        (gossip::testing::authority(&region()), gossip::testing::identity(&region(), &"a".parse().unwrap()));
    let trust = host.trust.current();
    let (first, _) = empty().edited(&allow("a b:1"), 1, 1);
    let policies = [first.edited(&allow("a b:2"), 1, 2).0, first.edited(&allow("a b:3"), 2, 2).0, first];
    let books = [[0, 1, 2], [2, 1, 0], [1, 2, 0]].map(|order| {
        let mut book = Rulebook::default();
        order
            .into_iter()
            .for_each(|n| book.add(Signed::new(&policies[n], ca.key()), policies[n].clone(), &trust));
        book
    });
    assert!(books.iter().all(|book| *book == books[0] && book.statements(empty().network).count() == 2));
    let restored: Rulebook = serde_json::from_str(&serde_json::to_string(&books[0]).unwrap()).unwrap();
    assert_eq!((restored.digest(), restored.unsettled(&trust)[0].rules().len()), (books[0].digest(), 3));
    assert_eq!(Some(Rulebook::digest_of(&restored.fingerprints())), restored.digest());
    assert_eq!(
        Rulebook::verify(&Signed::new(&policies[0], host.key()), &trust).unwrap_err(),
        InvalidStatement::Signer
    );
}

#[test]
fn older_rules_do_not_stand_in_for_lost_ones() {
    let (ca, host) =
        (gossip::testing::authority(&region()), gossip::testing::identity(&region(), &"a".parse().unwrap()));
    let (trust, network) = (host.trust.current(), empty().network);
    let (older, _) = empty().edited(&PolicyEdit { mode: Some(RuleMode::Enforce), ..allow("a b:1") }, 1, 10);
    let (last, _) = older.edited(&PolicyEdit { replaces: true, ..allow("a b:2") }, 1, 20);
    let after = |received: &[&Policy]| {
        let mut book = Rulebook::default();
        book.restore(&Rulebook::default(), &[(network, last.enforcement().unwrap())].into(), &trust);
        received
            .iter()
            .for_each(|policy| book.add(Signed::new(*policy, ca.key()), Policy::clone(policy), &trust));
        book.policy(network).unwrap().clone()
    };
    let closed = after(&[&older, &older.edited(&allow("a b:3"), 2, 30).0]);
    assert!(closed.is_lost() && closed.rules().is_empty() && closed.mode() == RuleMode::Enforce);
    assert_eq!(after(&[&older, &last]).rules(), last.rules());

    // The clock is behind, and a host with the lost rules returns afterwards.
    let (replaced, _) = closed.edited(&PolicyEdit { replaces: true, ..allow("a b:4") }, 3, 5);
    assert_eq!(after(&[&replaced, &last]).rules(), replaced.rules());
    let (off, _) = closed.edited(&PolicyEdit { mode: Some(RuleMode::Off), ..PolicyEdit::default() }, 3, 5);
    assert_eq!((after(&[&off]).mode(), after(&[&off, &last]).rules()), (RuleMode::Off, last.rules()));
}

#[test]
fn the_longest_rules_fit_into_a_statement() {
    let [app, process] = ["a", "p"].map(|letter| letter.repeat(63));
    let rules = (0..RULES_MAX).map(|n| format!("{process}.{app} {process}.{app}:{}-65535/udp\n", 10_000 + n));
    let (policy, _) = empty().edited(&allow(&rules.collect::<String>()), u64::MAX >> 16, u64::MAX >> 20);
    let signed = Signed::new(&policy, gossip::testing::authority(&region()).key());
    assert_eq!(signed.verify::<Policy>().unwrap().rules().len(), RULES_MAX);
}

#[test]
fn a_port_scan_does_not_hide_other_clients_and_old_denials_expire() {
    let (mut denials, network) = (Denials::default(), empty().network);
    let traffic = |text: String| (AllowRule::try_from(text).unwrap(), 1);
    denials.add(network, (1..5000).rev().map(|port| traffic(format!("web.scan web.db:{port}"))).collect(), 0);
    denials.add(network, vec![traffic("run.job web.db:5432".into())], 86_400_000);
    assert_eq!((denials.of(network).0.len(), denials.of(network).1), (65, true));
    let mut denials = denials.aged(35 * 86_400_000);
    assert_eq!((denials.of(network).0.len(), denials.of(network).1), (1, false));

    // A clock that was ahead does not keep an entry for longer.
    denials.add(network, vec![traffic("run.job web.db:80".into())], 700 * 86_400_000);
    assert_eq!(denials.aged(40 * 86_400_000).aged(75 * 86_400_000), Denials::default());
}

#[test]
fn attaches_wait_for_rules_that_another_host_has() {
    let (own, network, book) = ("a".parse().unwrap(), empty().network, Rulebook::default());
    let with_rules = |liveness| {
        let mut view = view(&[("a", Liveness::Alive, &[]), ("b", liveness, &[])]);
        let b = view.hosts.get_mut(&"b".parse::<gossip::id::HostId>().unwrap()).unwrap();
        Arc::make_mut(&mut b.records).host.rules = Some(7);
        view
    };
    let (now, b): (_, gossip::id::HostId) = (tokio::time::Instant::now(), "b".parse().unwrap());
    let standing = |sync: &RuleSync, liveness, seconds| {
        sync.standing(&with_rules(liveness), &book, &own, now + std::time::Duration::from_secs(seconds))
    };
    let mut sync = RuleSync { has_caught_up: false, outcomes: [(7, FetchOutcome::Failing(now))].into() };
    for (liveness, is_up) in [(Liveness::Alive, true), (Liveness::Dead, false)] {
        assert_eq!(standing(&sync, liveness, 60), RuleStanding::Missing { is_up, holder: b.clone() });
    }
    assert_eq!(standing(&sync, Liveness::Expired, 0), RuleStanding::Current);

    // Later rules are awaited only for a while, and only while their host can be asked.
    sync.has_caught_up = true;
    assert_eq!(standing(&sync, Liveness::Alive, 9), RuleStanding::Fetching(b.clone()));
    assert_eq!(standing(&sync, Liveness::Alive, 10), RuleStanding::Withheld(b.clone()));
    assert_eq!(standing(&sync, Liveness::Dead, 0), RuleStanding::Current);

    sync.outcomes.insert(7, FetchOutcome::Unverified(b.clone(), vec![network]));
    assert_eq!(standing(&sync, Liveness::Alive, 0), RuleStanding::Current);
    assert_eq!(sync.unverified(), [(network, &b)].into());
}
