//! Starts the hosts of a region, and tells when they agree.

use std::time::Duration;

use rand::RngExt as _;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::gossip_cluster::{GossipCluster, GossipInstance};

/// Joins each host at a random time during `within`. `members` gives each host's member count; hosts with `None` stay
/// down.
///
/// # Errors
/// A host cannot join.
pub async fn start(
    cluster: &mut GossipCluster,
    members: Vec<Option<usize>>,
    within: Duration,
) -> anyhow::Result<()> {
    let mut joining = JoinSet::new();
    for (host, members) in members.into_iter().enumerate() {
        let Some(members) = members else { continue };
        let (join, pause) = (cluster.join(host, members)?, rand::rng().random_range(Duration::ZERO..within));
        joining.spawn(async move {
            sleep(pause).await;
            (host, join.await)
        });
    }
    while let Some(joined) = joining.join_next().await {
        let (host, instance) = joined?;
        cluster.instances[host] = Some(instance?);
    }
    Ok(())
}

/// Whether every view has the newest version of each host's records and shows that host as up.
pub fn have_equal_views(cluster: &GossipCluster) -> bool {
    let own = |instance: &GossipInstance| {
        let view = instance.view();
        view.hosts.get(&instance.id).map(|host| (instance.id.clone(), host.generation, host.version))
    };
    let Some(newest) = cluster.running().map(|(_, instance)| own(instance)).collect::<Option<Vec<_>>>()
    else {
        return false;
    };
    cluster.running().all(|(_, instance)| {
        let view = instance.view();
        let has = |(id, generation, version): &(_, u64, u64)| {
            view.hosts.get(id).is_some_and(|host| {
                (host.generation, host.version) == (*generation, *version) && host.liveness.is_up()
            })
        };
        view.complete && newest.iter().all(has)
    })
}
