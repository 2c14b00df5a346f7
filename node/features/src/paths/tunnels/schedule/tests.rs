use super::*;
use crate::paths::tunnels::fixtures::{answered, ping_only, target};

/// Hosts that all fare the same.
struct ProbedRegion {
    schedule: ProbeSchedule,
    targets: TunnelTargets,
    now: Instant,
}

impl ProbedRegion {
    /// All hosts are alive, and have answered.
    fn new(hosts: usize) -> ProbedRegion {
        let now = Instant::now();
        let target = target(1);
        let targets =
            (0..hosts).map(|number| (format!("h{number}").parse().unwrap(), target.clone())).collect();
        let schedule = ProbeSchedule::new(&Timings::of(Duration::from_millis(500)), &BTreeSet::new(), now);

        let mut region = ProbedRegion { schedule, targets, now };
        region.turn(Liveness::Alive);
        for _ in 0..hosts.div_ceil(ROUTINE_MAX) {
            region.probe(answered());
        }
        assert_eq!(region.states(), vec![TunnelState::Answers; hosts]);
        region
    }

    fn turn(&mut self, liveness: Liveness) {
        for target in self.targets.values_mut() {
            target.liveness = liveness;
        }
        self.schedule.follow(&self.targets);
    }

    /// Runs the next probes. Returns how many ticks they have waited.
    fn probe(&mut self, reply: TunnelReply) -> u32 {
        let mut hosts = self.schedule.start_urgent();
        let mut ticks = 0;
        while hosts.is_empty() && ticks < 10 {
            hosts = self.schedule.start_routine(&self.targets);
            ticks += 1;
        }
        for host in hosts {
            self.schedule.record(&host, &reply, self.now);
        }
        ticks
    }

    fn states(&self) -> Vec<TunnelState> {
        let states = self.schedule.states().map(|(_, state)| state);
        states.filter(|state| *state != TunnelState::Unknown).collect()
    }
}

#[test]
fn only_two_lost_probes_in_a_row_silence_a_tunnel() {
    for liveness in [Liveness::Alive, Liveness::Dead] {
        let mut region = ProbedRegion::new(1);
        region.turn(liveness);
        region.probe(answered());

        for reply in [TunnelReply::Lost, ping_only(), TunnelReply::NotSent, TunnelReply::Lost] {
            region.probe(reply.clone());
            assert_eq!(region.states(), [TunnelState::Answers], "{liveness:?}, after {reply:?}");
        }
        assert_eq!(region.probe(TunnelReply::Lost), 0);
        assert_eq!(region.states(), [TunnelState::Silent]);

        region.probe(answered());
        assert_eq!(region.states(), [TunnelState::Answers]);
    }
}

#[test]
fn a_suspect_is_probed_at_once_and_one_loss_decides() {
    let mut region = ProbedRegion::new(1);
    region.turn(Liveness::Suspect);

    assert_eq!(region.probe(TunnelReply::Lost), 0);
    assert_eq!(region.states(), [TunnelState::Silent]);
}

#[test]
fn probes_are_bounded_when_many_hosts_die_and_the_unprobed_keep_no_names() {
    let mut region = ProbedRegion::new(500);
    region.turn(Liveness::Suspect);

    assert_eq!(region.schedule.start_urgent().len(), RUNNING_MAX);
    assert_eq!(region.schedule.start_urgent(), []);
    assert_eq!(region.schedule.start_routine(&region.targets), []);
    assert_eq!(region.states(), [TunnelState::Answers; RUNNING_MAX]);
}

#[test]
fn an_expired_host_keeps_its_peers_through_a_short_outage_but_not_a_long_one() {
    let mut region = ProbedRegion::new(1);
    region.turn(Liveness::Expired);
    for reply in [answered(), TunnelReply::Lost, TunnelReply::Lost] {
        region.probe(reply);
    }

    region.now += Duration::from_secs(14 * 60);
    region.probe(TunnelReply::Lost);
    assert_eq!(region.states(), [TunnelState::Silent]);
    region.now += Duration::from_secs(60);
    region.probe(TunnelReply::Lost);
    assert_eq!(region.states(), []);
}

#[test]
fn a_dead_host_that_was_never_probed_does_not_wait_for_a_tick() {
    let mut region = ProbedRegion::new(1);
    let target = TunnelTarget { liveness: Liveness::Dead, ..target(1) };
    region.targets = [("new".parse().unwrap(), target)].into();
    region.turn(Liveness::Dead);

    assert_eq!(region.probe(answered()), 0);
    assert_eq!(region.states(), [TunnelState::Answers]);
}
