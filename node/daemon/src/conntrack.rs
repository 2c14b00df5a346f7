//! The host's table of tracked connections, which all containers share through their bridge.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use netplumb::netlink::default_address;
use netplumb::netns;
use netplumb::nft::underlay::{self, UnderlayPorts};
use node_agent::{FindingSlot, interval};
use node_state::config::Config;
use node_state::finding::Finding;
use node_state::host::model::Journal;
use tokio::task::spawn_blocking;

/// A reload of the host's firewall may remove the table.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);
/// A network with a smaller share of the table is not blamed.
const SHARE_MIN: f64 = 0.1;

/// Applies `underlay.notrack`. The table outlives the agent, as the containers' traffic does.
pub(super) async fn apply_notrack(config: Arc<Config>, findings: FindingSlot) {
    if !config.underlay.notrack {
        return remove_notrack(&config, &findings).await;
    }

    let ports = UnderlayPorts {
        address: config.underlay.address,
        vxlan: config.underlay.vxlan_port,
        gossip: config.gossip.listen.port(),
    };
    let mut tick = interval(REPAIR_INTERVAL);
    loop {
        tick.tick().await;
        let Ok(result) = spawn_blocking(move || underlay::untrack(ports, &gossip::DIGEST_HEADER)).await
        else {
            return;
        };
        findings.set(result.err().map(|error| {
            let what =
                format!("`underlay.notrack` has no effect, because the kernel refuses its rules: {error}");
            let fix =
                "load the module nft_ct, and stop any program that owns the nftables table warren-notrack";
            Finding::warning("notrack-failed", &config.host, what, fix)
        }));
    }
}

/// Removes the table of an agent that had the setting.
async fn remove_notrack(config: &Config, findings: &FindingSlot) {
    while let Ok(Err(error)) = spawn_blocking(underlay::track_again).await {
        let what = format!("`underlay.notrack` is off, but the kernel refuses to remove its rules: {error}");
        let fix = "stop any program that owns the nftables table warren-notrack";
        findings.set([Finding::warning("notrack-failed", &config.host, what, fix)]);
        tokio::time::sleep(REPAIR_INTERVAL).await;
    }
    findings.clear();
}

/// Reports a table that is nearly full. Blocks.
pub(super) fn finding(config: &Config, journal: &Journal) -> Option<Finding> {
    let (count, limit) = netns::tracked_connections()?;
    if count < limit - limit / 10 {
        return None;
    }

    let mut what = format!("this host has {count} tracked connections, and drops new ones at {limit}");
    if let Some(culprit) = netns::batch(|| describe_busiest_network(journal)).ok().flatten() {
        what += &format!("; {culprit}");
    }

    let mut fix = "Stop what opens them, or raise net.netfilter.nf_conntrack_max".to_owned();
    if !config.underlay.notrack {
        fix += ". With `underlay.notrack = true`, private traffic does not need this table";
    }
    Some(Finding::warning("host-conntrack-full", &config.host, what, fix))
}

fn describe_busiest_network(journal: &Journal) -> Option<String> {
    let shares =
        underlay::flow_shares().inspect_err(|error| tracing::debug!(%error, "cannot list flows")).ok()?;

    let mut by_network = BTreeMap::<_, f64>::new();
    for entry in journal.durable().filter(|entry| !entry.is_awaiting_runtime()) {
        if let Ok(Some(IpAddr::V4(address))) = entry.netns.enter(|| default_address(false)) {
            *by_network.entry(entry.network()).or_default() += shares.get(&address).unwrap_or(&0.0);
        }
    }

    let (network, share) = by_network.into_iter().max_by(|(_, one), (_, other)| one.total_cmp(other))?;
    (share >= SHARE_MIN)
        .then(|| format!("the containers of {network} have {:.0} % of them", 100.0 * share.min(1.0)))
}
