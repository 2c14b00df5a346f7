//! What the watchers of Docker and Podman have found wrong with containers, for the API.

use std::collections::BTreeMap;
use std::path::PathBuf;

use tokio::sync::watch;

/// The findings of each runtime, by socket.
pub type RuntimeFindings = watch::Sender<BTreeMap<PathBuf, Findings>>;

/// The findings in one runtime, each with a suggested fix.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Findings {
    /// Containers that cannot start, or are not in their network as they should be.
    pub problems: Vec<String>,
    /// Options that have no effect.
    pub warnings: Vec<String>,
}
