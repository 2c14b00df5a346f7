//! The state that the catalog's tasks share.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use gossip::id::HostId;
use node_agent::{FindingSlot, Handle};
use node_state::config::{CatalogSettings, Config};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::listing::Listing;
use super::local::LocalCatalog;
use super::readers::Readers;
use super::traefik::files::ProxyFiles;

/// The catalog of one host.
pub struct Catalog {
    /// This host's own containers.
    pub local: Arc<LocalCatalog>,
    pub(super) handle: Handle,
    pub(super) settings: CatalogSettings,
    pub(super) run_dir: PathBuf,
    pub(super) readers: Readers,
    pub(super) proxy_files: ProxyFiles,
    pub(super) listing: watch::Sender<Arc<Listing>>,
    /// The hosts that have announced a change, and have not been asked since.
    pub(super) changed_hosts: Mutex<BTreeSet<HostId>>,
    /// Tells the fetcher about such a host, or about a new reader.
    pub(super) news: Notify,
    pub(super) socket_findings: FindingSlot,
}

impl Catalog {
    pub(super) fn new(handle: &Handle, config: &Config, socket_findings: FindingSlot) -> Catalog {
        Catalog {
            local: Arc::new(LocalCatalog::new(handle.clone(), config.catalog.clone())),
            handle: handle.clone(),
            settings: config.catalog.clone(),
            run_dir: config.run_dir.clone(),
            readers: Readers::default(),
            proxy_files: ProxyFiles::default(),
            listing: watch::Sender::default(),
            changed_hosts: Mutex::default(),
            news: Notify::new(),
            socket_findings,
        }
    }
}
