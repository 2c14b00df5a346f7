//! The host's firewall, if it is ufw or firewalld: which of warren's ports it blocks, and the commands that open them.
//! Only `--open-firewall` runs those, and `warren down` takes them back.

mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};

use gossip::stand_in::is_stand_in;
use netplumb::netlink::{default_address, interface_with};
use node_agent::store::{create_directory, gone, if_found, known_hosts, write_whole};
use node_features::region::address;
use node_state::config::Config;
use node_state::error::Error;
use serde::{Deserialize, Serialize};

use self::rules::IncomingPackets;
pub use self::rules::{Access, HostPort};

/// The file in the state directory that lists the rules that warren has added.
const ADDED_RULES: &str = "firewall.json";

/// An active firewall, as its own command describes it. `warren hosts add` reads that of another machine.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Firewall {
    Ufw {
        status: String,
        #[serde(default)]
        interface: Option<String>,
        #[serde(default)]
        address: Option<IpAddr>,
    },
    Firewalld {
        /// The zone of the underlay's interface.
        zone: String,
        /// The ports of that zone's services.
        service_ports: Vec<String>,
        zones: String,
        /// The zones after the next reload or boot.
        permanent_zones: String,
        /// The ports of the services of each zone that has sources.
        #[serde(default)]
        source_service_ports: BTreeMap<String, Vec<String>>,
        #[serde(default)]
        address: Option<IpAddr>,
    },
}

/// A rule that admits everybody to a port.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Opening {
    Ufw { port: HostPort },
    Firewalld { port: HostPort, zone: String, is_permanent: bool },
}

/// Ports that a firewall blocks.
pub struct Blockage {
    /// For example "ufw blocks 7946/udp".
    pub what: String,
    /// The shell command that opens them.
    pub command: String,
}

/// The ports at which other hosts reach a host with this configuration.
pub fn ports(config: &Config) -> Vec<HostPort> {
    let mut ports =
        vec![HostPort::Udp(config.gossip.listen.port()), HostPort::Udp(config.underlay.vxlan_port)];
    if let Some(listen) = config.relay.tcp_listen.filter(|listen| !listen.ip().is_loopback()) {
        ports.push(HostPort::Tcp(listen.port()));
    }
    ports
}

/// The same, and the port for guests if this host has any.
pub fn ports_with_guests(config: &Config) -> Vec<HostPort> {
    let mut ports = ports(config);
    if !super::guests::names(config).is_empty() {
        ports.push(HostPort::Udp(config.guests.port));
    }
    ports
}

/// The addresses of the other hosts, as far as this one has stored them. Those of remote hosts are unknown.
fn other_hosts(config: &Config) -> BTreeSet<IpAddr> {
    let known = known_hosts(&config.state_dir).unwrap_or_default();
    let mut addresses: Vec<SocketAddr> = known.iter().map(|host| host.address).collect();
    if addresses.is_empty() {
        addresses.extend(config.other_seeds().iter().filter_map(|seed| seed.parse::<SocketAddr>().ok()));
    }
    addresses.into_iter().filter(|address| !is_stand_in(*address)).map(|address| address.ip()).collect()
}

/// The ports that this host needs and that its firewall closes to another host. A remote host needs none, unless it relays.
pub fn blockage(config: &Config) -> Option<Blockage> {
    if config.is_remote() && config.relay.addresses.is_empty() {
        return None;
    }
    Firewall::of_host(config)?.blockage(&ports(config), &other_hosts(config), Access::Restricted)
}

impl Firewall {
    /// The firewall in front of the underlay address. None if neither is active, or if this user may not ask.
    pub fn of_host(config: &Config) -> Option<Firewall> {
        Firewall::at(address::current(config).ok())
    }

    /// Like [`of_host`](Self::of_host), for an address of a machine that has no configuration yet.
    pub fn at(address: Option<IpAddr>) -> Option<Firewall> {
        let interface = address.and_then(interface_with);
        if let Some(status) =
            run("ufw status verbose").ok().filter(|status| status.contains("Status: active"))
        {
            return Some(Firewall::Ufw { status, interface, address });
        }

        // firewall-cmd can wait 10 s for a daemon that is not running.
        if !Path::new("/run/firewalld").exists() {
            return None;
        }
        let zones = run("firewall-cmd --list-all-zones").ok()?;
        let permanent_zones = run("firewall-cmd --permanent --list-all-zones").ok()?;
        let interface = interface.or_else(|| default_address(false).and_then(interface_with));
        let section = match interface.and_then(|name| rules::zone_with_interface(&zones, &name)) {
            Some(section) => section.to_owned(),
            None => run("firewall-cmd --list-all").ok()?,
        };

        let mut source_service_ports = BTreeMap::new();
        for section in zones.split("\n\n").filter(|section| !rules::field(section, "sources").is_empty()) {
            source_service_ports.insert(rules::zone_name(section).to_owned(), service_ports(section));
        }
        Some(Firewall::Firewalld {
            zone: rules::zone_name(&section).to_owned(),
            service_ports: service_ports(&section),
            zones,
            permanent_zones,
            source_service_ports,
            address,
        })
    }

    /// Those of the ports whose access is less than `wanted` for one of `hosts`, or, without any, for an unknown host.
    pub fn blockage(&self, ports: &[HostPort], hosts: &BTreeSet<IpAddr>, wanted: Access) -> Option<Blockage> {
        let mut blocked = Vec::new();
        let mut commands = Vec::new();
        for port in ports {
            let openings = self.missing_openings(*port, hosts, wanted);
            if !openings.is_empty() {
                blocked.push(port.to_string());
                commands.extend(openings.iter().map(|(opening, access)| opening.advice(*access)));
            }
        }
        if blocked.is_empty() {
            return None;
        }

        Some(Blockage {
            what: format!("{} blocks {}", self.name(), blocked.join(" and ")),
            command: commands.join(" && "),
        })
    }

    /// The rules that the port lacks, each with the worst access that it would replace.
    fn missing_openings(
        &self,
        port: HostPort,
        hosts: &BTreeSet<IpAddr>,
        wanted: Access,
    ) -> BTreeMap<Opening, Access> {
        // Only remote hosts use TCP.
        let hosts = hosts.iter().filter(|_| matches!(port, HostPort::Udp(_)));
        let mut sources: Vec<_> = hosts.copied().map(Some).collect();
        let is_for_anybody = sources.is_empty() || wanted == Access::Open;
        if is_for_anybody {
            sources.push(None);
        }
        // The next host probably comes from this one's subnet, which may have a zone of its own.
        if let Firewall::Firewalld { zones, address: Some(own), .. } = self
            && is_for_anybody
            && rules::zone_of_source(zones, *own).is_some()
        {
            sources.push(Some(*own));
        }

        let mut missing = BTreeMap::new();
        for (opening, access) in sources.into_iter().flat_map(|source| self.access(port, source)) {
            if access < wanted {
                let worst = missing.entry(opening).or_insert(access);
                *worst = access.min(*worst);
            }
        }
        missing
    }

    /// The access of one source, by the rule that would open the port to it.
    fn access(&self, port: HostPort, source: Option<IpAddr>) -> BTreeMap<Opening, Access> {
        let mut found = BTreeMap::new();
        match self {
            Firewall::Ufw { status, interface, address } => {
                let packets =
                    IncomingPackets { port, interface: interface.as_deref(), destination: *address, source };
                found.insert(Opening::Ufw { port }, rules::ufw_access(status, packets));
            }
            // Both are changed, because a reload would drop the operator's other runtime rules.
            Firewall::Firewalld {
                zone,
                service_ports,
                zones,
                permanent_zones,
                source_service_ports,
                address,
            } => {
                let packets = IncomingPackets { port, interface: None, destination: *address, source };
                for (listing, is_permanent) in [(zones, false), (permanent_zones, true)] {
                    let zone =
                        source.and_then(|source| rules::zone_of_source(listing, source)).unwrap_or(zone);
                    let service_ports = source_service_ports.get(zone).unwrap_or(service_ports);
                    let access = rules::firewalld_access(listing, zone, service_ports, packets);
                    found.insert(Opening::Firewalld { port, zone: zone.to_owned(), is_permanent }, access);
                }
            }
        }
        found
    }

    /// Fails if an operator's rule refuses the port. Our rule would replace that one, or never be reached.
    fn check_not_denied(&self, port: HostPort, hosts: &BTreeSet<IpAddr>) -> Result<(), Error> {
        let missing = self.missing_openings(port, hosts, Access::Open);
        let mut is_denied = missing.values().any(|access| *access == Access::Denied);
        let hint = match self {
            Firewall::Ufw { status, interface, address } => {
                // A refusal also counts behind a rule that admits some.
                let refusals: Vec<_> = status
                    .lines()
                    .filter(|line| !line.contains(" ALLOW ") && !line.contains(" LIMIT "))
                    .collect();
                let packets = IncomingPackets {
                    port,
                    interface: interface.as_deref(),
                    destination: *address,
                    source: None,
                };
                is_denied |=
                    !missing.is_empty() && rules::ufw_access(&refusals.join("\n"), packets) == Access::Denied;
                "find it with `ufw status numbered` and remove it with `ufw delete NUMBER`"
            }
            Firewall::Firewalld { .. } => {
                "find that rich rule with `firewall-cmd --list-all-zones` and remove it"
            }
        };

        if is_denied {
            return Err(Error::conflict(format!("a rule of {} denies {port}", self.name()))
                .hint(format!("{hint}, or leave out --open-firewall")));
        }
        Ok(())
    }

    fn name(&self) -> &'static str {
        match self {
            Firewall::Ufw { .. } => "ufw",
            Firewall::Firewalld { .. } => "firewalld",
        }
    }
}

/// The ports of the services in a zone's part of `firewall-cmd --list-all-zones`.
fn service_ports(section: &str) -> Vec<String> {
    let mut ports = Vec::new();
    for service in rules::field(section, "services") {
        let details = run(&format!("firewall-cmd --info-service={service}")).unwrap_or_default();
        ports.extend(rules::field(&details, "ports").into_iter().map(str::to_owned));
    }
    ports
}

impl Opening {
    /// The command for an operator. It puts the rule before one that denies the port.
    fn advice(&self, access: Access) -> String {
        match self {
            _ if access != Access::Denied => self.add_command(),
            // ufw does not prepend a rule that it has, even with another action. The first command replaces such a rule.
            Opening::Ufw { port } => {
                format!("ufw allow {port} && ufw delete allow {port} && ufw prepend allow {port}")
            }
            Opening::Firewalld { port, .. } => {
                let rule = format!(
                    "rule priority=-32768 port port={} protocol={} accept",
                    port.number(),
                    port.protocol()
                );
                self.add_command()
                    .replace(&format!("--add-port={port}"), &format!("--add-rich-rule='{rule}'"))
            }
        }
    }

    fn add_command(&self) -> String {
        match self {
            Opening::Ufw { port } => format!("ufw allow {port}"),
            Opening::Firewalld { port, zone, is_permanent: false } => {
                format!("firewall-cmd --zone={zone} --add-port={port}")
            }
            Opening::Firewalld { port, zone, is_permanent: true } => {
                format!("firewall-cmd --permanent --zone={zone} --add-port={port}")
            }
        }
    }

    /// None for a runtime rule that has ended with firewalld.
    fn remove_command(&self) -> Option<String> {
        let Opening::Firewalld { is_permanent, .. } = self else {
            return Some(self.add_command().replace("ufw", "ufw delete"));
        };
        let command = self.add_command().replace("--add-port", "--remove-port");
        if run("firewall-cmd --state").is_ok() {
            return Some(command);
        }
        is_permanent.then(|| command.replace("firewall-cmd --permanent", "firewall-offline-cmd"))
    }
}

/// Opens these ports to everybody, also in the zones of the other hosts and of a new one. Shows each command with `note`.
/// Returns whether the firewall has changed.
///
/// # Errors
/// An operator's rule denies a port, or a command fails.
pub fn open(
    config: &Config,
    ports: &[HostPort],
    new_host: Option<IpAddr>,
    note: fn(&str),
) -> Result<bool, Error> {
    let Some(firewall) = Firewall::of_host(config) else {
        let ports = Vec::from_iter(ports.iter().map(HostPort::to_string)).join(" and ");
        note(&format!(
            "--open-firewall has changed nothing on {}, because neither ufw nor firewalld is active. If it has rules in \
             nftables or iptables, allow {ports} there",
            config.host
        ));
        return Ok(false);
    };

    let mut hosts = other_hosts(config);
    hosts.extend(new_host);

    let mut missing = Vec::new();
    for port in ports {
        firewall.check_not_denied(*port, &hosts)?;
        missing.extend(firewall.missing_openings(*port, &hosts, Access::Open).into_keys());
    }

    let mut added = added_rules(&config.state_dir)?;
    for opening in &missing {
        // The rule is listed first, so that a crash cannot leave an unlisted one behind.
        if !added.contains(opening) {
            added.push(opening.clone());
            save_added_rules(&config.state_dir, &added)?;
        }
        run(&opening.add_command())?;
        note(&format!("ran `{}`", opening.add_command()));
    }
    Ok(!missing.is_empty())
}

/// Removes the rules that [`open`] has added. Returns what is left.
pub fn close(state_dir: &Path) -> Vec<String> {
    let added = match added_rules(state_dir) {
        Ok(added) => added,
        Err(error) => return vec![format!("{error}; close warren's ports in the firewall yourself")],
    };

    let mut leftovers = Vec::new();
    for command in added.iter().filter_map(Opening::remove_command) {
        if let Err(error) = run(&command) {
            leftovers.push(format!("a port may still be open in the firewall, because {error}"));
        }
    }
    if let Err(error) = gone(fs::remove_file(state_dir.join(ADDED_RULES))) {
        leftovers.push(format!("cannot remove {ADDED_RULES} from {}: {error}", state_dir.display()));
    }
    leftovers
}

/// Whether [`open`] has added rules that [`close`] would remove.
pub fn has_added_rules(state_dir: &Path) -> bool {
    added_rules(state_dir).is_ok_and(|rules| !rules.is_empty())
}

fn added_rules(state_dir: &Path) -> Result<Vec<Opening>, Error> {
    let path = state_dir.join(ADDED_RULES);
    let added = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    let added =
        if_found(added).map_err(|error| Error::failed(format!("cannot read {}: {error}", path.display())))?;
    Ok(added.unwrap_or_default())
}

fn save_added_rules(state_dir: &Path, added: &[Opening]) -> Result<(), Error> {
    let path = state_dir.join(ADDED_RULES);
    let bytes = serde_json::to_vec(added).expect("plain fields are serializable");
    create_directory(state_dir)
        .and_then(|()| write_whole(&path, &bytes, 0o600, true))
        .map_err(|error| Error::failed(format!("cannot write {}: {error}", path.display())))
}

/// Runs a command whose words are separated by spaces, without a shell. Returns its output.
fn run(line: &str) -> Result<String, Error> {
    let mut words = line.split(' ');
    let output = Command::new(words.next().unwrap_or_default())
        .args(words)
        // Both programs translate their output. The path of `su` and cron lacks ufw.
        .envs([("LC_ALL", "C"), ("LANGUAGE", "C")])
        .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin")
        .stdin(Stdio::null())
        .output()
        .map_err(|error| Error::failed(format!("`{line}` did not start: {error}")))?;

    if !output.status.success() {
        return Err(Error::failed(format!(
            "`{line}` failed: {}",
            node_state::text::one_line(&output.stderr)
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
