//! Finds the owner of a UDP port using `/proc/net/udp` (proc(5)).

use std::collections::BTreeSet;
use std::{fmt, fs};

use netplumb::state::Vtep;
use node_state::config::Config;

/// What holds a port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortOwner {
    /// The kernel, for example for VXLAN.
    Kernel,
    /// A process.
    Process {
        /// Its id.
        pid: u32,
        /// Its program.
        name: String,
    },
    /// A process that is not visible here, or the kernel.
    Hidden,
    /// Another program's VXLAN device, with its name if it is in this namespace.
    Vxlan(Option<String>),
}

impl fmt::Display for PortOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PortOwner::Kernel => f.write_str("the kernel"),
            PortOwner::Process { pid, name } => write!(f, "{name} ({pid})"),
            PortOwner::Hidden => f.write_str("another process"),
            PortOwner::Vxlan(Some(name)) => write!(f, "the VXLAN device {name}"),
            PortOwner::Vxlan(None) => f.write_str("a VXLAN device or a process in another namespace"),
        }
    }
}

/// The inodes of the sockets on `port` in one of the kernel's tables. Only older kernels give their own sockets inode 0.
pub fn sockets(table: &str, port: u16) -> BTreeSet<u64> {
    let sockets = table.lines().skip(1).filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (_, local) = fields.get(1)?.rsplit_once(':')?;
        let same = u16::from_str_radix(local, 16).ok()? == port;
        if same { fields.get(9)?.parse().ok() } else { None }
    });
    sockets.collect()
}

/// The owners of a UDP port in this network namespace.
pub fn port_owners(port: u16) -> Vec<PortOwner> {
    let table = |name: &str| fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default();
    let inodes: BTreeSet<u64> = ["udp", "udp6"].iter().flat_map(|name| sockets(&table(name), port)).collect();
    if inodes.is_empty() {
        return Vec::new();
    }
    let mut found: BTreeSet<PortOwner> =
        inodes.contains(&0).then_some(PortOwner::Kernel).into_iter().collect();
    let wanted: BTreeSet<String> =
        inodes.iter().filter(|i| **i != 0).map(|i| format!("socket:[{i}]")).collect();
    found.extend(
        processes()
            .filter(|pid| has_any(*pid, &wanted))
            .map(|pid| PortOwner::Process { pid, name: name(pid) }),
    );
    if found.is_empty() {
        found.insert(PortOwner::Hidden);
    }
    found.into_iter().collect()
}

/// What keeps warren's VXLAN devices from using their port.
pub fn vxlan_rival(config: &Config) -> Option<PortOwner> {
    let local = Vtep { address: config.underlay.address, port: config.underlay.vxlan_port };
    let owners = port_owners(local.port);
    if let Some(process) = owners.iter().find(|owner| matches!(owner, PortOwner::Process { .. })) {
        return Some(process.clone());
    }
    // Other checks report a kernel without VXLAN, and missing permissions.
    if owners.is_empty() || netplumb::can_use_vxlan_port(local).unwrap_or(true) {
        return None;
    }
    Some(PortOwner::Vxlan(
        netplumb::vxlan_devices(local.port).unwrap_or_default().pop().map(|(name, _)| name),
    ))
}

/// Describes another program's VXLAN device with which warren's can share their port. `has_members` says whether
/// warren's own devices may explain a socket on it.
pub fn shared_vxlan_port(port: u16, has_members: bool) -> Option<String> {
    let device = match netplumb::vxlan_devices(port).unwrap_or_default().pop() {
        Some((name, _)) => format!("the VXLAN device {name}"),
        None if has_members || port_owners(port).is_empty() => return None,
        None => "a VXLAN device in another namespace, such as Docker Swarm's".to_owned(),
    };
    Some(format!(
        "UDP {port} is shared with {device}. That works unless both use the same VNI, or its firewall rules drop \
         warren's packets; `warren up --vxlan-port PORT` on all hosts keeps them apart"
    ))
}

fn processes() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn has_any(pid: u32, sockets: &BTreeSet<String>) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let mut links = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
    links.any(|link| link.to_str().is_some_and(|link| sockets.contains(link)))
}

fn name(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default().trim().to_owned()
}
