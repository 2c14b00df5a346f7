//! This host in its region: joining, draining and leaving it, and removing other hosts.

pub mod address;
mod confirm_revocation;
pub mod displacement;
mod door;
mod findings;
mod join;
mod joining_hosts;
mod memory;
mod removal;
mod removal_sync;
pub mod restored;
mod revocation;
mod rollback;
mod saved_hosts;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gossip::id::HostId;
use gossip::trust::key::VerifyingKey;
use gossip::{Identity, Wire};
use netplumb::kernel::Kernel;
use node_agent::store::Store;
use node_agent::{Handle, Registry, TICK, interval, lost_at_restart};
use node_state::config::Config;
use node_state::error::Error;
use node_state::host::model::{ItemFile, ItemId};
use node_state::host::{EventKind, HostState};
use node_state::text::count;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

pub use confirm_revocation::RevocationSpread;
pub use findings::{is_revocation, not_ready, seeds_unreachable};
pub(crate) use join::{Joiner, start_delay};
pub use joining_hosts::answer_joining_hosts;
pub(crate) use revocation::{expel, was_revocation_interrupted};

use crate::access;
use crate::certificates::HostNames;

/// How often to repeat the warning that no other host is responding.
const ISOLATION_WARNING: Duration = Duration::from_secs(60);
/// How long a published removal may take to appear in this host's own view.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// This host's place in its region. Clones share their state.
#[derive(Clone)]
pub struct Presence {
    handle: Handle,
    identity: Arc<Identity>,
    /// Whether this host leaves the region when this agent stops.
    is_leaving: Arc<AtomicBool>,
    /// Held while the other hosts' records are read and written, so that older ones never replace newer ones.
    saving_hosts: Arc<Mutex<()>>,
}

impl Presence {
    /// Joins the region in the background.
    pub(crate) fn start<K: Kernel, S: Store + Clone, W: Wire + Clone>(
        handle: &Handle,
        registry: &mut Registry,
        config: &Config,
        joiner: Joiner<K, S, W>,
    ) -> Presence {
        let config = config.clone();
        registry.findings.add(move |state, _| findings::all(state, &config, Instant::now()));
        let counters = joiner.transport.counters();
        registry
            .findings
            .add(move |state, _| Vec::from_iter(findings::refused_as_duplicate(state, &counters)));
        let gossip::Config { identity, timings, .. } = joiner.config.clone();
        let presence = Presence {
            handle: handle.clone(),
            identity: identity.clone(),
            is_leaving: Arc::default(),
            saving_hosts: Arc::default(),
        };
        registry.spawn(saved_hosts::keep_saved(
            handle.clone(),
            presence.saving_hosts.clone(),
            joiner.store.clone(),
            timings,
        ));
        registry.answer(&presence, async |own: Presence, _, request| {
            Some(confirm_revocation::confirm(&own.handle, &own.identity, &request).await)
        });
        registry.spawn(presence.clone().expire_removals());
        registry.spawn(memory::keep(handle.clone(), identity.clone()));
        removal_sync::start(handle, registry);
        access::start(handle, registry);
        if !joiner.seeds.is_empty() {
            registry.spawn(warn_if_isolated(handle.clone(), joiner.seeds.join(", "), timings.stabilization));
        }
        if identity.revocation().is_none() {
            let (handle, joined) = (handle.clone(), registry.joined.clone());
            registry.spawn(async move {
                let revocation = tokio::select! {
                    revocation = revocation::wait_until_revoked(&handle, &identity) => revocation?,
                    Some(()) = joiner.run(&handle, joined) => return None,
                };
                let leaving = handle.clone();
                let leave = move |local: &mut HostState| {
                    leaving.replace_gossip(None);
                    expel(local, &revocation);
                };
                handle.change(leave).await.ok()
            });
        }
        presence
    }

    /// Starts or stops draining this host: it accepts no new members, and its members leave DNS but keep their
    /// connections. The change is published, on disk and in DNS when this returns.
    pub async fn set_draining(&self, draining: bool) -> Result<(), Error> {
        self.handle.change(move |local| set_draining(local, draining)).await?;
        self.handle.wait_for_disk(ItemId::Draining).await.map_err(lost_at_restart)
    }

    /// Waits until the revocation of a key is in force on all live hosts, or for a few seconds.
    pub async fn confirm_revocation(&self, key: VerifyingKey) -> RevocationSpread {
        confirm_revocation::ask(&self.handle, &self.identity, key).await
    }

    /// Removes a dead host from the region. The removal is on disk when this returns. With `force`, a host counts as
    /// dead even if this one may be cut off.
    pub async fn remove_host(&self, host: HostId, force: bool) -> Result<(), Error> {
        let identity = self.identity.clone();
        self.handle.change(move |local| removal::remove_host(local, &identity, &host, force)).await??;
        self.handle.wait_for_disk(ItemId::Host(ItemFile::INVITATIONS)).await.map_err(lost_at_restart)?;
        self.handle.wait_for_disk(ItemId::Host(ItemFile::REMOVALS)).await.map_err(lost_at_restart)?;
        self.handle.wait_for_disk(ItemId::Host(ItemFile::REMOVED_HOSTS)).await.map_err(lost_at_restart)
    }

    /// Saves what follows from the removal of a host, which the timers would do only later: its members are gone, and its
    /// name is free.
    pub async fn save_removal(&self, host: &HostId, store: &impl Store) -> Result<(), Error> {
        let mut states = self.handle.state.clone();
        let is_gone =
            states.wait_for(|state| state.gossiped.remaining_hosts().all(|(other, _)| other != host));
        if timeout(REMOVAL_TIMEOUT, is_gone).await.is_err() {
            return Err(Error::conflict(format!("host {host} is still in the region"))
                .hint("it may have returned; see `warren hosts`"));
        }
        let (identity, _turn) = (self.identity.clone(), self.saving_hosts.lock().await);
        let release = move |local: &mut HostState| {
            HostNames { local, identity: &identity }.release_names();
            saved_hosts::worth_saving(local)
        };
        let view = self.handle.change(release).await?;
        self.handle.wait_for_disk(ItemId::Host(ItemFile::INVITATIONS)).await.map_err(lost_at_restart)?;
        store.set_known_hosts(&self.handle.host, view).await.map_err(|error| {
            Error::failed(format!("host {host} is removed, but that is not completely saved: {error}"))
                .hint("free up space in state_dir, and run this again")
        })
    }

    /// Waits for the journal, and saves the other hosts' records, which a busy host would do up to an hour later.
    pub async fn save_all(&self, store: &impl Store) -> Result<(), Error> {
        self.handle.wait_for_disk(ItemId::Host(ItemFile::RULES)).await?;

        let _turn = self.saving_hosts.lock().await;
        let Some(view) =
            self.handle.change(|local| local.is_joined().then(|| saved_hosts::worth_saving(local))).await?
        else {
            return Ok(());
        };
        let saved = store.set_known_hosts(&self.handle.host, view).await;
        saved.map_err(|error| Error::failed(error.to_string()).hint("free up space in state_dir"))
    }

    /// Publishes this host's own removal, which takes effect once the agent has stopped. A later start undoes the
    /// removal, because it uses a higher generation.
    pub async fn leave(&self) -> Result<(), Error> {
        let is_leaving = self.is_leaving.clone();
        let leave = move |local: &mut HostState| {
            let Some(generation) = local.own_host().map(|own| own.generation) else { return };
            tracing::info!("leaving the region when this agent stops");
            is_leaving.store(true, Ordering::Relaxed);
            let own = local.here.host.node_id();
            local.removed_hosts_mut().insert(own, generation);
        };
        self.handle.change(leave).await
    }

    /// Announces the agent's restart, or the host's departure, and saves the other hosts' records.
    pub async fn stop(&self, local: &HostState, store: &impl Store) {
        let Some(gossip) = self.handle.replace_gossip(None) else { return };
        let restart_window_s = local.settings.timings.restart_window_max.as_secs() as u32;
        gossip.leave((!self.is_leaving.load(Ordering::Relaxed)).then_some(restart_window_s)).await;
        let _turn = self.saving_hosts.lock().await;
        if let Err(error) = store.set_known_hosts(&local.here.host, saved_hosts::worth_saving(local)).await {
            tracing::warn!("failed to save the hosts' records: {error}");
        }
    }

    async fn expire_removals(self) -> Result<(), Error> {
        let mut tick = interval(TICK);
        loop {
            tick.tick().await;
            let is_leaving = self.is_leaving.clone();
            self.handle
                .change(move |local| removal::expire_removed_hosts(local, is_leaving.load(Ordering::Relaxed)))
                .await?;
        }
    }
}

/// Starts or stops draining.
fn set_draining(local: &mut HostState, draining: bool) {
    if draining == local.journal.host.draining {
        return;
    }
    local.set_draining(draining);
    let members = local.journal.live().count();
    let here = count(members, "member");
    let what = if draining {
        format!("drain started: no new members; {here} removed from DNS")
    } else {
        format!("drain ended: this host accepts new members; {here} back in DNS")
    };
    local.events.add(EventKind::Draining, what);
}

/// Warns once a minute for as long as no other host is responding, from `hold` after the join.
async fn warn_if_isolated(handle: Handle, seeds: String, hold: Duration) -> Option<()> {
    let mut states = handle.state.clone();
    states.wait_for(|state| state.not_joined.is_none()).await.ok()?;
    sleep(hold).await;
    loop {
        states
            .wait_for(|state| state.gossiped.hosts_up().all(|(host, _)| *host == handle.host))
            .await
            .ok()?;
        tracing::warn!(
            "no other host is responding, will retry the seeds ({seeds}); containers on this host keep running"
        );
        sleep(ISOLATION_WARNING).await;
    }
}
