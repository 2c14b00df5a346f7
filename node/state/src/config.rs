//! The agent's configuration. Flags override environment variables, which override the file.

mod catalog;
mod file;
mod guests;
mod lists;
mod orchestrators;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "only tests use it")]
pub mod reference;
mod relay;
mod sources;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::time::Duration;

use gossip::id::{HostId, Region};
use gossip::text_file;

pub use self::catalog::CatalogSettings;
use self::file::ConfigFile;
pub use self::guests::GuestSettings;
pub use self::lists::seed;
pub use self::orchestrators::{Kubernetes, NamespaceGrant, Nomad};
pub use self::relay::Relay;
use crate::error::Error;

/// The default configuration file.
pub const DEFAULT_PATH: &str = "/etc/warren/agent.toml";
/// The default directory for state that survives a reboot.
pub const DEFAULT_STATE_DIR: &str = "/var/lib/warren";
/// The default path of the agent's API socket.
pub const DEFAULT_SOCKET: &str = "/run/warren/warren.sock";
/// The default UDP port for VXLAN (RFC 7348).
pub const DEFAULT_VXLAN_PORT: u16 = 4789;
/// The default UDP port for gossip.
pub const GOSSIP_PORT: u16 = 7946;
/// The default path of the engine's socket.
pub const DEFAULT_ENGINE_SOCKET: &str = "/run/warren/engine.sock";

/// The default lifetime of a host's certificate: 90 days.
pub const DEFAULT_LIFETIME: Duration = Duration::from_secs(90 * 86_400);

/// The socket of Docker's engine.
pub const DEFAULT_DOCKER_SOCKET: &str = "/var/run/docker.sock";
/// The socket of Podman's API, served if `podman.socket` is started.
pub const DEFAULT_PODMAN_SOCKET: &str = "/run/podman/podman.sock";
/// Where Docker looks for the plugin `warren`.
pub const DEFAULT_PLUGIN: &str = "/run/docker/plugins/warren.sock";

/// Where container engines look for CDI devices. Each private network is a device.
pub const DEFAULT_CDI: &str = "/run/cdi/warren.json";

/// A validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// The region of this host.
    pub region: Region,
    /// This host's name, as in its certificate.
    pub host: HostId,
    /// The directory for members, keys, generation and the last known hosts. Survives a reboot.
    pub state_dir: PathBuf,
    /// The directory for sockets and namespaces. Cleared by a reboot.
    pub run_dir: PathBuf,
    /// Gossip.
    pub gossip: Gossip,
    /// Certificates.
    pub tls: Tls,
    /// The network between the hosts.
    pub underlay: Underlay,
    /// What this host does for remote hosts.
    pub relay: Relay,
    /// DNS.
    pub dns: Dns,
    /// The Docker plugin and the Docker engine.
    pub docker: Docker,
    /// Sockets of the container runtimes whose containers join networks by label.
    pub watch: Vec<PathBuf>,
    /// The CDI file with a device for each network; none to write no file.
    pub cdi: Option<PathBuf>,
    /// The catalog.
    pub catalog: CatalogSettings,
    /// The port for guests.
    pub guests: GuestSettings,
    /// The Nomad client.
    pub nomad: Nomad,
    /// The Kubernetes node.
    pub kubernetes: Kubernetes,
    /// The address of the read-only HTTP listener: metrics, health and the status page.
    pub http: SocketAddr,
    /// The group that may use the API socket besides root: a name or a number.
    pub api_group: Option<String>,
    /// The WireGuard implementation.
    pub backend: netplumb::Backend,
    /// The number of engine threads that serve WireGuard interfaces.
    pub threads: u16,
    /// The age at which members get new WireGuard keys; none if keys are not rotated automatically.
    pub rotate_keys: Option<Duration>,
    /// Attach containers without nftables rules, on kernels without nf_tables.
    pub unguarded: bool,
    /// Whether other hosts remove this one when it has been dead for some minutes.
    pub ephemeral: bool,
    /// Values derived from the other settings; the file cannot set them.
    pub thresholds: Thresholds,
    /// The file that was loaded, and its settings at that time.
    pub loaded: Option<(PathBuf, toml::Table)>,
}

/// Finds the underlay address of a host that has none configured, given the state directory and the seeds.
pub type FindAddress<'a> = &'a dyn Fn(&Path, &[String]) -> anyhow::Result<IpAddr>;

/// Values derived from the gossip interval and the TTL. The simulation overrides them to shorten waiting times.
#[derive(Debug, Clone)]
pub struct Thresholds {
    /// Failure detection timeouts. By default, [`gossip::Timings::of`] derives them from the gossip interval.
    pub timings: Option<gossip::Timings>,
    /// How long a released address is not reused. Default: TTL + 5 s.
    pub cool_down: Option<Duration>,
    /// Whether changes are pushed at once, instead of only with the next gossip round.
    pub eager: bool,
}

impl Default for Thresholds {
    fn default() -> Thresholds {
        Thresholds { timings: None, cool_down: None, eager: true }
    }
}

/// Gossip settings.
#[derive(Debug, Clone)]
pub struct Gossip {
    /// The address and UDP port to listen on.
    pub listen: SocketAddr,
    /// The address and UDP port at which other agents reach this one. A stand-in address on a remote host.
    pub advertise: SocketAddr,
    /// The agents to join through: `address:port` or `name:port`.
    pub seeds: Vec<String>,
    /// Their TCP port, for a network that blocks UDP.
    pub seed_tcp_port: Option<u16>,
    /// The time between gossip rounds. The default depends on the size of the region.
    pub interval: Option<Duration>,
}

/// Certificate files in PEM format.
#[derive(Debug, Clone)]
pub struct Tls {
    /// The region's certificate authority.
    pub ca: PathBuf,
    /// This host's certificate.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The lifetime of certificates that this host issues.
    pub lifetime: Duration,
    /// Whether expired certificates are refused even while the region has no issuer.
    pub strict_expiry: bool,
}

impl Tls {
    /// The files that `warren up` creates.
    pub fn in_state_dir(dir: &Path) -> Tls {
        Tls {
            ca: dir.join("ca.pem"),
            cert: dir.join("host.pem"),
            key: dir.join("host.key"),
            lifetime: DEFAULT_LIFETIME,
            strict_expiry: false,
        }
    }
}

/// The network between the hosts.
#[derive(Debug, Clone)]
pub struct Underlay {
    /// The local address of the tunnels. Other hosts reach this one there, unless `public` is set.
    pub address: IpAddr,
    /// The configuration key that sets the address. If there is none, the agent detects the address and tracks changes
    /// to it.
    pub address_key: Option<&'static str>,
    /// The address that 1:1 NAT maps to `address`.
    pub public: Option<IpAddr>,
    /// The UDP port for VXLAN.
    pub vxlan_port: u16,
    /// An upper limit for the MTU, for paths that carry less than the interface.
    pub mtu: Option<u32>,
    /// The MTU that `address` had when the agent last started with it. If there is one, the address may be missing at
    /// this start: the network is down, and the configuration is not to blame.
    pub last_mtu: Option<u32>,
    /// Whether links may carry what VXLAN cannot.
    pub links: bool,
    /// Whether VXLAN and gossip bypass connection tracking.
    pub notrack: bool,
}

impl Underlay {
    /// The tunnel endpoint that other hosts send to.
    pub fn published(&self) -> SocketAddr {
        SocketAddr::new(self.public.unwrap_or(self.address), self.vxlan_port)
    }

    /// The MTU to use with the interface that has `address`.
    ///
    /// # Errors
    /// No interface has it.
    pub fn mtu_at(&self, address: IpAddr) -> Result<u32, Error> {
        let mtu = netplumb::netlink::underlay_mtu(address).map_err(|error| self.explain(&error))?;
        Ok(self.mtu.map_or(mtu, |limit| limit.min(mtu)))
    }

    /// Adds a hint to an error about the address.
    pub fn explain(&self, error: &netplumb::Error) -> Error {
        let key = self.address_key.unwrap_or("underlay.address");
        Error::failed(error.to_string()).hint(format!(
            "set `{key}` to an address of this host; an address that NAT maps to this host belongs in `underlay.public`"
        ))
    }
}

/// The Docker plugin and the Docker engine.
#[derive(Debug, Clone)]
pub struct Docker {
    /// The plugin's socket, whose file name is the driver's name; none to serve no plugin.
    pub plugin: Option<PathBuf>,
    /// Docker's API socket.
    pub socket: PathBuf,
}

/// DNS settings.
#[derive(Debug, Clone)]
pub struct Dns {
    /// The zone of all private names.
    pub zone: String,
    /// The time to live of answers, in seconds.
    pub ttl_s: u32,
    /// The address of the name server in every container.
    pub listen: Ipv4Addr,
    /// The port of the name server in every container. nftables redirects port 53 to it, so that the container can use
    /// port 53 itself. Without nftables, the name server listens on port 53.
    pub port: u16,
    /// The name servers for public names. Default: those in the host's resolv.conf.
    pub upstreams: Option<Vec<SocketAddr>>,
    /// Whether public names are resolved.
    pub forward: bool,
}

impl Default for Dns {
    fn default() -> Dns {
        Dns {
            zone: "private-network.internal".into(),
            ttl_s: 30,
            listen: Ipv4Addr::new(127, 240, 0, 53),
            port: 61053,
            upstreams: None,
            forward: true,
        }
    }
}

impl Dns {
    /// The address and port of the name server in a container.
    pub fn listener(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.listen, self.port)
    }
}

impl Config {
    /// The API socket.
    pub fn socket(&self) -> PathBuf {
        self.run_dir.join("warren.sock")
    }

    /// Whether other hosts reach this one only over links.
    pub fn is_remote(&self) -> bool {
        gossip::stand_in::is_stand_in(self.gossip.advertise)
    }

    /// The seeds without this host's own address.
    pub fn other_seeds(&self) -> Vec<String> {
        let own = self.gossip.advertise.to_string();
        self.gossip.seeds.iter().filter(|seed| **seed != own).cloned().collect()
    }

    /// The engine's socket.
    pub fn engine_socket(&self) -> PathBuf {
        self.run_dir.join("engine.sock")
    }

    /// A configuration for tests with an in-memory environment. It names no existing file and enables no integration.
    #[cfg(any(test, feature = "testing"))]
    pub fn in_memory(region: Region, host: HostId, address: SocketAddr, seeds: Vec<String>) -> Config {
        let none = || PathBuf::from("/nonexistent");
        Config {
            region,
            host,
            state_dir: none(),
            run_dir: none(),
            gossip: Gossip {
                listen: address,
                advertise: address,
                seeds,
                seed_tcp_port: None,
                interval: None,
            },
            tls: Tls {
                ca: none(),
                cert: none(),
                key: none(),
                lifetime: DEFAULT_LIFETIME,
                strict_expiry: false,
            },
            underlay: Underlay {
                address: address.ip(),
                address_key: Some("underlay.address"),
                public: None,
                vxlan_port: DEFAULT_VXLAN_PORT,
                mtu: None,
                last_mtu: None,
                links: true,
                notrack: false,
            },
            relay: Relay::default(),
            dns: Dns { forward: false, ..Dns::default() },
            docker: Docker { plugin: None, socket: none() },
            watch: Vec::new(),
            cdi: None,
            catalog: CatalogSettings::default(),
            guests: GuestSettings::default(),
            nomad: Nomad::default(),
            kubernetes: Kubernetes::default(),
            http: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            api_group: None,
            backend: netplumb::Backend::Auto,
            threads: 1,
            rotate_keys: None,
            unguarded: false,
            ephemeral: false,
            thresholds: Thresholds::default(),
            loaded: None,
        }
    }

    /// The configuration file, if its settings have changed since it was loaded.
    pub fn changed_file(&self) -> Option<&Path> {
        let (path, loaded) = self.loaded.as_ref()?;
        let text = text_file::open(path).ok()?;
        (text.parse::<toml::Table>().ok().as_ref() != Some(loaded)).then_some(path)
    }

    /// The gossip interval, given the number of known hosts.
    pub fn interval(&self, known: usize) -> Duration {
        let by_size = if known > 500 { Duration::from_secs(1) } else { Duration::from_millis(500) };
        self.gossip.interval.unwrap_or(by_size)
    }

    /// How long a released address is not reused: as long as clients may cache its name, and a little longer.
    pub fn cool_down(&self) -> Duration {
        self.thresholds.cool_down.unwrap_or(Duration::from_secs(u64::from(self.dns.ttl_s) + 5))
    }

    /// Loads the file, the environment variables and the command-line overrides. Later ones win.
    ///
    /// # Errors
    /// `file` cannot be read, a value is invalid, or `find_address` fails. Only the default file may be missing.
    pub fn load(
        file: Option<&Path>,
        environment: impl Iterator<Item = (String, String)>,
        overrides: &[(String, String)],
        find_address: FindAddress<'_>,
    ) -> anyhow::Result<Config> {
        let (path, named) = match file {
            Some(path) => (path.to_owned(), true),
            None => (PathBuf::from(DEFAULT_PATH), false),
        };
        match text_file::open(&path) {
            Ok(text) => Config::parse(&path, &text, environment, overrides, find_address),
            Err(e) if !named && e.kind() == std::io::ErrorKind::NotFound => Config::parse(
                &path,
                "",
                environment,
                overrides,
                find_address,
            )
            .map_err(|why| {
                anyhow::anyhow!(
                    "{why:#}; the file does not exist: run `warren up`, or pass a configuration with --config"
                )
            }),
            Err(e) => anyhow::bail!(
                "cannot read {}: {e}; pass the configuration file with --config",
                path.display()
            ),
        }
    }

    /// Checks the text of the file at `path`, the environment variables and the command-line overrides. Later ones win.
    ///
    /// # Errors
    /// The text is not TOML, a value is invalid, or `find_address` fails.
    pub fn parse(
        path: &Path,
        text: &str,
        environment: impl Iterator<Item = (String, String)>,
        overrides: &[(String, String)],
        find_address: FindAddress<'_>,
    ) -> anyhow::Result<Config> {
        let mut table =
            text.parse::<toml::Table>().map_err(|e| not_toml(path, text, e.message(), e.span()))?;
        let loaded = Some((path.to_owned(), table.clone()));
        for (variable, value) in environment {
            if let Some(key) = variable.strip_prefix("WARREN_").and_then(sources::key_of_variable) {
                sources::set(&mut table, key, &value)?;
            }
        }
        for (key, value) in overrides {
            sources::set(&mut table, key, value)?;
        }
        let file: ConfigFile = table
            .clone()
            .try_into()
            .map_err(|e| anyhow::anyhow!("{}: {}", path.display(), sources::explain(&e, &table)))?;
        Ok(Config { loaded, ..file.check(path.parent().unwrap_or(Path::new(".")), find_address)? })
    }
}

/// The error for a file that is not TOML. It does not quote the line, because the file may be a key given by mistake.
pub fn not_toml(path: &Path, text: &str, why: &str, span: Option<std::ops::Range<usize>>) -> Error {
    let before = span.and_then(|span| text.get(..span.start)).unwrap_or_default();
    let (line, column) =
        (before.split('\n').count(), before.chars().rev().take_while(|c| *c != '\n').count() + 1);
    Error::invalid(format!("{} is not valid TOML: line {line}, column {column}: {why}", path.display()))
        .hint("correct the file, or move it aside")
}

#[cfg(test)]
mod tests;
