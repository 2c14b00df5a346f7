//! Tests hosts that return at new addresses after their whole region was lost. The regions are in memory, on a paused clock.

use std::net::SocketAddr;
use std::time::Duration;

use gossip::testing::MemoryNetwork;
use gossip::{Config, Gossip, JoinAttempt, KnownHost, Liveness, Timings};
use tokio::time::{Instant, sleep};

use crate::common::{REGION, config, host_id, host_record};
use crate::eager::{address, name};

const INTERVAL: Duration = Duration::from_millis(500);
const HOSTS: usize = 30;
const LOOK_PAUSE: Duration = Duration::from_millis(50);

async fn start(
    network: &MemoryNetwork,
    number: usize,
    at: SocketAddr,
    seeds: &[SocketAddr],
    known_hosts: Vec<KnownHost>,
) -> Gossip {
    let host = name(number);
    let timings = Timings::of(INTERVAL);
    let config = Config { interval: INTERVAL, timings, known_hosts, ..config(&host, at, seeds) };
    let wire = network.wire(&REGION.parse().unwrap(), &host_id(&host), at);

    let attempt = JoinAttempt::probe(config, wire).await.unwrap();
    attempt.join(vec![host_record(&host)], |_| Ok(())).await.unwrap().0
}

/// The other hosts that each host of a running region would save.
async fn backups() -> Vec<Vec<KnownHost>> {
    let network = MemoryNetwork::new();
    let mut hosts = Vec::new();
    for number in 0..HOSTS {
        hosts.push(start(&network, number, address(number), &[address(0)], Vec::new()).await);
    }
    sleep(Timings::of(INTERVAL).detection).await;

    let mut backups = Vec::new();
    for (number, host) in hosts.iter().enumerate() {
        let known_hosts = host.view().borrow().known_hosts(&host_id(&name(number)), Instant::now());
        assert_eq!(known_hosts.len(), HOSTS - 1);
        backups.push(known_hosts);
    }
    backups
}

fn new_address(number: usize) -> SocketAddr {
    address(HOSTS + number)
}

fn liveness(observer: &Gossip, number: usize) -> Liveness {
    observer.view().borrow().hosts[&host_id(&name(number))].liveness
}

#[track_caller]
fn assert_knows(observer: &Gossip, number: usize) {
    let view = observer.view().borrow().clone();
    let host = &view.hosts[&host_id(&name(number))];
    assert_eq!(host.address, new_address(number));
    assert_eq!(host.liveness, Liveness::Alive);
    assert!(view.complete);
}

/// `warren up --restore` fails as soon as all other hosts are dead.
#[tokio::test(start_paused = true)]
async fn the_second_restored_host_never_finds_its_seed_dead() {
    let backups = backups().await;
    let detection = Timings::of(INTERVAL).detection;
    // `--via` adds a seed to those of the backup.
    let seeds = [new_address(0), address(0), address(1), address(2)];

    for number in 3..HOSTS {
        let network = MemoryNetwork::new();
        let first = start(&network, 0, new_address(0), &[], backups[0].clone()).await;
        sleep(2 * detection).await;

        let second = start(&network, number, new_address(number), &seeds, backups[number].clone()).await;
        let end = Instant::now() + 2 * detection;
        while Instant::now() < end {
            assert!(liveness(&second, 0).is_up(), "on host {number}");
            sleep(LOOK_PAUSE).await;
        }

        assert_knows(&second, 0);
        assert_knows(&first, number);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_host_soon_meets_a_seed_that_is_restored_later() {
    let backups = backups().await;
    let detection = Timings::of(INTERVAL).detection;

    for number in 1..HOSTS {
        let network = MemoryNetwork::new();
        let seeds = [new_address(0)];
        let early = start(&network, number, new_address(number), &seeds, backups[number].clone()).await;
        sleep(2 * detection).await;

        let seed = start(&network, 0, new_address(0), &[], backups[0].clone()).await;
        sleep(2 * detection).await;

        assert_knows(&early, 0);
        assert_knows(&seed, number);
    }
}
