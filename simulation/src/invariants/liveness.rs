//! Liveness: live hosts stay in DNS, and dead hosts leave it. A host is live if its agent is running and reachable.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use gossip::id::HostId;
use gossip::liveness::Liveness;
use gossip::view::RecordSource;
use node::agent::AgentState;
use tokio::time::Instant;

use crate::cluster::{AnnouncedStop, Cluster, Host, HostState, SEEDS, SMALL_REGION};
use crate::oracle::{Reach, reach};

/// How long other hosts may take to see a host as up after it joins or a link is restored. They contact it at random,
/// and it counts as alive only after five intervals.
fn discovery_time(cluster: &Cluster) -> Duration {
    cluster.timings.detection + cluster.timings.stabilization + 4 * cluster.interval
}

/// Updates which hosts have joined, and which have had time to find all others.
pub fn update_hosts(cluster: &mut Cluster) {
    let connected = cluster.conditions.connected_since();
    let is_in = |host: &Host| host.agent_state().is_some_and(|state| state.not_joined.is_none());
    let joined: BTreeSet<HostId> = cluster.hosts.iter().filter(|h| is_in(h)).map(|h| h.id.clone()).collect();
    let mut machines: BTreeMap<HostId, usize> = BTreeMap::new();
    let exists = |host: &&Host| !matches!(host.state, HostState::New | HostState::Destroyed(_));
    for host in cluster.hosts.iter().filter(exists) {
        *machines.entry(host.id.clone()).or_default() += 1;
    }
    // A host that starts for the first time needs a seed to find others.
    let seeds = cluster.hosts.iter().take(SEEDS.into()).filter(|seed| is_in(seed));
    let seeded = seeds.filter_map(|seed| seed.joined).min();
    let discovery_time = discovery_time(cluster);
    let is_calm = cluster.conditions.are_normal() && !cluster.conditions.were_lossy_within(discovery_time);
    for host in &mut cluster.hosts {
        if let HostState::Stopped(at) = host.state
            && is_calm
            && at.elapsed() >= cluster.interval
            && cluster.conditions.last_change() < Some(at)
        {
            host.announced_stop = Some(AnnouncedStop { at, calm_since: cluster.conditions.last_change() });
        }
        host.has_duplicate = machines.get(&host.id).is_some_and(|machines| *machines > 1);
        host.joined = is_in(host).then(|| host.joined.unwrap_or_else(Instant::now));
        // A join ends the restart window only for the hosts that hear of it.
        if joined.contains(&host.id) && connected.is_some() {
            host.stopped_at = None;
        }
        let knows_others = host.starts.len() > 1 && host.state_lost_at.is_none();
        let can_find = if knows_others { host.joined } else { seeded };
        let (Some(joined), Some(connected), Some(can_find)) = (host.joined, connected, can_find) else {
            continue;
        };
        host.knows_region |= joined.max(connected).max(can_find) + discovery_time <= Instant::now();
    }
}

/// Records when hosts were last in contact. In a large region, covers only the hosts whose paths are checked.
pub fn update_contacts(cluster: &mut Cluster) {
    let hosts = cluster.hosts.len();
    let observers = 0..hosts.min(SMALL_REGION);
    let pairs = observers.flat_map(|observer| (0..hosts).map(move |other| (observer, other)));
    if hosts <= SMALL_REGION {
        let met =
            Vec::from_iter(pairs.clone().filter(|(a, b)| hears(cluster, *a, *b) && hears(cluster, *b, *a)));
        cluster.met_at.extend(met.into_iter().map(|pair| (pair, Instant::now())));
    }

    let in_contact: Vec<(usize, usize)> = pairs.filter(|(a, b)| must_know(cluster, *a, *b)).collect();
    cluster.last_contact.extend(in_contact.into_iter().map(|pair| (pair, Instant::now())));
}

/// Whether `observer` has the records of the running agent of `other`, and takes it for alive.
fn hears(cluster: &Cluster, observer: usize, other: usize) -> bool {
    let observed = &cluster.hosts[other];
    let Some(own) = observed.agent_state() else { return false };
    let Some(state) = cluster.hosts[observer].agent_state() else { return false };
    let seen = state.view.hosts.get(&observed.id);
    seen.is_some_and(|seen| seen.generation == own.generation && seen.liveness == Liveness::Alive)
}

/// Two hosts that are connected see each other as up, whatever happens to others.
pub fn check_live_hosts(cluster: &Cluster) -> anyhow::Result<()> {
    let was_lossy = cluster.conditions.were_lossy_within(discovery_time(cluster));
    for (observer, host, state) in cluster.agents() {
        ensure!(
            state.view.isolated || !looks_cut_off(&state),
            "{} does not notice that it is cut off",
            host.label()
        );
        for (number, other) in cluster.hosts.iter().enumerate() {
            if must_expect_back(cluster, observer, number) {
                let is_up = state.view.hosts.get(&other.id).is_some_and(|seen| seen.liveness.is_up());
                ensure!(is_up, "{} has given {} up within its restart window", host.label(), other.label());
            }
            if was_lossy || !must_know(cluster, observer, number) {
                continue;
            }
            let liveness = state.view.hosts.get(&other.id).map(|seen| seen.liveness);
            let is_up = liveness.is_some_and(|liveness| liveness.is_up());
            ensure!(is_up, "{} sees {} as {liveness:?}, but it is running", host.label(), other.label());
        }
    }
    Ok(())
}

/// Whether an agent has lost all other hosts, and at least two without notice. It then has to keep their names.
fn looks_cut_off(state: &AgentState) -> bool {
    let lost = state
        .view
        .remaining_hosts()
        .filter(|(id, host)| **id != state.here.host && host.records.host.restart_window_s.is_none());
    state.view.hosts_up().all(|(id, _)| *id == state.here.host) && lost.count() >= 2
}

/// Whether `observer` has seen the agent of `other` stop gracefully, and the restart window is still open.
fn must_expect_back(cluster: &Cluster, observer: usize, other: usize) -> bool {
    let stopped = &cluster.hosts[other];
    let HostState::Stopped(at) = stopped.state else { return false };
    let Some(&contact) = cluster.last_contact.get(&(observer, other)) else { return false };

    // Once the news has spread, the network may fail.
    let is_calm = cluster.conditions.are_normal() && cluster.conditions.last_change() < Some(contact);
    let was_lossy = cluster.conditions.were_lossy_within(discovery_time(cluster));
    let has_spread =
        stopped.announced_stop.is_some_and(|stop| stop.at == at && stop.calm_since < Some(contact));

    let was_heard = stopped.starts.last().max(stopped.resumed_at.as_ref()) < Some(&contact)
        && cluster.hosts[observer].joined.is_some_and(|joined| joined <= contact)
        && (is_calm && !was_lossy || has_spread);
    was_heard
        && !stopped.has_duplicate
        && at.elapsed() + cluster.interval < cluster.timings.restart_window_max
}

/// Whether the agents of two hosts have been running and connected for long enough to know each other.
pub fn are_in_contact(cluster: &Cluster, a: usize, b: usize) -> bool {
    must_know(cluster, a, b) && !cluster.conditions.were_lossy_within(discovery_time(cluster))
}

/// Whether `observer` has had time to find `other`, and is still connected to it.
fn must_know(cluster: &Cluster, observer: usize, other: usize) -> bool {
    let (observing, observed) = (&cluster.hosts[observer], &cluster.hosts[other]);
    if observer == other || observing.has_duplicate || observed.has_duplicate {
        return false;
    }
    let (Some(connected), Some(here), Some(there)) =
        (cluster.conditions.link_since(observer, other), observing.joined, observed.joined)
    else {
        return false;
    };
    let since = connected.max(Some(here)).max(Some(there));

    // Two hosts that were never in contact cannot find each other while both are disconnected from the seeds.
    let met_at = cluster.met_at.get(&(observer, other));
    let have_met = observing.knows_region && observed.knows_region || met_at >= Some(&here.max(there));
    have_met && since.is_some_and(|at| at.elapsed() >= discovery_time(cluster))
}

/// After the detection time, no agent sees a crashed host as up.
pub fn check_dead_hosts(cluster: &Cluster) -> anyhow::Result<()> {
    let running: BTreeSet<&HostId> =
        cluster.hosts.iter().filter(|host| host.is_running()).map(|host| &host.id).collect();
    let hosts = cluster.hosts.iter().enumerate();
    // A revoked host's agent runs until it learns of the revocation. `check_revoked_hosts` covers that case.
    let is_down = |host: &Host| !running.contains(&host.id) && host.revoked_at.is_none();
    let down: Vec<(usize, &Host)> = hosts.filter(|(_, host)| is_down(host)).collect();
    for (observer, host, state) in cluster.agents().filter(|(_, host, _)| !host.has_duplicate) {
        // Until it joins, an agent has only its saved view. Joining can be slow on a full disk.
        let Some(joined) = host.joined else { continue };
        let since = Some(joined).max(cluster.conditions.last_late_delivery());
        for (number, other) in down.iter().copied() {
            let Some(dead_since) = dead_since(cluster, host, other) else { continue };
            // Allow twice the detection time if heartbeats arrive irregularly: over bad links or through other hosts.
            let is_irregular =
                cluster.conditions.have_bad_links() || !cluster.conditions.is_connected(observer, number);
            // The last heartbeat circulates for 4 intervals in a region of 40 hosts, and longer if a single host
            // connects two partitions.
            let spread = if cluster.conditions.are_normal() { 4 } else { 10 } * cluster.interval;
            let limit = if is_irregular { 2 } else { 1 } * cluster.timings.detection + spread;
            let is_overdue = Some(dead_since).max(since).is_some_and(|at| at + limit < Instant::now());
            if !is_overdue {
                continue;
            }
            let is_up = state.view.hosts.get(&other.id).is_some_and(|seen| seen.liveness.is_up());
            ensure!(!is_up, "{} still sees {} as up: {:?}", host.label(), other.label(), other.state);
        }
    }
    Ok(())
}

/// When the last agent with this host's name fell silent. After a graceful stop, the result is no
/// earlier than the end of the restart window, which starts when `observer` learns of the stop.
fn dead_since(cluster: &Cluster, observer: &Host, host: &Host) -> Option<Instant> {
    let with_name = || cluster.hosts.iter().filter(|other| other.id == host.id);
    let crashes = with_name().map(|other| match other.state {
        HostState::Paused(at)
        | HostState::Stopped(at)
        | HostState::Crashed(at)
        | HostState::Destroyed(at) => Some(at),
        HostState::New | HostState::Running(_) => None,
    });
    let window_end = with_name()
        .filter_map(|other| other.stopped_at)
        .map(|at| observer.joined.map_or(at, |joined| at.max(joined)) + cluster.timings.restart_window_max)
        .max();
    crashes.max().flatten().map(|crash| window_end.map_or(crash, |end| crash.max(end)))
}

/// Whether a host is cut off from all other running agents.
pub fn is_isolated(cluster: &Cluster, observer: usize) -> bool {
    let is_reachable = |other: usize| {
        other != observer
            && cluster.hosts[other].is_running()
            && cluster.conditions.is_connected(observer, other)
    };
    !(0..cluster.hosts.len()).any(is_reachable)
}

/// Every agent has joined, has a complete view, and sees exactly the running hosts as up.
pub fn check_all_known(cluster: &Cluster) -> anyhow::Result<()> {
    let agents: Vec<_> = cluster.agents().collect();
    for (_, host, state) in &agents {
        let (view, label) = (&state.view, host.label());
        let is_up = |other: &Host| view.hosts.get(&other.id).is_some_and(|seen| seen.liveness.is_up());
        ensure!(state.not_joined.is_none(), "{label} has not joined: {:?}", state.not_joined);
        let mut revoked = cluster.hosts.iter().filter(|other| other.revoked_at.is_some());
        ensure!(!revoked.any(|other| view.hosts.contains_key(&other.id)), "{label} lists a revoked host");
        ensure!(view.complete, "{label} has an incomplete view");
        // The records of a dead host may exist only on this agent's disk.
        let mut saved = view.hosts.iter().filter(|(_, other)| other.source == RecordSource::Disk);
        ensure!(!view.stale || saved.clone().next().is_some(), "{label} has a stale view without a reason");
        let from_disk = saved.find(|(_, other)| other.liveness.is_up());
        let from_disk = from_disk.map(|(id, other)| (id.as_str(), other.generation, other.version));
        ensure!(!view.stale || from_disk.is_none(), "{label} has stale records from disk: {from_disk:?}");
        ensure!(view.duplicate_host.is_none(), "{label} has detected a duplicate of itself");
        let is_alone = agents.len() == 1;
        ensure!(!view.isolated || is_alone, "{label} is isolated");
        for (_, other, _) in &agents {
            ensure!(is_up(other), "{label} does not see {} as up", other.label());
            ensure!(reach(view, &other.id) == Reach::Normal, "{label} avoids {}", other.label());
        }
        for other in &cluster.hosts {
            let has_crashed = matches!(other.state, HostState::Crashed(_));
            let is_dead = has_crashed && !agents.iter().any(|(_, running, _)| running.id == other.id);
            ensure!(!is_dead || !is_up(other), "{label} sees the dead host {} as up", other.label());
        }
    }
    Ok(())
}
