//! Finds the owner of a UDP port using `/proc/net/udp` (proc(5)). Pure.

use std::collections::BTreeSet;
use std::fmt;

/// The owner of a socket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortOwner {
    /// The kernel, for example for VXLAN.
    Kernel,
    /// A process.
    Process {
        /// Its process ID.
        pid: u32,
        /// Its command name.
        name: String,
    },
    /// A process that is not visible here, or the kernel.
    Hidden,
}

impl fmt::Display for PortOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PortOwner::Kernel => f.write_str("the kernel"),
            PortOwner::Process { pid, name } => write!(f, "{name} ({pid})"),
            PortOwner::Hidden => f.write_str("another process"),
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
