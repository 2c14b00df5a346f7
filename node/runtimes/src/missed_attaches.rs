//! Notes that the OCI hook and Podman's plugin leave when the agent is unavailable. Podman does not store why the restart
//! of a container has failed.

use std::fs;
use std::path::{Path, PathBuf};

use node_api::client::http::segment;
use node_state::error::{Error, ErrorKind};

/// The directory of the notes for the agent at `socket`.
pub fn directory(socket: &Path) -> PathBuf {
    socket.with_file_name("missed-attaches")
}

/// The empty file that says that a container's last attach has failed for want of an agent.
pub(crate) struct MissedAttach(PathBuf);

impl MissedAttach {
    pub(crate) fn new(socket: &Path, container_id: &str) -> MissedAttach {
        MissedAttach(directory(socket).join(format!("container-{}", segment(container_id))))
    }

    /// Writes or removes the note. A caller without root can do neither, and the agent does not watch its Podman.
    pub(crate) fn update<T>(&self, attached: &Result<T, Error>) {
        let kind = attached.as_ref().err().map(|error| error.kind);
        if matches!(kind, Some(ErrorKind::NoAgent | ErrorKind::Unavailable | ErrorKind::Timeout)) {
            _ = self.0.parent().map(fs::create_dir);
            _ = fs::write(&self.0, "");
        } else {
            _ = fs::remove_file(&self.0);
        }
    }

    pub(crate) fn exists(&self) -> bool {
        self.0.exists()
    }
}
