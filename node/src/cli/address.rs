//! Detects the underlay address if none is configured: it is the source address of the default route.

use std::future::pending;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use netplumb::netlink::{default_address, source_address};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::config::Config;
use crate::error::Error;
use crate::state::AgentState;

/// How often the agent looks for a new address after the host has lost its underlay address.
const INTERVAL: Duration = Duration::from_millis(500);

/// Finds the address for [`Config::load`].
///
/// # Errors
/// There is no default route, or the seeds are reached from another address.
pub fn find(state_dir: &Path, seeds: &[String]) -> anyhow::Result<IpAddr> {
    // The agent reports an unreadable list of known hosts when it opens the store.
    let known = crate::store::known_hosts(state_dir).unwrap_or_default();
    let seeds = addresses(seeds);
    let others = seeds.iter().copied().chain(known.iter().filter_map(gossip::KnownHost::vtep));
    let address = choose(others, default_address(false), default_address(true)).map_err(not_found)?;
    for seed in seeds {
        // Without a route to the seed, the address cannot be checked, so accept it.
        if let Some(other) = source_address(seed).ok().filter(|other| *other != address) {
            let why = format!("the default route uses {address}, but this host reaches {seed} from {other}");
            bail!(not_found(&why));
        }
    }
    Ok(address)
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

/// Waits until the host has lost the address that was detected at startup, and returns its new address. Never completes
/// if the address is configured: in that case the agent only reports the loss.
pub async fn changed(config: &Config, mut state: watch::Receiver<AgentState>) -> IpAddr {
    let used = config.underlay.address;
    while config.underlay.address_key.is_none()
        && state.wait_for(|state| state.host.mtu.is_none()).await.is_ok()
    {
        match find(&config.state_dir, &config.gossip.seeds) {
            // All hosts of a region use one address family.
            Ok(found) if found != used && found.is_ipv6() == used.is_ipv6() => return found,
            // `warren status` reports the lost address, and `warren doctor` shows why no new one was found.
            Ok(_) | Err(_) => sleep(INTERVAL).await,
        }
    }
    pending().await
}

/// The seeds that are addresses, not names.
fn addresses(seeds: &[String]) -> Vec<IpAddr> {
    seeds.iter().filter_map(|seed| Some(seed.parse::<SocketAddr>().ok()?.ip())).collect()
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
