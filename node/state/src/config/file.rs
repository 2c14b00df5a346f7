//! The configuration file: its keys, their defaults, and the checks.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use gossip::id::{HostId, Region};
use gossip::record::UNDERLAY_MTUS;
use gossip::stand_in::LinkId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    CatalogSettings, Config, DEFAULT_CDI, DEFAULT_DOCKER_SOCKET, DEFAULT_PLUGIN, DEFAULT_PODMAN_SOCKET,
    DEFAULT_STATE_DIR, DEFAULT_VXLAN_PORT, Dns, Docker, FindAddress, GOSSIP_PORT, Gossip, GuestSettings,
    Kubernetes, Nomad, Relay, Thresholds, Tls, Underlay, lists,
};

/// The maximum for `wireguard.threads`: more than any host needs.
const THREADS_MAX: u16 = 64;
/// The maximum for `wireguard.rotate_keys_h`: ten years.
const ROTATE_KEYS_H_MAX: u32 = 87_600;

/// The configuration file. Its comments are the text of `docs/reference/config.md`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ConfigFile {
    /// Name of the region, as in the certificates.
    #[schemars(with = "String")]
    region: Region,
    /// Name of this host, as in its certificate. Default: the machine's hostname.
    #[schemars(with = "Option<String>")]
    host: Option<HostId>,
    /// Directory for this host's members, their keys and the last known hosts. It must survive a reboot.
    #[serde(default = "state_dir")]
    state_dir: PathBuf,
    /// Directory for sockets and network namespaces.
    #[serde(default = "run_dir")]
    run_dir: PathBuf,
    /// How hosts find each other.
    #[serde(default)]
    gossip: GossipSection,
    /// Certificates: PEM files, relative to the configuration file. Leave this section out, unless you issue them
    /// yourself with `warren region issue`.
    #[serde(default)]
    tls: TlsSection,
    /// The network between the hosts.
    #[serde(default)]
    underlay: UnderlaySection,
    /// Passing on packets for remote hosts.
    #[serde(default)]
    relay: Relay,
    /// The name server in every container.
    #[serde(default)]
    dns: DnsSection,
    /// The Docker network driver.
    #[serde(default)]
    docker: DockerSection,
    /// Containers that join a network by labels alone.
    #[serde(default)]
    watch: WatchSection,
    /// Networks as CDI devices.
    #[serde(default)]
    cdi: CdiSection,
    /// The containers of all hosts, for Traefik and Prometheus.
    #[serde(default)]
    catalog: CatalogSettings,
    /// Laptops and phones with the WireGuard app.
    #[serde(default)]
    guests: GuestSettings,
    /// The Nomad client on this host.
    #[serde(default)]
    nomad: Nomad,
    /// The Kubernetes node on this host. `warren up --kubernetes` writes this section.
    #[serde(default)]
    kubernetes: Kubernetes,
    /// The socket that the commands use.
    #[serde(default)]
    api: ApiSection,
    /// Metrics, health checks and the status page.
    #[serde(default)]
    http: HttpSection,
    /// Encryption between containers.
    #[serde(default)]
    wireguard: WireguardSection,
    /// Attach containers even if the kernel has no nf_tables. The agent then cannot install its guard: neighbours on a
    /// container's other networks can reach its private address, and the name server occupies port 53 in the container.
    #[serde(default)]
    unguarded: bool,
    /// Let the other hosts remove this one when it has been dead for 5 minutes. `warren up` sets it for a token from
    /// `warren invite --ephemeral`.
    #[serde(default)]
    ephemeral: bool,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct GossipSection {
    /// Address and UDP port of this agent, for example `192.0.2.1:7946`. Default: `underlay.address` with port 7946.
    listen: Option<SocketAddr>,
    /// Address and port at which other hosts reach this agent. Default: `underlay.public` or else the address of
    /// `gossip.listen` or the underlay, with the port of `gossip.listen`.
    advertise: Option<SocketAddr>,
    /// Hosts to join through, as `address` or `name`, with `:port` unless that is 7946. The agent tries them until one
    /// answers. A region of one host has none.
    #[serde(deserialize_with = "lists::seeds")]
    #[schemars(with = "Vec<String>")]
    seeds: Vec<String>,
    /// The seeds' `relay.tcp_port`. `warren up` takes it from the token. Default: that of a relay which this host knows.
    seed_tcp_port: Option<u16>,
    /// Time between gossip rounds in milliseconds, 20 to 60000. Default: 500, or 1000 in a region of more than 500
    /// hosts. Set the same value on all hosts.
    interval_ms: Option<u64>,
    /// Whether this is a remote host: one that the others cannot dial, as behind NAT. Its seeds are relays. `warren up`
    /// finds that out.
    remote: bool,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct TlsSection {
    /// Certificate of the region's certificate authority. Default: `ca.pem` in `state_dir`.
    ca: Option<PathBuf>,
    /// Certificate of this host. Default: `host.pem` in `state_dir`.
    cert: Option<PathBuf>,
    /// Private key of this host. Default: `host.key` in `state_dir`.
    key: Option<PathBuf>,
    /// Lifetime of the certificates that this host issues, in seconds, 10 to 315360000. Default: 90 days. Hosts
    /// renew theirs when 85 days are left. A lifetime below 90 days shortens that schedule in proportion, so a certificate
    /// of 18 days is renewed daily. One of more than 255 days is renewed when a third of it is left.
    lifetime_s: Option<u64>,
    /// Whether this host refuses expired certificates even while the region has no issuer. The region then stops working
    /// about 85 days after it has lost the last one. Use the same value on all hosts.
    strict_expiry: bool,
}

impl TlsSection {
    fn check(self, base: &Path, state_dir: &Path) -> anyhow::Result<Tls> {
        let own = Tls::in_state_dir(state_dir);
        let file = |given: Option<PathBuf>, own| given.map_or(own, |path| base.join(path));
        let [ca, cert, key] = [(self.ca, own.ca), (self.cert, own.cert), (self.key, own.key)]
            .map(|(given, own)| file(given, own));
        let lifetime = match self.lifetime_s {
            Some(seconds) if !(10..=315_360_000).contains(&seconds) => {
                bail!("tls.lifetime_s is {seconds}: expected 10 to 315360000")
            }
            seconds => seconds.map_or(own.lifetime, Duration::from_secs),
        };
        Ok(Tls { ca, cert, key, lifetime, strict_expiry: self.strict_expiry })
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct UnderlaySection {
    /// Address of this host's tunnel endpoint. All hosts but remote ones use one address family. Default: the address of
    /// `gossip.advertise` or `gossip.listen`. If neither is set, the source address of the route to the seeds, or of the
    /// default route, which the agent follows when it changes.
    address: Option<IpAddr>,
    /// Address at which other hosts reach this one, if 1:1 NAT maps it to `underlay.address`.
    public: Option<IpAddr>,
    /// UDP port for VXLAN. Use the same on all hosts.
    vxlan_port: u16,
    /// Largest packet between the hosts in bytes, 1280 to 65536. Default: the MTU of the interface.
    mtu: Option<u32>,
    /// Whether the agent carries packets to hosts that VXLAN cannot reach. Remote hosts need that on all hosts.
    links: bool,
    /// Whether VXLAN and gossip bypass the host's connection tracking, so that they go on when its table is full. The
    /// host's firewall must then accept both ports whatever a packet's state.
    notrack: bool,
}

impl Default for UnderlaySection {
    fn default() -> UnderlaySection {
        UnderlaySection {
            address: None,
            public: None,
            vxlan_port: DEFAULT_VXLAN_PORT,
            mtu: None,
            links: true,
            notrack: false,
        }
    }
}

impl UnderlaySection {
    fn check(self, address: IpAddr, address_key: Option<&'static str>) -> anyhow::Result<Underlay> {
        let UnderlaySection { public, vxlan_port, mtu, links, notrack, .. } = self;
        let is_unusable = |address: IpAddr| {
            address.to_canonical() != address
                || address.is_multicast()
                || !(address.is_loopback() || netplumb::netlink::is_reachable(address))
        };
        for (key, address) in
            [(address_key.unwrap_or("underlay.address"), Some(address)), ("underlay.public", public)]
        {
            if let Some(address) = address.filter(|address| is_unusable(*address)) {
                bail!(
                    "{key} is {address}: expected an address at which other hosts reach this one, not a link-local one"
                );
            }
        }
        if let Some(public) = public.filter(|public| public.is_ipv6() != address.is_ipv6()) {
            bail!("underlay.public is {public}: expected an address in the family of {address}");
        }
        if vxlan_port == 0 {
            bail!("underlay.vxlan_port is 0: expected 1 to 65535");
        }
        if let Some(mtu) = mtu.filter(|mtu| !UNDERLAY_MTUS.contains(mtu)) {
            bail!("underlay.mtu is {mtu}: expected {} to {}", UNDERLAY_MTUS.start(), UNDERLAY_MTUS.end());
        }
        Ok(Underlay { address, address_key, public, vxlan_port, mtu, last_mtu: None, links, notrack })
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct DnsSection {
    /// Domain of all private names.
    zone: String,
    /// How long clients may cache an address, in seconds. Capped at 5 s for one minute after a network changes.
    ttl_s: u32,
    /// Address of the name server in every container, in 127.0.0.0/8.
    listen: Ipv4Addr,
    /// Name servers for all other names, as `address` or `address:port`. Default: those of the host's
    /// `/etc/resolv.conf`.
    #[serde(deserialize_with = "lists::upstreams")]
    #[schemars(with = "Option<Vec<String>>")]
    upstreams: Option<Vec<SocketAddr>>,
    /// Whether containers on this host can resolve public names.
    forward: bool,
}

impl Default for DnsSection {
    fn default() -> DnsSection {
        let Dns { zone, ttl_s, listen, forward, .. } = Dns::default();
        DnsSection { zone, ttl_s, listen, upstreams: None, forward }
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct DockerSection {
    /// Socket at which Docker finds the driver. Its file name is the driver's name. Empty: no driver.
    plugin: PathBuf,
    /// Docker's API socket.
    socket: PathBuf,
}

impl Default for DockerSection {
    fn default() -> DockerSection {
        DockerSection { plugin: DEFAULT_PLUGIN.into(), socket: DEFAULT_DOCKER_SOCKET.into() }
    }
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct WatchSection {
    /// API sockets of the container runtimes to watch. Default: `docker.socket` and `/run/podman/podman.sock`. Empty:
    /// none.
    sockets: Option<Vec<PathBuf>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct CdiSection {
    /// File that lists the devices. Empty: none is written.
    file: PathBuf,
}

impl Default for CdiSection {
    fn default() -> CdiSection {
        CdiSection { file: DEFAULT_CDI.into() }
    }
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct ApiSection {
    /// Group whose users may use the commands without sudo: a name in `/etc/group`, or a number in quotes. Trust them like
    /// root. Default: none.
    group: Option<String>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct HttpSection {
    /// Address and TCP port. The listener is read-only.
    listen: SocketAddr,
}

impl Default for HttpSection {
    fn default() -> HttpSection {
        HttpSection { listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 9479)) }
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct WireguardSection {
    /// `kernel`, `userspace`, or `auto`: kernel WireGuard if the module is available. A region may mix backends.
    #[schemars(with = "String")]
    backend: WireguardBackend,
    /// Threads for userspace WireGuard, 1 to 64. A new value applies to new interfaces, and to all of them when the
    /// engine restarts.
    threads: u16,
    /// Hours after which a container gets a new key, 1 to 87600. Connections stay open. By default, a container keeps
    /// its key until it is detached.
    rotate_keys_h: Option<u32>,
}

impl Default for WireguardSection {
    fn default() -> WireguardSection {
        WireguardSection { backend: WireguardBackend::Auto, threads: 1, rotate_keys_h: None }
    }
}

#[derive(Debug, Clone, Copy, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum WireguardBackend {
    Auto,
    Kernel,
    Userspace,
}

fn state_dir() -> PathBuf {
    PathBuf::from(DEFAULT_STATE_DIR)
}

fn run_dir() -> PathBuf {
    PathBuf::from("/run/warren")
}

impl ConfigFile {
    pub(super) fn check(self, base: &Path, find_address: FindAddress<'_>) -> anyhow::Result<Config> {
        let (address, address_key) = match self.configured_address() {
            Some((key, address)) => (address, Some(key)),
            None => (find_address(&self.state_dir, &self.gossip.seeds)?, None),
        };
        let host = match self.host {
            Some(host) => host,
            None => hostname()?,
        };
        let underlay = self.underlay.check(address, address_key)?;
        let gossip = self.gossip.check(&host, &underlay)?;
        let relay =
            self.relay.check(underlay.public.map(|public| SocketAddr::new(public, gossip.listen.port())))?;
        let dns = self.dns.check(self.unguarded)?;
        let threads = self.wireguard.threads;
        if !(1..=THREADS_MAX).contains(&threads) {
            bail!("wireguard.threads is {threads}: expected 1 to {THREADS_MAX}");
        }
        let rotate_keys_h = self.wireguard.rotate_keys_h;
        if let Some(hours) = rotate_keys_h.filter(|hours| !(1..=ROTATE_KEYS_H_MAX).contains(hours)) {
            bail!("wireguard.rotate_keys_h is {hours}: expected 1 to {ROTATE_KEYS_H_MAX}");
        }
        let some = |path: PathBuf| Some(path).filter(|path| !path.as_os_str().is_empty());
        let docker = Docker { plugin: some(self.docker.plugin), socket: self.docker.socket };
        let watch = self.watch.sockets;
        let watch = watch.unwrap_or_else(|| vec![docker.socket.clone(), DEFAULT_PODMAN_SOCKET.into()]);
        Ok(Config {
            region: self.region,
            host,
            tls: self.tls.check(base, &self.state_dir)?,
            state_dir: self.state_dir,
            run_dir: self.run_dir,
            gossip,
            underlay,
            relay,
            dns,
            docker,
            watch,
            cdi: some(self.cdi.file),
            catalog: self.catalog.check()?,
            guests: self.guests.check()?,
            nomad: self.nomad.check(base)?,
            kubernetes: self.kubernetes.check()?,
            api_group: self.api.group,
            http: self.http.listen,
            backend: match self.wireguard.backend {
                WireguardBackend::Auto => netplumb::Backend::Auto,
                WireguardBackend::Kernel => netplumb::Backend::Kernel,
                WireguardBackend::Userspace => netplumb::Backend::Userspace,
            },
            threads,
            rotate_keys: rotate_keys_h.map(|hours| Duration::from_secs(3600 * u64::from(hours))),
            unguarded: self.unguarded,
            ephemeral: self.ephemeral,
            thresholds: Thresholds::default(),
            loaded: None,
        })
    }

    /// This host's underlay address, and the configuration key that sets it.
    fn configured_address(&self) -> Option<(&'static str, IpAddr)> {
        let GossipSection { advertise, listen, .. } = &self.gossip;
        let listen = listen.map(|socket| socket.ip()).filter(|address| !address.is_unspecified());
        let advertise = advertise.filter(|_| self.underlay.public.is_none());
        [
            ("underlay.address", self.underlay.address),
            ("gossip.advertise", advertise.map(|socket| socket.ip())),
            ("gossip.listen", listen),
        ]
        .into_iter()
        .find_map(|(key, address)| Some((key, address?)))
    }
}

impl GossipSection {
    fn check(self, host: &HostId, underlay: &Underlay) -> anyhow::Result<Gossip> {
        let listen = self.listen.unwrap_or(SocketAddr::new(underlay.address, GOSSIP_PORT));
        if listen.port() == underlay.vxlan_port {
            bail!(
                "underlay.vxlan_port is {}, the port of gossip.listen: expected another port",
                listen.port()
            );
        }
        let local = if listen.ip().is_unspecified() { underlay.address } else { listen.ip() };
        let reached = underlay.public.unwrap_or(local);
        let advertise = self.advertise.unwrap_or(SocketAddr::new(reached, listen.port()));
        if advertise.ip().is_unspecified() || advertise.port() == 0 {
            bail!(
                "gossip.advertise is {advertise}: set it to the address and port at which other hosts reach this one"
            );
        }
        check_family("gossip.listen", listen.ip(), advertise.ip())?;
        for seed in
            self.seeds.iter().filter(|_| !self.remote).filter_map(|seed| seed.parse::<SocketAddr>().ok())
        {
            check_family("gossip.seeds", seed.ip(), advertise.ip())?;
        }
        let interval = match self.interval_ms {
            Some(ms) if !(20..=60_000).contains(&ms) => {
                bail!("gossip.interval_ms is {ms}: expected 20 to 60000")
            }
            ms => ms.map(Duration::from_millis),
        };
        if self.seed_tcp_port == Some(0) {
            bail!("gossip.seed_tcp_port is 0: expected 1 to 65535");
        }
        if self.remote && (self.advertise.is_some() || !underlay.links) {
            bail!("gossip.remote is true: expected no gossip.advertise, and underlay.links left on");
        }
        let advertise = if self.remote { LinkId::of(host).address() } else { advertise };
        Ok(Gossip { listen, advertise, seeds: self.seeds, seed_tcp_port: self.seed_tcp_port, interval })
    }
}

impl DnsSection {
    /// Validates the DNS settings. With `unguarded`, no rule redirects port 53, so the server has to listen on that
    /// port.
    fn check(self, unguarded: bool) -> anyhow::Result<Dns> {
        let dns = Dns {
            zone: self.zone,
            ttl_s: self.ttl_s,
            listen: self.listen,
            port: if unguarded { 53 } else { Dns::default().port },
            upstreams: self.upstreams,
            forward: self.forward,
        };
        if !dns.listen.is_loopback() {
            bail!("dns.listen is {}: expected an address in 127.0.0.0/8", dns.listen);
        }
        resolver::Scope::new(&dns.zone, dns.listen, resolver::ScopeZones::NotReady, dns.forward)
            .with_context(|| format!("dns.zone is {:?}", dns.zone))?;
        if dns.ttl_s == 0 || dns.ttl_s > 86_400 {
            bail!("dns.ttl_s is {}: expected 1 to 86400", dns.ttl_s);
        }
        Ok(dns)
    }
}

/// All agents of a region must use the same address family for gossip.
fn check_family(key: &str, address: IpAddr, advertise: IpAddr) -> anyhow::Result<()> {
    let any = address == IpAddr::from(Ipv6Addr::UNSPECIFIED);
    if !any && address.is_ipv6() != advertise.is_ipv6() {
        let family = if advertise.is_ipv6() { "IPv6" } else { "IPv4" };
        bail!(
            "{key}: {address} and gossip.advertise ({advertise}) are in different address families: expected an {family} \
             address"
        );
    }
    Ok(())
}

fn hostname() -> anyhow::Result<HostId> {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    name.parse().with_context(|| "the machine's hostname is not a valid host name: set `host`")
}
