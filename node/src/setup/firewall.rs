//! The host's firewall, if it is ufw or firewalld: which of warren's ports it blocks, and the commands that open them.
//! Only `--open-firewall` runs those, and `warren down` takes them back.

mod rules;

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use netplumb::netlink::interface_with;
use serde::{Deserialize, Serialize};

pub use self::rules::{Access, HostPort};
use crate::config::Config;
use crate::error::Error;
use crate::region::address;
use crate::store::{create_directory, gone, if_found, write_whole};

/// The file in the state directory that lists the rules that warren has added.
const ADDED_RULES: &str = "firewall.json";

/// An active firewall, as its own command describes it. `warren hosts add` reads that of another machine.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Firewall {
    Ufw {
        status: String,
    },
    Firewalld {
        /// The zone of the underlay's interface.
        zone: String,
        /// The ports of that zone's services.
        service_ports: Vec<String>,
        zones: String,
        /// The zones after the next reload or boot.
        permanent_zones: String,
    },
}

/// A rule that admits everybody to a port.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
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

/// The ports that this host needs and to which its firewall admits nobody. A remote host needs none, unless it relays.
pub fn blockage(config: &Config) -> Option<Blockage> {
    if config.is_remote() && config.relay.addresses.is_empty() {
        return None;
    }
    Firewall::of_host(config)?.blockage(&ports(config), Access::Restricted)
}

impl Firewall {
    /// The firewall in front of the underlay address. None if neither is active, or if this user may not ask.
    pub fn of_host(config: &Config) -> Option<Firewall> {
        Firewall::at(address::current(config).ok())
    }

    /// Like [`of_host`](Self::of_host), for an address of a machine that has no configuration yet.
    pub fn at(address: Option<IpAddr>) -> Option<Firewall> {
        if let Some(status) =
            run("ufw status verbose").ok().filter(|status| status.contains("Status: active"))
        {
            return Some(Firewall::Ufw { status });
        }

        // firewall-cmd can wait 10 s for a daemon that is not running.
        if !Path::new("/run/firewalld").exists() {
            return None;
        }
        let zones = run("firewall-cmd --list-all-zones").ok()?;
        let permanent_zones = run("firewall-cmd --permanent --list-all-zones").ok()?;
        let section =
            match address.and_then(interface_with).and_then(|name| rules::zone_with_interface(&zones, &name))
            {
                Some(section) => section.to_owned(),
                None => run("firewall-cmd --list-all").ok()?,
            };

        let zone = section.split_whitespace().next()?.to_owned();
        let mut service_ports = Vec::new();
        for service in rules::field(&section, "services") {
            let details = run(&format!("firewall-cmd --info-service={service}")).unwrap_or_default();
            service_ports.extend(rules::field(&details, "ports").into_iter().map(str::to_owned));
        }
        Some(Firewall::Firewalld { zone, service_ports, zones, permanent_zones })
    }

    /// Those of the ports whose access is less than `wanted`.
    pub fn blockage(&self, ports: &[HostPort], wanted: Access) -> Option<Blockage> {
        let mut blocked = Vec::new();
        let mut commands = Vec::new();
        for port in ports {
            let openings = self.missing_openings(*port, wanted);
            if !openings.is_empty() {
                blocked.push(port.to_string());
                commands.extend(openings.iter().map(Opening::add_command));
            }
        }
        if blocked.is_empty() {
            return None;
        }

        let name = match self {
            Firewall::Ufw { .. } => "ufw",
            Firewall::Firewalld { .. } => "firewalld",
        };
        Some(Blockage {
            what: format!("{name} blocks {}", blocked.join(" and ")),
            command: commands.join(" && "),
        })
    }

    fn missing_openings(&self, port: HostPort, wanted: Access) -> Vec<Opening> {
        let mut openings = Vec::new();
        match self {
            Firewall::Ufw { status } => {
                if rules::ufw_access(status, port) < wanted {
                    openings.push(Opening::Ufw { port });
                }
            }
            // Both are changed, because a reload would drop the operator's other runtime rules.
            Firewall::Firewalld { zone, service_ports, zones, permanent_zones } => {
                for (listing, is_permanent) in [(zones, false), (permanent_zones, true)] {
                    if rules::firewalld_access(listing, zone, service_ports, port) < wanted {
                        openings.push(Opening::Firewalld { port, zone: zone.clone(), is_permanent });
                    }
                }
            }
        }
        openings
    }

    /// Whether an operator's rule refuses the port. ufw would replace that rule with ours, or never reach ours.
    fn denies(&self, port: HostPort) -> bool {
        let Firewall::Ufw { status } = self else { return false };
        let refusals = Vec::from_iter(
            status.lines().filter(|line| !line.contains(" ALLOW ") && !line.contains(" LIMIT ")),
        );
        rules::ufw_access(status, port) < Access::Open
            && rules::ufw_access(&refusals.join("\n"), port) == Access::Denied
    }
}

impl Opening {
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

/// Opens these ports to everybody, and shows each command with `note`. Returns whether the firewall has changed.
///
/// # Errors
/// An operator's rule denies a port, or a command fails.
pub fn open(config: &Config, ports: &[HostPort], note: fn(&str)) -> Result<bool, Error> {
    let Some(firewall) = Firewall::of_host(config) else { return Ok(false) };
    if let Some(port) = ports.iter().find(|port| firewall.denies(**port)) {
        return Err(Error::conflict(format!("a rule of ufw denies {port}"))
            .hint("find it with `ufw status numbered` and remove it with `ufw delete NUMBER`, or leave out --open-firewall"));
    }

    let missing =
        Vec::from_iter(ports.iter().flat_map(|port| firewall.missing_openings(*port, Access::Open)));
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
            String::from_utf8_lossy(&output.stderr).trim()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
