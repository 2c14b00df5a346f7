//! Removes what the agent has created on this host.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use netplumb::plan::Prune;
use netplumb::state::{Desired, OwnedObjects};
use netplumb::{Kernel as _, NetlinkKernel, Reconciler};
use node_agent::store::{self, DirStore, Store as _, gone, sync_name};
use node_api::client::block_on;
use node_daemon::log::LogArgs;
use node_daemon::{engine, group};
use node_features::certificates::{CA_KEY, NEXT_CA_KEY};
use node_features::forwards::status::{end_all, remove_sockets};
use node_features::region::restored;
use node_state::config::{Config, DEFAULT_STATE_DIR, Tls};
use node_state::error::Error;
use node_state::host::model::{ItemId, Journal};
use node_state::host::projection;

use super::progress::Progress;

/// How much of the journal a reset removes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ResetScope {
    /// Networks, rules, forwards and guests stay for the next agent.
    Members,
    Everything,
}

/// Removes everything the agent created on this host.
///
/// # Errors
/// The agent is running, or something cannot be removed.
pub fn reset_host(config: &Config, scope: ResetScope, log: &LogArgs) -> Result<(), Error> {
    std::fs::create_dir_all(&config.run_dir)
        .map_err(|e| Error::failed(format!("cannot create {}: {e}", config.run_dir.display())))?;
    let _held =
        store::lock_directory(&config.run_dir, "run_dir").map_err(|e| unusable(&config.run_dir, &e))?;
    let store = DirStore::open(&config.state_dir).map_err(|e| unusable(&config.state_dir, &e))?;
    Ok(block_on(reset(config, &store, scope, log))??)
}

fn unusable(dir: &Path, error: &io::Error) -> Error {
    let dir = dir.display();
    match error.kind() {
        io::ErrorKind::AddrInUse => Error::conflict(format!("an agent is running in {dir}"))
            .hint("stop the agent first: `systemctl stop warren`, or SIGTERM"),
        io::ErrorKind::PermissionDenied => {
            Error::permission_denied(format!("cannot change {dir}: {error}")).hint("run this as root")
        }
        _ => Error::failed(format!("cannot change {dir}: {error}")),
    }
}

async fn reset(config: &Config, store: &DirStore, scope: ResetScope, log: &LogArgs) -> anyhow::Result<()> {
    super::orchestrators::remove_entries(config)?;
    let stored = store.load()?;
    end_all(&config.run_dir).await?;
    for forward in stored.host.forwards.values() {
        remove_sockets(forward);
    }

    let engine = Arc::new(engine::find(config, log)?);
    let kernel = NetlinkKernel::new(&config.run_dir, config.backend, engine.clone())?;
    let mut reconciler = Reconciler::new(kernel.clone());
    let report = reconciler
        .reconcile(&Desired::default(), &projection::owned_objects(&stored.entries), Prune::All)
        .await;
    let journal = Journal::restore(stored.entries.clone(), Default::default(), tokio::time::Instant::now());
    let failed = projection::DisplayNames::new(journal.members).errors(&report);
    anyhow::ensure!(failed.is_empty(), "cannot remove everything, try again: {}", failed.join("; "));
    netplumb::nft::underlay::track_again()
        .map_err(|error| anyhow::anyhow!("cannot remove the nftables table warren-notrack: {error}"))?;
    for file in stored.entries.iter().filter_map(|entry| entry.resolv_conf.as_ref()) {
        node_agent::dns::remove_name_server(file, config.dns.listen);
    }
    node_features::guests::remove_namespaces(&config.run_dir)?;
    kernel.remove_orphans(&OwnedObjects::default()).await?;
    for id in stored.items().keys() {
        if scope == ResetScope::Everything || matches!(id, ItemId::Member(_)) {
            store.remove(id).await.context("cannot remove the journal")?;
        }
    }
    drop((reconciler, kernel));
    if let Some(engine) = Arc::into_inner(engine) {
        engine.shut_down()?;
    }
    gone(std::fs::remove_dir_all(node_runtimes::cni::deferred::directory(&config.socket())))?;
    gone(std::fs::remove_dir_all(node_runtimes::missed_attaches::directory(&config.socket())))?;
    node_features::catalog::remove_files(&config.run_dir)?;
    clear(&config.run_dir)?;
    for file in config.cdi.iter().chain(&config.docker.plugin) {
        gone(std::fs::remove_file(file).and_then(|()| sync_name(file)))?;
    }
    tracing::info!(members = stored.entries.len(), "removed everything the agent created");
    Ok(())
}

/// Removes the agent's and the engine's files from the run directory, and then the directory itself if it is empty.
fn clear(run_dir: &Path) -> io::Result<()> {
    for file in ["warren.sock", "engine.sock", "engine.lock", "lock", "failures", group::GRANTED] {
        gone(std::fs::remove_file(run_dir.join(file)))?;
    }
    gone(std::fs::remove_dir(run_dir.join("netns")))?;
    match std::fs::remove_dir(run_dir) {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::ResourceBusy) =>
        {
            Ok(())
        }
        result => gone(result),
    }
}

/// Removes certificates, keys and the agent's state. Keeps a custom state directory, which may contain unrelated files.
pub fn remove_state(config: &Config, progress: &Progress) -> Result<(), Error> {
    let dir = &config.state_dir;
    let next_key = super::host_key::next_path(&Tls::in_state_dir(dir));
    let Tls { ca, cert, key, .. } = Tls::in_state_dir(dir);
    for file in [ca, dir.join(CA_KEY), dir.join(NEXT_CA_KEY), cert, key, next_key] {
        gone(std::fs::remove_file(&file))
            .and_then(|()| sync_name(&file))
            .map_err(|e| Error::failed(format!("cannot remove {}: {e}", file.display())))?;
    }
    restored::forget(dir)
        .map_err(|error| Error::failed(format!("cannot change {}: {error}", dir.display())))?;
    if dir == Path::new(DEFAULT_STATE_DIR) {
        match gone(std::fs::remove_dir_all(dir)).and_then(|()| sync_name(dir)) {
            Ok(()) => {}
            Err(_) if std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none()) => {
                progress.note(&format!("{} is empty now, and stays because it is a mount", dir.display()));
            }
            Err(error) => return Err(Error::failed(format!("cannot remove {}: {error}", dir.display()))),
        }
    }
    Ok(())
}
