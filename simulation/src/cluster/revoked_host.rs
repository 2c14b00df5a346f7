//! Revoked hosts. The model treats them as destroyed, but their agents keep running and try to rejoin.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use gossip::id::HostId;
use gossip::testing;
use node::agent::AgentState;
use tokio::time::Instant;

use super::{Cluster, EndReason, HostState, running_agent};

impl Cluster {
    /// Revokes a host with the region's CA, and publishes the revocation through the agent on host `by`.
    pub async fn revoke(&mut self, by: usize, host: usize) -> anyhow::Result<()> {
        running_agent(&mut self.hosts, host)?.calls.abort_all();
        self.settings.lose_disk(host);
        let revoked = self.hosts[host].agent.take();
        self.model.agent_ended(host);
        self.hosts[host].agent_ended(HostState::Destroyed(Instant::now()));
        (self.hosts[host].revoked_agent, self.hosts[host].revoked_at) = (revoked, Some(Instant::now()));
        self.model.end_all(host, EndReason::MachineDestroyed);
        self.conditions.disturb();
        self.publish_revocation(by, &self.hosts[host].id.clone()).await
    }

    /// Revokes a host again if the command had not reported success, and the revocation was then lost.
    pub async fn repeat_failed_revocations(&mut self) -> anyhow::Result<()> {
        for host in 0..self.hosts.len() {
            let Some(revoked) = &self.hosts[host].revoked_agent else { continue };
            if self.hosts[host].is_revocation_confirmed.load(Ordering::Relaxed) {
                continue;
            }
            let (id, key) = (self.hosts[host].id.clone(), revoked.identity.key().verifying_key());
            let mut agents = self.hosts.iter().filter_map(|host| host.agent.as_ref());
            let is_lost = !agents.any(|agent| agent.identity.trust.current().revoked().contains_key(&key));
            let has_key =
                |state: &AgentState| state.view.hosts.get(&id).is_some_and(|of| of.certificate().is_some());
            let by = self.agents().find(|(.., state)| is_lost && has_key(state)).map(|(by, ..)| by);
            if let Some(by) = by {
                self.hosts[host].revoked_at = Some(Instant::now());
                self.publish_revocation(by, &id).await?;
            }
        }
        Ok(())
    }

    /// Whether the agent on host `observer` has the revocation of a host.
    pub fn knows_revocation(&self, observer: usize, host: usize) -> bool {
        let agents = self.hosts[observer].agent.as_ref().zip(self.hosts[host].revoked_agent.as_ref());
        agents.is_some_and(|(own, other)| {
            own.identity.trust.current().revoked().contains_key(&other.identity.key().verifying_key())
        })
    }

    /// Gives an agent the revocation of the host with this name.
    pub(crate) async fn publish_revocation(&mut self, by: usize, id: &HostId) -> anyhow::Result<()> {
        let now_ns = (self.hosts[by].clock.wall())();
        let revoked = self.hosts.iter().find(|host| host.id == *id);
        let is_confirmed = revoked.map(|host| host.is_revocation_confirmed.clone()).unwrap_or_default();
        let revoking = running_agent(&mut self.hosts, by)?;
        let view = revoking.agent.handle.state.borrow().view.clone();
        let key = view.hosts.get(id).and_then(|host| host.records.seal.as_ref()?.key());
        let (trust, key) = (revoking.identity.trust.clone(), key.context("the host is unknown")?);
        let now = Duration::from_nanos(now_ns).as_secs().cast_signed();
        let authority = testing::authority(&self.region);
        let statements = node::certificates::statements::revoke(&trust.current(), &authority, id, key, now)?;
        self.trace.add(format_args!("{id} is revoked"));
        // This notifies the agent's gossip task, which may run on another thread.
        self.shards.of(by).within(async { trust.merge(&statements) }).await.context("invalid statement")?;
        let region = revoking.agent.region.clone();
        let confirming = async move {
            is_confirmed.store(region.confirm_revocation(key).await.is_confirmed(), Ordering::Relaxed)
        };
        revoking.calls.spawn_on(confirming, &self.shards.of(by).runtime);
        Ok(())
    }
}
