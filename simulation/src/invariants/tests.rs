//! Tests that each check detects a violation of its invariant.

use std::time::Duration;

use gossip::id::{AppId, MemberId, NetworkId};
use netplumb::observed::{Observed, port_name};
use netplumb::state::Vtep;
use node::error::{Error, ErrorKind};
use node::host::projection;
use tokio::time::{Instant, sleep};

use super::{Invariant, check_all, check_cooled_down, check_quiet, kernels, packets};
use crate::cluster::{AttachResult, Choice, Cluster, ExpectedMember, HostState, lock};
use crate::trace::Trace;

const HOSTS: usize = 3;

/// A quiet region of three hosts. Each has a member of its own app.
async fn region() -> Cluster {
    let mut cluster = Cluster::new(HOSTS as u16, 1_700_000_000_000_000_000, Trace::begin(0)).unwrap();
    for host in 0..HOSTS {
        cluster.start(host).await.unwrap();
    }
    let network = NetworkId::random();
    sleep(Duration::from_secs(10)).await;
    check_all(&mut cluster).unwrap();
    for host in 0..HOSTS {
        attach(&mut cluster, host, network);
    }
    sleep(Duration::from_secs(40)).await;
    check(&mut cluster).unwrap();
    cluster
}

fn attach(cluster: &mut Cluster, host: usize, network: NetworkId) {
    let (app, process_type) = (AppId::random(), "web".parse().unwrap());
    cluster.attach(host, network, app, process_type, Choice::None, Duration::ZERO).unwrap();
}

fn check(cluster: &mut Cluster) -> anyhow::Result<()> {
    check_all(cluster)?;
    check_quiet(cluster)?;
    check_cooled_down(cluster)
}

/// Changes a quiet region, and checks that this violates an invariant.
async fn assert_violation(change: impl FnOnce(&mut Cluster), expected: Invariant) {
    let mut cluster = region().await;
    change(&mut cluster);
    assert_violates(check(&mut cluster), expected);
}

fn assert_violates(result: anyhow::Result<()>, expected: Invariant) {
    let error = result.unwrap_err();
    assert_eq!(error.downcast_ref::<Invariant>(), Some(&expected), "{error:#}");
}

fn member(cluster: &mut Cluster, host: usize) -> &mut ExpectedMember {
    cluster.model.members.values_mut().find(|member| member.host == host).unwrap()
}

fn other_id() -> MemberId {
    "00000000000000aa".parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_dead_host_that_stays_in_dns_is_detected() {
    let crash = |cluster: &mut Cluster| {
        let HostState::Running(long_ago) = cluster.hosts[1].state else { panic!("the agent is down") };
        cluster.hosts[1].state = HostState::Crashed(long_ago);
    };
    assert_violation(crash, Invariant::DeadHostsLeaveDns).await;
}

#[tokio::test(start_paused = true)]
async fn a_live_host_that_is_missing_in_dns_is_detected() {
    let mut cluster = region().await;
    // Cut the links without recording it in `NetworkConditions`, so that the checks still treat the host as connected.
    for other in [0, 2] {
        let (here, there) = (cluster.hosts[1].address, cluster.hosts[other].address);
        cluster.conditions.network.cut(here, there);
        cluster.conditions.network.cut(there, here);
    }
    sleep(Duration::from_secs(8)).await;
    assert_violates(check_all(&mut cluster), Invariant::LiveHostsInDns);
}

#[tokio::test(start_paused = true)]
async fn a_host_that_has_not_joined_is_detected() {
    let mut cluster = region().await;
    cluster.crash(2);
    cluster.start(2).await.unwrap();
    assert_violates(check(&mut cluster), Invariant::AllHostsKnown);
}

#[tokio::test(start_paused = true)]
async fn a_lost_member_is_detected() {
    let lose = |cluster: &mut Cluster| {
        let lost = member(cluster, 0).clone();
        cluster.model.members.insert(other_id(), lost);
    };
    assert_violation(lose, Invariant::MembersStay).await;
}

#[tokio::test(start_paused = true)]
async fn a_missing_interface_is_detected() {
    let remove = |cluster: &mut Cluster| {
        cluster.hosts[2].kernel.edit(|kernel: &mut Observed| {
            let members = kernel.networks.values_mut().flat_map(|network| network.members.values_mut());
            let containers = members.filter_map(|member| member.container.as_mut());
            containers.for_each(|container| container.interface = None);
        });
    };
    assert_violation(remove, Invariant::MembersStay).await;
}

#[tokio::test(start_paused = true)]
async fn an_address_change_without_a_fault_is_detected() {
    let change = |cluster: &mut Cluster| member(cluster, 0).entry.address = [192, 0, 2, 1].into();
    assert_violation(change, Invariant::NoConflictWithoutFaults).await;
}

#[tokio::test(start_paused = true)]
async fn an_address_of_two_members_is_detected() {
    let duplicate = |cluster: &mut Cluster| {
        let first = member(cluster, 0).clone();
        let second = ExpectedMember { host: 1, requested_at: Instant::now(), ..first };
        cluster.model.members.insert(other_id(), second);
        cluster.model.new_members.insert(other_id());
    };
    assert_violation(duplicate, Invariant::NoConflictWithoutFaults).await;
}

fn finished_attach(took: Duration, error: Option<Error>) -> impl FnOnce(&mut Cluster) {
    move |cluster| {
        let ended = Instant::now();
        let attach = AttachResult { host: 1, began: ended - took, ended, error };
        cluster.model.finished_attaches.push(attach);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_attach_is_detected() {
    assert_violation(finished_attach(Duration::from_secs(5), None), Invariant::CallsEnd).await;
}

#[tokio::test(start_paused = true)]
async fn an_attach_that_fails_without_a_fault_is_detected() {
    let error = Error::new(ErrorKind::Unavailable, "no response");
    assert_violation(finished_attach(Duration::from_secs(1), Some(error)), Invariant::CallsEnd).await;
}

#[tokio::test(start_paused = true)]
async fn an_attach_that_does_not_end_is_detected() {
    let mut cluster = region().await;
    cluster.hosts[0].store.slow_writes(Duration::from_secs(60));
    attach(&mut cluster, 0, NetworkId::random());
    sleep(Duration::from_secs(61)).await;
    assert_violates(check_all(&mut cluster), Invariant::CallsEnd);
}

#[tokio::test(start_paused = true)]
async fn a_conflict_in_which_all_members_move_is_detected() {
    let leave = |cluster: &mut Cluster| {
        let [a, b] = [0, 1].map(|host| member(cluster, host).entry.clone());
        let mut observations = lock(&cluster.model.observations);
        let conflict = observations.conflicts.entry((a.network, a.address)).or_default();
        conflict.claimants = [a.member, b.member].into();
        conflict.left = conflict.claimants.clone();
    };
    assert_violation(leave, Invariant::OneHolder).await;
}

#[tokio::test(start_paused = true)]
async fn records_names_and_kernel_objects_of_a_former_member_are_detected() {
    let mut cluster = region().await;
    cluster.model.members.pop_first().unwrap();
    assert_violates(check_cooled_down(&cluster), Invariant::HeldByLiveMembers);
    assert_violates(check(&mut cluster), Invariant::NamesOfMembers);
    let error = kernels::check_leftovers(&cluster).unwrap_err();
    assert!(error.to_string().contains("still has"), "{error:#}");
}

fn clear_fdb(cluster: &Cluster) {
    cluster.hosts[1].kernel.edit(|kernel: &mut Observed| {
        let fabrics = kernel.networks.values_mut().filter_map(|network| network.fabric.as_mut());
        fabrics.for_each(|fabric| fabric.fdb.clear());
    });
}

#[tokio::test(start_paused = true)]
async fn a_path_that_ends_because_of_a_missing_fdb_entry_is_detected() {
    assert_violation(|cluster| clear_fdb(cluster), Invariant::PathsStay).await;
}

#[tokio::test(start_paused = true)]
async fn missing_fdb_entries_are_detected_by_plan_records_and_packets() {
    let cluster = region().await;
    clear_fdb(&cluster);
    let error = kernels::check_plans(&cluster).unwrap_err();
    assert!(format!("{error:#}").contains("pending operations"), "{error:#}");
    let error = kernels::check_entries(&cluster).unwrap_err();
    assert!(format!("{error:#}").contains("the FDB has"), "{error:#}");
    let error = packets::check_all_reachable(&cluster).unwrap_err();
    assert!(error.to_string().contains("no member receives it"), "{error:#}");
}

/// Another app's container has the key, the MAC address and the IP address of the intended receiver.
#[tokio::test(start_paused = true)]
async fn a_packet_to_the_wrong_container_is_detected() {
    let mut cluster = region().await;
    let receiver = member(&mut cluster, 1).entry.clone();
    let network = receiver.network.to_string();
    let other_host = cluster.hosts[2].address.ip();
    let mac = projection::mac(&cluster.hosts[1].id, &receiver.member);
    cluster.hosts[0].kernel.edit(|kernel| {
        let fabric = kernel.networks.get_mut(&network).unwrap().fabric.as_mut().unwrap();
        let vteps = fabric.fdb.get_mut(&mac).unwrap();
        *vteps = vteps.iter().map(|vtep| Vtep { address: other_host, ..*vtep }).collect();
    });
    let copied = cluster.hosts[1].kernel.state().networks[&network].members[receiver.member.as_str()].clone();
    cluster.hosts[2].kernel.edit(|kernel| {
        let network = kernel.networks.get_mut(&network).unwrap();
        let wrong = network.members.keys().next().unwrap().clone();
        let mac = copied.binding.as_ref().unwrap().ethernet.as_ref().unwrap().mac;
        network.fabric.as_mut().unwrap().local_fdb.insert(mac, port_name(&wrong));
        network.members.insert(wrong, copied);
    });
    let error = packets::check_no_wrong_container(&cluster).unwrap_err();
    assert!(error.to_string().contains("receives it"), "{error:#}");
}

#[tokio::test(start_paused = true)]
async fn a_wrong_balancer_or_filter_is_detected() {
    use netplumb::tables::Installed;

    use crate::cluster::tables::{edit_rules, set_balance};
    for expected in [Invariant::StableAddressesLeadHome, Invariant::RulesHold] {
        let mut cluster = region().await;
        let network = member(&mut cluster, 0).entry.network;
        let mode = Some(node::host::policy::RuleMode::Enforce);
        edit_rules(&mut cluster, 0, network, node::host::policy::PolicyEdit { mode, ..Default::default() })
            .unwrap();
        set_balance(&mut cluster, 0, network, true).unwrap();
        sleep(Duration::from_secs(2)).await;
        check(&mut cluster).unwrap();
        cluster.hosts[1].kernel.edit(|kernel: &mut Observed| {
            let members = kernel.networks.values_mut().flat_map(|network| network.members.values_mut());
            let container = members.filter_map(|member| member.container.as_mut()).next().unwrap();
            match (expected, &mut container.balancer) {
                (Invariant::StableAddressesLeadHome, Some(Installed::Known(balancer))) => {
                    let first = balancer.destinations.values().next().unwrap().clone();
                    std::sync::Arc::make_mut(balancer)
                        .destinations
                        .values_mut()
                        .for_each(|to| to.clone_from(&first));
                }
                _ => container.filter = None,
            }
        });
        assert_violates(check_all(&mut cluster), expected);
    }
}
