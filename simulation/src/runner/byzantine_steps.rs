//! Controls the Byzantine host and checks that its attacks reach their targets.

use std::time::Duration;

use anyhow::ensure;
use gossip::View;

use super::Runner;
use crate::cluster::Host;
use crate::operation::{ByzantineStep, GossipMetric};

/// Timeout for an attack to become visible.
const ATTACK_TIMEOUT: Duration = Duration::from_secs(10);

impl Runner {
    pub(super) async fn direct_attacker(&mut self, step: ByzantineStep) -> anyhow::Result<()> {
        let cluster = &mut self.cluster;
        if let ByzantineStep::Join | ByzantineStep::JoinLimited = step {
            return cluster.join_byzantine_host(step == ByzantineStep::JoinLimited).await;
        }
        let id = cluster.attacker()?.id().clone();
        match step {
            ByzantineStep::Join | ByzantineStep::JoinLimited => {}
            ByzantineStep::Tamper(victim, tampering) => {
                let victim = cluster.hosts[victim].address;
                cluster.attacker()?.wire.start(victim, tampering);
            }
            ByzantineStep::StopTampering => cluster.attacker()?.wire.stop(),
            ByzantineStep::Steal(resource) => cluster.attacker()?.steal(resource).await?,
            ByzantineStep::WithdrawThefts => cluster.attacker()?.withdraw_thefts().await?,
            ByzantineStep::Revoke(by) => cluster.publish_revocation(by, &id).await?,
            ByzantineStep::ExpectExpelled => cluster.attacker()?.is_expelled = true,
            ByzantineStep::ExpectInViews => {
                let version = cluster.attacker()?.version()?;
                let has_records =
                    |view: &View| view.hosts_up().any(|(up, host)| *up == id && host.version >= version);
                self.wait_for(|hosts| hosts.iter().all(|host| sees(host, has_records))).await?;
            }
            ByzantineStep::ExpectNamedAsForger(by) => {
                self.wait_for(|hosts| sees(&hosts[by], |view| view.forgers.contains(&id))).await?;
            }
            ByzantineStep::ExpectCounted(metric) => {
                let metric = match metric {
                    GossipMetric::DroppedMessages => "gossip_messages_dropped_total",
                    GossipMetric::RejectedRecords => "records_rejected_total",
                    GossipMetric::RejectedConnections => "gossip_connections_rejected_total",
                };
                self.wait_for(|hosts| hosts.iter().any(|host| host.counted(metric) > 0)).await?;
            }
        }
        Ok(())
    }

    async fn wait_for(&mut self, has_arrived: impl Fn(&[Host]) -> bool) -> anyhow::Result<()> {
        let began = tokio::time::Instant::now();
        while !has_arrived(&self.cluster.hosts) {
            ensure!(
                began.elapsed() < ATTACK_TIMEOUT,
                "the attack had no visible effect after {ATTACK_TIMEOUT:?}"
            );
            self.wait(super::SETTLE_STEP).await?;
        }
        Ok(())
    }
}

fn sees(host: &Host, check: impl Fn(&View) -> bool) -> bool {
    host.agent_state().is_some_and(|state| check(&state.view))
}
