//! Errors of kernel operations. Each variant is one that a caller can react to.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use crate::engine::EngineError;
use crate::limits;

/// Why a kernel operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A capability is missing.
    #[error(
        "not permitted to {what}: run the agent as root, or with CAP_NET_ADMIN, CAP_SYS_ADMIN and CAP_SYS_PTRACE"
    )]
    NotPermitted {
        /// The operation.
        what: String,
    },
    /// The container's namespace no longer exists.
    #[error("network namespace {} not found: check that the container is running", .0.display())]
    NetnsGone(PathBuf),
    /// A different namespace exists at the container's path.
    #[error("network namespace {} was replaced: attach the container again", .0.display())]
    NetnsRecycled(PathBuf),
    /// The process ended, or its id was reused, while it was being attached.
    #[error("process {0} not found: start the container and attach it again")]
    ProcessGone(u32),
    /// The path is not a network namespace.
    #[error("{} is not a network namespace: use /proc/<pid>/ns/net or a mounted namespace", .0.display())]
    NotNetns(PathBuf),
    /// EEXIST for a VXLAN device: a VNI can exist only once per port in the host's namespace.
    #[error(
        "another program on this host (another agent, Docker Swarm, flannel) is using VNI {vni} on UDP port \
         {port}: set `underlay.vxlan_port` to a free port on all hosts in the region. If the network's \
         namespace was unmounted, end the programs that still run in it instead (`lsns -t net`)"
    )]
    VniInUse {
        /// The network's VNI.
        vni: u32,
        /// UDP port of the tunnel endpoint.
        port: u16,
    },
    /// EADDRINUSE: the VXLAN port of the underlay, or the WireGuard port in a binding namespace.
    #[error("another program on this host is using UDP port {port}: stop it, or configure another port")]
    PortInUse {
        /// The UDP port.
        port: u16,
    },
    /// The kernel does not support VXLAN.
    #[error(
        "the kernel does not support VXLAN: load the module `vxlan`; Ubuntu 22.04 on a Raspberry Pi has it in the \
         package `linux-modules-extra-raspi`"
    )]
    NoVxlan,
    /// The kernel does not support WireGuard, and the backend is `kernel`.
    #[error(
        "the kernel does not support WireGuard: load the module `wireguard`, or set \
         `wireguard.backend` to `auto`"
    )]
    NoWireguard,
    /// The interface works, but each of its peers costs a kernel thread.
    #[error(
        "the kernel starts a thread for each WireGuard peer of {ifname}, so this host may run out of threads, and \
         turning that off failed ({source}): allow the agent to mount and write sysfs, or set `wireguard.backend` to \
         `userspace`"
    )]
    PeerThreads {
        /// Name of the interface.
        ifname: String,
        /// The kernel's error.
        source: io::Error,
    },
    /// TUN devices are not available.
    #[error(
        "cannot create TUN devices ({0}): load the module `tun`, and give the agent access to /dev/net/tun"
    )]
    NoTun(io::Error),
    /// nf_tables is not available, so private addresses cannot be protected.
    #[error("{0}")]
    NoNfTables(NftError),
    /// The container has another interface of the same name.
    #[error("the container already has an interface {ifname}: choose another name with --ifname")]
    NameTaken {
        /// Name of the interface.
        ifname: String,
    },
    /// No interface of the host has the underlay address.
    #[error("no interface on this host has the address {0}")]
    NoSuchAddress(IpAddr),
    /// IPv6 is disabled on the interface.
    #[error("IPv6 is disabled on {ifname}: the member gets no IPv6 address")]
    NoIpv6 {
        /// Name of the interface.
        ifname: String,
    },
    /// The container has a route of its own to the range of stable addresses.
    #[error(
        "the container gets no stable addresses, because its route to {0} overlaps 244.0.0.0/6: remove that route"
    )]
    StableRangeInUse(ipnet::IpNet),
    /// The kernel lacks an expression that a table needs.
    #[error("the kernel refuses the rules for {feature} ({source}): load the modules {modules} on the host")]
    NoTable {
        /// What the table is for.
        feature: &'static str,
        /// The modules that it needs.
        modules: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
    /// The agent lacks rules that the container's filter or another host has.
    #[error(
        "the agent lacks the latest rules of this network, so the container keeps its filter, if any, and gets no new \
         peers until another host sends them: if none has them, run `warren rules apply` on an issuer, and set \
         `--rules enforce` again if that is not enough"
    )]
    RulesLost,
    /// An object that the operation depends on is missing. The next observation notices it.
    #[error("{what} not found: the next reconciliation will recreate it")]
    Missing {
        /// The missing object.
        what: String,
    },
    /// Not a valid file or interface name.
    #[error("invalid name {0:?}: it must not be empty or too long, or contain a slash or NUL")]
    BadName(String),
    /// A container's firewall rules could not be read or written.
    #[error(transparent)]
    Nft(NftError),
    /// A request to the userspace WireGuard engine failed.
    #[error("WireGuard engine: {0}")]
    Engine(#[from] EngineError),
    /// Any other kernel error.
    #[error("failed to {what}: {source}")]
    Netlink {
        /// The operation.
        what: String,
        /// The kernel's error.
        source: io::Error,
    },
}

impl Error {
    /// Maps the errno of the failed operation `what` to an error.
    pub(crate) fn kernel(what: impl Into<String>, source: io::Error) -> Error {
        let what = what.into();
        match source.raw_os_error() {
            Some(libc::EPERM | libc::EACCES) => Error::NotPermitted { what },
            Some(libc::ENODEV | libc::ENXIO) => {
                Error::Missing { what: format!("an object needed to {what}") }
            }
            _ => Error::Netlink { what, source: limits::of_files(source) },
        }
    }
}

/// Why the firewall rules could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// The kernel lacks nf_tables, or an expression that the rules need.
    #[error("the kernel does not support nf_tables ({0}): load the module nf_tables, or set `unguarded`")]
    Unsupported(io::Error),
    /// The kernel cannot store this member id or interface name.
    #[error("invalid name {0:?}: a member id must be 1 to 100 bytes long, and an interface name 1 to 15")]
    Name(String),
    /// The kernel allows neither way of redirecting DNS queries in this namespace.
    #[error(
        "the container has its own user namespace, so its DNS queries need NAT with conntrack zones, which the kernel \
         does not provide ({0}): load the modules nft_ct, nft_nat and nft_chain_nat on the host"
    )]
    NoNat(io::Error),
    /// Any other kernel error.
    #[error("failed to {action}: {source}; check that the agent has CAP_NET_ADMIN in this network namespace")]
    Kernel {
        /// The operation.
        action: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
}

impl From<NftError> for Error {
    fn from(error: NftError) -> Error {
        match error {
            NftError::Unsupported(_) => Error::NoNfTables(error),
            _ => Error::Nft(error),
        }
    }
}
