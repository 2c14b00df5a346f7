//! Adapts a backup's configuration to a machine with other addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use netplumb::netlink::{host_addresses, underlay_mtu};
use node_features::region::address;
use node_state::config::{Config, DEFAULT_PATH};
use node_state::error::Error;
use node_state::host::model::LearnedPaths;
use node_state::text::some_names;

use crate::setup::choices::Choices;
use crate::setup::config_document::ConfigDocument;
use crate::setup::via::Via;

/// The settings that may name an address of the former machine.
const ADDRESS_KEYS: [&str; 6] = [
    "underlay.address",
    "underlay.public",
    "gossip.listen",
    "gossip.advertise",
    "relay.addresses",
    "relay.tcp_listen",
];

/// Takes out what `warren up` has chosen for the former machine. Returns the address of its `--address`, if this machine
/// lacks that one and is given no other.
pub(super) fn adapt(
    settings: &mut ConfigDocument,
    args: &Choices,
    notes: &mut Vec<String>,
) -> Result<Option<IpAddr>, Error> {
    let config = settings.check(&address::unused)?;
    let listen = config.gossip.listen;
    let is_chosen = settings.has("gossip.listen") && !settings.is_operators("gossip.listen");
    let is_lost = is_chosen && is_foreign(listen.ip());
    if is_lost {
        let any = if listen.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        settings.set("gossip.listen", SocketAddr::new(any, listen.port()).to_string())?;
    }

    adapt_status_page(settings, &config, notes)?;

    // All hosts of today may have joined after the backup.
    if let Some(via) = &args.via {
        let mut seeds = Via::for_host(via, &config)?.seeds();
        if settings.is_operators("gossip.seeds") {
            seeds.extend(config.gossip.seeds.iter().cloned());
            settings.remove("gossip.seeds");
        }
        settings.set("gossip.seeds", toml_edit::Array::from_iter(seeds))?;
    }

    for key in ADDRESS_KEYS {
        // What `warren up` has chosen for `gossip.listen` was adapted above.
        if settings.has(key) && (key != "gossip.listen" || !is_chosen) {
            notes.push(format!(
                "check that `{key}` in {DEFAULT_PATH} fits this machine, and run `warren up` if you change it"
            ));
        }
    }
    Ok((is_lost && args.address.is_none()).then_some(listen.ip()))
}

/// The status page has no authentication, so the operator chooses its new address.
fn adapt_status_page(
    settings: &mut ConfigDocument,
    config: &Config,
    notes: &mut Vec<String>,
) -> Result<(), Error> {
    let former = config.http.ip();
    if !is_foreign(former) {
        return Ok(());
    }

    let local = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), config.http.port());
    settings.remove("http.listen");
    settings.set("http.listen", local.to_string())?;
    notes.push(format!(
        "this machine does not have the address {former}, so it serves its metrics at {local}. For Prometheus, \
         change `http.listen` in {DEFAULT_PATH}, and run `warren up`"
    ));
    Ok(())
}

/// Drops the addresses at which remote hosts have reached a machine that had `former`. They would go into new tokens and
/// guests' files.
pub(super) fn forget_reached(paths: &mut LearnedPaths, former: Option<SocketAddr>, notes: &mut Vec<String>) {
    let Some(former) = former.map(|address| address.ip()).filter(|address| is_foreign(*address)) else {
        return;
    };
    for reached in paths.reached_at.extract_if(.., |reached| is_foreign(reached.ip())) {
        // A forwarded port or a floating address may have moved along.
        if reached.ip() != former {
            notes.push(format!(
                "remote hosts have reached the former machine at {reached}. If that address leads to this one now, run \
                 `warren up --relay {reached}`"
            ));
        }
    }
}

/// Says what the host uses in place of the address that was chosen for the former machine.
pub(super) fn explain_choice(lost: IpAddr, settings: &ConfigDocument) -> String {
    // The next step of `warren up` reports why there is no address.
    let advertised = match settings.check(&address::find) {
        Ok(config) => format!(", and tells other hosts to use {}", config.gossip.advertise.ip()),
        Err(_) => String::new(),
    };
    format!(
        "this machine does not have {lost}, which `warren up --address` had chosen. So it listens on all of its addresses\
         {advertised}. To choose one, run `warren up --address ADDRESS`; this machine has {}",
        some_names(host_addresses().unwrap_or_default())
    )
}

/// Whether this machine cannot listen at an address.
fn is_foreign(address: IpAddr) -> bool {
    !address.is_unspecified() && !address.is_loopback() && underlay_mtu(address).is_err()
}
