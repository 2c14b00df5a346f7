//! Finds out what the host supports, and inspects containers before they are attached.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ipnet::Ipv4Net;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::container;
use super::link::VXLAN;
use super::socket::Rtnl;
use super::wireguard::{Wireguard, kernel_has_wireguard};
use crate::engine::{Framing, open_tun};
use crate::error::Error;
use crate::kernel::{Container, NetnsSource, Problem};
use crate::linux::netns::{self, Namespaces};
use crate::linux::nft;
use crate::model::state::{Mac, NetnsRef, Vtep};

/// Checks the host's requirements in a temporary namespace.
pub(crate) fn problems(namespaces: &Namespaces, wireguard: &Wireguard, nf_tables: bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut fatal = |what: String| problems.push(Problem { message: what, fatal: true });
    if let Err(error) = fs::create_dir_all(&namespaces.directory) {
        fatal(format!(
            "cannot create {} ({error}): set `run_dir` to a writable directory",
            namespaces.directory.display()
        ));
    }
    match netns::enter_new(|| probe_objects(wireguard, nf_tables)) {
        Ok(found) => problems.extend(found),
        Err(error) => fatal(Error::kernel("create a network namespace", error).to_string()),
    }
    problems
}

/// Creates one object of each kind in the calling thread's namespace.
fn probe_objects(wireguard: &Wireguard, nf_tables: bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut report = |fatal: bool, error: Error| problems.push(Problem { message: error.to_string(), fatal });
    if let Err(error) = netns::cookie() {
        report(true, Error::kernel("read SO_NETNS_COOKIE (Linux 5.14)", error));
    }
    if let Err(error) = links() {
        report(true, error);
    }
    if let (Wireguard::Userspace(_), Err(error)) = (wireguard, open_tun("probe-tun", Framing::VnetHeader)) {
        report(true, Error::NoTun(error));
    }
    if !nf_tables {
        report(false, nft::NftError::Unsupported(io::ErrorKind::Unsupported.into()).into());
    }
    problems
}

/// A feature of the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Feature {
    /// Its name, usually that of the kernel module.
    pub name: &'static str,
    /// Why it is not available. None if it is.
    pub missing: Option<String>,
}

/// Tries each feature in a temporary namespace.
pub fn probe_features() -> Vec<Feature> {
    let feature = |name, probe_objects: Result<(), Error>| Feature {
        name,
        missing: probe_objects.err().map(|e| e.to_string()),
    };
    let probe_objects = netns::enter_new(|| {
        let cookie = netns::cookie().map(drop).map_err(|error| Error::kernel("read SO_NETNS_COOKIE", error));
        let tun = open_tun("probe-tun", Framing::VnetHeader).map(drop).map_err(Error::NoTun);
        let unsupported = || nft::NftError::Unsupported(io::ErrorKind::Unsupported.into()).into();
        let guard = if nft::is_supported() { Ok(()) } else { Err(unsupported()) };
        vec![
            feature("namespaces", cookie),
            feature("vxlan", links()),
            feature("nf_tables", guard),
            feature("tun", tun),
        ]
    });
    let mut features = probe_objects.unwrap_or_else(|error| {
        vec![feature("namespaces", Err(Error::kernel("create a network namespace", error)))]
    });
    let wireguard = if kernel_has_wireguard() { Ok(()) } else { Err(Error::NoWireguard) };
    features.push(feature("wireguard", wireguard));
    features
}

fn links() -> Result<(), Error> {
    let here = netns::current().map_err(|error| Error::kernel("open a network namespace", error))?;
    let mut rtnl = Rtnl::open().map_err(|error| Error::kernel("open a netlink socket", error))?;
    rtnl.bridge(1500).map_err(|error| Error::kernel("create a bridge", error))?;
    let veth = rtnl.create_veth("probe", here.as_fd(), Mac([2, 0, 0, 0, 0, 1]), 1500);
    veth.map_err(|error| Error::kernel("create a veth", error))?;
    let local = Vtep { address: Ipv4Net::default().addr().into(), port: 4789 };
    match rtnl.create_vxlan(here.as_fd(), 1, local, 1450) {
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Err(Error::NoVxlan),
        result => result.map_err(|error| Error::kernel("create a VXLAN device", error)),
    }
}

/// Whether a VXLAN device like warren's can receive at this endpoint now. The kernel lets devices share a port only if
/// some of their options are the same, and another program's device may be in any namespace. So this tries it.
///
/// # Errors
/// The device cannot be created, as without root.
pub fn can_use_vxlan_port(local: Vtep) -> io::Result<bool> {
    let mut underlay = Rtnl::open()?;
    netns::enter_new(|| {
        let mut rtnl = Rtnl::open()?;
        // A random VNI, so that two tests can run at once.
        let vni = rand::random_range(1..1 << 24);
        let created = underlay.create_vxlan(netns::current()?.as_fd(), vni, local, 1280);
        let up =
            created.and_then(|()| rtnl.index(VXLAN)).and_then(|index| rtnl.set_link(index, Vec::new(), true));
        // The kernel destroys namespaces later, and the device would hold the port until then.
        rtnl.delete_link(VXLAN)?;
        match up {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(false),
            up => up.map(|()| true),
        }
    })?
}

/// The VXLAN devices in the calling thread's namespace that are up on this port, with their VNIs. None is warren's.
///
/// # Errors
/// The links cannot be listed.
pub fn vxlan_devices(port: u16) -> io::Result<Vec<(String, u32)>> {
    let links = Rtnl::open()?.links()?.into_values();
    let on_port = links.filter(|link| link.up && link.vxlan.is_some_and(|vxlan| vxlan.port == port));
    Ok(on_port.filter_map(|link| Some((link.name, link.vxlan?.vni))).collect())
}

/// Opens the namespace that `source` names, checks that it is the expected one, and inspects it.
pub(crate) fn identify(source: &NetnsSource, host: u64, nf_tables: bool) -> Result<Container, Error> {
    let (path, netns) = match source {
        NetnsSource::Path(path) => (path.clone(), netns::open(path)?),
        NetnsSource::Pid { pid, inode } => of_process(*pid, *inode)?,
    };
    let inode = inode(&netns, &path)?;
    let inspect = || {
        let cookie = netns::cookie()?;
        let own = cookie == host || fs::metadata("/proc/1/ns/net").is_ok_and(|init| init.ino() == inode);
        container::inspect(NetnsRef { path: path.clone(), cookie }, inode, own, nf_tables)
    };
    let seen = netns::enter(netns.as_fd(), inspect).map_err(|error| netns::entering(&path, error))?;
    seen.map_err(|error| Error::kernel(format!("inspect {}", path.display()), error))
}

/// Opens a process's namespace. A pid can be reused at any time, but a pidfd cannot. If the process is still alive
/// after its namespace was opened, the namespace is the right one.
fn of_process(pid: u32, inode_wanted: Option<u64>) -> Result<(PathBuf, OwnedFd), Error> {
    let gone = || Error::ProcessGone(pid);
    let process = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or_else(gone)?;
    let handle = pidfd_open(process, PidfdFlags::empty()).map_err(|error| match error {
        rustix::io::Errno::SRCH => gone(),
        _ => Error::kernel(format!("open process {pid}"), error.into()),
    })?;
    let path = PathBuf::from(format!("/proc/{pid}/ns/net"));
    let netns = match netns::open(&path) {
        Err(Error::NetnsGone(_)) => return Err(gone()),
        result => result?,
    };
    let mut ended = [PollFd::new(&handle, PollFlags::IN)];
    let waited = poll(&mut ended, Some(&rustix::event::Timespec::default()));
    if waited.map_err(|error| Error::kernel(format!("watch process {pid}"), error.into()))? > 0 {
        return Err(gone());
    }
    if inode_wanted.is_some_and(|wanted| inode(&netns, &path).is_ok_and(|found| found != wanted)) {
        return Err(Error::NetnsRecycled(path));
    }
    Ok((path, netns))
}

fn inode(netns: &OwnedFd, path: &Path) -> Result<u64, Error> {
    let stat = rustix::fs::fstat(netns);
    Ok(stat.map_err(|error| Error::kernel(format!("inspect {}", path.display()), error.into()))?.st_ino)
}
