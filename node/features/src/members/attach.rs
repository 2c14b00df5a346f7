//! Attach requests and responses. Pure.

mod balance;
mod endpoint;
mod ordinal;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use gossip::id::{AppId, DomainName, HostId, IdOrName, MemberId, Name, NetworkId, ProcessType};
use gossip::port::{PORTS_MAX, Port};
use ipnet::Ipv4Net;
use netplumb::kernel::Container;
use node_state::error::Error;
use node_state::host::model::PlacementId;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use balance::Balance;
pub use endpoint::{EndpointBinding, MemberSpec, Reservation};
pub(super) use ordinal::OrdinalRequest;

/// How a warning about published ports ends. The agent lists such a warning only while the container has no default
/// route, because Podman does not tell a plugin about the container's other networks.
pub const NEEDS_BRIDGE: &str = "unless the container is also in a bridge network, because the host cannot reach a \
                                private network: add --network podman";

/// The end of the path of a resolv.conf that Podman has written.
pub const PODMAN_RESOLV_CONF: &str = "userdata/resolv.conf";

/// A request to attach a container to a network.
#[derive(Debug, Clone)]
pub struct AttachRequest {
    /// The network.
    pub network: IdOrName<NetworkId>,
    /// The caller's name for the container.
    pub container: String,
    /// The member's options.
    pub options: AttachOptions,
}

impl AttachRequest {
    /// The app given in the options, or else the app named after the container.
    pub fn app(&self) -> Result<IdOrName<AppId>, Error> {
        self.options.app.clone().map_or_else(|| app_of_container(&self.container), Ok)
    }
}

/// The options of a new member.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AttachOptions {
    /// The app. Default: the app named after the container.
    #[serde(default)]
    #[schemars(with = "Option<schema::App>")]
    pub app: Option<IdOrName<AppId>>,
    /// The process type. The bare app name resolves to the app's `web` processes.
    #[serde(rename = "type", default = "web")]
    #[schemars(with = "schema::ProcessType")]
    pub process: ProcessType,
    /// The ordinal within app and process type. Default: the lowest free one.
    #[serde(default)]
    pub ordinal: Option<u32>,
    /// Accept an `ordinal` that another member holds. Its numbered name moves here when that member is drained or gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takeover: bool,
    /// Name of the interface in the container. Default: the first free `wgN`, or the network's prefix and a number.
    #[serde(default)]
    pub ifname: Option<String>,
    /// The address. Default: the one that the container had last, or else any free one.
    #[serde(default)]
    pub address: Option<Ipv4Addr>,
    /// The ports that the member publishes as SRV records.
    #[serde(default)]
    #[schemars(with = "Vec<schema::Port>")]
    pub ports: Vec<Port>,
    /// Whether the network's containers can resolve names outside the network from now on. Default: unchanged.
    #[serde(default)]
    pub forward: Option<bool>,
    /// The container's network namespace.
    pub netns: Netns,
    /// The resolv.conf that Podman writes for the container, `…/userdata/resolv.conf`, or that of a `placement`. The
    /// agent keeps its name server first in this file. Other files are ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resolv_conf: Option<PathBuf>,
    /// Milliseconds to wait until other hosts confirm the member. Default: 250.
    #[serde(default)]
    pub wait_ms: Option<u64>,
    /// The runtime's id for the container. The member can be read and detached by this id, even after a rename.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_id: Option<String>,
    /// A container gets the address that the last one with this name had on this host, if it is free. Default: the
    /// container's name. Empty: the address is not remembered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stable_name: Option<String>,
    /// More names for the member in DNS.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<schema::Name>")]
    pub aliases: Vec<Name>,
    /// More names that have dots. They resolve if the network lists their domain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub dotted_names: Vec<DomainName>,
    /// Whether the member stands for a service outside of containers, as for `warren expose`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exposed: bool,
    /// "always" gives the member's app a stable address in any network. False keeps the member's names resolving to
    /// containers in a network with stable addresses. Default: true, which follows the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balance: Option<Balance>,
    /// The pod or allocation. The member is unhealthy until the agent hears from the orchestrator that it is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<PlacementId>,
    /// Whether the container has a health check that has not passed yet.
    #[serde(skip)]
    pub is_starting: bool,
    /// Whether the namespace is a guest's.
    #[serde(skip)]
    pub is_guest: bool,
    /// What the container's user asked for but will not get. Listed in the agent's status while the member exists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl AttachOptions {
    /// Options for a container in this network namespace, with defaults for everything else.
    pub fn new(netns: Netns) -> AttachOptions {
        AttachOptions {
            app: None,
            process: web(),
            ordinal: None,
            takeover: false,
            ifname: None,
            address: None,
            ports: Vec::new(),
            forward: None,
            netns,
            resolv_conf: None,
            wait_ms: None,
            container_id: None,
            stable_name: None,
            placement: None,
            aliases: Vec::new(),
            dotted_names: Vec::new(),
            exposed: false,
            balance: None,
            is_starting: false,
            is_guest: false,
            warnings: Vec::new(),
        }
    }
}

/// The default process type.
pub fn web() -> ProcessType {
    "web".parse().expect("`web` is a process type")
}

/// The default app of a container: the container's name in lower case, with `-` for every dot.
///
/// # Errors
/// The container's name is not a valid DNS label.
pub fn app_of_container(container: &str) -> Result<IdOrName<AppId>, Error> {
    container.to_ascii_lowercase().replace('.', "-").parse().map_err(|error| {
        Error::invalid(format!(
            "container {container} has no app, and its name is not a valid app name: {error}"
        ))
        .hint("name the app: with --app, with the label warren.app, or in the configuration")
    })
}

/// A network namespace.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Netns {
    /// Path of a mounted namespace.
    Path(PathBuf),
    /// The namespace of a process.
    Pid {
        /// Process id.
        id: u32,
        /// Inode of the namespace when the caller read it. A different one means that the process id was reused.
        #[serde(default)]
        inode: Option<u64>,
    },
}

/// A member, as returned to the caller of an attach.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AttachResponse {
    /// The member.
    #[schemars(with = "schema::MemberId")]
    pub member: MemberId,
    /// The caller's name for the container.
    pub container: String,
    /// Its network.
    #[schemars(with = "schema::NetworkId")]
    pub network: NetworkId,
    /// The network's name, if it has one.
    #[serde(default)]
    #[schemars(with = "Option<schema::Name>")]
    pub network_name: Option<Name>,
    /// Its app.
    #[schemars(with = "schema::AppId")]
    pub app: AppId,
    /// The app's name, if it has one.
    #[serde(default)]
    #[schemars(with = "Option<schema::Name>")]
    pub app_name: Option<Name>,
    /// Its process type.
    #[serde(rename = "type")]
    #[schemars(with = "schema::ProcessType")]
    pub process: ProcessType,
    /// Its ordinal; null while none is free.
    pub ordinal: Option<u32>,
    /// Its address.
    pub address: Ipv4Addr,
    /// Its IPv6 address, if the container has IPv6.
    pub address6: Option<Ipv6Addr>,
    /// MAC address of its end of the overlay.
    pub mac: String,
    /// Its WireGuard public key.
    pub public_key: String,
    /// Its interface in the container.
    pub ifname: String,
    /// MTU of the interface, in bytes.
    pub mtu: u32,
    /// The network's VXLAN identifier.
    pub vni: u32,
    /// The network's subnet.
    #[schemars(with = "schema::Ipv4Net")]
    pub subnet: Ipv4Net,
    /// The lines for its resolv.conf.
    pub dns: ResolvConf,
    /// The variables for its environment.
    pub env: BTreeMap<String, String>,
    /// The ports that it publishes.
    #[serde(default)]
    #[schemars(with = "Vec<schema::Port>")]
    pub ports: Vec<Port>,
    /// Its id-based DNS names.
    pub names: Vec<String>,
    /// The short form, with names in place of ids. Empty if the network has no name.
    #[serde(default)]
    pub short_names: Vec<String>,
    /// Other hosts of the network that have the member in their kernels.
    #[schemars(with = "Vec<schema::HostId>")]
    pub applied: Vec<HostId>,
    /// Other hosts of the network that did not confirm the member in time.
    #[schemars(with = "Vec<schema::HostId>")]
    pub missing: Vec<HostId>,
    /// Notes for the caller: what delayed the attach, or that the region is not reachable.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// The lines of a resolv.conf.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ResolvConf {
    /// `nameserver`.
    pub nameserver: Ipv4Addr,
    /// The host's name servers. List them after `nameserver`, so that public names resolve while warren is down. Empty
    /// on an `unguarded` host, and with forwarding off.
    #[serde(default)]
    pub fallbacks: Vec<IpAddr>,
    /// `search`.
    pub search: Vec<String>,
    /// `options`.
    pub options: Vec<String>,
}

impl ResolvConf {
    /// All name servers, in the order in which to list them.
    pub fn name_servers(&self) -> Vec<String> {
        [self.nameserver.to_string()]
            .into_iter()
            .chain(self.fallbacks.iter().map(IpAddr::to_string))
            .collect()
    }
}

/// Maximum length of a container name, in bytes. Must be generous, because the name of a CNI attachment combines the
/// configuration, container and interface names.
const CONTAINER_BYTES_MAX: usize = 255;
/// Longest interface name (IFNAMSIZ - 1).
const IFNAME_BYTES_MAX: usize = 15;

/// Checks the name, ordinal and ports of a member. Every attach path must call this function: gossip rejects a record
/// that exceeds a limit, which would leave the member invisible to other hosts.
pub(crate) fn check_naming(container: &str, ordinal: Option<u32>, ports: &[Port]) -> Result<(), Error> {
    if container.is_empty()
        || container.len() > CONTAINER_BYTES_MAX
        || !container.bytes().all(|b| b.is_ascii_graphic())
    {
        return Err(Error::invalid(format!(
            "container id {container:?} is not 1 to {CONTAINER_BYTES_MAX} printable characters"
        )));
    }
    if ordinal.is_some_and(|n| n == 0 || n > 1_000_000) {
        return Err(Error::invalid("ordinal must be 1 to 1000000"));
    }
    if ports.len() > PORTS_MAX {
        let message =
            format!("container {container} publishes {} ports; the limit is {PORTS_MAX}", ports.len());
        return Err(Error::invalid(message).hint(
            "publish only ports that clients look up as SRV records; unpublished ports are reachable too",
        ));
    }
    Ok(())
}

pub(crate) fn check_ifname(name: &str) -> Result<(), Error> {
    let is_valid = !name.is_empty()
        && name.len() <= IFNAME_BYTES_MAX
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
        && name != "."
        && name != "..";
    if is_valid {
        return Ok(());
    }
    let message =
        format!("interface name {name:?} is not 1 to 15 characters from a-z, A-Z, 0-9, '-', '_', '.'");
    Err(Error::invalid(message))
}

/// The name for a new interface in the container. `is_assigned` says which names belong to members that are not built
/// yet.
pub fn interface(
    asked: Option<&str>,
    prefix: &str,
    container: &Container,
    is_assigned: impl Fn(&str) -> bool,
) -> Result<String, Error> {
    let is_taken = |name: &str| container.links.contains(name) || is_assigned(name);
    match asked {
        Some(name) if is_taken(name) => {
            Err(Error::conflict(format!("the container already has an interface {name}"))
                .hint("omit --ifname to get a free name"))
        }
        Some(name) => Ok(name.to_owned()),
        None => Ok((0..).map(|n| format!("{prefix}{n}")).find(|name| !is_taken(name)).unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use node_state::error::ErrorKind;

    use super::*;

    fn container(links: &[&str]) -> Container {
        Container {
            netns: netplumb::state::NetnsRef { path: "/run/netns/x".into(), cookie: 1 },
            inode: 1,
            is_host: false,
            links: links.iter().map(|l| l.to_string()).collect(),
            taken_links: Default::default(),
            addresses: Vec::new(),
            routes: Vec::new(),
            ipv6: true,
            nf_tables: true,
            has_leftovers: false,
        }
    }

    #[test]
    fn a_name_ordinal_or_port_list_beyond_its_limit_is_invalid() {
        let ports = |count: usize| vec!["tcp/3000:http".parse::<Port>().unwrap(); count];
        assert_eq!(check_naming("c1", Some(1), &ports(PORTS_MAX)), Ok(()));
        let long = "x".repeat(CONTAINER_BYTES_MAX + 1);
        for (container, ordinal, count, words) in [
            ("", None, 0, "printable"),
            ("a b", None, 0, "printable"),
            (&*long, None, 0, "printable"),
            ("c1", Some(0), 0, "ordinal"),
            ("c1", Some(1_000_001), 0, "ordinal"),
            ("c1", None, 100, "c1 publishes 100 ports"),
        ] {
            let error = check_naming(container, ordinal, &ports(count)).unwrap_err();
            assert_eq!(error.kind, ErrorKind::Invalid, "{container:?}");
            assert!(error.message.contains(words), "{error}");
        }
        for (name, is_valid) in [
            ("wg0", true),
            ("exactly15chars_", true),
            ("sixteen_chars_16", false),
            ("a/b", false),
            ("", false),
            ("..", false),
        ] {
            assert_eq!(check_ifname(name).is_ok(), is_valid, "{name:?}");
        }
    }

    #[test]
    fn a_new_interface_gets_the_first_free_name() {
        let some = container(&["lo", "eth0", "wg0"]);
        assert_eq!(interface(None, "wg", &some, |_| false).unwrap(), "wg1");
        assert_eq!(interface(None, "wg", &some, |name| name == "wg1").unwrap(), "wg2");
        assert_eq!(interface(None, "eth", &some, |_| false).unwrap(), "eth1");
        assert_eq!(interface(Some("net0"), "wg", &some, |_| false).unwrap(), "net0");
        assert_eq!(interface(Some("wg0"), "wg", &some, |_| false).unwrap_err().kind, ErrorKind::Conflict);
    }
}
