//! Steps that a command has decided on, and that a second run could not infer. Each is an empty file in the state directory.

use std::fs;
use std::path::{Path, PathBuf};

use gossip::id::HostId;
use node_agent::store::{create_directory, gone, sync_name, write_whole};
use node_features::certificates::REUSED_CA_KEY;
use node_state::error::Error;

/// A step that stays due if its command fails or is interrupted.
pub struct PendingStep(PathBuf);

impl PendingStep {
    /// `warren up` has to create the network `private` in its new region.
    pub fn first_network(state_dir: &Path) -> PendingStep {
        PendingStep(state_dir.join("pending-first-network"))
    }

    /// `warren hosts add --replace` has to make the successor of this host an issuer.
    pub fn new_issuer(state_dir: &Path, host: &HostId) -> PendingStep {
        PendingStep(state_dir.join(format!("pending-issuer-{host}")))
    }

    /// The operator has to decide whether this host belongs to the earlier region of its CA's key.
    pub fn way_back(state_dir: &Path) -> PendingStep {
        PendingStep(state_dir.join(REUSED_CA_KEY))
    }

    /// `warren up --restore` has to write the rest of the backup's files.
    pub fn restore(state_dir: &Path) -> PendingStep {
        PendingStep(state_dir.join("pending-restore"))
    }

    pub fn is_due(&self) -> bool {
        self.0.exists()
    }

    pub fn begin(&self) -> Result<(), Error> {
        create_directory(&self.0.with_file_name(""))
            .and_then(|()| write_whole(&self.0, b"", 0o600, true))
            .map_err(|error| Error::failed(format!("cannot write {}: {error}", self.0.display())))
    }

    pub fn end(&self) -> Result<(), Error> {
        gone(fs::remove_file(&self.0).and_then(|()| sync_name(&self.0)))
            .map_err(|error| Error::failed(format!("cannot remove {}: {error}", self.0.display())))
    }
}
