//! Checks the invariants. Some must hold at all times; the rest must hold once the region is quiet.
//!
//! The checks compare views, kernels, disks and zones with the reference model and the [oracle](crate::oracle). They
//! use as little production code as possible.

mod calls;
mod catalogue;
mod claims;
mod dns;
mod forgeries;
mod kernel_ops;
mod kernels;
mod limits;
mod liveness;
mod lookups;
mod members;
mod packets;
mod pushes;
mod quiet_kernels;
mod removals;
mod revocations;
mod servers;
mod settings;
mod tables;
#[cfg(test)]
mod tests;
mod tunnels;

use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use node::agent::AgentState;
use tokio::runtime::Handle;

pub use self::catalogue::Invariant;
pub use self::claims::{check_one_holder, convergence_time};
pub use self::members::check_new_keys;
pub use self::pushes::{PUSH_TIME, PushWatch};
pub use self::quiet_kernels::QuietKernels;
pub use self::servers::disagree_on_a_start;
pub use self::settings::settle_settings;
pub use self::tables::{PORTS, have_newest_rules, waits};
use crate::cluster::{Cluster, Host, SMALL_REGION};

/// Interval between runs of [`check_all`].
pub const CHECK_ALL_INTERVAL: Duration = Duration::from_secs(5);

/// Runs after every operation and every second. These checks are cheap in regions of any size.
pub fn check_step(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.collect_results();
    dns::check_observed_zones(cluster).context(Invariant::ZonesFollowView)?;
    cluster.model.take_broken_promise().map_or(Ok(()), Err).context(Invariant::CallsKeepPromises)?;
    claims::check_ids(cluster).context(Invariant::NoWrongContainer)?;
    forgeries::check_views(cluster).context(Invariant::NoForgedRecords)?;
    limits::check(cluster).context(Invariant::LimitsHold)?;
    revocations::check_expelled_host(cluster).context(Invariant::RevokedHostsUnknown)?;
    revocations::check_saved(cluster).context(Invariant::RevokedHostsUnknown)?;
    liveness::update_hosts(cluster);
    claims::check_new_members(cluster).context(Invariant::NoConflictWithoutFaults)?;
    claims::check_conflicts(cluster).context(Invariant::OneHolder)?;
    calls::check_attaches(cluster).context(Invariant::CallsEnd)?;
    calls::check_detaches(cluster).context(Invariant::CallsEnd)?;
    members::check_moves(cluster).context(Invariant::NoConflictWithoutFaults)?;
    members::check_keys(cluster).context(Invariant::MembersStay)?;
    kernel_ops::check_journal_first(cluster).context(Invariant::JournalFirst)?;
    kernel_ops::check_protection(cluster).context(Invariant::NothingUnencrypted)?;
    kernel_ops::check_retries(cluster).context(Invariant::FailuresAreRetried)?;
    packets::check_removed_peers(cluster).context(Invariant::PathsStay)?;
    members::check_local_members(cluster).context(Invariant::MembersStay)
}

/// Runs every second, to catch short-lived violations.
pub fn check_second(cluster: &mut Cluster) -> anyhow::Result<()> {
    check_step(cluster)?;
    if cluster.hosts.len() > SMALL_REGION {
        return Ok(());
    }
    kernels::check_endpoints(cluster).context(Invariant::PathsStay)?;
    liveness::check_live_hosts(cluster).context(Invariant::LiveHostsInDns)
}

/// Checks all views and kernels against the invariants that must always hold.
pub fn check_all(cluster: &mut Cluster) -> anyhow::Result<()> {
    check_step(cluster)?;
    liveness::check_live_hosts(cluster).context(Invariant::LiveHostsInDns)?;
    // In small regions the observers check this whenever a view changes.
    if cluster.hosts.len() > SMALL_REGION {
        dns::check_served_names(cluster).context(Invariant::ZonesFollowView)?;
    }
    liveness::update_contacts(cluster);
    liveness::check_dead_hosts(cluster).context(Invariant::DeadHostsLeaveDns)?;
    revocations::check_revoked_hosts(cluster).context(Invariant::RevokedHostsUnknown)?;
    removals::check_removals(cluster).context(Invariant::RemovalsProceed)?;
    packets::check_no_wrong_container(cluster).context(Invariant::NoWrongContainer)?;
    tables::check_stable_addresses(cluster).context(Invariant::StableAddressesLeadHome)?;
    servers::check_starts(cluster).context(Invariant::ServersListenFirst)?;
    servers::check_open_connections(cluster).context(Invariant::ConnectionsEndWithAddress)?;
    tables::check_rules(cluster).context(Invariant::RulesHold)?;
    lookups::check(cluster).context(Invariant::LookupsFollowZones)?;
    tunnels::check(cluster).context(Invariant::CallsFollowPackets)?;
    packets::check_paths(cluster).context(Invariant::PathsStay)
}

/// Checks what must hold in a quiet region.
pub fn check_quiet(cluster: &mut Cluster) -> anyhow::Result<()> {
    liveness::check_all_known(cluster).context(Invariant::AllHostsKnown)?;
    claims::check_one_holder(cluster).context(Invariant::OneHolder)?;
    members::check_records(cluster).context(Invariant::MembersStay)?;
    members::check_journals(cluster).context(Invariant::JournalOnDisk)?;
    claims::check_equal_views(cluster).context(Invariant::EqualViews)?;
    dns::check_names_of_members(cluster).context(Invariant::NamesOfMembers)?;
    kernels::check_plans(cluster).context(Invariant::KernelFollowsView)?;
    kernels::check_entries(cluster).context(Invariant::KernelFollowsView)?;
    kernels::check_leftovers(cluster).context(Invariant::NothingLeft)?;
    tables::check_complete(cluster).context(Invariant::TablesFollowView)?;
    settings::check(cluster).context(Invariant::SettingsStay)?;
    servers::check_hanging_connections(cluster).context(Invariant::ConnectionsEndWithAddress)?;
    packets::check_relays(cluster).context(Invariant::AllMembersReachable)?;
    packets::check_all_reachable(cluster).context(Invariant::AllMembersReachable)
}

/// Checks what must hold in a quiet region after all cool-downs.
pub fn check_cooled_down(cluster: &Cluster) -> anyhow::Result<()> {
    claims::check_holders_live(cluster).context(Invariant::HeldByLiveMembers)
}

/// Runs a check for every running agent, using all cores in a large region. Returns the first violation.
///
/// The check can keep a value of type `T` from one agent to the next.
fn check_each_agent<T: Default>(
    cluster: &Cluster,
    check: impl Fn(&mut T, usize, &Host, &AgentState) -> anyhow::Result<()> + Sync,
) -> anyhow::Result<()> {
    let agents: Vec<_> = cluster.agents().collect();
    let check_part = |part: &[(usize, &Host, AgentState)]| {
        let mut kept = T::default();
        part.iter().try_for_each(|(number, host, state)| {
            check(&mut kept, *number, host, state).with_context(|| host.label())
        })
    };
    let parts = thread::available_parallelism().map_or(1, usize::from);
    if agents.len() <= SMALL_REGION || parts == 1 {
        return check_part(&agents);
    }
    // The threads must enter this runtime to read the virtual clock.
    let runtime = Handle::current();
    let check_part = &|part| {
        let _entered = runtime.enter();
        check_part(part)
    };
    thread::scope(|scope| {
        let chunks = agents.chunks(agents.len().div_ceil(parts));
        let threads: Vec<_> = chunks.map(|part| scope.spawn(move || check_part(part))).collect();
        let results =
            threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
        // Waits for all threads before it returns the first violation.
        results.collect::<Vec<_>>().into_iter().collect()
    })
}
