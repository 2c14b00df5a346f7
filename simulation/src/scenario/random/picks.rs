//! Draws the hosts and other arguments of an operation. None means that nothing fits.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::cluster::{HostState, SEEDS, machines};
use crate::invariants::PORTS;
use crate::operation::{Disk, KernelFault, LinkQuality, Operation, Workload};
use crate::runner::Runner;

/// The number of networks that random workloads use.
pub(super) const NETWORKS: usize = 2;

pub(super) fn toggle_rule(host: usize, rng: &mut SmallRng) -> Operation {
    Operation::ToggleRule(host, workload(rng), workload(rng), rng.random_range(PORTS))
}

pub(super) fn workload(rng: &mut SmallRng) -> Workload {
    Workload {
        network: rng.random_range(0..NETWORKS),
        app: rng.random_range(0..2),
        worker: rng.random_bool(0.3),
    }
}

pub(super) fn choose(runner: &Runner, rng: &mut SmallRng, fits: impl Fn(usize) -> bool) -> Option<usize> {
    let hosts: Vec<usize> = (0..runner.cluster.hosts.len()).filter(|host| fits(*host)).collect();
    hosts.choose(rng).copied()
}

pub(super) fn any(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    choose(runner, rng, |host| !matches!(runner.cluster.hosts[host].state, HostState::Destroyed(_)))
}

pub(super) fn up(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    choose(runner, rng, |host| runner.cluster.hosts[host].is_running())
}

pub(super) fn relay(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    choose(runner, rng, |host| {
        runner.cluster.hosts[host].is_running() && runner.cluster.hosts[host].is_relay()
    })
}

pub(super) fn down(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    choose(runner, rng, |host| {
        matches!(runner.cluster.hosts[host].state, HostState::Crashed(_) | HostState::Stopped(_))
    })
}

pub(super) fn with_member(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    let has = |host: usize| runner.cluster.model.members.values().any(|p| p.host == host && !p.leaving);
    choose(runner, rng, |host| runner.cluster.hosts[host].is_running() && has(host))
}

pub(super) fn recoverable(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    choose(runner, rng, |host| machines::is_recoverable(&runner.cluster, host))
}

pub(super) fn paused(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    choose(runner, rng, |host| matches!(runner.cluster.hosts[host].state, HostState::Paused(_)))
}

/// Picks a running host that is drained, or that is not.
pub(super) fn drainable(runner: &Runner, rng: &mut SmallRng, is_drained: bool) -> Option<usize> {
    choose(runner, rng, |host| {
        let host = &runner.cluster.hosts[host];
        host.is_running() && host.draining == is_drained
    })
}

pub(super) fn replaceable(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    let hosts = &runner.cluster.hosts;
    let host = down(runner, rng)?;

    // A new machine would not have the address at which remote hosts know their relay, or new ones their last seed.
    let mut seeds = hosts.iter().take(SEEDS.into());
    let is_last_seed = host < SEEDS.into() && seeds.any(|seed| matches!(seed.state, HostState::Destroyed(_)));
    (!hosts[host].is_clone && !hosts[host].is_relay() && !is_last_seed).then_some(host)
}

pub(super) fn cloneable(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    let is_unique = |host: usize| {
        let same = |other: &&crate::cluster::Host| other.id == runner.cluster.hosts[host].id;
        runner.cluster.hosts.iter().filter(same).count() == 1
    };
    choose(runner, rng, |host| runner.cluster.hosts[host].is_running() && is_unique(host))
}

/// Picks a host whose certificate is in the view of `by`, so that `by` can revoke it. Excludes the seeds, because other
/// hosts need them to join.
pub(super) fn revocable(runner: &Runner, rng: &mut SmallRng, by: usize) -> Option<usize> {
    let view = runner.cluster.hosts[by].agent_state()?.view;
    cloneable(runner, rng).filter(|host| {
        let is_known =
            view.hosts.get(&runner.cluster.hosts[*host].id).is_some_and(|h| h.certificate().is_some());
        *host >= SEEDS.into() && *host != by && is_known
    })
}

pub(super) fn groups(runner: &Runner, rng: &mut SmallRng) -> Vec<Vec<usize>> {
    let mut hosts: Vec<usize> = (0..runner.cluster.hosts.len()).collect();
    hosts.shuffle(rng);
    // Hosts in no group stay connected to all others.
    let bridges = rng.random_range(0..=hosts.len().min(4) / 2);
    hosts.truncate(hosts.len() - bridges);
    let size = rng.random_range(1..=hosts.len());
    hosts.chunks(size).map(<[usize]>::to_vec).collect()
}

pub(super) fn link_quality(rng: &mut SmallRng) -> LinkQuality {
    match rng.random_range(0..10) {
        0..4 => LinkQuality::Good,
        4 => LinkQuality::Lossy(0.1),
        5 => LinkQuality::Lossy(0.25),
        6 => LinkQuality::Retransmitting(0.25),
        7 => LinkQuality::Slow(Duration::from_millis(rng.random_range(5..150))),
        8 => LinkQuality::LongTailed,
        _ => LinkQuality::Unordered,
    }
}

pub(super) fn disk(rng: &mut SmallRng) -> Disk {
    match rng.random_range(0..4) {
        0 => Disk::Healthy,
        1 => Disk::Full,
        2 => Disk::TearsWrite,
        _ => Disk::Slow(Duration::from_millis(rng.random_range(1..300))),
    }
}

pub(super) fn kernel_fault(rng: &mut SmallRng) -> KernelFault {
    *KernelFault::ALL.choose(rng).unwrap_or(&KernelFault::RemoveFdbEntries)
}
