//! Tests what idle hosts send, and that they still notice what matters. The regions are in memory, on a paused clock.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gossip::record::{HostRecord, Record};
use gossip::stand_in::LinkId;
use gossip::testing::{Delay, Link, MemoryNetwork};
use gossip::{Change, Config, Counters, Gossip, JoinAttempt, Liveness, Timings};
use tokio::time::{Instant, sleep};

use crate::common::{REGION, config, host_id, member};
use crate::eager::{address, name};

const INTERVAL: Duration = Duration::from_millis(500);
const MINUTE: Duration = Duration::from_secs(60);
/// Long enough for each host to have judged every generation.
const SETTLING: Duration = Duration::from_secs(15);
const LOOK_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Ordinary,
    /// An ordinary host that says that it runs 0.9.0.
    Old,
    Relay,
    Remote,
}

struct IdleRegion {
    network: MemoryNetwork,
    roles: Vec<Role>,
    interval: Duration,
    /// `None` for a host that has crashed.
    hosts: Vec<Option<Gossip>>,
}

/// What one host has sent and received.
#[derive(Debug, Clone, Copy, Default)]
struct HostTraffic {
    digests: u64,
    digest_bytes: u64,
    matched: u64,
    mismatched: u64,
}

impl HostTraffic {
    fn of(counters: &Counters) -> Self {
        let sent = [("direction", "out"), ("kind", "envelope")];
        Self {
            digests: counters.get("gossip_messages_total", &sent),
            digest_bytes: counters.get("gossip_bytes_total", &sent),
            matched: counters.get("gossip_short_digests_total", &[("outcome", "matched")]),
            mismatched: counters.get("gossip_short_digests_total", &[("outcome", "mismatched")]),
        }
    }

    fn since(self, before: Self) -> Self {
        Self {
            digests: self.digests - before.digests,
            digest_bytes: self.digest_bytes - before.digest_bytes,
            matched: self.matched - before.matched,
            mismatched: self.mismatched - before.mismatched,
        }
    }
}

impl IdleRegion {
    async fn of(roles: &[Role], interval: Duration) -> Self {
        let hosts = Vec::from_iter(roles.iter().map(|_| None));
        let mut region = Self { network: MemoryNetwork::new(), roles: roles.to_vec(), interval, hosts };
        for number in 0..roles.len() {
            region.start(number).await;
            // Real hosts do not tick together.
            sleep(interval.mul_f64(0.37)).await;
        }
        sleep(SETTLING + 12 * interval).await;
        region
    }

    fn address(&self, number: usize) -> SocketAddr {
        match self.roles[number] {
            Role::Remote => LinkId::of(&host_id(&name(number))).address(),
            Role::Ordinary | Role::Old | Role::Relay => address(number),
        }
    }

    async fn start(&mut self, number: usize) {
        let id = host_id(&name(number));
        let seeds =
            Vec::from_iter([0, 1].into_iter().filter(|seed| *seed != number).map(|seed| self.address(seed)));
        let config = Config {
            interval: self.interval,
            timings: Timings::of(self.interval),
            ..config(id.as_str(), self.address(number), &seeds)
        };
        let wire = self.network.wire(&REGION.parse().unwrap(), &id, self.address(number));

        let release = if self.roles[number] == Role::Old { "0.9.0" } else { env!("CARGO_PKG_VERSION") };
        let links = Some(Vec::from_iter((self.roles[number] == Role::Relay).then(|| address(number))));
        let record = HostRecord { counter: 1, links, ..HostRecord::new(id, address(number), 1500) };
        let records = vec![Record::Host(record.with_version(release))];
        let attempt = JoinAttempt::probe(config, wire).await.unwrap();
        self.hosts[number] = Some(attempt.join(records, |_| Ok(())).await.unwrap().0);
    }

    /// Ends an agent without a word.
    fn crash(&mut self, number: usize) {
        self.hosts[number] = None;
        drop(self.network.wire(&REGION.parse().unwrap(), &host_id(&name(number)), self.address(number)));
    }

    fn isolate(&self, number: usize) {
        for other in 0..self.hosts.len() {
            self.network.cut(self.address(number), self.address(other));
            self.network.cut(self.address(other), self.address(number));
        }
    }

    fn running(&self) -> impl Iterator<Item = &Gossip> {
        self.hosts.iter().flatten()
    }

    /// The traffic of each running host in the next minute.
    async fn traffic(&self) -> Vec<HostTraffic> {
        let counters: Vec<Arc<Counters>> = self.running().map(Gossip::counters).collect();
        let before = Vec::from_iter(counters.iter().map(|counters| HostTraffic::of(counters)));
        sleep(MINUTE).await;
        counters
            .iter()
            .zip(before)
            .map(|(counters, before)| HostTraffic::of(counters).since(before))
            .collect()
    }

    /// What each other running host thinks of this one.
    fn opinions(&self, number: usize) -> Vec<Liveness> {
        let id = host_id(&name(number));
        let others = self.hosts.iter().enumerate().filter(|(other, _)| *other != number);
        others.filter_map(|(_, host)| Some(host.as_ref()?.view().borrow().hosts[&id].liveness)).collect()
    }

    /// Panics as soon as a running host is not alive in some view.
    async fn expect_no_suspicion(&self, time: Duration) {
        let started = Instant::now();
        while started.elapsed() < time {
            for number in (0..self.hosts.len()).filter(|number| self.hosts[*number].is_some()) {
                let opinions = self.opinions(number);
                let is_alive = opinions.iter().all(|liveness| *liveness == Liveness::Alive);
                assert!(is_alive, "host {number} after {:?}: {opinions:?}", started.elapsed());
            }
            sleep(LOOK_PAUSE).await;
        }
    }

    /// How long it takes until all running hosts think this of a host.
    async fn time_until(&self, number: usize, expected: Liveness) -> Duration {
        let started = Instant::now();
        while self.opinions(number).iter().any(|liveness| *liveness != expected) {
            assert!(started.elapsed() < MINUTE, "host {number}: {:?}", self.opinions(number));
            sleep(LOOK_PAUSE).await;
        }
        started.elapsed()
    }

    /// Checks that only short digests are sent, and that all match.
    async fn expect_short_digests(&self) {
        for host in self.traffic().await {
            assert!(host.matched > 0 && host.mismatched == 0, "{host:?}");
            assert!(host.digest_bytes <= host.digests * (9 + 2 * self.hosts.len() as u64), "{host:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_hosts_send_only_short_digests() {
    IdleRegion::of(&[Role::Ordinary; 12], INTERVAL).await.expect_short_digests().await;
}

#[tokio::test(start_paused = true)]
async fn one_old_host_makes_all_digests_whole_until_it_is_upgraded() {
    let mut region = IdleRegion::of(&[Role::Ordinary, Role::Ordinary, Role::Old], INTERVAL).await;
    for host in region.traffic().await {
        assert!(host.digests > 0 && host.matched + host.mismatched == 0, "{host:?}");
    }

    region.crash(2);
    region.roles[2] = Role::Ordinary;
    region.start(2).await;
    region.expect_no_suspicion(SETTLING).await;
    region.expect_short_digests().await;
}

/// quickwit-oss/chitchat#161: old generations were gossiped for ever.
#[tokio::test(start_paused = true)]
async fn short_digests_match_again_soon_after_rolling_restarts() {
    let mut region = IdleRegion::of(&[Role::Ordinary; 6], INTERVAL).await;
    for number in (0..6).chain(0..6) {
        region.hosts[number].take().unwrap().leave(Some(60)).await;
        region.start(number).await;
        sleep(INTERVAL).await;
    }
    sleep(SETTLING).await;

    // chitchat drops the old generations in these minutes.
    for _ in 0..5 {
        region.expect_short_digests().await;
    }
}

/// uber-node/ringpop-node#151: full syncs never ended.
#[tokio::test(start_paused = true)]
async fn a_mismatch_repairs_what_both_sides_of_a_partition_have_missed() {
    let region = IdleRegion::of(&[Role::Ordinary; 4], INTERVAL).await;
    region.isolate(3);
    for number in [0, 3] {
        let change = Change::Put(member(number as u32 + 1));
        region.hosts[number].as_ref().unwrap().publish(vec![change]).await.unwrap();
    }
    // Too short for anybody to be late, which would start whole rounds anyway.
    sleep(INTERVAL / 2).await;
    region.network.heal();

    sleep(2 * INTERVAL).await;
    for host in region.running() {
        let members: usize = host.view().borrow().hosts.values().map(|host| host.records.members.len()).sum();
        assert_eq!(members, 2);
    }
    region.expect_short_digests().await;
}

/// contiki-os/contiki#198: a counter of eight bits wrapped around. The hosts here have last heard of the dead one at
/// heartbeats that are up to about 300 apart.
#[tokio::test(start_paused = true)]
async fn no_distance_between_heartbeats_revives_a_dead_host() {
    for apart_s in [5, 11, 16, 21, 27] {
        let mut region = IdleRegion::of(&[Role::Ordinary; 4], INTERVAL).await;
        region.isolate(2);
        sleep(Duration::from_secs(apart_s)).await;
        region.crash(3);
        assert!(region.time_until(3, Liveness::Dead).await <= 12 * INTERVAL);

        region.network.heal();
        let started = Instant::now();
        while started.elapsed() < SETTLING {
            assert_eq!(region.opinions(3), [Liveness::Dead; 3], "{apart_s} s apart");
            sleep(LOOK_PAUSE).await;
        }
        region.expect_no_suspicion(SETTLING).await;
        assert!(region.traffic().await.iter().all(|host| host.mismatched == 0));
    }
}

#[tokio::test(start_paused = true)]
async fn no_host_is_suspected_when_a_tenth_of_all_messages_is_lost() {
    let region = IdleRegion::of(&[Role::Ordinary; 8], INTERVAL).await;
    region.network.set_links(Link { loss: 0.1, ..Link::default() });
    region.expect_no_suspicion(3 * MINUTE).await;
}

/// Two relays, two ordinary hosts, and remote hosts.
fn with_remote_hosts(count: usize) -> Vec<Role> {
    [vec![Role::Relay, Role::Relay, Role::Ordinary, Role::Ordinary], vec![Role::Remote; count]].concat()
}

#[tokio::test(start_paused = true)]
async fn a_remote_host_takes_part_in_one_round_per_interval_however_large_its_region() {
    for count in [1, 16] {
        let region = IdleRegion::of(&with_remote_hosts(count), INTERVAL).await;
        for host in &region.traffic().await[4..] {
            assert!((120..=132).contains(&host.digests) && host.mismatched == 0, "{count}: {host:?}");
        }
    }
}

/// The mean time until a crashed host is dead everywhere, over ten remote hosts and an ordinary one.
async fn mean_detection_time(roles: &[Role]) -> Duration {
    let mut region = IdleRegion::of(roles, INTERVAL).await;
    // The failure detector keeps 100 heartbeats, and has to forget those of the start.
    sleep(MINUTE).await;

    let victims = Vec::from_iter((4..14).chain([2]));
    let mut total = Duration::ZERO;
    for number in &victims {
        region.crash(*number);
        let time = region.time_until(*number, Liveness::Dead).await;
        assert!(time <= 12 * INTERVAL, "host {number}: {time:?}");
        total += time;
        region.expect_no_suspicion(SETTLING).await;
    }
    total / victims.len() as u32
}

#[tokio::test(start_paused = true)]
async fn a_dead_host_is_noticed_as_soon_with_steady_partners_as_without() {
    let mut roles = [with_remote_hosts(12), vec![Role::Ordinary; 8]].concat();
    let with_partners = mean_detection_time(&roles).await;
    roles[3] = Role::Old;
    let without = mean_detection_time(&roles).await;

    // Partners are random, so the means differ by chance.
    let tolerance = Duration::from_millis(400);
    assert!(with_partners <= without + tolerance, "{with_partners:?} against {without:?}");
}

/// n0-computer/iroh#4319: a host was unreachable for 30 s after its home relay had died.
#[tokio::test(start_paused = true)]
async fn nobody_is_suspected_when_the_partner_of_the_remote_hosts_dies() {
    for interval in [INTERVAL, 4 * INTERVAL] {
        for phase in [0.0, 0.3, 0.6, 0.9] {
            let mut region = IdleRegion::of(&with_remote_hosts(6), interval).await;
            sleep(interval.mul_f64(phase)).await;

            region.crash(0);
            // Until their links to the dead relay have closed, remote hosts reach only the other relay.
            for remote in 4..10 {
                for other in 2..10 {
                    region.network.cut(region.address(remote), region.address(other));
                    region.network.cut(region.address(other), region.address(remote));
                }
            }
            region.expect_no_suspicion(Duration::from_secs(3)).await;
            region.network.heal();
            region.expect_no_suspicion(SETTLING).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn remote_hosts_stay_alive_if_their_partner_hears_only_them() {
    let region = IdleRegion::of(&with_remote_hosts(3), INTERVAL).await;
    for other in 1..4 {
        region.network.cut(region.address(0), region.address(other));
        region.network.cut(region.address(other), region.address(0));
    }
    region.expect_no_suspicion(MINUTE).await;
}

/// QUIC repeats a lost message after about two round trips. scylladb/scylladb#2861: hosts flapped between up and down.
#[tokio::test(start_paused = true)]
async fn no_remote_host_is_suspected_on_lines_that_lose_a_tenth_of_their_packets() {
    let region = IdleRegion::of(&with_remote_hosts(6), INTERVAL).await;
    let line = Link::of(Delay::Fixed(Duration::from_millis(40)));
    region.network.set_links(Link { loss: 0.1, loss_delay: Some(Duration::from_millis(200)), ..line });
    region.expect_no_suspicion(5 * MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn a_remote_host_keeps_its_partner_although_answers_take_longer_than_an_interval() {
    let region = IdleRegion::of(&with_remote_hosts(1), INTERVAL).await;
    let satellite = Link::of(Delay::Fixed(Duration::from_millis(350)));
    for other in 0..4 {
        region.network.set_link(region.address(4), region.address(other), satellite.clone());
        region.network.set_link(region.address(other), region.address(4), satellite.clone());
    }
    region.expect_no_suspicion(SETTLING).await;

    let traffic = region.traffic().await[4];
    assert!(traffic.digests <= 132, "{traffic:?}");
}
