//! What happens to whole machines and their agents' processes.

use std::net::Ipv4Addr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::ensure;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::host::UNDERLAY_MTU;
use super::tables::are_rules_withheld;
use super::{Cluster, HostState, KernelPart};

/// Time for a new member's record to reach the other hosts.
pub const SPREAD: Duration = Duration::from_secs(5);

/// Freezes a running agent. Its kernel goes on carrying packets.
pub fn pause(cluster: &mut Cluster, host: usize) -> anyhow::Result<()> {
    let host = &mut cluster.hosts[host];
    ensure!(host.is_running(), "{} is not running", host.label());
    cluster.trace.add(format_args!("{} is paused", host.label()));

    host.pause.pause();
    host.state = HostState::Paused(Instant::now());
    cluster.conditions.disturb();
    Ok(())
}

/// Wakes an agent, if it is frozen.
pub fn unpause(cluster: &mut Cluster, host: usize) {
    let host = &mut cluster.hosts[host];
    if !matches!(host.state, HostState::Paused(_)) {
        return;
    }
    cluster.trace.add(format_args!("{} wakes", host.label()));

    let now = Instant::now();
    host.resume_repairs();
    host.pause.resume();
    host.state = HostState::Running(now);
    host.resumed_at = Some(now);
    cluster.conditions.disturb();
}

/// Begins to stop an agent gracefully, and returns the task that does it.
pub fn begin_stop(cluster: &mut Cluster, host: usize) -> Option<JoinHandle<()>> {
    unpause(cluster, host);
    let agent = cluster.hosts[host].agent.take()?;
    cluster.hosts[host].agent_ended(HostState::Stopped(Instant::now()));
    Some(tokio::spawn(agent.stop()))
}

/// Cuts a machine's power. Starting its agent turns it on again.
pub fn power_off(cluster: &mut Cluster, host: usize) {
    if cluster.hosts[host].agent.is_some() {
        cluster.crash(host);
    }
    cluster.reboot(host);
}

/// Turns a machine off in order: its containers exit, and then its agent stops.
pub async fn shut_down(cluster: &mut Cluster, host: usize) {
    let members = cluster.model.members.iter().filter(|(_, member)| member.host == host);
    for id in Vec::from_iter(members.map(|(id, _)| id.clone())) {
        cluster.kill_container(&id);
    }

    cluster.stop(host).await;
    cluster.collect_results();
    cluster.reboot(host);
}

/// Gives a machine another address, as a new DHCP lease does, and restarts its agent there. Its containers keep running.
pub async fn renumber(cluster: &mut Cluster, number: usize) -> anyhow::Result<()> {
    ensure!(cluster.conditions.are_normal(), "the network has faults, which would not follow a new address");
    cluster.crash(number);

    let host = &mut cluster.hosts[number];
    let [high, low] = u16::try_from(number)?.to_be_bytes();
    let address = Ipv4Addr::new(10, 1 + (host.starts.len() % 90) as u8, high, low).into();
    if !host.is_remote() {
        host.address.set_ip(address);
        host.config.gossip.advertise = host.address;
    }
    host.config.gossip.listen.set_ip(address);
    host.config.underlay.address = address;
    host.kernel.set_underlay(address, UNDERLAY_MTU);

    // The other hosts send to the old address until they hear of the new one.
    cluster.model.forget_paths(|from, to| from.host != number && to.host == number);
    cluster.start(number).await
}

/// Makes a host lose half of the changes that others push, so that it has to fetch them.
pub fn drop_pushes(cluster: &mut Cluster, host: usize, drops: bool) {
    if cluster.hosts[host].drops_pushes.swap(drops, Ordering::Relaxed) != drops {
        cluster.conditions.set_dropping_pushes(host, drops);
    }
}

/// Whether a host can recover a lost state directory, because other hosts store the records of all its members.
pub fn is_recoverable(cluster: &Cluster, number: usize) -> bool {
    let host = &cluster.hosts[number];
    let mut members = cluster.model.members.values().filter(|member| member.host == number);
    let is_spread = members.all(|member| member.attached_at.elapsed() > SPREAD && !member.leaving);
    let helpers = cluster
        .agents()
        .filter(|(other, _, state)| *other != number && state.view.hosts.contains_key(&host.id));
    let is_undisturbed = cluster.conditions.are_normal()
        && !are_rules_withheld(cluster)
        && cluster.conditions.last_disturbance().elapsed() > SPREAD;

    // The members' interfaces must be intact, because recovery reads the keys from them.
    let has_interfaces = !host.kernel_fails && !host.kernel_may_differ(KernelPart::Paths, Instant::now());
    host.is_running() && is_spread && helpers.count() > 1 && is_undisturbed && has_interfaces
}
