//! The settings and the certificate of a host, from the arguments of `warren up` and from what the host has already.

mod region_name;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use gossip::Limit;
use gossip::id::{HostId, Region};
use gossip::identity::Identity;
use gossip::invitation::Token;
use gossip::quic::bind_tcp;
use gossip::trust::authority::Authority;
use node_daemon::group::group_id;
use node_daemon::ports::{PortOwner, port_owners, vxlan_rival};
use node_features::certificates::grace::load_accepted;
use node_features::certificates::{self, ca_files};
use node_features::paths::tcp;
use node_features::region::address;
use node_state::config::{Config, DEFAULT_PATH, FindAddress, Tls, seed};
use node_state::error::Error;

use super::config_document::ConfigDocument;
use super::pending::PendingStep;

#[derive(Debug, clap::Args)]
pub struct Choices {
    /// A token from `warren invite`, to join its region; `-` reads it from standard input, where other users of this
    /// machine cannot see it [default: start a new region]
    pub token: Option<String>,
    /// Name of the new region [default: a random one, such as blue-otter]
    #[arg(long, conflicts_with = "token")]
    pub region: Option<Region>,
    /// Name of this host [default: its hostname]
    #[arg(long)]
    host: Option<HostId>,
    /// Address of this host that warren uses [default: the one with a route to the region]
    #[arg(long, value_parser = host_address)]
    pub(super) address: Option<IpAddr>,
    /// Address at which other hosts reach this one, if 1:1 NAT maps it to this host
    #[arg(long, value_name = "ADDRESS", value_parser = public_address)]
    pub(super) public: Option<IpAddr>,
    /// Address or name at which this host reaches the region, if the token does not have it. Without a token: where it
    /// reaches the region after it or the other hosts have moved
    #[arg(long, value_name = "ADDRESS")]
    pub via: Option<String>,
    /// Join as a remote host, which others need not dial [default: if there is NAT on the way]
    #[arg(long, requires = "token")]
    pub(super) remote: bool,
    /// Wait for the call of `warren invite --to`, because this host cannot dial the region
    #[arg(long, requires = "token", conflicts_with = "via")]
    pub wait: bool,
    /// How long --wait waits, in seconds
    #[arg(long, hide = true, default_value_t = 600)]
    pub(super) wait_s: u64,
    /// IP address at which remote hosts reach this one; makes it a relay
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    relay: Vec<String>,
    /// TCP port at which hosts reach this one from networks that block UDP, such as 443. To turn it off, remove
    /// `tcp_port` from /etc/warren/agent.toml [default: none]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    tcp_port: Option<u16>,
    /// UDP port of the agent [default: 7946]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// UDP port for VXLAN [default: the inviting host's, or 4789]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) vxlan_port: Option<u16>,
    /// Group whose users may use the commands without sudo, such as docker. Trust them like root [default: none]
    #[arg(long)]
    group: Option<String>,
}

fn host_address(text: &str) -> Result<IpAddr, &'static str> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    bare.parse().map_err(|_| "use an IP address alone, such as 203.0.113.1; --port sets the port")
}

fn public_address(text: &str) -> Result<IpAddr, &'static str> {
    let address = host_address(text)?;
    if !netplumb::netlink::is_reachable(address) || address.is_multicast() || address == Ipv4Addr::BROADCAST {
        return Err(
            "other hosts cannot reach this one there; use the address that NAT maps to this host, such as \
                    203.0.113.1, or leave out --public",
        );
    }
    Ok(address)
}

/// Fills in missing settings and applies the arguments.
pub fn choose(args: &Choices, token: Option<&Token>, settings: &mut ConfigDocument) -> Result<Config, Error> {
    // The address of a joining host depends on which address in the token answers.
    let find = if args.token.is_some() { address::unused } else { address::find };
    let find_address: FindAddress<'_> = &|dir, seeds| {
        args.address.or(args.public.filter(|_| args.token.is_some())).map_or_else(|| find(dir, seeds), Ok)
    };
    if let Some(Err(error)) = args.address.map(netplumb::netlink::underlay_mtu) {
        let hint =
            "choose one that `ip address` lists; if NAT maps the address to this host, use --public instead";
        return Err(Error::failed(error.to_string()).hint(hint));
    }
    if let Some(public) = args.public {
        settings.set("underlay.public", public.to_string())?;
    }
    if let Some(port) = args.vxlan_port {
        settings.set("underlay.vxlan_port", i64::from(port))?;
    }
    if let Some(group) = &args.group {
        group_id(group).map_err(|error| {
            Error::invalid(error.to_string()).hint("create it with `groupadd`, or give its number")
        })?;
        settings.set("api.group", group)?;
    }
    let is_new = !settings.has("region");
    if is_new {
        let region = args.region.clone().unwrap_or_else(region_name::random);
        settings.set("region", region.as_str())?;
    }
    let mut config = settings.check(find_address)?;
    // Take the region from an existing CA certificate. An operator installed it, or an earlier `warren up` stopped
    // before writing the settings.
    if is_new && let Some(region) = ca_files::region_of(&config.tls.ca) {
        settings.set("region", region.as_str())?;
    }
    if !settings.has("host") {
        // The machine's hostname may change, but the name in the certificate does not.
        let Tls { ca, cert, key, .. } = &config.tls;
        let certified = Identity::load(ca, cert, key).map(|identity| identity.host);
        let wanted = args.host.as_ref().unwrap_or(&config.host);
        let host = match certified {
            Ok(host) => host.to_string(),
            Err(_) if token.is_some_and(Token::is_ephemeral) => unique_name(wanted, &config)?,
            Err(_) => wanted.to_string(),
        };
        settings.set("host", host)?;
    }
    if token.is_some_and(Token::is_ephemeral) && !config.tls.cert.exists() {
        settings.set("ephemeral", true)?;
    }
    config = settings.check(find_address)?;
    let name = args
        .host
        .as_ref()
        .filter(|name| !(config.ephemeral && config.host.as_str().starts_with(&name_start(name))));
    let fixed = [
        ("region", args.region.as_ref().map(Region::as_str), config.region.as_str()),
        ("name", name.map(HostId::as_str), config.host.as_str()),
    ];
    for (what, wanted, there) in fixed {
        if let Some(wanted) = wanted.filter(|wanted| *wanted != there) {
            let message = format!("the {what} of this host is {there}, not {wanted}");
            return Err(Error::conflict(message).hint("to change it, run `warren down` first"));
        }
    }
    let listen = config.gossip.listen;
    let port = args.port.unwrap_or(listen.port());
    if args.address.is_some() || port != listen.port() {
        let address = match (args.address, config.underlay.address_key) {
            (Some(address), _) => address,
            (None, Some(_)) => listen.ip(),
            // Listen on all addresses, because the default route's source address may change.
            (None, None) if listen.is_ipv6() => Ipv6Addr::UNSPECIFIED.into(),
            (None, None) => Ipv4Addr::UNSPECIFIED.into(),
        };
        settings.set("gossip.listen", SocketAddr::new(address, port).to_string())?;
        config = settings.check(find_address)?;
    }
    if !args.relay.is_empty() {
        config = set_relay(&args.relay, port, settings, find_address)?;
    }
    if let Some(port) = args.tcp_port {
        let before = config.relay.tcp_listen;
        settings.set("relay.tcp_port", i64::from(port))?;
        config = as_relay(settings.check(find_address)?)?;
        // A running agent has the former address itself.
        if let Some(address) = config.relay.tcp_listen.filter(|address| Some(*address) != before) {
            bind_tcp(address)
                .map_err(|error| tcp::failure(address, &error))
                .map_err(|why| Error::conflict(why.what).hint(why.fix))?;
        }
    }
    Ok(config)
}

/// The name of an ephemeral host. It ends with a part of the host's key, so a second attempt to join uses the same name.
fn unique_name(wanted: &HostId, config: &Config) -> Result<String, Error> {
    ca_files::create_directory(&config.state_dir)?;
    let [a, b, c, d, ..] = ca_files::key_at(&config.tls.key)?.verifying_key().0;
    Ok(format!("{}{:08x}", name_start(wanted), u32::from_be_bytes([a, b, c, d])))
}

/// The start of such a name. It leaves room in the certificate for a limit.
fn name_start(wanted: &HostId) -> String {
    format!("{}-", format!("{:.24}", wanted.as_str()).trim_end_matches(['-', '.']))
}

fn set_relay(
    addresses: &[String],
    port: u16,
    settings: &mut ConfigDocument,
    find_address: FindAddress<'_>,
) -> Result<Config, Error> {
    let read = |text: &String| {
        let address = seed(text.trim(), port).filter(|address| address.parse::<SocketAddr>().is_ok());
        address.ok_or_else(|| {
            Error::invalid(format!("--relay is {text:?}, which is not an IP address with an optional port"))
                .hint("give the public address of this host or of its router, such as 203.0.113.1 or 203.0.113.1:7946")
        })
    };
    settings.set("relay.addresses", addresses.iter().map(read).collect::<Result<toml_edit::Array, _>>()?)?;
    as_relay(settings.check(find_address)?)
}

impl Choices {
    /// Refuses to make a relay of a host that is limited, or that this token limits.
    pub fn check_limit(&self, token: Option<&Token>, config: &Config) -> Result<(), Error> {
        let keeps = |limit: &Limit| token.is_none_or(|token| !token.changes(limit));
        let is_limited = || {
            !keeps(&Limit::default())
                || certificates::load(config).is_ok_and(|own| own.limit.is_set() && keeps(&own.limit))
        };
        if !self.relay.is_empty() && is_limited() {
            return Err(Error::permission_denied("a limited host cannot be a relay")
                .hint("leave out --relay, and use it on a host without a limit"));
        }
        Ok(())
    }
}

fn as_relay(config: Config) -> Result<Config, Error> {
    match config.relay.enabled && config.underlay.links {
        true => Ok(config),
        false => Err(Error::conflict("this host refuses to be a relay")
            .hint(format!("turn on `relay.enabled` and `underlay.links` in {DEFAULT_PATH}"))),
    }
}

fn port_in_use(port: u16, owner: &PortOwner, flag: &str) -> Error {
    Error::conflict(format!("UDP port {port} is in use by {owner}"))
        .hint(format!("stop that program, or choose another port with {flag}"))
}

/// `agent` is the process id of a running agent, which may have the port.
pub fn check_gossip_port(config: &Config, agent: Option<u32>) -> Result<(), Error> {
    let port = config.gossip.listen.port();
    let owners = port_owners(port);
    if owners.iter().any(|owner| matches!(owner, PortOwner::Process { pid, .. } if Some(*pid) == agent)) {
        return Ok(());
    }
    owners.first().map_or(Ok(()), |owner| Err(port_in_use(port, owner, "--port")))
}

pub fn check_vxlan_port(config: &Config) -> Result<(), Error> {
    let port = config.underlay.vxlan_port;
    vxlan_rival(config).map_or(Ok(()), |owner| Err(port_in_use(port, &owner, "--vxlan-port")))
}

/// Creates the host's certificate if it has no valid one, and the region's CA if this is the first host. Returns
/// whether the certificate is new.
///
/// # Errors
/// This host cannot issue the certificate itself: it must come from another host or from an operator.
pub fn ensure_certificate(config: &Config, settings: &ConfigDocument) -> Result<bool, Error> {
    let Err(error) = certificates::load_valid(config) else { return Ok(false) };
    // Without an issuer, nobody could give this host another certificate.
    if !config.state_dir.join(certificates::CA_KEY).exists() && load_accepted(config).is_ok() {
        return Ok(false);
    }
    if has_operators_certificate(settings) || certificates::first_release(&config.tls.ca).is_some() {
        return Err(error);
    }
    let (dir, Tls { ca, cert, key, lifetime, .. }) = (&config.state_dir, &config.tls);
    let is_issuer = dir.join(certificates::CA_KEY).exists();
    if !is_issuer && has_issued_own_certificate(config) {
        // The agent renews it, and no other host may be able to.
        return Ok(false);
    }
    if !is_issuer && (ca.exists() || !config.other_seeds().is_empty()) {
        let hint = "run `warren invite` on another host, and then `warren up TOKEN` here";
        return Err(Error { hint: Some(hint.to_owned()), ..error });
    }
    if !ca.exists() {
        if is_issuer && !PendingStep::first_network(dir).is_due() {
            PendingStep::way_back(dir).begin()?;
        }
        PendingStep::first_network(dir).begin()?;
        ca_files::create_ca(dir, &config.region)?;
    }
    let issuer = ca_files::open_ca(dir)?;
    if *issuer.region() != config.region {
        let message =
            format!("{} belongs to region {}, not {}", ca.display(), issuer.region(), config.region);
        return Err(Error::conflict(message).hint(format!("correct `region` in {DEFAULT_PATH}")));
    }
    let key = ca_files::key_at(key)?;
    ca_files::issue(&issuer, &config.host, (&key, &gossip::Limit::default()), *lifetime, cert, true)?;
    Ok(true)
}

/// Whether the host is an issuer of `warren region issuer add`.
fn has_issued_own_certificate(config: &Config) -> bool {
    let Ok(identity) = certificates::load(config) else { return false };
    let issuer = identity.certificate().chain.get(1).cloned();
    issuer.is_some_and(|issuer| Authority::open(issuer, identity.key().clone()).is_ok())
}

/// Whether the configuration specifies certificate files. `warren up` never changes such files.
pub fn has_operators_certificate(settings: &ConfigDocument) -> bool {
    ["tls.ca", "tls.cert", "tls.key"].iter().any(|key| settings.has(key))
}
