//! Keeps the saved names in a file in memory, of which the engine has a descriptor. So a change costs one write, and the
//! engine reads nothing until it has to stand in.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;

use netplumb::engine::{EngineClient, EngineError};
use parking_lot::Mutex;
use resolver::SpareSockets;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::pipe;
use tokio::runtime;
use tokio::task::JoinSet;

use super::fd_names;
use super::saver::NameStore;
use super::stand_in::{HEARTBEAT_INTERVAL, read_whole};

const FILE_NAME: &str = "warren-names";

pub(super) struct EngineNameStore {
    engine: Arc<EngineClient>,
    /// The runtime that answers the queries.
    runtime: runtime::Handle,
    /// The ports of `dns.upstreams`.
    upstream_ports: Vec<u16>,
    log: Mutex<Option<OpenLog>>,
}

struct OpenLog {
    file: File,
    _heartbeats: JoinSet<()>,
}

impl EngineNameStore {
    pub(super) fn new(
        engine: Arc<EngineClient>,
        runtime: runtime::Handle,
        upstream_ports: Vec<u16>,
    ) -> EngineNameStore {
        EngineNameStore { engine, runtime, upstream_ports, log: Mutex::default() }
    }

    fn store(&self, name: &str, descriptors: Vec<OwnedFd>) -> io::Result<()> {
        match self.engine.store_fds(name, descriptors) {
            // The engine's successor gets them.
            Ok(()) | Err(EngineError::Unreachable(_)) => Ok(()),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

impl NameStore for EngineNameStore {
    fn read(&self) -> io::Result<Option<Vec<u8>>> {
        let descriptors = self.engine.stored_fds(&fd_names::saved_names())?.unwrap_or_default();
        descriptors.first().map(read_whole).transpose()
    }

    fn replace(&self, bytes: &[u8]) -> io::Result<()> {
        let mut log = self.log.lock();
        if log.is_none() {
            self.store(&fd_names::host_spare(), SpareSockets::open_on_host(&self.upstream_ports)?)?;
        }

        let mut file = create_file()?;
        file.write_all(bytes)?;
        let read_only = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;

        let _entered = self.runtime.enter();
        let (sender, receiver) = pipe::pipe()?;
        let mut heartbeats = JoinSet::new();
        heartbeats.spawn(send_heartbeats(sender));

        self.store(&fd_names::saved_names(), vec![read_only.into(), receiver.into_nonblocking_fd()?])?;
        *log = Some(OpenLog { file, _heartbeats: heartbeats });
        Ok(())
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        self.log.lock().as_mut().ok_or(io::ErrorKind::NotFound)?.file.write_all(bytes)
    }

    fn clear(&self) {
        for name in [fd_names::saved_names(), fd_names::host_spare()] {
            if self.engine.has_fds(&name) {
                self.engine.remove_fds(&name);
            }
        }
        *self.log.lock() = None;
    }
}

/// `vm.memfd_noexec` may demand a flag that kernels before 6.3 refuse.
fn create_file() -> io::Result<File> {
    let file = match memfd_create(FILE_NAME, MemfdFlags::CLOEXEC | MemfdFlags::NOEXEC_SEAL) {
        Err(Errno::INVAL) => memfd_create(FILE_NAME, MemfdFlags::CLOEXEC)?,
        result => result?,
    };
    Ok(file.into())
}

/// An engine of 0.9.0 reads none, and the pipe then stays full.
async fn send_heartbeats(mut pipe: pipe::Sender) {
    while pipe.write_all(&[0]).await.is_ok() {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}
