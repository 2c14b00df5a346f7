//! Keeps our name server first in the resolv.conf of Podman's containers. Podman writes that file after the attach, and
//! again at each `podman network connect` and `disconnect`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::fs::{Mode, OFlags, inotify};
use rustix::io::Errno;
use tokio::sync::watch;

use super::name_servers::{self, ServerOrder};

/// Longer than any real resolv.conf.
const FILE_BYTES_MAX: u64 = 8 * 1024;
/// Limits the work that a container can cause by writing its file in a loop.
const PAUSE: Duration = Duration::from_millis(2);
/// The files from which Podman copies name servers.
const HOST_FILES: [&str; 3] =
    ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf", "/run/NetworkManager/no-stub-resolv.conf"];

/// The files of all containers. Dropping it leaves them as they are, for the next agent.
pub(super) struct ResolvConfs {
    ours: Ipv4Addr,
    /// Started with the first file.
    watcher: Option<Arc<FileWatcher>>,
}

/// One inotify instance serves all files, because a user may have only 128.
struct FileWatcher {
    inotify: OwnedFd,
    /// By the cookie of the container's namespace, with the watch descriptor of the file's directory.
    files: Mutex<BTreeMap<u64, (i32, ContainerFile)>>,
}

struct ContainerFile {
    path: PathBuf,
    ours: IpAddr,
    order: ServerOrder,
    /// The container's other name servers. Empty if they are the host's.
    upstreams: watch::Sender<Vec<SocketAddr>>,
    /// Whether the last update failed. Only the first failure in a row is logged.
    is_failing: bool,
}

impl ResolvConfs {
    pub(super) fn new(ours: Ipv4Addr) -> ResolvConfs {
        ResolvConfs { ours, watcher: None }
    }

    /// Starts to maintain a file, which need not exist yet. Returns the name servers that only this container has.
    pub(super) fn add(
        &mut self,
        cookie: u64,
        path: &Path,
        order: ServerOrder,
    ) -> io::Result<watch::Receiver<Vec<SocketAddr>>> {
        let watcher = self.watcher.take().map_or_else(FileWatcher::start, Ok)?;
        let watcher = self.watcher.insert(watcher);
        let (mut files, directory) = (watcher.files(), path.parent().unwrap_or(path));
        let descriptor = inotify::add_watch(&watcher.inotify, directory, inotify::WatchFlags::CLOSE_WRITE)?;
        // A restarted container has the same file, and its previous member may not be released yet.
        files.retain(|_, (other, _)| *other != descriptor);
        let mut file = ContainerFile::new(path, self.ours, order);
        file.update();
        let upstreams = file.upstreams.subscribe();
        files.insert(cookie, (descriptor, file));
        Ok(upstreams)
    }

    pub(super) fn set_order(&self, cookie: u64, order: ServerOrder) {
        let Some(watcher) = &self.watcher else { return };
        if let Some((_, file)) = watcher.files().get_mut(&cookie).filter(|(_, file)| file.order != order) {
            file.order = order;
            file.update();
        }
    }

    /// Removes our name server from the files of all other containers.
    pub(super) fn retain(&self, is_served: impl Fn(&u64) -> bool) {
        let Some(watcher) = &self.watcher else { return };
        for (_, (descriptor, file)) in watcher.files().extract_if(.., |cookie, _| !is_served(cookie)) {
            // The kernel has removed the watch if the directory is gone.
            let _ = inotify::remove_watch(&watcher.inotify, descriptor);
            remove_name_server(&file.path, self.ours);
        }
    }
}

impl FileWatcher {
    fn start() -> io::Result<Arc<FileWatcher>> {
        let inotify = inotify::init(inotify::CreateFlags::CLOEXEC)?;
        let watcher = Arc::new(FileWatcher { inotify, files: Mutex::default() });
        let shared = Arc::clone(&watcher);
        std::thread::Builder::new().name("resolv-conf".to_owned()).spawn(move || shared.run())?;
        Ok(watcher)
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<u64, (i32, ContainerFile)>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        // This thread has to update a file before the container's first process reads it.
        let _ = rustix::process::setpriority_process(None, -20);
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut written = BTreeSet::new();
        loop {
            match events.next() {
                Ok(event) => _ = written.insert(event.wd()),
                Err(Errno::INTR) => continue,
                Err(error) => unreachable!("the buffer has room for any inotify event: {error}"),
            }
            if events.is_buffer_empty() {
                // The descriptor -1 means that events were lost.
                let is_written = |descriptor| written.contains(&descriptor) || written.contains(&-1);
                for (_, file) in self.files().values_mut().filter(|(descriptor, _)| is_written(*descriptor)) {
                    file.update();
                }
                written.clear();
                std::thread::sleep(PAUSE);
            }
        }
    }
}

impl ContainerFile {
    fn new(path: &Path, ours: Ipv4Addr, order: ServerOrder) -> ContainerFile {
        let upstreams = watch::Sender::default();
        ContainerFile { path: path.to_owned(), ours: ours.into(), order, upstreams, is_failing: false }
    }

    fn update(&mut self) {
        let error = self.try_update().err().filter(|error| error.kind() != io::ErrorKind::NotFound);
        if let Some(error) = error.as_ref().filter(|_| !self.is_failing) {
            let path = self.path.display();
            tracing::warn!("cannot update the name servers in {path}: {error}; restart the container");
        }
        self.is_failing = error.is_some();
    }

    fn try_update(&self) -> io::Result<()> {
        let text = io::read_to_string(self.open(OFlags::RDONLY)?.take(FILE_BYTES_MAX))?;
        if text.len() as u64 == FILE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        // Podman has yet to fill it.
        if text.is_empty() {
            return Ok(());
        }
        let (mut others, host) = (name_servers::parse(&text), host_servers());
        others.retain(|server| *server != self.ours);
        // The container runs a name server of its own, which may ask ours.
        if others.iter().any(IpAddr::is_loopback) {
            return Ok(());
        }
        if others.is_empty() {
            others = name_servers::fallbacks(&host);
        }
        let has_own = others.first() != name_servers::fallbacks(&host).first()
            || others.iter().any(|server| !host.contains(server));
        let upstreams = others.iter().take(if has_own { 3 } else { 0 });
        self.upstreams.send_replace(upstreams.map(|server| SocketAddr::new(*server, 53)).collect());
        let wanted = name_servers::rewrite(&text, self.ours, &others, self.order);
        if wanted == text {
            return Ok(());
        }
        // In place, because the file is mounted already. It is never empty meanwhile.
        let file = self.open(OFlags::WRONLY)?;
        file.write_all_at(wanted.as_bytes(), 0)?;
        file.set_len(wanted.len() as u64)
    }

    /// Does not wait if the container holds a lease on the file.
    fn open(&self, access: OFlags) -> io::Result<File> {
        let flags = access | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(rustix::fs::open(&self.path, flags, Mode::empty())?.into())
    }
}

/// Leaves a container with its other name servers. Logs errors.
pub fn remove_name_server(resolv_conf: &Path, ours: Ipv4Addr) {
    ContainerFile::new(resolv_conf, ours, ServerOrder::OthersOnly).update();
}

/// The host's name servers that a container can list after ours.
pub fn fallbacks() -> Vec<IpAddr> {
    name_servers::fallbacks(&host_servers())
}

fn host_servers() -> Vec<IpAddr> {
    name_servers::parse(&HOST_FILES.map(|file| fs::read_to_string(file).unwrap_or_default()).join("\n"))
}
