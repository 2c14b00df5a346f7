//! A *displaced* host is one that the others no longer reach at its address: it has moved behind NAT, or its public address
//! has changed. It runs as a remote host until it is back. Its configuration stays as it is.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use gossip::quic::{LINKS_MAX, Quic, Reflection, reflect};
use gossip::stand_in::{LinkId, is_stand_in};
use gossip::{Identity, View, Wire as _};
use node_agent::Handle;
use node_agent::store::{displaced_seeds, save_displaced_seeds};
use node_state::config::Config;
use rand::seq::SliceRandom as _;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use crate::paths::plan::{from_outside, tcp_port};

/// The first pause between two checks. It doubles, up to the limit for a host that is cut off, or for a displaced one.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSES_MAX: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(300)];
/// After how many gossip intervals of silence a host asks where it is.
const SILENT_INTERVALS: u32 = 6;
/// How many hosts it asks, besides its seeds.
const ASKED_MAX: usize = 4;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether a host with this configuration can be displaced. Whoever sets `gossip.advertise` has arranged for NAT by hand.
pub fn is_possible(config: &Config) -> bool {
    let own = SocketAddr::new(config.underlay.published().ip(), config.gossip.listen.port());
    config.underlay.links && config.gossip.advertise == own
}

/// The configuration that the agent runs with.
pub fn applied(mut config: Config) -> Config {
    let seeds = displaced_seeds(&config.state_dir);
    if is_possible(&config) && !seeds.is_empty() {
        config.relay.addresses.retain(|at| *at != config.gossip.advertise);
        (config.gossip.advertise, config.gossip.seeds) = (LinkId::of(&config.host).address(), seeds);
    }
    config
}

/// Asks the hosts at these seeds, each with its TCP port, where they see this one. Returns the seeds that it needs as a
/// remote host: none if it is in its place. None if nobody answers.
pub async fn needed_seeds(
    config: &Config,
    identity: &Identity,
    asked: BTreeMap<String, Option<u16>>,
) -> Option<Vec<String>> {
    let ask = async |(seed, tcp_port): (String, _)| {
        let addresses = timeout(LOOKUP_TIMEOUT, lookup_host(seed.clone())).await.ok()?.ok()?;
        let answers =
            join_all(addresses.map(|at| reflect(identity, config.underlay.address, at, tcp_port))).await;
        // A remote host cannot tell whether the others would reach this one.
        let answers = answers.into_iter().flatten().filter(|answer| !is_stand_in(answer.advertise));
        Some((seed, answers.map(|answer| is_in_place(config, answer)).max()?))
    };
    let answers =
        BTreeMap::from_iter(join_all(Vec::from_iter(asked.into_iter().map(ask))).await.into_iter().flatten());
    Some(if *answers.values().max()? { Vec::new() } else { answers.into_keys().collect() })
}

/// The test that a joining host passes too: neither address is translated, other than as configured.
fn is_in_place(config: &Config, Reflection { at, advertise, sees }: Reflection) -> bool {
    at == advertise && [Some(config.gossip.advertise.ip()), Some(config.underlay.address)].contains(&sees)
}

/// Waits until this host becomes displaced, or is back, and stores that. The agent then has to start again. `config` is
/// not yet [`applied`].
pub async fn changed(config: &Config, identity: &Identity, wire: &Quic, handle: &Handle) {
    let is_displaced = is_stand_in(wire.advertise());
    let is_in_doubt = || is_displaced || wire.silence() > SILENT_INTERVALS * config.interval(0);
    let check = async || {
        let asked = whom_to_ask(config, &handle.snapshot().view);
        needed_seeds(config, identity, asked)
            .await
            .filter(|seeds| seeds.is_empty() == is_displaced && is_in_doubt())
    };
    let mut pause = PAUSE_MIN;
    while is_possible(config) {
        sleep(pause).await;
        if !is_in_doubt() {
            pause = PAUSE_MIN;
            continue;
        }
        pause = PAUSES_MAX[usize::from(is_displaced)].min(2 * pause);
        // An agent that starts during the first check may answer at only some of its addresses.
        if check().await.is_some()
            && let Some(seeds) = check().await
        {
            match save_displaced_seeds(&config.state_dir, &seeds) {
                Ok(_) if is_displaced => {
                    return tracing::warn!("other hosts reach this one at its own address again");
                }
                Ok(_) => {
                    return tracing::warn!(
                        "other hosts no longer reach {}: becoming a remote host",
                        config.gossip.advertise
                    );
                }
                Err(error) => tracing::error!("cannot store that this host has moved: {error}"),
            }
        }
    }
    pending().await
}

/// The seeds, and all addresses and names of some hosts, relays first.
fn whom_to_ask(config: &Config, view: &View) -> BTreeMap<String, Option<u16>> {
    let others = view.remaining_hosts().filter(|(id, host)| **id != config.host && !host.is_remote());
    let mut others = Vec::from_iter(others.map(|(_, host)| host));
    // A remote host needs links on all hosts, and a relay takes only so many.
    if !(1..=LINKS_MAX).contains(&others.len()) || others.iter().any(|host| host.records.host.links.is_none())
    {
        return BTreeMap::new();
    }
    others.shuffle(&mut rand::rng());
    others.sort_by_key(|host| host.relay_addresses().is_empty());
    let mut asked = BTreeMap::from_iter(config.other_seeds().into_iter().map(|seed| (seed, tcp_port(view))));
    for host in others.into_iter().take(ASKED_MAX) {
        let outside = from_outside(host);
        let addresses = outside.addresses.iter().chain([&host.address]).map(ToString::to_string);
        asked.extend(addresses.chain(outside.seed).map(|seed| (seed, outside.tcp_port)));
    }
    asked
}
