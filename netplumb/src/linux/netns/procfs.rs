//! Opens sysctls through a procfs of this process's own.
//!
//! A procfs caches the entries of `sys/net` for each namespace under the same names, and a lookup compares them all. With
//! hundreds of namespaces, that is a large part of an attach. A new instance has an empty cache.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

/// How many files one instance opens: those of a few dozen namespaces. Replacing it waits for an RCU grace period.
const OPENS_PER_MOUNT: u32 = 256;

static PROCFS: Mutex<Procfs> = Mutex::new(Procfs { mount: None, opens_left: 0 });

struct Procfs {
    /// It is attached nowhere. None if it was refused, as in a container whose `/proc` is partly covered.
    mount: Option<Arc<OwnedFd>>,
    opens_left: u32,
}

/// Opens a sysctl of the calling thread's namespace, by its path below `/proc/sys/net`.
pub(super) fn open_sysctl(name: &str, access: OFlags) -> io::Result<File> {
    let mount = PROCFS.lock().next_mount();
    open_in(mount.as_deref(), name, access)
}

fn open_in(mount: Option<&OwnedFd>, name: &str, access: OFlags) -> io::Result<File> {
    let flags = access | OFlags::CLOEXEC;
    let file = match mount {
        Some(mount) => openat(mount, format!("sys/net/{name}"), flags, Mode::empty())?,
        None => rustix::fs::open(format!("/proc/sys/net/{name}"), flags, Mode::empty())?,
    };
    Ok(file.into())
}

impl Procfs {
    /// The instance in which to open one file.
    fn next_mount(&mut self) -> Option<Arc<OwnedFd>> {
        if self.opens_left == 0 {
            *self = Procfs { mount: mount().ok().map(Arc::new), opens_left: OPENS_PER_MOUNT };
        }

        self.opens_left -= 1;
        self.mount.clone()
    }
}

/// The agent's service allows these calls with `@mount`. The engine's would kill its process.
fn mount() -> io::Result<OwnedFd> {
    let context = fsopen("proc", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;

    let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?)
}

#[cfg(test)]
mod tests {
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

    use super::*;

    #[test]
    fn sysctls_can_be_read_before_and_after_a_mount_is_refused() {
        let expected = std::fs::read_to_string("/proc/sys/net/ipv4/ip_default_ttl").unwrap();
        let test = move || {
            let mut procfs = Procfs { mount: None, opens_left: 0 };
            for _ in 0..=OPENS_PER_MOUNT {
                let file = open_in(procfs.next_mount().as_deref(), "ipv4/ip_default_ttl", OFlags::RDONLY);
                assert_eq!(io::read_to_string(file.unwrap()).unwrap(), expected);

                // Each thread has its own capabilities.
                let mut sets = capabilities(None).unwrap();
                sets.effective.remove(CapabilitySet::SYS_ADMIN);
                set_capabilities(None, sets).unwrap();
            }
            assert!(procfs.mount.is_none());
        };
        std::thread::spawn(test).join().unwrap();
    }
}
