//! Observes an agent: adds every change of its view to the trace, and checks its zones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gossip::View;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::liveness::Liveness;
use gossip::view::TunnelState;
use node::agent::AgentState;
use node::host::policy::is_source;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::SMALL_REGION;
use super::reference_model::{Observations, Origin, lock};
use crate::oracle::{self, Inheritance, ListedMember, ServedNames, live_members};
use crate::trace::{Fingerprint, Trace};

/// Observes the agent of `host` on every state change until it exits. Large regions are sampled once a second,
/// because observation would otherwise dominate the run time.
pub(super) async fn observe(
    host: String,
    mut states: watch::Receiver<AgentState>,
    inheritance: Arc<Inheritance>,
    trace: Trace,
    observations: Arc<Mutex<Observations>>,
) {
    let mut last = 0;
    let mut hosts_up = BTreeSet::new();
    let mut agents_heard = 0;
    let mut suspected = BTreeSet::new();
    let mut known_members = BTreeSet::new();
    let mut served = ServedNames::default();
    let mut own_addresses = BTreeMap::new();
    loop {
        let state = states.borrow_and_update().clone();
        add_origins(&state, &mut known_members, &observations);
        if state.generation != 0 {
            lock(&observations).joined.entry(host.clone()).or_insert_with(Instant::now);
        }
        let now: BTreeSet<HostId> = state.view.hosts_up().map(|(id, _)| id.clone()).collect();
        if !now.is_superset(&hosts_up) {
            lock(&observations).last_host_down = Some(Instant::now());
        }
        hosts_up = now;
        let heard = state.view.hosts_up().filter(|(_, host)| is_source(host)).count();
        if std::mem::replace(&mut agents_heard, heard) != heard {
            lock(&observations).last_handover.insert(host.clone(), Instant::now());
        }
        // The end of a suspicion counts too.
        let before = std::mem::replace(&mut suspected, networks_of_suspects(&state.view));
        for network in before.union(&suspected) {
            lock(&observations).last_suspicion.insert((host.clone(), *network), Instant::now());
        }
        let inherited = inheritance.remaining(&state.view);
        let is_large = state.view.hosts.len() > SMALL_REGION;
        served.update(&state.zones, is_large);
        let current = fingerprint(&state.view, &served);
        if current != last {
            if !is_large {
                check_zones(&host, &state, &inherited, &served, current, &observations);
                add_conflicts(&state.view, &observations);
            }
            add_moves(&state, &mut own_addresses, &observations);
            trace.add(format_args!("{host} sees {}", describe(&state, current)));
            last = current;
        }
        drop(state);
        if is_large {
            sleep(Duration::from_secs(1)).await;
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}

fn networks_of_suspects(view: &View) -> BTreeSet<NetworkId> {
    // A probe that was lost during a fault may end after it.
    let suspects = view.hosts.values().filter(|host| {
        host.liveness == Liveness::Suspect
            || host.line.is_some()
            || (host.liveness == Liveness::Alive && host.tunnel == TunnelState::Silent)
    });
    suspects.flat_map(|host| host.records.members.keys()).map(|(network, _)| *network).collect()
}

/// Checks that the zones match the view. Agents often have equal views, which are checked only once.
fn check_zones(
    host: &str,
    state: &AgentState,
    inherited: &[ListedMember],
    served: &ServedNames,
    current: u64,
    observations: &Mutex<Observations>,
) {
    let fingerprint = with_members(&state.view, current);
    let follows_view = inherited.is_empty();
    if follows_view && lock(observations).checked_views.contains(&fingerprint) {
        return;
    }
    match oracle::check_zones(state, inherited, served) {
        Ok(()) if follows_view => _ = lock(observations).checked_views.insert(fingerprint),
        Ok(()) => {}
        Err(error) => _ = lock(observations).wrong_zones.insert((Instant::now(), host.to_owned()), error),
    }
}

/// Extends a fingerprint with every field that the members' DNS names depend on.
fn with_members(view: &View, fingerprint: u64) -> u64 {
    let mut fingerprint = Fingerprint(fingerprint);
    for (host, _, network, member, record) in view.members() {
        fingerprint.add(host.as_str().as_bytes());
        fingerprint.add(network.as_bytes());
        fingerprint.add(member.as_str().as_bytes());
        fingerprint.add(record.app.as_bytes());
        fingerprint.add(record.process_type.as_str().as_bytes());
        fingerprint.add(&record.address.octets());
        fingerprint.add_number(record.state as u64);
        fingerprint.add_number(record.ordinal.map_or(0, u64::from));
        fingerprint.add_number(record.counter);
    }
    fingerprint.0
}

/// Adds the addresses that several live members claim.
fn add_conflicts(view: &View, observations: &Mutex<Observations>) {
    let mut claimants: BTreeMap<_, Vec<&MemberId>> = BTreeMap::new();
    for member in live_members(view) {
        claimants.entry((member.network, member.record.address)).or_default().push(member.id);
    }
    for (address, claimants) in claimants.into_iter().filter(|(_, claimants)| claimants.len() > 1) {
        let conflicts = &mut lock(observations).conflicts;
        conflicts.entry(address).or_default().claimants.extend(claimants.into_iter().cloned());
    }
}

/// Records the previous addresses of local members that have moved.
fn add_moves(
    state: &AgentState,
    own_addresses: &mut BTreeMap<MemberId, (NetworkId, Ipv4Addr)>,
    observations: &Mutex<Observations>,
) {
    for entry in state.journal.live() {
        let address = (entry.network, entry.address);
        let before = own_addresses.insert(entry.member.clone(), address).filter(|before| *before != address);
        // A member also moves if its whole subnet has lost.
        if let Some(before) = before.filter(|(_, address)| entry.claim.subnet.contains(address)) {
            let conflicts = &mut lock(observations).conflicts;
            let conflict = conflicts.entry(before).or_default();
            conflict.claimants.insert(entry.member.clone());
            conflict.left.insert(entry.member.clone());
        }
    }
}

fn add_origins(state: &AgentState, known: &mut BTreeSet<MemberId>, observations: &Mutex<Observations>) {
    for entry in state.journal.all() {
        if known.insert(entry.member.clone()) {
            let origin = Origin { network: entry.network, app: entry.app, process: entry.process.clone() };
            lock(observations).origins.insert(entry.member.clone(), origin);
        }
    }
}

fn fingerprint(view: &View, served: &ServedNames) -> u64 {
    let mut fingerprint = Fingerprint::default();
    let flags = [view.complete, view.isolated, view.duplicate_host.is_some()];
    fingerprint.add(&flags.map(u8::from));
    for (id, host) in &view.hosts {
        fingerprint.add(id.as_str().as_bytes());
        fingerprint.add_number(host.generation);
        fingerprint.add_number(host.version);
        fingerprint.add_number(host.liveness as u64);
        fingerprint.add_number(host.tunnel as u64);
        if let Some(line) = &host.line {
            fingerprint.add(format!("{line:?}").as_bytes());
        }
    }
    served.fingerprints().for_each(|zone| fingerprint.add_number(zone));
    fingerprint.0
}

fn describe(state: &AgentState, fingerprint: u64) -> String {
    let view = &state.view;
    let mut down = Vec::new();
    for (id, host) in &view.hosts {
        let tunnel = match host.tunnel {
            TunnelState::Unknown if host.has_bad_line() => " on a bad line",
            TunnelState::Unknown if host.liveness == Liveness::Alive => continue,
            TunnelState::Unknown => "",
            TunnelState::Answers => " and answering",
            TunnelState::Silent => " and unreachable",
        };
        down.push(format!("{id} {}{tunnel}", host.liveness.as_str()));
    }
    let down = if down.is_empty() { String::new() } else { format!(" ({})", down.join(", ")) };
    format!(
        "{} of {} hosts up{down}, {} members{}{}{}{} ({fingerprint:016x})",
        view.hosts_up().count(),
        view.hosts.len(),
        view.members().count(),
        if view.complete { "" } else { ", incomplete" },
        if view.stale { ", stale" } else { "" },
        if view.isolated { ", isolated" } else { "" },
        if view.duplicate_host.is_some() { ", duplicate host" } else { "" },
    )
}
