//! Faults in calls, views, zones, journals and links. Each function plants one, and returns the result of the checks.

use std::sync::Arc;
use std::time::Duration;

use gossip::id::{HostId, MemberId, NetworkId};
use gossip::view::Host;
use node::agent::AgentState;
use node::error::{Error, ErrorKind};
use node::host::model::{Entry, ItemId};
use node::networks::NetworkChange;
use node::store::Store as _;
use tokio::time::{Instant, sleep};

use super::{REMOTE, attach, check, member, pass, use_tables};
use crate::cluster::{AttachResult, COOL_DOWN, Cluster, ExpectedMember, HostState, lock, servers};
use crate::invariants::{check_all, check_cooled_down, check_quiet};
use crate::operation::Operation;
use crate::runner::Runner;

fn other_id() -> MemberId {
    "00000000000000aa".parse().unwrap()
}

/// What an agent knows of host 1.
fn host_1(state: &mut AgentState) -> &mut Host {
    Arc::make_mut(&mut state.view).hosts.get_mut(&"host-1".parse::<HostId>().unwrap()).unwrap()
}

pub async fn an_address_change_without_a_fault(mut cluster: Cluster) -> anyhow::Result<()> {
    member(&mut cluster, 0).entry.address = [192, 0, 2, 1].into();
    check(&mut cluster)
}

pub async fn an_address_of_two_members(mut cluster: Cluster) -> anyhow::Result<()> {
    let first = member(&mut cluster, 0).clone();
    let second = ExpectedMember { host: 1, requested_at: Instant::now(), ..first };
    cluster.model.members.insert(other_id(), second);
    cluster.model.new_members.insert(other_id());
    check(&mut cluster)
}

pub async fn a_conflict_in_which_all_members_move(mut cluster: Cluster) -> anyhow::Result<()> {
    let [a, b] = [0, 1].map(|host| member(&mut cluster, host).entry.clone());
    let mut observations = lock(&cluster.model.observations);
    let conflict = observations.conflicts.entry((a.network, a.address)).or_default();
    conflict.claimants = [a.member, b.member].into();
    conflict.left = conflict.claimants.clone();
    drop(observations);
    check(&mut cluster)
}

fn change_members_of_host_1(state: &mut AgentState, change: impl Fn(&mut gossip::record::MemberRecord)) {
    let members = &mut Arc::make_mut(&mut host_1(state).records).members;
    for key in members.clone().keys() {
        change(members.get_mut(key).unwrap());
    }
}

pub async fn a_conflict_that_stays(mut cluster: Cluster) -> anyhow::Result<()> {
    let taken = member(&mut cluster, 0).entry.address;
    cluster.falsify(0, |state| change_members_of_host_1(state, |record| record.address = taken)).await;
    check_quiet(&mut cluster)
}

pub async fn a_lost_member(mut cluster: Cluster) -> anyhow::Result<()> {
    let lost = member(&mut cluster, 0).clone();
    cluster.model.members.insert(other_id(), lost);
    check(&mut cluster)
}

pub async fn the_record_of_a_former_member(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.model.members.pop_first().unwrap();
    check_cooled_down(&cluster)
}

pub async fn the_name_of_a_former_member(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.model.members.pop_first().unwrap();
    check(&mut cluster)
}

fn finish_attach(cluster: &mut Cluster, took: Duration, error: Option<Error>) {
    let ended = Instant::now();
    cluster.model.finished_attaches.push(AttachResult { host: 1, began: ended - took, ended, error });
}

pub async fn a_slow_attach(mut cluster: Cluster) -> anyhow::Result<()> {
    finish_attach(&mut cluster, Duration::from_secs(5), None);
    check(&mut cluster)
}

pub async fn an_attach_that_fails_without_a_fault(mut cluster: Cluster) -> anyhow::Result<()> {
    let error = Error::new(ErrorKind::Unavailable, "no response");
    finish_attach(&mut cluster, Duration::from_secs(1), Some(error));
    check(&mut cluster)
}

pub async fn an_attach_that_does_not_end(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.hosts[0].store.slow_writes(Duration::from_secs(60));
    attach(&mut cluster, 0, NetworkId::random());
    sleep(Duration::from_secs(10)).await;
    check(&mut cluster)
}

pub async fn a_live_host_that_is_missing_in_dns(mut cluster: Cluster) -> anyhow::Result<()> {
    // Cut the links without recording it in `NetworkConditions`, so that the checks still treat the host as connected.
    for other in [0, 2] {
        let (here, there) = (cluster.hosts[1].address, cluster.hosts[other].address);
        cluster.conditions.network.cut(here, there);
        cluster.conditions.network.cut(there, here);
    }
    sleep(Duration::from_secs(8)).await;
    check(&mut cluster)
}

pub async fn a_dead_host_that_stays_in_dns(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.hosts[1].state = HostState::Crashed(cluster.hosts[1].starts[0]);
    check(&mut cluster)
}

pub async fn an_outdated_zone(mut cluster: Cluster) -> anyhow::Result<()> {
    let zones = cluster.hosts[0].agent_state().unwrap().zones;
    let network = member(&mut cluster, 0).entry.network;
    attach(&mut cluster, 1, network);
    pass(&mut cluster, 2).await;
    cluster.falsify(0, |state| state.zones = zones).await;
    check(&mut cluster)
}

pub async fn a_link_that_does_not_return_after_a_restart(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.crash(REMOTE);
    check_all(&mut cluster).expect("a link may pause");
    cluster.start(REMOTE).await.unwrap();
    pass(&mut cluster, 10).await;
    cluster.falsify(REMOTE, |state| state.desired = Arc::default()).await;
    sleep(Duration::from_secs(15)).await;
    check(&mut cluster)
}

pub async fn a_link_to_the_wrong_host(mut cluster: Cluster) -> anyhow::Result<()> {
    let misdirect = |state: &mut AgentState| {
        for (name, mut network) in state.desired.networks.clone() {
            Arc::make_mut(&mut network).fabric.linked.values_mut().for_each(|host| *host ^= 1);
            Arc::make_mut(&mut state.desired).networks.insert(name, network);
        }
    };
    cluster.falsify(0, misdirect).await;
    check_quiet(&mut cluster)
}

pub async fn a_link_without_a_relay(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.cut(REMOTE, 0);
    check_quiet(&mut cluster).expect("one relay is enough");
    cluster.cut(REMOTE, 1);
    check(&mut cluster)
}

pub async fn a_host_that_has_not_joined(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.crash(1);
    cluster.start(1).await.unwrap();
    check(&mut cluster)
}

pub async fn outdated_records(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.falsify(0, |state| host_1(state).generation -= 1).await;
    check(&mut cluster)
}

pub async fn an_unwritten_release(mut cluster: Cluster) -> anyhow::Result<()> {
    let id = member(&mut cluster, 0).entry.member.clone();
    cluster.detach(&id).unwrap();
    pass(&mut cluster, 2).await;
    cluster.hosts[0].store.remove(&ItemId::Member(id)).await.unwrap();
    check(&mut cluster)
}

pub async fn unwritten_former_addresses(mut cluster: Cluster) -> anyhow::Result<()> {
    let id = member(&mut cluster, 0).entry.member.clone();
    cluster.hosts[0].set_disk_full(true);
    cluster.detach(&id).unwrap();
    pass(&mut cluster, COOL_DOWN.as_secs() + 3).await;
    cluster.hosts[0].set_disk_full(false);
    check(&mut cluster)
}

pub async fn an_ignored_revocation(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.hosts[1].revoked_at = Some(Instant::now());
    sleep(Duration::from_secs(7)).await;
    check(&mut cluster)
}

pub async fn a_revocation_that_is_not_saved(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.revoke(0, REMOTE).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    check_all(&mut cluster).unwrap();

    cluster.crash(1);
    cluster.hosts[1].store.set_statements(&Default::default()).unwrap();
    cluster.start(1).await.unwrap();
    check_all(&mut cluster)
}

pub async fn a_revoked_host_that_stays_during_a_partition(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.cut(0, 1);
    let _outdated = cluster.falsify(0, |_| ()).await;
    cluster.revoke(0, REMOTE).await.unwrap();
    check_all(&mut cluster).unwrap();

    sleep(Duration::from_secs(2)).await;
    check_all(&mut cluster)
}

pub async fn a_forged_record(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.join_byzantine_host(false).await.unwrap();
    check_all(&mut cluster).unwrap();
    cluster.falsify(0, |state| change_members_of_host_1(state, |record| record.key.0 = [7; 32])).await;
    check(&mut cluster)
}

pub async fn an_honest_host_named_as_a_forger(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.join_byzantine_host(false).await.unwrap();
    let honest = cluster.hosts[1].id.clone();
    cluster.falsify(0, |state| Arc::make_mut(&mut state.view).forgers.extend([honest])).await;
    check(&mut cluster)
}

pub async fn the_mtu_of_a_limited_host(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.join_byzantine_host(true).await.unwrap();
    tokio::time::sleep(4 * cluster.interval).await;
    check_all(&mut cluster).unwrap();
    cluster.falsify(0, |state| state.mtu = 1170).await;
    check(&mut cluster)
}

pub async fn rules_that_miss_a_host(mut cluster: Cluster) -> anyhow::Result<()> {
    let before = cluster.hosts[1].agent_state().unwrap().journal;
    use_tables(&mut cluster).await;
    cluster.falsify(1, |state| Arc::make_mut(&mut state.journal).region = before.region.clone()).await;
    let host = &cluster.hosts[1];
    let writes = host.agent_state().unwrap().journal.writes_over(host.store.items());
    for (item, _) in writes.into_iter().filter(|(_, content)| content.is_none()) {
        host.store.remove(&item).await.unwrap();
    }
    check(&mut cluster)
}

pub async fn calls_to_a_host_that_no_packet_reaches(mut cluster: Cluster) -> anyhow::Result<()> {
    // Without `rewire`, the probes still pass.
    cluster.cut(0, 1);
    check_all(&mut cluster).unwrap();
    sleep(Duration::from_secs(11)).await;
    check_all(&mut cluster)
}

pub async fn no_calls_to_a_host_that_answers(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.crash(1);
    cluster.cut(0, 1);
    cluster.rewire();
    sleep(Duration::from_secs(10)).await;

    // Without `rewire`, the probes are still lost.
    cluster.conditions.reconnect();
    check_all(&mut cluster).unwrap();
    sleep(Duration::from_secs(11)).await;
    check_all(&mut cluster)
}

pub async fn a_container_without_a_name_server(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.hosts[1].name_servers = Arc::default();
    check(&mut cluster)
}

pub async fn a_stopped_agent_that_is_taken_for_dead(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.crash(1);
    cluster.hosts[1].state = HostState::Stopped(Instant::now());
    sleep(Duration::from_secs(10)).await;
    check(&mut cluster)
}

pub async fn a_drain_that_is_confirmed_early(mut cluster: Cluster) -> anyhow::Result<()> {
    let _outdated = cluster.falsify(1, |_| ()).await;
    let id = member(&mut cluster, 0).entry.member.clone();
    servers::toggle_drain(&mut cluster, 0, &id).unwrap();
    sleep(Duration::from_secs(3)).await;
    check(&mut cluster)
}

pub async fn an_attach_that_misses_the_disk(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.hosts[0].store = Default::default();
    attach(&mut cluster, 0, NetworkId::random());
    sleep(Duration::from_secs(1)).await;
    check(&mut cluster)
}

pub async fn a_change_that_is_undone(mut cluster: Cluster) -> anyhow::Result<()> {
    use_tables(&mut cluster).await;
    turn_balance_off(cluster).await
}

/// The reference model does not learn of this call.
async fn turn_balance_off(mut cluster: Cluster) -> anyhow::Result<()> {
    let network = member(&mut cluster, 0).entry.network;
    let off = NetworkChange { balance: Some(false), ..NetworkChange::default() };
    cluster.features(1).unwrap().networks.update(network.into(), off).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    check(&mut cluster)
}

pub async fn a_change_that_waits_for_gossip(cluster: Cluster) -> anyhow::Result<()> {
    // `NetworkConditions` does not learn of this delay.
    cluster.conditions.network.set_slow(cluster.hosts[1].address, Some(Duration::from_millis(200)));
    Runner::new(cluster).run_all([Operation::Detach(0, 0), Operation::Wait(Duration::from_secs(1))]).await
}

pub async fn a_change_that_is_lost_with_another_disk(mut cluster: Cluster) -> anyhow::Result<()> {
    use_tables(&mut cluster).await;
    cluster.settings.lose_disk(REMOTE);
    turn_balance_off(cluster).await
}

pub async fn a_key_from_the_future(mut cluster: Cluster) -> anyhow::Result<()> {
    let _frozen = cluster.falsify(1, |_| ()).await;
    Runner::new(cluster).run_all([Operation::JumpClock(1, -3600), Operation::Settle]).await
}

pub async fn a_needless_key_after_a_rotation(cluster: Cluster) -> anyhow::Result<()> {
    let mut runner = Runner::new(cluster);
    runner.run_all([Operation::RotateKeys(1), Operation::Settle]).await.unwrap();

    let id = member(&mut runner.cluster, 1).entry.member.clone();
    runner.cluster.features(1).unwrap().keys.rotate(vec![id]).await;
    check(&mut runner.cluster)
}

pub async fn an_address_twice_on_a_host_that_is_cut_off(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.cut(0, 1);
    let first = member(&mut cluster, 0).entry.clone();
    let second = Entry { member: other_id(), ..first.clone() };
    let _outdated =
        cluster.falsify(0, |state| Arc::make_mut(&mut state.journal).members.insert(second)).await;
    cluster.model.new_members.insert(first.member);
    check(&mut cluster)
}
