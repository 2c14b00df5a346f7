//! The directory in which containerd keeps a pod's resolv.conf.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::processes;

const SANDBOXES: &str = "io.containerd.grpc.v1.cri/sandboxes";

/// The directory of the sandbox `id`, if the process `pid` is containerd. That keeps a database open in its root directory.
pub fn directory(pid: u32, id: &str) -> Option<PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let mut open = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
    let database = open.find(|path| path.ends_with("io.containerd.metadata.v1.bolt/meta.db"))?;
    Some(database.ancestors().nth(2)?.join(SANDBOXES).join(id))
}

/// The resolv.conf of the pod that has the network namespace with this inode.
pub fn resolv_conf(netns_inode: u64) -> Option<PathBuf> {
    let mut processes = fs::read_dir("/proc").ok()?.flatten();
    let id = processes.find_map(|process| sandbox_id(&process.path(), netns_inode))?;

    for containerd in processes::named("containerd") {
        let file = directory(containerd.pid.unsigned_abs(), &id).map(|dir| dir.join("resolv.conf"));
        if file.as_deref().is_some_and(Path::exists) {
            return file;
        }
    }
    None
}

/// The sandbox whose resolv.conf a process has mounted, if the process is in this network namespace.
fn sandbox_id(process: &Path, netns_inode: u64) -> Option<String> {
    if fs::metadata(process.join("ns/net")).ok()?.ino() != netns_inode {
        return None;
    }
    let mounts = fs::read_to_string(process.join("mountinfo")).ok()?;
    let (before, _) = mounts.split_once("/resolv.conf /etc/resolv.conf ")?;
    let (parent, id) = before.rsplit_once('/')?;
    let is_id = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_id && parent.ends_with(SANDBOXES)).then(|| id.to_owned())
}
