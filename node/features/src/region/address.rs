//! Detects the underlay address if none is configured.
//!
//! A host uses the address from which it reaches its seeds. A region's first host has no seeds. It starts at the source
//! address of its default route, and moves to another of its addresses if the second host reaches it only there.

use std::collections::BTreeSet;
use std::future::pending;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use gossip::liveness::Liveness;
use gossip::stand_in::{is_private, is_stand_in};
use netplumb::netlink::{default_address, host_addresses, is_reachable, source_address};
use node_agent::AgentState;
use node_agent::store::{known_hosts, reached_address};
use node_state::config::Config;
use node_state::error::Error;
use tokio::sync::watch;
use tokio::time::sleep;

/// How often the agent looks for a new address after the host has lost its underlay address.
const INTERVAL: Duration = Duration::from_millis(500);
/// How often it does so while no other host responds.
const ISOLATED_INTERVAL: Duration = Duration::from_secs(5);

/// Finds the address for [`Config::load`].
///
/// # Errors
/// The host has no address for the region.
pub fn find(state_dir: &Path, seeds: &[String]) -> anyhow::Result<IpAddr> {
    let reached = reached_address(state_dir);
    let own = host_addresses().unwrap_or_default();
    let seeds = addresses(seeds);
    let towards =
        |other: IpAddr| source_address(other).ok().filter(|from| *from != other && is_reachable(*from));
    if let Some(address) =
        reached.filter(|at| own.contains(at)).or_else(|| seeds.iter().copied().find_map(towards))
    {
        return Ok(address);
    }
    // The agent reports an unreadable list of known hosts when it opens the store.
    let known = known_hosts(state_dir).unwrap_or_default();
    let known =
        || known.iter().filter(|known| !is_stand_in(known.address)).filter_map(gossip::KnownHost::vtep);
    let by_default =
        choose(seeds.iter().copied().chain(known()), default_address(false), default_address(true));
    let address = match by_default {
        Ok(address) if reached.is_none() => Ok(address),
        Ok(address) => Ok(known().find_map(towards).unwrap_or(address)),
        Err(why) if seeds.is_empty() && known().next().is_none() => own.first().copied().ok_or(why),
        Err(why) => known().find_map(towards).ok_or(why),
    };
    Ok(address.map_err(not_found)?)
}

/// The configured address, or else the one that [`find`] finds now.
///
/// # Errors
/// The host has no address for the region.
pub fn current(config: &Config) -> anyhow::Result<IpAddr> {
    match config.underlay.address_key {
        Some(_) => Ok(config.underlay.address),
        None => find(&config.state_dir, &config.gossip.seeds),
    }
}

/// The other addresses that the agent could move to. Only a host that has never had company can move.
pub fn alternatives(config: &Config, state: &AgentState) -> Vec<SocketAddr> {
    let is_alone = config.gossip.seeds.is_empty()
        && state.journal.host.invitations.owners().is_empty()
        && state.view.hosts.keys().all(|host| *host == config.host);
    if !is_alone || config.underlay.address_key.is_some() || config.underlay.public.is_some() {
        return Vec::new();
    }
    let (listen, mut seen) = (config.gossip.listen, BTreeSet::from([config.underlay.address]));
    let addresses = host_addresses().unwrap_or_default().into_iter().filter(|address| seen.insert(*address));
    // A wildcard in the configuration fixes the family.
    let usable =
        addresses.filter(|address| !listen.ip().is_unspecified() || address.is_ipv6() == listen.is_ipv6());
    usable.map(|address| SocketAddr::new(address, listen.port())).collect()
}

/// The addresses of this host that a forwarded port or a floating address may lead to. None if one was chosen.
pub(crate) fn of_same_family(config: &Config) -> Vec<SocketAddr> {
    if config.underlay.address_key.is_some() || !config.underlay.links || !config.relay.enabled {
        return Vec::new();
    }
    let addresses = host_addresses().unwrap_or_default().into_iter();
    let addresses = addresses.filter(|address| address.is_ipv6() == config.underlay.address.is_ipv6());
    addresses.map(|address| SocketAddr::new(address, config.gossip.listen.port())).collect()
}

/// A public address of this host in the other address family. Hosts that have only that family join there.
pub fn of_other_family(config: &Config) -> Vec<SocketAddr> {
    let is_wanted =
        |address: &IpAddr| address.is_ipv6() != config.underlay.address.is_ipv6() && !is_private(*address);
    let address = host_addresses().unwrap_or_default().into_iter().find(is_wanted);
    let address = address.filter(|_| config.underlay.links && config.relay.enabled);
    address.map(|address| SocketAddr::new(address, config.gossip.listen.port())).into_iter().collect()
}

fn not_found(why: &str) -> Error {
    Error::failed(format!("cannot find this host's underlay address: {why}"))
        .hint("set `underlay.address` to the address at which other hosts reach this one")
}

/// Stands in for [`find`] in commands that do not use the address, so that they work without a network.
pub fn unused(_state_dir: &Path, seeds: &[String]) -> anyhow::Result<IpAddr> {
    let is_ipv6 = addresses(seeds).iter().any(IpAddr::is_ipv6);
    Ok(if is_ipv6 { Ipv6Addr::LOCALHOST.into() } else { Ipv4Addr::LOCALHOST.into() })
}

/// Why the agent has to start again at another address.
#[derive(Debug, Clone, Copy)]
pub enum AddressChange {
    /// The host has lost its address, and has this one.
    Replaced(IpAddr),
    /// The host still has its address, but reaches the region from this one.
    Moved(IpAddr),
}

/// Waits until the detected address is outdated. Never completes if the address is configured: in that case the agent
/// only reports its loss.
pub async fn changed(config: &Config, mut state: watch::Receiver<AgentState>) -> AddressChange {
    let used = config.underlay.address;
    // The route to the seeds may appear after the agent has started, on a second interface.
    let follows_route =
        !addresses(&config.gossip.seeds).is_empty() || reached_address(&config.state_dir).is_some();
    let is_isolated = |state: &AgentState| {
        let mut others = state.view.hosts.iter().filter(|(host, _)| **host != config.host);
        follows_route && !others.any(|(_, host)| host.liveness == Liveness::Alive)
    };
    let is_lost = |state: &AgentState| state.host.mtu.is_none();
    while config.underlay.address_key.is_none()
        && state.wait_for(|state| is_lost(state) || is_isolated(state)).await.is_ok()
    {
        let found = find(&config.state_dir, &config.gossip.seeds);
        // All hosts of a region use one address family. `warren doctor` shows why no address was found.
        match found.ok().filter(|found| *found != used && found.is_ipv6() == used.is_ipv6()) {
            Some(found) if netplumb::netlink::underlay_mtu(used).is_err() => {
                return AddressChange::Replaced(found);
            }
            Some(found) if follows_route => return AddressChange::Moved(found),
            _ => sleep(INTERVAL).await,
        }
        let _ =
            tokio::time::timeout(ISOLATED_INTERVAL, async { state.wait_for(is_lost).await.is_ok() }).await;
    }
    pending().await
}

/// The seeds that are addresses, not names.
fn addresses(seeds: &[String]) -> Vec<IpAddr> {
    let addresses = seeds.iter().filter_map(|seed| seed.parse::<SocketAddr>().ok());
    addresses.filter(|at| !is_stand_in(*at)).map(|at| at.ip()).collect()
}

/// Chooses between the default addresses of both families. Uses the family of the region's other hosts, if any are
/// known.
fn choose(
    others: impl Iterator<Item = IpAddr>,
    ipv4: Option<IpAddr>,
    ipv6: Option<IpAddr>,
) -> Result<IpAddr, &'static str> {
    let (others6, others4): (Vec<_>, Vec<_>) = others.partition(IpAddr::is_ipv6);
    if others4.is_empty() && others6.is_empty() {
        return ipv4.or(ipv6).ok_or("there is no default route");
    }
    if others6.len() > others4.len() {
        ipv6.ok_or("there is no default route for IPv6, which the region uses")
    } else {
        ipv4.ok_or("there is no default route for IPv4, which the region uses")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_region_decides_the_address_family_and_ipv4_is_first() {
        let [ipv4, ipv6]: [IpAddr; 2] = ["192.0.2.1", "2001:db8::1"].map(|address| address.parse().unwrap());
        for (others, has4, has6, expected) in [
            (vec![], true, true, Ok(ipv4)),
            (vec![], false, true, Ok(ipv6)),
            (vec![ipv6], true, true, Ok(ipv6)),
            (vec![ipv6, ipv4, ipv4], true, true, Ok(ipv4)),
            (vec![ipv4], false, true, Err("IPv4")),
            (vec![ipv6], true, false, Err("IPv6")),
            (vec![], false, false, Err("no default route")),
        ] {
            let chosen = choose(others.iter().copied(), has4.then_some(ipv4), has6.then_some(ipv6));
            match expected {
                Ok(_) => assert_eq!(chosen, expected, "{others:?}"),
                Err(word) => {
                    assert!(chosen.is_err_and(|error| error.contains(word)), "{others:?}: {chosen:?}")
                }
            }
        }
    }

    #[test]
    fn a_command_that_does_not_use_the_address_gets_one_of_the_seeds_family() {
        let stand_in = |seed: &str| unused(Path::new("/nonexistent"), &[seed.to_owned()]).unwrap();
        assert!(stand_in("[2001:db8::2]:7946").is_ipv6());
        assert!(stand_in("192.0.2.2:7946").is_ipv4() && stand_in("host-b:7946").is_ipv4());
    }
}
