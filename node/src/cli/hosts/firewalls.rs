//! The firewalls on both sides of `warren hosts add`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use node_features::region::address;
use node_state::config::{Config, DEFAULT_PATH};
use node_state::error::Error;

use crate::cli::output;
use crate::setup::config_document::ConfigDocument;
use crate::setup::firewall::{self, Access, Firewall, HostPort};

/// One side's firewall, and the ports that it would have to admit.
pub(super) struct FirewallSide {
    pub(super) name: String,
    pub(super) firewall: Option<Firewall>,
    pub(super) ports: Vec<HostPort>,
}

impl FirewallSide {
    pub(super) fn here(config: &Config) -> FirewallSide {
        FirewallSide {
            name: config.host.to_string(),
            firewall: Firewall::of_host(config),
            ports: firewall::ports(config),
        }
    }
}

/// This host's configuration.
pub(super) fn own_config() -> Result<Config, Error> {
    ConfigDocument::read(Path::new(DEFAULT_PATH))?.check(&address::find)
}

/// Opens this host's ports. Returns whether its firewall has changed.
pub(super) fn open_here(new_host: Option<IpAddr>) -> Result<bool, Error> {
    let config = own_config()?;
    firewall::open(&config, &firewall::ports(&config), new_host, output::note)
}

/// What to run on each side whose access is less than `wanted`. None if there is no such side.
pub(super) fn advice(sides: &[FirewallSide], wanted: Access) -> Option<String> {
    let mut repairs = Vec::new();
    for FirewallSide { name, firewall, ports } in sides {
        if let Some(blockage) =
            firewall.as_ref().and_then(|firewall| firewall.blockage(ports, &BTreeSet::new(), wanted))
        {
            repairs.push(format!(
                "on {name}, {}: run `{}` in a root shell there",
                blockage.what, blockage.command
            ));
        }
    }
    (!repairs.is_empty()).then(|| format!("{}; or add --open-firewall", repairs.join("; ")))
}
