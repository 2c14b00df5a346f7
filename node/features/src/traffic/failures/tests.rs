use std::time::Duration;

use gossip::record::MemberState;
use node_state::host::projection::fixtures::entry;
use tokio::time::Instant;

use super::failure::{ConnectionEnd, FailedConnection, FailureKind};
use super::streaks::Streaks;

/// A replica of `db`, and a port.
type Attempt = (u64, u64);

fn refusal((replica, port): Attempt) -> FailedConnection {
    let end = |number: u64| ConnectionEnd {
        host: "a".parse().unwrap(),
        member: format!("{number:016x}").parse().unwrap(),
    };
    FailedConnection {
        network: entry(1, MemberState::Ready).network,
        kind: FailureKind::Refused,
        traffic: format!("web db:{port}").try_into().unwrap(),
        client: end(1000),
        server: end(replica),
    }
}

/// Runs ten minutes of rounds, each with the attempts that fail and those that succeed at that second. Returns the
/// first and the last second with a finding, and checks that it does not flap in between.
fn shown(round: impl Fn(u64) -> (Vec<Attempt>, Vec<Attempt>)) -> Option<(u64, u64)> {
    let (start, mut streaks, mut seconds) = (Instant::now(), Streaks::default(), Vec::new());
    for second in (0..=600).step_by(5) {
        let ((failed, succeeded), now) = (round(second), start + Duration::from_secs(second));
        streaks.add(
            failed.into_iter().map(refusal).collect(),
            &succeeded.into_iter().map(refusal).collect(),
            now,
        );
        if !streaks.lasting(now).is_empty() {
            seconds.push(second);
        }
    }
    assert!(seconds.windows(2).all(|pair| pair[1] == pair[0] + 5), "{seconds:?}");
    Some((*seconds.first()?, *seconds.last()?))
}

fn attempt_if(condition: bool) -> Vec<Attempt> {
    if condition { vec![(1, 80)] } else { Vec::new() }
}

#[test]
fn a_failure_is_shown_after_a_minute_until_it_ends() {
    assert_eq!(shown(|s| (attempt_if(s <= 100), attempt_if(s > 100))), Some((60, 100)), "a success");
    assert_eq!(shown(|s| (attempt_if(s <= 100), vec![])), Some((60, 115)), "the client gives up");
    assert_eq!(shown(|s| (attempt_if(s % 60 == 0), vec![])), Some((120, 600)), "one attempt a minute");
    assert_eq!(shown(|s| (vec![(s / 20, 80)], vec![])), Some((60, 600)), "the server keeps crashing");
    assert_eq!(shown(|_| (vec![(1, 80)], vec![(2, 80)])), Some((60, 600)), "one of two replicas");
}

#[test]
fn slow_starts_scans_and_single_attempts_are_not_shown() {
    assert_eq!(shown(|s| (attempt_if(s < 60), attempt_if(s >= 60))), None, "a slow start");
    let deploy = |s: u64| (vec![(s / 30, 80)], (0..s / 30).map(|replica| (replica, 80)).collect());
    assert_eq!(shown(deploy), None, "slow starts of one replica after the other");
    assert_eq!(shown(|_| (vec![(1, 80)], vec![(1, 80)])), None, "IPv6 is refused, and IPv4 accepted");
    assert_eq!(shown(|s| (attempt_if(s == 0 || s == 70), vec![])), None, "two attempts");
    assert_eq!(shown(|_| ((1..100).map(|port| (1, port)).collect(), vec![])), None, "repeated scans");
    assert_eq!(shown(|s| (vec![(1, 1 + s % 60)], vec![])), None, "repeated slow scans");
}
