use super::Liveness::*;
use super::*;
use Signal::*;

const INTERVAL: Duration = Duration::from_millis(500);

/// What chitchat reports about a host.
#[derive(Clone, Copy)]
enum Signal {
    /// This generation sends heartbeats.
    Beats(u64),
    /// This generation is known but not live. chitchat lists new generations this way too.
    Silent(u64),
    /// This generation is live, but its heartbeat does not change.
    Stuck(u64),
    /// Generation 1 is live with a timeout in seconds, but its heartbeat does not change.
    StuckWithTimeout(u64),
    /// This generation has stopped, with a restart window in seconds.
    Stopped(u64, u32),
}

fn sample(signal: Signal, tick: u64) -> HeartbeatSample {
    let live = |generation, heartbeat| HeartbeatSample {
        live_generation: Some(generation),
        newest_generation: generation,
        heartbeat,
        timeout: Some(Duration::from_secs(4)),
        restart_window_s: None,
    };
    match signal {
        Beats(generation) => live(generation, tick),
        Stuck(generation) => live(generation, 0),
        StuckWithTimeout(seconds) => {
            HeartbeatSample { timeout: Some(Duration::from_secs(seconds)), ..live(1, 0) }
        }
        Silent(generation) => HeartbeatSample { newest_generation: generation, ..Default::default() },
        // The last heartbeats still circulate for a while.
        Stopped(generation, seconds) => {
            HeartbeatSample { restart_window_s: Some(seconds), ..live(generation, tick.min(150)) }
        }
    }
}

/// Plays `signals`, each starting at its given second, and asserts the host's liveness at each of the times in
/// `expected`.
fn check(signals: &[(f64, Signal)], expected: &[(f64, Liveness)]) {
    check_at(INTERVAL, signals, expected);
}

fn check_at(interval: Duration, signals: &[(f64, Signal)], expected: &[(f64, Liveness)]) {
    let (start, timings) = (Instant::now(), Timings::of(interval));
    let at = |seconds: f64| start + Duration::from_secs_f64(seconds);
    let mut tracker = LivenessTracker::new(1, start);
    let (mut tick, mut expected) = (0_u64, expected.iter().peekable());
    while let Some((second, liveness)) = expected.peek() {
        let now = start + Duration::from_millis(100) * tick as u32;
        let signal = signals.iter().rev().find(|(from, _)| at(*from) <= now).unwrap().1;
        tracker.update(&sample(signal, tick), now, &timings);
        if now >= at(*second) {
            assert_eq!(tracker.liveness(), *liveness, "after {second} s");
            expected.next();
        }
        tick += 1;
    }
}

#[test]
fn a_new_host_without_heartbeats_is_dead_after_the_detection_time() {
    check(&[(0.0, Silent(1))], &[(0.0, Alive), (5.9, Alive), (6.0, Dead)]);
}

#[test]
fn a_new_host_with_heartbeats_stays_alive() {
    check(&[(0.0, Silent(1)), (2.0, Beats(1))], &[(1.9, Alive), (20.0, Alive)]);
}

#[test]
fn a_host_that_restarts_within_seconds_stays_alive() {
    check(
        &[(0.0, Beats(1)), (10.0, Silent(2)), (12.5, Beats(2))],
        &[(9.9, Alive), (10.0, Alive), (12.4, Alive), (30.0, Alive)],
    );
}

#[test]
fn a_crashed_host_is_dead_after_eight_intervals_of_silence() {
    check(&[(0.0, Beats(1)), (10.0, Silent(1))], &[(9.9, Alive), (10.0, Suspect), (13.9, Dead)]);
}

#[test]
fn a_crashed_host_is_dead_after_chitchats_timeout_even_if_chitchat_has_not_checked_it() {
    check(&[(0.0, Beats(1)), (10.0, StuckWithTimeout(5))], &[(14.8, Suspect), (14.9, Dead)]);
}

#[test]
fn at_intervals_of_one_second_a_crashed_host_is_dead_after_less_than_six() {
    let crash = [(0.0, Beats(1)), (15.0, Silent(1))];
    check_at(2 * INTERVAL, &crash, &[(14.9, Alive), (15.0, Suspect), (20.6, Suspect), (20.7, Dead)]);
}

#[test]
fn a_host_stays_up_if_chitchat_declares_it_dead_too_early() {
    check(
        &[(0.0, Beats(1)), (10.0, Stuck(1)), (12.0, Silent(1)), (13.0, Beats(1))],
        &[(12.0, Suspect), (12.9, Suspect), (13.0, Alive), (60.0, Alive)],
    );
}

#[test]
fn a_host_is_suspect_after_half_of_the_failure_timeout() {
    check(
        &[(0.0, Beats(1)), (10.0, Stuck(1)), (13.5, Beats(1))],
        &[(11.5, Alive), (12.2, Suspect), (13.6, Alive)],
    );
}

#[test]
fn after_frequent_heartbeats_a_short_pause_makes_a_host_late_but_not_suspect() {
    let (start, timings) = (Instant::now(), Timings::of(INTERVAL));
    let mut tracker = LivenessTracker::new(1, start);
    let states = [0, 1200, 1250, 1900, 2000].map(|ms| {
        let now = start + Duration::from_millis(ms);
        (tracker.update(&sample(StuckWithTimeout(3), 0), now, &timings), tracker.is_late(now, &timings))
    });
    assert_eq!(states, [(Alive, false), (Alive, false), (Alive, true), (Alive, true), (Suspect, false)]);
}

#[test]
fn a_host_with_a_short_timeout_is_late_after_half_of_it() {
    let start = Instant::now();
    let timings = Timings::of(INTERVAL);
    let mut tracker = LivenessTracker::new(1, start);
    tracker.update(&sample(StuckWithTimeout(2), 0), start, &timings);
    assert_eq!(
        [900, 1000].map(|ms| tracker.is_late(start + Duration::from_millis(ms), &timings)),
        [false, true]
    );
}

#[test]
fn a_new_host_that_crashes_stays_suspect_until_it_is_dead() {
    check(
        &[(0.0, Beats(1)), (1.0, StuckWithTimeout(2))],
        &[(2.8, Alive), (2.9, Suspect), (3.5, Suspect), (5.8, Suspect), (6.1, Dead)],
    );
}

#[test]
fn a_silent_host_is_dead_after_the_detection_time_even_if_chitchats_timeout_is_longer() {
    check(&[(0.0, Beats(1)), (10.0, StuckWithTimeout(20))], &[(15.8, Suspect), (16.0, Dead), (60.0, Dead)]);
}

#[test]
fn heartbeats_of_an_older_generation_do_not_keep_a_host_alive() {
    check(
        &[(0.0, Beats(1)), (10.0, Beats(2)), (14.0, Beats(1))],
        &[(16.0, Suspect), (17.8, Suspect), (18.0, Dead), (60.0, Dead)],
    );
}

#[test]
fn a_host_without_heartbeats_expires() {
    check(&[(0.0, Silent(1))], &[(6.0, Dead), (905.9, Dead), (906.0, Expired), (5000.0, Expired)]);
}

#[test]
fn a_dead_host_is_alive_again_after_five_intervals_of_uninterrupted_heartbeats() {
    check(
        &[(0.0, Beats(1)), (10.0, Silent(1)), (20.0, Beats(1)), (22.0, Silent(1)), (23.0, Beats(1))],
        &[(20.0, Dead), (21.9, Dead), (23.0, Dead), (25.4, Dead), (25.5, Alive)],
    );
}

#[test]
fn a_restart_does_not_shorten_the_stabilization_period_of_a_dead_host() {
    check(
        &[(0.0, Beats(1)), (10.0, Silent(1)), (20.0, Silent(2)), (21.0, Beats(2))],
        &[(20.0, Dead), (23.4, Dead), (23.5, Alive)],
    );
}

#[test]
fn a_late_heartbeat_does_not_revive_a_host_that_died_before_it_was_alive_again() {
    // The host returns at 20 s and crashes a second later. chitchat considers it live for a while, and at 23 s a host
    // that was cut off relays a newer heartbeat.
    check(
        &[
            (0.0, Beats(1)),
            (10.0, Silent(1)),
            (20.0, Beats(1)),
            (21.0, Stuck(1)),
            (23.0, Beats(1)),
            (23.1, Stuck(1)),
        ],
        &[(22.9, Dead), (23.1, Dead), (24.0, Dead), (30.0, Dead)],
    );
}

#[test]
fn old_heartbeats_that_arrive_after_a_partition_do_not_revive_a_dead_host() {
    check(
        &[(0.0, Beats(1)), (10.0, Silent(1)), (20.0, Beats(1)), (21.0, Stuck(1)), (26.0, Silent(1))],
        &[(20.0, Dead), (22.4, Dead), (22.6, Dead), (24.0, Dead), (30.0, Dead)],
    );
}

#[test]
fn heartbeats_postpone_the_expiry_of_a_dead_host() {
    check(
        &[(0.0, Beats(1)), (10.0, Silent(1)), (500.0, Beats(1)), (502.0, Silent(1))],
        &[(500.0, Dead), (910.0, Dead), (1401.8, Dead), (1402.1, Expired)],
    );
}

#[test]
fn a_host_may_return_just_before_it_expires() {
    check(
        &[(0.0, Beats(1)), (10.0, Silent(1)), (909.0, Beats(1))],
        &[(909.0, Dead), (911.4, Dead), (911.6, Alive)],
    );
}

#[test]
fn a_host_that_stops_gracefully_is_restarting_until_its_window_ends() {
    check(
        &[(0.0, Beats(1)), (10.0, Stopped(1, 120))],
        &[(10.0, Restarting), (129.9, Restarting), (130.0, Dead), (1030.0, Expired)],
    );
}

#[test]
fn no_restart_window_is_longer_than_the_maximum() {
    check(&[(0.0, Beats(1)), (10.0, Stopped(1, u32::MAX))], &[(129.9, Restarting), (130.0, Dead)]);
}

#[test]
fn a_host_that_stops_without_a_restart_window_is_dead_at_once() {
    check(&[(0.0, Beats(1)), (10.0, Stopped(1, 0))], &[(9.9, Alive), (10.0, Dead)]);
}

#[test]
fn a_host_that_returns_within_its_restart_window_is_never_dead() {
    check(
        &[(0.0, Beats(1)), (10.0, Stopped(1, 120)), (60.0, Silent(2)), (62.0, Beats(2))],
        &[(59.9, Restarting), (60.0, Alive), (61.9, Alive), (80.0, Alive)],
    );
}

#[test]
fn a_longer_interval_never_shortens_the_silence_before_death() {
    let silence = |ms| Timings::of(Duration::from_millis(ms)).silence_min;
    assert!((20..5000).all(|ms| silence(ms) <= silence(ms + 1)));
    assert_eq!(
        [500, 600, 1000].map(silence),
        [Duration::from_secs(4), Duration::from_secs(4), Duration::from_millis(5750)]
    );
}

#[test]
fn a_sample_has_the_heartbeat_of_the_newest_live_generation() {
    let mut sample = HeartbeatSample::default();
    let timeout = Some(Duration::from_secs(1));
    for (generation, heartbeat, timeout) in
        [(7, 70, timeout), (9, 90, None), (8, 80, timeout), (5, 50, timeout)]
    {
        sample.add(generation, heartbeat, timeout);
    }
    assert_eq!((sample.newest_generation, sample.live_generation, sample.heartbeat), (9, Some(8), 80));
}
