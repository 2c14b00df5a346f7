//! Keeps new networks away from the addresses of the cluster's Services. No route shows those, and a network's subnet would
//! hide them from its pods.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use ipnet::Ipv4Net;
use node_agent::AgentState;
use node_api::ApiState;
use node_features::networks::subnets::is_assigned_from;
use node_state::config::Config;
use node_state::finding::Finding;
use node_state::host::allocation::Ledger;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::sleep;

use super::kubeconfig;
use crate::orchestrators::http::or_empty;

/// A node may not read the cluster's range, so it takes the surroundings of each address. The API server chooses addresses at
/// random, so a sample finds them all.
const SAMPLE_PATH: &str = "/api/v1/services?limit=200";
const RANGE_PREFIX: u8 = 16;
const INTERVAL: Duration = Duration::from_secs(3600);
const RETRY: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
struct ClusterServices {
    #[serde(deserialize_with = "or_empty")]
    items: Vec<ClusterService>,
}

#[derive(Deserialize)]
struct ClusterService {
    spec: ClusterServiceSpec,
}

#[derive(Deserialize)]
struct ClusterServiceSpec {
    /// `None` for a headless Service.
    #[serde(default, rename = "clusterIPs")]
    addresses: Vec<String>,
}

pub(super) async fn follow(api: &ApiState) {
    let config = api.config.clone();
    let Some(file) = api.config.kubernetes.kubeconfig.as_ref() else { return };
    if config.kubernetes.networks.is_empty() {
        return;
    }
    let (ranges_tx, ranges_rx) = watch::channel(BTreeSet::new());
    api.agent
        .findings
        .add(move |_: &AgentState, ledger| hidden_services(&config, ledger, &ranges_rx.borrow()));

    loop {
        let ranges = match read_ranges(file).await {
            Ok(ranges) => ranges,
            Err(error) => {
                // The watch of the pods reports an outage. Other credentials than the kubelet's may lack this right.
                tracing::debug!("cannot list the cluster's Services: {error:#}");
                sleep(RETRY).await;
                continue;
            }
        };

        let reserved = ranges.iter().copied().filter(|range| is_assigned_from(*range)).collect();
        ranges_tx.send_replace(ranges);
        if api.agent.handle.change(move |local| local.set_reserved(reserved)).await.is_err() {
            return;
        }
        sleep(INTERVAL).await;
    }
}

async fn read_ranges(file: &Path) -> anyhow::Result<BTreeSet<Ipv4Net>> {
    let services: ClusterServices = kubeconfig::connect(file).await?.get(SAMPLE_PATH).await?;

    let mut ranges = BTreeSet::new();
    for text in services.items.iter().flat_map(|service| &service.spec.addresses) {
        if let Ok(address) = text.parse::<Ipv4Addr>() {
            ranges.insert(Ipv4Net::new_assert(address, RANGE_PREFIX).trunc());
        }
    }
    Ok(ranges)
}

/// The findings for the networks of this node's pods whose subnets overlap one of the ranges.
fn hidden_services(config: &Config, ledger: &Ledger, ranges: &BTreeSet<Ipv4Net>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for grant in &config.kubernetes.networks {
        let name = &grant.network;
        let Some(network) = ledger.networks.get(gossip::id::NetworkId::of_name(&config.region, name)) else {
            continue;
        };
        let subnet = network.subnet;
        let Some(range) = ranges.iter().find(|range| range.contains(&subnet) || subnet.contains(*range))
        else {
            continue;
        };

        let what = format!(
            "the subnet {subnet} of network {name} overlaps {range}, in which the cluster has Services; the network's \
             pods cannot reach a Service whose address is in the subnet"
        );
        let fix = "move the pods to a new network, which avoids that range";
        findings.push(Finding::warning("subnet-hides-services", name, what, fix));
    }
    findings
}
