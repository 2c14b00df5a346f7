//! The files through which the agent and the processes of forwards hear of each other. Such a process may not use the agent's
//! socket. It locks its file while it runs, writes its state there, and ends when the file is removed.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use gossip::id::MemberId;
use node_agent::store::gone;
use node_state::host::model::{Forward, PortAddress};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

/// How long a process may take to notice that its file is gone.
const END_TIMEOUT: Duration = Duration::from_secs(5);
const END_POLL: Duration = Duration::from_millis(20);
const LINE_BYTES_MAX: u64 = 1 << 20;

/// The first line of a file. A process may be older than the agent that reads it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ForwardStatus {
    pub forward: Forward,
    pub is_stored: bool,
    /// None until it is attached.
    pub member: Option<MemberId>,
    /// Why targets cannot be reached, by their text.
    pub down_targets: BTreeMap<String, String>,
    /// What it has lately refused for lack of room.
    pub refused: Option<String>,
}

/// The file of one process.
pub struct StatusFile {
    path: PathBuf,
    file: File,
}

fn directory(run_dir: &Path) -> PathBuf {
    run_dir.join("forwards")
}

impl StatusFile {
    /// Creates and locks the calling process's file.
    pub fn create(run_dir: &Path, id: &str, status: &ForwardStatus) -> io::Result<StatusFile> {
        let directory = directory(run_dir);
        fs::DirBuilder::new().mode(0o700).recursive(true).create(&directory)?;

        // The agent removes a file that has no lock.
        let hidden_path = directory.join(format!(".{id}"));
        let own = StatusFile { path: directory.join(id), file: File::create(&hidden_path)? };
        own.file.lock()?;
        own.write(status)?;
        fs::rename(hidden_path, &own.path)?;
        Ok(own)
    }

    pub fn write(&self, status: &ForwardStatus) -> io::Result<()> {
        let mut line = serde_json::to_vec(status)?;
        line.push(b'\n');
        self.file.write_all_at(&line, 0)
    }

    pub fn is_removed(&self) -> bool {
        self.file.metadata().is_ok_and(|file| file.nlink() == 0)
    }

    /// The files of all processes, by id.
    pub(super) fn all(run_dir: &Path) -> BTreeMap<String, StatusFile> {
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(directory(run_dir)).into_iter().flatten().flatten() {
            let id = entry.file_name().to_string_lossy().into_owned();
            if !id.starts_with('.')
                && let Ok(file) = File::open(entry.path())
            {
                files.insert(id, StatusFile { path: entry.path(), file });
            }
        }
        files
    }

    pub(super) fn is_running(&self) -> bool {
        matches!(self.file.try_lock_shared(), Err(TryLockError::WouldBlock))
    }

    /// None while the process is writing.
    pub(super) fn read(&self) -> Option<ForwardStatus> {
        let mut line = String::new();
        BufReader::new(io::Read::take(File::open(&self.path).ok()?, LINE_BYTES_MAX))
            .read_line(&mut line)
            .ok()?;
        serde_json::from_str(&line).ok()
    }

    pub fn remove(&self) -> io::Result<()> {
        // A newer process may have the same id by now.
        if self.is_removed() { Ok(()) } else { gone(fs::remove_file(&self.path)) }
    }

    /// Ends the process, and waits for that.
    pub(super) async fn end(&self) -> io::Result<()> {
        self.remove()?;

        let deadline = Instant::now() + END_TIMEOUT;
        while self.is_running() {
            if Instant::now() >= deadline {
                return Err(io::Error::other("its process does not end; it may be suspended"));
            }
            sleep(END_POLL).await;
        }
        Ok(())
    }
}

/// Removes a Unix socket at which nobody listens.
pub(crate) fn remove_stale_socket(path: &Path) -> io::Result<()> {
    if !fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket()) {
        return Ok(());
    }

    let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM.nonblocking(), None)?;
    match socket.connect(&socket2::SockAddr::unix(path)?) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => gone(fs::remove_file(path)),
        _ => Ok(()),
    }
}

/// Removes the Unix sockets of a forward that has ended.
pub fn remove_sockets(forward: &Forward) {
    for port in &forward.ports {
        if let PortAddress::Unix(path) = &port.listen {
            // The next run replaces a socket that is left over.
            _ = remove_stale_socket(path);
        }
    }
}

/// Ends all forwards of a host whose agent has stopped.
pub async fn end_all(run_dir: &Path) -> io::Result<()> {
    let files = StatusFile::all(run_dir);
    gone(fs::remove_dir_all(directory(run_dir)))?;
    for (id, file) in files {
        if let Err(error) = file.end().await {
            tracing::warn!("cannot end {id}: {error}");
        }
    }
    Ok(())
}
