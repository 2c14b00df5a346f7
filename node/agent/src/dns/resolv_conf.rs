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
use std::sync::{Arc, mpsc};
use std::time::Duration;

use netplumb::limits;
use rustix::fs::{Mode, OFlags, inotify};
use rustix::io::Errno;
use tokio::sync::watch;
use tokio::time::Instant;

use super::faults::{DnsFaults, SetupStep};
use super::name_servers::{self, ServerOrder};

/// The size limit for a resolv.conf, well above the size of any real one.
const FILE_BYTES_MAX: u64 = 8 * 1024;
/// Maximum number of updates per file in one [`PERIOD`], in case a container writes its file in a loop. Further updates
/// wait for the next period.
const UPDATES_MAX: u32 = 20;
const PERIOD: Duration = Duration::from_secs(1);
/// The pause between reads from inotify, so that events are handled in batches.
const PAUSE: Duration = Duration::from_millis(2);
/// How long the event loop waits for an update. The wait is bounded because a container can block access to its file.
const UPDATE_TIMEOUT: Duration = Duration::from_millis(100);
/// The files from which Podman copies name servers.
const HOST_FILES: [&str; 3] =
    ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf", "/run/NetworkManager/no-stub-resolv.conf"];

/// The resolv.conf files of all containers. Dropping this value leaves the files unchanged for the next agent.
pub(super) struct ResolvConfs {
    ours: Ipv4Addr,
    faults: DnsFaults,
    /// Started when the first file is added.
    watcher: Option<FileWatcher>,
    /// The files by namespace cookie, each with the watch descriptor of its directory.
    files: BTreeMap<u64, (i32, ContainerFile)>,
}

/// One inotify instance serves all files, because Linux allows only 128 instances per user by default.
struct FileWatcher {
    inotify: Arc<OwnedFd>,
    changes: mpsc::Sender<FileChange>,
}

/// Work for the thread that updates the files. The thread signals completion by dropping the sender.
enum FileChange {
    Wanted(i32, ContainerFile, mpsc::Sender<()>),
    Written(BTreeSet<i32>, mpsc::Sender<()>),
}

#[derive(Clone)]
struct ContainerFile {
    path: PathBuf,
    ours: IpAddr,
    order: ServerOrder,
    /// The container's other name servers. Empty if they are the host's.
    upstreams: watch::Sender<Vec<SocketAddr>>,
    /// The domains that the container appends to a private name before it tries the name itself.
    search_domains: watch::Sender<Vec<String>>,
    /// The cookie of the container's namespace.
    cookie: u64,
}

/// What a container's resolv.conf says, now and after later changes.
pub(super) struct ResolverSettings {
    /// The container's custom name servers, if any.
    pub(super) upstreams: watch::Receiver<Vec<SocketAddr>>,
    pub(super) search_domains: watch::Receiver<Vec<String>>,
}

impl ResolverSettings {
    pub(super) fn has_changed(&self) -> bool {
        self.upstreams.borrow().has_changed() || self.search_domains.borrow().has_changed()
    }

    /// Whether the settings have changed since the last call.
    pub(super) fn take_change(&mut self) -> bool {
        let has_new_upstreams = self.upstreams.borrow_and_update().has_changed();
        self.search_domains.borrow_and_update().has_changed() || has_new_upstreams
    }
}

impl ResolvConfs {
    pub(super) fn new(ours: Ipv4Addr, faults: DnsFaults) -> ResolvConfs {
        ResolvConfs { ours, faults, watcher: None, files: BTreeMap::new() }
    }

    /// Starts maintaining a file, which need not exist yet.
    pub(super) fn add(
        &mut self,
        cookie: u64,
        path: &Path,
        order: ServerOrder,
    ) -> io::Result<ResolverSettings> {
        let watcher = self.watcher.take().map_or_else(|| FileWatcher::start(self.faults.clone()), Ok)?;
        let watcher = self.watcher.insert(watcher);
        let directory = path.parent().unwrap_or(path);
        let descriptor = inotify::add_watch(&watcher.inotify, directory, inotify::WatchFlags::CLOSE_WRITE)
            .map_err(|error| {
                limits::naming("fs.inotify.max_user_watches", Errno::NOSPC.raw_os_error(), error.into())
            })?;
        // Drop any existing entry for this file: a restarted container reuses the file, and its previous member may not
        // have been released yet.
        self.files.retain(|_, (other, _)| *other != descriptor);
        let file = ContainerFile { cookie, ..ContainerFile::new(path, self.ours, order) };
        watcher.apply(descriptor, file.clone());
        let settings = ResolverSettings {
            upstreams: file.upstreams.subscribe(),
            search_domains: file.search_domains.subscribe(),
        };
        self.files.insert(cookie, (descriptor, file));
        Ok(settings)
    }

    pub(super) fn set_order(&mut self, cookie: u64, order: ServerOrder) {
        if let (Some(watcher), Some((descriptor, file))) = (&self.watcher, self.files.get_mut(&cookie))
            && file.order != order
        {
            file.order = order;
            watcher.apply(*descriptor, file.clone());
        }
    }

    /// Removes our name server from the files of containers that are no longer served.
    pub(super) fn remove(&mut self, cookie: u64) {
        let Some(watcher) = &self.watcher else { return };
        if let Some((descriptor, file)) = self.files.remove(&cookie) {
            // Ignore errors: if the directory is gone, the kernel has already removed the watch.
            let _ = inotify::remove_watch(&watcher.inotify, descriptor);
            watcher.apply(descriptor, ContainerFile { order: ServerOrder::OthersOnly, ..file });
        }
    }
}

impl FileWatcher {
    fn start(faults: DnsFaults) -> io::Result<FileWatcher> {
        let (changes, received) = mpsc::channel();
        let inotify = inotify::init(inotify::CreateFlags::CLOEXEC).map_err(|error| {
            limits::naming("fs.inotify.max_user_instances", Errno::MFILE.raw_os_error(), error.into())
        })?;
        let inotify = Arc::new(inotify);
        let watcher = FileWatcher { inotify: Arc::clone(&inotify), changes: changes.clone() };
        spawn_urgent(move || update_files(&received, &faults))?;
        spawn_urgent(move || report_writes(&inotify, &changes))?;
        Ok(watcher)
    }

    /// Requests an update and waits for it, because Podman uses the file as soon as an attach or detach returns.
    fn apply(&self, descriptor: i32, file: ContainerFile) {
        let (done, finished) = mpsc::channel();
        let _ = self.changes.send(FileChange::Wanted(descriptor, file, done));
        let _ = finished.recv_timeout(UPDATE_TIMEOUT);
    }
}

/// Spawns a high-priority thread, because a file must be updated before the container's first process reads it.
fn spawn_urgent(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let urgent = || {
        let _ = rustix::process::setpriority_process(None, -20);
        work();
    };
    std::thread::Builder::new()
        .name("resolv-conf".to_owned())
        .spawn(urgent)
        .map(drop)
        .map_err(limits::of_threads)
}

fn report_writes(inotify: &OwnedFd, changes: &mpsc::Sender<FileChange>) {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut events = inotify::Reader::new(inotify, &mut buffer);
    let mut written = BTreeSet::new();
    loop {
        match events.next() {
            Ok(event) => _ = written.insert(event.wd()),
            Err(Errno::INTR) => continue,
            Err(error) => unreachable!("the buffer has room for any inotify event: {error}"),
        }
        if events.is_buffer_empty() {
            let (done, finished) = mpsc::channel();
            let _ = changes.send(FileChange::Written(std::mem::take(&mut written), done));
            let _ = finished.recv();
            #[expect(clippy::disallowed_methods, reason = "this thread does not run in the simulation")]
            std::thread::sleep(PAUSE);
        }
    }
}

fn update_files(changes: &mpsc::Receiver<FileChange>, faults: &DnsFaults) {
    let mut files: BTreeMap<i32, ContainerFile> = BTreeMap::new();
    let (mut due, mut updates, mut period_start) = (BTreeSet::new(), BTreeMap::new(), Instant::now());
    loop {
        match changes.recv_timeout(PERIOD) {
            Ok(FileChange::Wanted(descriptor, file, _done)) => {
                faults.note(file.cookie, SetupStep::WriteFile, &file.update());
                match file.order {
                    ServerOrder::OthersOnly => files.remove(&descriptor),
                    _ => files.insert(descriptor, file),
                };
            }
            // The descriptor -1 means that events were lost.
            Ok(FileChange::Written(written, _done)) if written.contains(&-1) => {
                due.extend(files.keys().copied())
            }
            Ok(FileChange::Written(written, _done)) => due.extend(written),
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        }
        if period_start.elapsed() >= PERIOD {
            (updates, period_start) = (BTreeMap::new(), Instant::now());
            for (descriptor, file) in &files {
                if faults.has(file.cookie, SetupStep::WriteFile) {
                    due.insert(*descriptor);
                }
            }
        }
        let has_budget = |descriptor: &i32| {
            *updates.entry(*descriptor).and_modify(|n| *n += 1).or_insert(1_u32) <= UPDATES_MAX
        };
        for descriptor in due.extract_if(.., has_budget) {
            if let Some(file) = files.get(&descriptor) {
                faults.note(file.cookie, SetupStep::WriteFile, &file.update());
            }
        }
    }
}

impl ContainerFile {
    fn new(path: &Path, ours: Ipv4Addr, order: ServerOrder) -> ContainerFile {
        ContainerFile {
            path: path.to_owned(),
            ours: ours.into(),
            order,
            upstreams: watch::Sender::default(),
            search_domains: watch::Sender::default(),
            cookie: 0,
        }
    }

    /// A file that does not exist yet, or any more, needs no update.
    fn update(&self) -> io::Result<()> {
        match self.try_update() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn try_update(&self) -> io::Result<()> {
        let host = host_servers();
        let mut bytes = Vec::new();
        if self.open(OFlags::RDONLY)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)? as u64 == FILE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let text = one_char_per_byte(&bytes);
        // Podman has not written the file's contents yet.
        if text.is_empty() {
            return Ok(());
        }
        self.search_domains.send_replace(name_servers::early_search_domains(&text));
        let mut others = name_servers::parse(&text);
        others.retain(|server| *server != self.ours);
        // Leave the file alone if the container runs its own name server, which may forward queries to ours.
        let is_local = |server: &IpAddr| server.is_loopback() || server.is_unspecified();
        if others.iter().any(is_local)
            && self.order == ServerOrder::OursFirst
            && !text.contains(name_servers::DISABLED)
        {
            return Ok(());
        }
        if others.is_empty() {
            others = name_servers::fallbacks(&host);
        }
        let mark = name_servers::inherited_mark(&others);
        let is_inherited = text.contains(&mark)
            || (others.first() == name_servers::fallbacks(&host).first()
                && others.iter().all(|server| host.contains(server)));
        let upstreams = others.iter().filter(|server| !is_inherited && !is_local(server)).take(3);
        self.upstreams.send_replace(upstreams.map(|server| SocketAddr::new(*server, 53)).collect());
        let wanted = name_servers::rewrite(&text, self.ours, &others, self.order)
            + if is_inherited { &mark } else { "" };
        if wanted.trim_end() == text.trim_end() {
            return Ok(());
        }
        // Overwrite the file in place, because it is already mounted in the container. Pad the text instead of
        // truncating the file, so that the update takes a single write.
        let mut wanted: Vec<u8> = wanted.chars().map(|c| c as u8).collect();
        wanted.resize(wanted.len().max(bytes.len()), b'\n');
        self.open(OFlags::WRONLY)?.write_all_at(&wanted, 0)
    }

    /// Opens the file. Fails instead of blocking if the container holds a file lease on it (fcntl(2)).
    fn open(&self, access: OFlags) -> io::Result<File> {
        let flags = access | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(rustix::fs::open(&self.path, flags, Mode::empty())?.into())
    }
}

/// Removes our name server from a container's resolv.conf, and keeps the others. Logs errors.
pub fn remove_name_server(resolv_conf: &Path, ours: Ipv4Addr) {
    if let Err(error) = ContainerFile::new(resolv_conf, ours, ServerOrder::OthersOnly).update() {
        tracing::warn!(
            "cannot update the name servers in {}: {error}; restart the container",
            resolv_conf.display()
        );
    }
}

/// The host's name servers that a container can list after ours.
pub fn fallbacks() -> Vec<IpAddr> {
    name_servers::fallbacks(&host_servers())
}

fn host_servers() -> Vec<IpAddr> {
    name_servers::parse(
        &HOST_FILES.map(|file| one_char_per_byte(&fs::read(file).unwrap_or_default())).join("\n"),
    )
}

/// A resolv.conf has no encoding. This form keeps comments as they are.
fn one_char_per_byte(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_in_any_encoding_are_kept() {
        let (file, ours) = (tempfile::NamedTempFile::new().unwrap(), Ipv4Addr::new(127, 240, 0, 53));
        // Latin-1, then UTF-8 whose second byte is a space in Latin-1.
        let comments = b"# g\xe9n\xe9r\xe9\n# voil\xc3\xa0\n";
        fs::write(file.path(), [&comments[..], b"nameserver 192.0.2.1\n"].concat()).unwrap();
        ContainerFile::new(file.path(), ours, ServerOrder::OursFirst).try_update().unwrap();
        let servers = b"nameserver 127.240.0.53\nnameserver 192.0.2.1\n";
        assert_eq!(fs::read(file.path()).unwrap(), [&servers[..], comments].concat());
    }
}
