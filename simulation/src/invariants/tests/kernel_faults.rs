//! Faults in kernels. Each function plants one, and returns the result of the checks.

use std::sync::Arc;
use std::time::Duration;

use gossip::id::NetworkId;
use netplumb::kernel::Kernel as _;
use netplumb::observed::{ObservedContainer, ObservedFabric, ObservedMember, ObservedNetwork, port_name};
use netplumb::op::{BindingChange, ContainerChange, FabricChange, Op};
use netplumb::state::{PublicKey, Vtep};
use netplumb::tables::Installed;
use node::host::projection;
use tokio::time::{Instant, sleep};

use super::{check, member, use_tables};
use crate::cluster::{Cluster, lock, machines, tables};
use crate::invariants::{check_all, check_quiet, check_second, kernels, packets};
use crate::operation::{KernelFault, Operation, RulesLoss};
use crate::runner::Runner;

/// Changes the only network of host 1.
fn edit_network(cluster: &Cluster, edit: impl FnOnce(&mut ObservedNetwork)) {
    cluster.hosts[1].kernel.edit(|kernel| edit(kernel.networks.values_mut().next().unwrap()));
}

/// Changes the only container of host 1.
fn edit_container(cluster: &Cluster, edit: impl FnOnce(&mut ObservedContainer)) {
    edit_network(cluster, |network| {
        edit(network.members.values_mut().next().unwrap().container.as_mut().unwrap())
    });
}

/// Another app's container has the key, the MAC address and the IP address of the intended receiver.
pub async fn a_packet_to_the_wrong_container(mut cluster: Cluster) -> anyhow::Result<()> {
    let receiver = member(&mut cluster, 1).entry.clone();
    let network = receiver.network.to_string();
    let mac = projection::mac(&cluster.hosts[1].id, &receiver.member);
    cluster.hosts[0].kernel.edit(|kernel| {
        let fabric = kernel.networks.get_mut(&network).unwrap().fabric.as_mut().unwrap();
        let vteps = fabric.fdb.get_mut(&mac).unwrap();
        *vteps = vteps.iter().map(|vtep| Vtep { address: cluster.hosts[2].vtep(), ..*vtep }).collect();
    });
    let copied = cluster.hosts[1].kernel.state().networks[&network].members[receiver.member.as_str()].clone();
    cluster.hosts[2].kernel.edit(|kernel| {
        let network = kernel.networks.get_mut(&network).unwrap();
        let wrong = network.members.keys().next().unwrap().clone();
        let mac = copied.binding.as_ref().unwrap().ethernet.as_ref().unwrap().mac;
        network.fabric.as_mut().unwrap().local_fdb.insert(mac, port_name(&wrong));
        network.members.insert(wrong, copied);
    });
    // The other container has lost its own key, which would be found first.
    member(&mut cluster, 2).leaving = true;
    check(&mut cluster)
}

pub async fn a_missing_interface(mut cluster: Cluster) -> anyhow::Result<()> {
    edit_container(&cluster, |container| container.interface = None);
    check(&mut cluster)
}

/// Neither fault can remove an interface.
pub async fn a_missing_interface_beside_other_faults(cluster: Cluster) -> anyhow::Result<()> {
    let mut runner = Runner::new(cluster);
    let faults = [Operation::ChangeKernel(1, KernelFault::RemoveFdbEntries), Operation::FailKernelOps(1, 1)];
    runner.run_all(faults).await.unwrap();
    a_missing_interface(runner.cluster).await
}

pub async fn a_path_that_loses_its_fdb_entry(mut cluster: Cluster) -> anyhow::Result<()> {
    edit_network(&cluster, |network| network.fabric.as_mut().unwrap().fdb.clear());
    check(&mut cluster)
}

pub async fn an_fdb_entry_with_an_old_address(mut cluster: Cluster) -> anyhow::Result<()> {
    let before = cluster.hosts[1].kernel.state();
    machines::renumber(&mut cluster, 0).await.unwrap();
    sleep(Duration::from_secs(10)).await;

    cluster.hosts[1].kernel.edit(|kernel| kernel.clone_from(&before));
    check_second(&mut cluster).unwrap();
    check_second(&mut cluster)
}

/// The records, the packets and the plan each show this fault.
pub async fn missing_fdb_entries(mut cluster: Cluster) -> anyhow::Result<()> {
    edit_network(&cluster, |network| network.fabric.as_mut().unwrap().fdb.clear());
    let error = kernels::check_entries(&cluster).unwrap_err();
    assert!(format!("{error:#}").contains("the FDB has"), "{error:#}");
    let error = packets::check_all_reachable(&cluster).unwrap_err();
    assert!(error.to_string().contains("no member receives it"), "{error:#}");
    check_quiet(&mut cluster)
}

/// Lets a quiet region settle, while host 1 applies an operation that leaves its kernel as it is.
async fn settle_with_needless_change(mut runner: Runner) -> anyhow::Result<()> {
    let network = member(&mut runner.cluster, 1).entry.network.to_string();
    let (kernel, op) =
        (runner.cluster.hosts[1].kernel.clone(), Op::Fabric { network, change: FabricChange::VxlanPort });
    tokio::spawn(async move {
        sleep(Duration::from_secs(1)).await;
        kernel.apply(&op).await.unwrap();
    });
    runner.run(&Operation::Settle).await
}

pub async fn a_needless_change_after_a_repair(cluster: Cluster) -> anyhow::Result<()> {
    let mut runner = Runner::new(cluster);
    let fault = Operation::ChangeKernel(1, KernelFault::RemoveFdbEntries);
    runner.run_all([fault, Operation::Wait(Duration::from_secs(65)), Operation::Settle]).await.unwrap();
    settle_with_needless_change(runner).await
}

pub async fn a_needless_change_during_a_suspicion(mut cluster: Cluster) -> anyhow::Result<()> {
    let suspicion = (cluster.hosts[1].label(), member(&mut cluster, 1).entry.network);
    lock(&cluster.model.observations).last_suspicion.insert(suspicion, Instant::now());
    settle_with_needless_change(Runner::new(cluster)).await
}

pub async fn the_namespace_of_a_former_network(mut cluster: Cluster) -> anyhow::Result<()> {
    let left = ObservedNetwork { fabric: Some(ObservedFabric::default()), ..ObservedNetwork::default() };
    cluster.hosts[1].kernel.edit(|kernel| _ = kernel.networks.insert(NetworkId::random().to_string(), left));
    check(&mut cluster)
}

pub async fn the_interface_of_a_former_member(mut cluster: Cluster) -> anyhow::Result<()> {
    let mut container = ObservedContainer::default();
    edit_container(&cluster, |existing| container.clone_from(existing));
    container.interface.as_mut().unwrap().peers.clear();
    let member = ObservedMember { binding: None, container: Some(container) };
    let left = ObservedNetwork { fabric: None, members: [("00000000000000aa".to_owned(), member)].into() };
    cluster.hosts[1].kernel.edit(|kernel| _ = kernel.networks.insert(NetworkId::random().to_string(), left));
    check(&mut cluster)
}

pub async fn a_stable_address_that_leads_to_another_app(mut cluster: Cluster) -> anyhow::Result<()> {
    use_tables(&mut cluster).await;
    edit_container(&cluster, |container| {
        let Some(Installed::Known(balancer)) = &mut container.balancer else { panic!("no balancer") };
        let first = balancer.destinations.values().next().unwrap().clone();
        Arc::make_mut(balancer).destinations.values_mut().for_each(|to| to.clone_from(&first));
    });
    check(&mut cluster)
}

pub async fn a_missing_filter(mut cluster: Cluster) -> anyhow::Result<()> {
    use_tables(&mut cluster).await;
    edit_container(&cluster, |container| container.filter = None);
    check(&mut cluster)
}

/// With all three files deleted, the agent cannot know that it had rules.
pub async fn a_member_that_is_open_after_a_loss_of_rules(mut cluster: Cluster) -> anyhow::Result<()> {
    use_tables(&mut cluster).await;
    (0..super::HOSTS).for_each(|host| cluster.crash(host));
    tables::lose_rules(&mut cluster, 1, RulesLoss::Delete(3)).unwrap();
    edit_container(&cluster, |container| container.filter = None);
    cluster.start(1).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    check_all(&mut cluster)
}

pub async fn a_peer_on_a_revoked_host(mut cluster: Cluster) -> anyhow::Result<()> {
    let before = cluster.hosts[1].kernel.state();
    cluster.revoke(0, super::REMOTE).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    cluster.hosts[1].kernel.edit(|kernel| kernel.clone_from(&before));
    check_all(&mut cluster).unwrap();
    check_all(&mut cluster)
}

pub async fn a_namespace_without_an_entry(mut cluster: Cluster) -> anyhow::Result<()> {
    let op = Op::Binding {
        network: member(&mut cluster, 1).entry.network.to_string(),
        member: "00000000000000aa".to_owned(),
        change: BindingChange::Namespace { alias: String::new() },
    };
    cluster.hosts[1].kernel.apply(&op).await.unwrap();
    check(&mut cluster)
}

/// Applies a change to the only container of host 1, and then restores the kernel.
async fn change_briefly(cluster: &mut Cluster, change: ContainerChange) {
    let entry = member(cluster, 1).entry.clone();
    let network = entry.network.to_string();
    let member = entry.member.to_string();
    let interface = projection::owned_objects([&entry]).networks[&network][&member].interface.clone();

    let kernel = &cluster.hosts[1].kernel;
    let before = kernel.state();
    kernel.apply(&Op::Container { network, member, interface, change }).await.unwrap();
    kernel.edit(|kernel| kernel.clone_from(&before));
}

pub async fn routes_that_go_before_the_interface(mut cluster: Cluster) -> anyhow::Result<()> {
    let mut routes = Default::default();
    edit_container(&cluster, |container| routes = container.unreachable.clone());
    change_briefly(&mut cluster, ContainerChange::RemoveUnreachableRoutes(routes)).await;
    check(&mut cluster)
}

pub async fn a_peer_that_is_gone_for_a_moment(mut cluster: Cluster) -> anyhow::Result<()> {
    let key = PublicKey(member(&mut cluster, 0).entry.public_key.0);
    change_briefly(&mut cluster, ContainerChange::RemovePeers([key].into())).await;
    check(&mut cluster)
}

pub async fn a_failure_without_a_retry(mut cluster: Cluster) -> anyhow::Result<()> {
    edit_network(&cluster, |network| network.fabric.as_mut().unwrap().fdb.clear());
    cluster.hosts[1].kernel_log.lock().failed_at = Some(Instant::now());
    sleep(Duration::from_secs(2)).await;
    check(&mut cluster)
}
