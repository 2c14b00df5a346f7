//! Network namespaces: entering and identifying them, and mounting the agent's own so that they persist.

mod procfs;

use std::cell::Cell;
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use self::procfs::open_sysctl;
use crate::error::Error;
use crate::limits;
use crate::model::state::NetnsRef;

/// `f_type` of a mounted namespace (linux/magic.h).
const NSFS_MAGIC: rustix::fs::FsWord = 0x6e73_6673;
/// The calling thread's network namespace. `/proc/self` would refer to the main thread's namespace instead.
const CURRENT: &str = "/proc/thread-self/ns/net";

/// Sysctls that our namespaces must not inherit from the host, by path below `/proc/sys/net`. A missing file
/// means that the kernel lacks the feature.
const SYSCTLS: [(&str, &str); 11] = [
    // Disable IPv6, or every link would send neighbour discovery and MLD packets across the network.
    ("ipv6/conf/all/disable_ipv6", "1"),
    ("ipv6/conf/default/disable_ipv6", "1"),
    // Must come before the other IPv4 settings, because writing `ip_forward` resets them.
    ("ipv4/ip_forward", "0"),
    ("ipv4/conf/all/accept_redirects", "0"),
    ("ipv4/conf/default/accept_redirects", "0"),
    // A new address is added before the old one is removed, and must survive that removal.
    ("ipv4/conf/all/promote_secondaries", "1"),
    ("ipv4/conf/default/promote_secondaries", "1"),
    // ICMP errors answer tunnel probes. Older kernels have one budget for them, which any container can spend.
    ("ipv4/icmp_ratemask", "0"),
    ("bridge/bridge-nf-call-iptables", "0"),
    ("bridge/bridge-nf-call-ip6tables", "0"),
    ("bridge/bridge-nf-call-arptables", "0"),
];

thread_local! {
    /// Whether this module started this thread.
    static IS_TEMPORARY: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` in `netns`, on a temporary thread. Long-lived threads never change their namespace.
///
/// Errors: EPERM without CAP_SYS_ADMIN, EINVAL if the descriptor is not a namespace.
pub fn enter<T: Send>(netns: BorrowedFd<'_>, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    on_thread(move || {
        move_into_link_name_space(netns, Some(LinkNameSpaceType::Network))?;
        Ok(work())
    })
}

/// Runs `work` in a new namespace that is destroyed afterwards.
pub fn enter_new<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    on_thread(move || {
        leave()?;
        Ok(work())
    })
}

/// The calling thread's namespace.
pub fn current() -> io::Result<OwnedFd> {
    Ok(File::open(CURRENT)?.into())
}

/// The inode of a process's namespace. None if there is no such process.
pub fn inode_of_process(pid: u32) -> Option<u64> {
    rustix::fs::stat(format!("/proc/{pid}/ns/net")).ok().map(|file| file.st_ino)
}

/// SO_NETNS_COOKIE of the calling thread's namespace (Linux 5.14).
pub fn cookie() -> io::Result<u64> {
    cookie_of(socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::DGRAM, None)?.as_fd())
}

/// The cookie of a socket's namespace.
pub fn cookie_of(socket: BorrowedFd<'_>) -> io::Result<u64> {
    let mut cookie = 0_u64;
    let mut length = size_of::<u64>() as libc::socklen_t;
    // SAFETY: the option writes at most `length` bytes to `cookie`, which is that long.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    };
    if result == 0 { Ok(cookie) } else { Err(io::Error::last_os_error()) }
}

/// Runs `work` on a temporary thread. All calls of [`enter`] within `work` share that thread, which is much faster than
/// starting one for each call.
///
/// Errors: the thread cannot be started.
pub fn batch<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    on_thread(|| Ok(work()))
}

/// Like [`batch`] for each of many items, on several threads. Returns the results in the order of the items.
pub(crate) fn in_parallel<I: Sync, T: Send>(items: &[I], work: impl Fn(&I) -> T + Sync) -> Vec<T> {
    const THREADS_MAX: usize = 4;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let share = items.len().div_ceil(cores.min(THREADS_MAX)).max(1);

    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for chunk in items.chunks(share) {
            threads.push(std::thread::Builder::new().name("netns".to_owned()).spawn_scoped(scope, || {
                IS_TEMPORARY.set(true);
                Vec::from_iter(chunk.iter().map(&work))
            }));
        }

        let mut results = Vec::new();
        for (thread, chunk) in threads.into_iter().zip(items.chunks(share)) {
            match thread {
                Ok(thread) => {
                    results.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
                }
                Err(_) => results.extend(chunk.iter().map(&work)),
            }
        }
        results
    })
}

/// Runs `work`, which may change its thread's namespace, without changing the caller's.
fn on_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let return_to =
        |netns: &OwnedFd| move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network));
    // Check first that the thread is permitted to return.
    if IS_TEMPORARY.get()
        && let Ok(origin) = current()
        && return_to(&origin).is_ok()
    {
        let result = work();
        return_to(&origin).expect("cannot return to the previous network namespace");
        return result;
    }
    let work = || {
        IS_TEMPORARY.set(true);
        work()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("netns".to_owned()).spawn_scoped(scope, work);
        thread.map_err(limits::of_threads)?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Moves the calling thread to a new namespace.
fn leave() -> io::Result<()> {
    // SAFETY: NEWNET unshares no memory and no descriptors, so other threads are not affected.
    let left = unsafe { unshare_unsafe(UnshareFlags::NEWNET) };
    left.map_err(|error| limits::naming("user.max_net_namespaces", libc::ENOSPC, error.into()))
}

impl NetnsRef {
    /// Opens the namespace and checks that its path has not been reused for another namespace. The descriptor keeps the
    /// namespace alive, so close it soon.
    ///
    /// Errors: [`Error::NetnsGone`], [`Error::NetnsRecycled`], [`Error::NotNetns`], [`Error::NotPermitted`].
    pub fn open(&self) -> Result<OwnedFd, Error> {
        let netns = self.open_path()?;
        self.verify(netns.as_fd(), || ())?;
        Ok(netns)
    }

    /// Runs `work` in the namespace, like [`enter`], after checking that its path has not been reused.
    ///
    /// Errors: as [`NetnsRef::open`].
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T, Error> {
        let netns = self.open_path()?;
        self.verify(netns.as_fd(), work)
    }

    /// With a reused process id, `/proc/PID/fd/N` can be any file. Opening it could block, as with a FIFO.
    fn open_path(&self) -> Result<OwnedFd, Error> {
        let is_other_file = self.path.starts_with("/proc")
            && rustix::fs::statfs(&self.path).is_ok_and(|system| system.f_type != NSFS_MAGIC);
        if is_other_file {
            return Err(Error::NetnsRecycled(self.path.clone()));
        }
        open(&self.path)
    }

    fn verify<T: Send>(&self, netns: BorrowedFd<'_>, work: impl FnOnce() -> T + Send) -> Result<T, Error> {
        let checked = enter(netns, || Ok((cookie()? == self.cookie).then(work)));
        match checked.and_then(|result: io::Result<Option<T>>| result) {
            Ok(Some(done)) => Ok(done),
            Ok(None) => Err(Error::NetnsRecycled(self.path.clone())),
            // The path now leads to another kind of namespace.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                Err(Error::NetnsRecycled(self.path.clone()))
            }
            Err(error) => Err(entering(&self.path, error)),
        }
    }
}

/// Opens a network namespace.
pub(crate) fn open(path: &Path) -> Result<OwnedFd, Error> {
    match File::open(path) {
        // Unmounting a namespace leaves an empty file.
        Ok(file) if is_namespace(&file) => Ok(file.into()),
        Ok(file) => Err(if file.metadata().is_ok_and(|is| is.len() == 0 && !path.starts_with("/proc")) {
            Error::NetnsGone(path.to_owned())
        } else {
            Error::NotNetns(path.to_owned())
        }),
        Err(error) => match error.raw_os_error() {
            // ESRCH: the process ended while its namespace was being opened.
            Some(libc::ENOENT | libc::ENOTDIR | libc::ESRCH) => Err(Error::NetnsGone(path.to_owned())),
            // The path refers to a socket or a device.
            Some(libc::ENXIO | libc::ENODEV) => Err(Error::NotNetns(path.to_owned())),
            _ => Err(Error::kernel(format!("open {}", path.display()), error)),
        },
    }
}

/// Maps an error of [`enter`] for the namespace at `path`.
pub(crate) fn entering(path: &Path, error: io::Error) -> Error {
    match error.raw_os_error() {
        Some(libc::EINVAL) => Error::NotNetns(path.to_owned()),
        _ => Error::kernel(format!("enter {}", path.display()), error),
    }
}

fn is_namespace(file: impl AsFd) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|stat| stat.f_type == NSFS_MAGIC)
}

/// Whether all [`SYSCTLS`] are set in the calling thread's namespace.
pub(crate) fn has_sysctls() -> bool {
    SYSCTLS.iter().all(|(name, value)| match sysctl_text(name) {
        Ok(found) => found.trim_end() == *value,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    })
}

/// Sets all [`SYSCTLS`] in the calling thread's namespace, to which `/proc/sys/net` refers.
pub(crate) fn set_sysctls() -> io::Result<()> {
    SYSCTLS.iter().try_for_each(|(name, value)| write_sysctl(name, value))
}

/// Writes a sysctl in the calling thread's namespace, if it exists.
pub(crate) fn write_sysctl(name: &str, value: &str) -> io::Result<()> {
    match open_sysctl(name, OFlags::WRONLY).and_then(|mut file| file.write_all(value.as_bytes())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Reads a sysctl in the calling thread's namespace. Empty if it does not exist.
pub(crate) fn read_sysctl(name: &str) -> io::Result<String> {
    match sysctl_text(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        result => result.map(|text| text.trim().to_owned()),
    }
}

/// Whether IPv6 is available in the calling thread's namespace.
pub(crate) fn has_ipv6() -> bool {
    open_sysctl("ipv6/conf/all/disable_ipv6", OFlags::PATH).is_ok()
}

/// Whether IPv6 is available in the calling thread's namespace, and its owner has not disabled it.
pub(crate) fn allows_ipv6() -> bool {
    read_sysctl("ipv6/conf/all/disable_ipv6").is_ok_and(|disabled| disabled == "0")
}

/// The number of conntrack entries in the calling thread's namespace, and their limit.
pub fn tracked_connections() -> Option<(u64, u64)> {
    let read = |name: &str| read_sysctl(&format!("netfilter/nf_conntrack_{name}")).ok()?.parse().ok();
    read("count").zip(read("max").filter(|limit| *limit > 0))
}

fn sysctl_text(name: &str) -> io::Result<String> {
    io::read_to_string(open_sysctl(name, OFlags::RDONLY)?)
}

/// The agent's own namespaces, mounted in one directory.
#[derive(Debug, Clone)]
pub(crate) struct Namespaces {
    /// `<run_dir>/netns/`.
    pub(crate) directory: PathBuf,
}

impl Namespaces {
    /// Uses `<run_dir>/netns/`.
    pub(crate) fn new(run_dir: &Path) -> Namespaces {
        Namespaces { directory: run_dir.join("netns") }
    }

    /// Names of the existing namespaces.
    pub(crate) fn names(&self) -> Result<Vec<String>, Error> {
        let failed = |error: io::Error| Error::kernel("list network namespaces", error);
        match fs::read_dir(&self.directory) {
            Ok(entries) => Ok(entries.flatten().filter_map(|e| e.file_name().into_string().ok()).collect()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(failed(error)),
        }
    }

    /// Opens the namespace `name`, if it exists.
    pub(crate) fn open(&self, name: &str) -> Result<Option<OwnedFd>, Error> {
        match open(&self.path(name)?) {
            Ok(netns) => Ok(Some(netns)),
            Err(Error::NetnsGone(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates the namespace `name`, unless it exists, and runs `prepare` in it.
    pub(crate) fn create<T: Send>(
        &self,
        name: &str,
        prepare: impl FnOnce() -> io::Result<T> + Send,
    ) -> Result<(OwnedFd, T), Error> {
        let failed = |error: io::Error| Error::kernel(format!("create network namespace {name}"), error);
        if let Some(netns) = self.open(name)? {
            let prepared = enter(netns.as_fd(), prepare).and_then(|done| done).map_err(failed)?;
            return Ok((netns, prepared));
        }
        let path = self.path(name)?;
        fs::create_dir_all(&self.directory).map_err(failed)?;
        // Other mount namespaces keep their copies of an earlier mount until its file is deleted.
        self.remove(name)?;
        OpenOptions::new().write(true).create(true).truncate(false).open(&path).map_err(failed)?;
        let made = on_thread(|| {
            leave()?;
            mount_bind(CURRENT, &path)
                .map_err(|error| limits::naming("fs.mount-max", libc::ENOSPC, error.into()))?;
            prepare()
        });
        let prepared = made.map_err(failed)?;
        Ok((open(&path)?, prepared))
    }

    /// Unmounts the namespace `name`. The kernel removes it when nothing uses it any more.
    pub(crate) fn remove(&self, name: &str) -> Result<(), Error> {
        let path = self.path(name)?;
        let failed = |error: io::Error| Error::kernel(format!("remove network namespace {name}"), error);
        // A crash can leave several mounts on top of each other.
        while self.open(name)?.is_some() {
            unmount(&path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).map_err(|e| failed(e.into()))?;
        }
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(error)),
            _ => Ok(()),
        }
    }

    fn path(&self, name: &str) -> Result<PathBuf, Error> {
        let file = Path::new(name).file_name() == Some(OsStr::new(name)) && name.len() < 256;
        if file && !name.contains('\0') {
            Ok(self.directory.join(name))
        } else {
            Err(Error::BadName(name.to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn parallel_work_has_a_result_for_each_item_in_order() {
        for count in 0..10 {
            let items = Vec::from_iter(0..count);
            assert_eq!(in_parallel(&items, |item| *item), items);
        }
    }

    #[test]
    fn a_descriptor_that_has_become_another_file_counts_as_reused() {
        let socket = UnixDatagram::unbound().unwrap();
        let device = File::open("/dev/null").unwrap();
        for descriptor in [socket.as_raw_fd(), device.as_raw_fd()] {
            let stored = NetnsRef { path: format!("/proc/self/fd/{descriptor}").into(), cookie: 1 };
            std::assert_matches!(stored.open(), Err(Error::NetnsRecycled(_)));
        }
    }
}
