//! Drops privileges. The engine needs none, because the agent opens its descriptors.

use std::fs;
use std::io;
use std::path::Path;

use rustix::fs::{Gid, Uid};
use rustix::io::Errno;
use rustix::process::{DumpableBehavior, Resource, getrlimit, set_dumpable_behavior, setrlimit};
use rustix::thread::{
    CapabilitySet, CapabilitySets, clear_ambient_capability_set, remove_capability_from_bounding_set,
    set_capabilities, set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid,
};

/// The engine's user and group id is this number plus its process id. The id must be unique, because any process of the
/// same user could kill or stop the engine, or exhaust its resource limits. systemd reserves no ids from here to
/// 2,147,352,575 (<https://systemd.io/UIDS-GIDS/>), and process ids are below 2^22.
const FIRST_ID: u32 = 1_879_048_192;
/// The first id to use in user namespaces that map only 16-bit ids, as in rootless containers. There are 14 free ids
/// between the range of systemd's services and `nobody`.
const FIRST_ID_16: u32 = 65_520;

/// Drops all capabilities and groups, switches to an unprivileged user, and gives up access to the file system. Also
/// prevents other processes from reading this process's memory, which contains private keys. Must be called before
/// other threads start. Creates and removes the directory `empty`, which becomes the root directory.
///
/// # Errors
/// The kernel refuses one of the calls. Without root, the process keeps its user and root directory.
pub fn drop_all(empty: &Path) -> io::Result<()> {
    raise_fd_limit()?;
    // In a static binary, random numbers come from /dev/urandom. The first one opens that file for good.
    let _: u8 = rand::random();
    if rustix::process::geteuid().is_root() {
        enter_nowhere(empty)?;
    }
    become_unprivileged(None)
}

/// Like [`drop_all`], but keeps the file system, and joins `group`.
///
/// # Errors
/// The kernel refuses one of the calls.
pub fn become_unprivileged(group: Option<u32>) -> io::Result<()> {
    set_no_new_privs(true)?;
    for capability in CapabilitySet::all() {
        match remove_capability_from_bounding_set(capability) {
            // The kernel does not support this capability, or the process is not root and has none.
            Err(Errno::INVAL | Errno::PERM) | Ok(()) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if rustix::process::geteuid().is_root() {
        take_own_user(std::process::id(), group.map(Gid::from_raw).as_slice())?;
    }
    clear_ambient_capability_set()?;
    let none = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Raises the open file limit to the maximum. Each member needs several descriptors.
///
/// # Errors
/// Never fails on Linux.
pub fn raise_fd_limit() -> io::Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    Ok(setrlimit(Resource::Nofile, limit)?)
}

fn enter_nowhere(empty: &Path) -> io::Result<()> {
    match fs::create_dir(empty) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    rustix::process::chdir(empty)?;
    fs::remove_dir(empty)?;
    Ok(rustix::process::chroot(".")?)
}

/// Switches to a dedicated user and group id. Keeps the current user if the user namespace maps neither id range; once
/// its capabilities are dropped, the process has no privileges in that namespace.
fn take_own_user(process: u32, groups: &[Gid]) -> io::Result<()> {
    let mut changed = Ok(());
    for id in [FIRST_ID + process, FIRST_ID_16 + process % 14] {
        let (user, group) = (Uid::from_raw(id), Gid::from_raw(id));
        changed = set_thread_groups(groups)
            .and_then(|()| set_thread_res_gid(group, group, group))
            .and_then(|()| set_thread_res_uid(user, user, user));
        if changed.is_ok() {
            break;
        }
    }
    match changed {
        Err(Errno::INVAL | Errno::PERM) | Ok(()) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
