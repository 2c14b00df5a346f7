//! The catalog: a read-only subset of Docker's API that lists the containers of the caller's networks on all hosts.
//!
//! | to read about | open |
//! | --- | --- |
//! | what a host tells about its containers | `description`, `local`, `exposed` |
//! | who reads the catalog, and how their host collects the descriptions | `readers`, `fetch`, `sources` |
//! | which containers are listed, and why others are not | `listing`, `findings`, `report` |
//! | how the stacks of two hosts stay apart in one Traefik | `traefik` |
//! | the socket and Docker's protocol | `docker_api` |
//! | which proxies have a file, and the step of a drain that waits for proxies | `proxies` |

pub mod description;
mod docker_api;
mod documents;
pub mod exposed;
mod fetch;
mod filters;
mod findings;
mod listing;
mod local;
mod proxies;
mod readers;
pub mod report;
mod shared;
mod sources;
#[cfg(test)]
mod tests;
pub mod traefik;

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use netplumb::engine::EngineClient;
use node_agent::store::gone;
use node_agent::{Handle, Registry};
use node_state::config::Config;

pub(crate) use self::local::LocalCatalog;
pub use self::local::{LocalContainer, NamespaceOwner};
pub(crate) use self::proxies::wait_for_proxies;
pub(crate) use self::readers::reading_hosts;
pub(crate) use self::shared::Catalog;

/// Starts answering other hosts.
pub(crate) fn start(handle: &Handle, registry: &mut Registry, config: &Config) -> Arc<Catalog> {
    let catalog = Arc::new(Catalog::new(handle, config, registry.findings.slot()));

    let local = catalog.local.clone();
    registry.handle(move |(from, limit), request, responder| {
        let local = local.clone();
        async move { responder.send(&local.describe(&from, &limit, &request)) }
    });
    registry.answer(&catalog, fetch::note_change);
    registry.answer(&catalog, proxies::answer);

    let source = catalog.clone();
    registry.findings.add(move |state, _| findings::all(&source, state));
    catalog
}

/// Opens the socket. Returns the task that serves it and keeps the listing current.
pub fn serve(catalog: Arc<Catalog>, engine: Arc<EngineClient>) -> impl Future<Output = ()> {
    let fetcher = fetch::LabelFetcher::restore(catalog.clone());
    let server = docker_api::serve(catalog.clone(), engine);
    async move {
        tokio::join!(fetcher.run(), server, catalog.local.announce_changes(), proxies::find_files(&catalog));
    }
}

/// Removes the catalog's files. The directory stays if a reader has mounted it: a new one would be invisible to that reader.
pub fn remove_files(run_dir: &Path) -> io::Result<()> {
    let socket = docker_api::socket_path(run_dir);
    gone(fs::remove_file(run_dir.join(fetch::SAVED_FILE)))?;
    docker_api::remove_socket(&socket)?;

    let directory = socket.with_file_name("");
    if directory.is_dir() && !is_mounted(run_dir) {
        fs::remove_dir_all(directory)?;
    }
    Ok(())
}

/// Whether any process has a bind mount of the catalog's directory.
fn is_mounted(run_dir: &Path) -> bool {
    // A mount's root is relative to its file system, so only the end of the path is certain.
    let root = format!("/{}/catalog ", run_dir.file_name().unwrap_or_default().display());
    let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.any(|process| {
        fs::read_to_string(process.path().join("mountinfo")).is_ok_and(|mounts| mounts.contains(&root))
    })
}
