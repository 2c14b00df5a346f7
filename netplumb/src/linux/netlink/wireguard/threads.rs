//! The switch for an interface's receive threads (threaded NAPI).
//!
//! Since Linux 6.16, and in some updates of older versions, WireGuard starts a kernel thread for each peer. Only the
//! interface's `threaded` file in sysfs turns that off: netlink needs a NAPI id, which WireGuard's peers do not have.
//! The setting stays with the interface when it moves to another namespace.
//!
//! All functions work in the calling thread's network namespace.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags, StatVfsMountFlags, fstatvfs, openat};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_reconfigure, fsconfig_set_flag,
    fsmount, fsopen,
};

/// Whether the kernel starts a thread for each peer of the interface. Without access to sysfs, goes by its version.
pub(super) fn are_on(ifname: &str) -> bool {
    match Sysfs::mount().and_then(|sysfs| io::read_to_string(sysfs.open(ifname, OFlags::RDONLY)?)) {
        Ok(setting) => setting.trim() != "0",
        // A runtime has just moved or renamed the interface.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV | libc::EINVAL)) => {
            false
        }
        Err(_) => are_default(&rustix::system::uname().release().to_string_lossy()),
    }
}

fn are_default(release: &str) -> bool {
    let numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse::<u32>().ok());
    numbers.ge([6, 16])
}

/// Turns the threads off. The interface must have a peer.
pub(super) fn turn_off(ifname: &str) -> io::Result<()> {
    let sysfs = Sysfs::mount()?;
    let write = || sysfs.open(ifname, OFlags::WRONLY)?.write_all(b"0");
    if !fstatvfs(&sysfs.root)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return write();
    }
    // All mounts in a network namespace share one file system, which is read-only if the first mount was, as a
    // container's is. That mount has a read-only flag of its own, so the container cannot write meanwhile.
    sysfs.reconfigure("rw")?;
    let written = write();
    sysfs.reconfigure("ro").and(written)
}

/// A mount of sysfs, which shows the interfaces of the namespace that it was created in. It is attached to no
/// directory, so no other process sees it, and it ends when it is dropped.
struct Sysfs {
    context: OwnedFd,
    root: OwnedFd,
}

impl Sysfs {
    fn mount() -> io::Result<Sysfs> {
        let context = fsopen("sysfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_create(&context)?;
        let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        Ok(Sysfs { context, root })
    }

    fn open(&self, ifname: &str, access: OFlags) -> io::Result<File> {
        let path = format!("class/net/{ifname}/threaded");
        Ok(openat(&self.root, path, access | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    fn reconfigure(&self, flag: &str) -> io::Result<()> {
        fsconfig_set_flag(&self.context, flag)?;
        Ok(fsconfig_reconfigure(&self.context)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_are_the_default_since_linux_6_16() {
        let releases = ["5.19.0", "6.1.0-59-cloud-amd64", "6.9.12", "6.16-rc1", "6.16.3+deb13", "7.0.4"];
        assert_eq!(releases.map(are_default), [false, false, false, true, true, true]);
    }
}
