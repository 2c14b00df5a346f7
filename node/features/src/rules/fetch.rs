//! Fetches rules from hosts whose record has a digest that this host has not seen.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use gossip::Limit;
use gossip::id::{HostId, NetworkId};
use node_agent::{AgentState, Handle, HostRequest, Registry, stopping};
use node_state::error::Error;
use node_state::host::HostState;
use node_state::host::policy::{FetchOutcome, Policy, RuleStanding, RuleSync, Rulebook, is_source};

use gossip::trust::statement::Signed;
use gossip::trust::{Trust, TrustStore};

use rand::seq::IndexedRandom as _;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};

const TIMEOUT: Duration = Duration::from_secs(3);
/// The initial and maximum time between the starts of two attempts with one digest.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(8));
/// The networks in one request, and the size at which a response takes no more of them.
const NETWORKS_AT_ONCE: usize = 500;
const PAGE_BYTES: usize = 512 * 1024;

/// List the fingerprints of your rules.
#[derive(Serialize, Deserialize)]
struct ListRules;

/// Send the statements of as many of these networks as fit.
#[derive(Serialize, Deserialize)]
struct FetchRules(Vec<NetworkId>);

impl HostRequest for ListRules {
    const NAME: &'static [&'static str] = &["rules", "list"];
    type Response = BTreeMap<NetworkId, u64>;

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

impl HostRequest for FetchRules {
    const NAME: &'static [&'static str] = &["rules", "fetch"];
    type Response = Vec<Vec<Signed>>;

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

type Accept = fn(&mut HostState, Signed, Policy, &Trust);

struct Fetcher {
    handle: Handle,
    trust: TrustStore,
    accept: Accept,
}

/// For each digest that is not merged: when to try it again, and the last delay. The time is None during an attempt.
type Retries = BTreeMap<u64, (Option<Instant>, Duration)>;

pub(super) fn start(handle: &Handle, registry: &mut Registry, trust: TrustStore, accept: Accept) {
    registry.answer(handle, async |handle: Handle, _, ListRules| Some(book(&handle).fingerprints()));
    registry.answer(handle, async |handle: Handle, _, FetchRules(networks)| {
        Some(page(&book(&handle), &networks))
    });
    registry.spawn(Fetcher { handle: handle.clone(), trust, accept }.run());
}

fn book(handle: &Handle) -> Rulebook {
    handle.state.borrow().journal.region.rules.clone()
}

fn page(book: &Rulebook, networks: &[NetworkId]) -> Vec<Vec<Signed>> {
    let mut bytes = 0;
    let statements = networks
        .iter()
        .take(NETWORKS_AT_ONCE)
        .map(|network| Vec::from_iter(book.statements(*network).cloned()));
    let fitting = statements.take_while(|statements| {
        let has_room = bytes < PAGE_BYTES;
        bytes += statements.iter().map(|signed| signed.text().len()).sum::<usize>();
        has_room
    });
    fitting.collect()
}

/// The hosts that can be asked for each digest that is not merged. Forgets the digests that no host announces.
fn sources<'s>(state: &'s AgentState, sync: &mut RuleSync) -> BTreeMap<u64, Vec<&'s HostId>> {
    let mut sources: BTreeMap<u64, Vec<&HostId>> = BTreeMap::new();
    for (id, host) in state.gossiped.hosts.iter().filter(|(id, _)| **id != state.here.host) {
        let Some(digest) = host.records.host.rules else { continue };
        sources.entry(digest).or_default().extend(is_source(host).then_some(id));
    }
    sync.outcomes.retain(|digest, outcome| {
        sources.get(digest).is_some_and(|hosts| *outcome == FetchOutcome::Merged || !hosts.is_empty())
    });
    sync.outcomes.extend(state.journal.region.rules.digest().map(|own| (own, FetchOutcome::Merged)));
    sources.retain(|digest, hosts| {
        sync.outcomes.get(digest) != Some(&FetchOutcome::Merged) && !hosts.is_empty()
    });
    sources
}

fn note(
    sync: &mut RuleSync,
    (digest, host, began): (u64, HostId, Instant),
    result: Result<Vec<NetworkId>, String>,
) {
    let outcome = sync.outcomes.entry(digest).or_insert(FetchOutcome::Failing(began));
    match result {
        Ok(unverified) if unverified.is_empty() => *outcome = FetchOutcome::Merged,
        // A new issuer's statement can arrive before the list of issuers, so this is tried again too.
        Ok(unverified) => *outcome = FetchOutcome::Unverified(host, unverified),
        Err(why) => tracing::debug!(%host, "cannot fetch rules: {why}"),
    }
}

impl Fetcher {
    /// Fetches each digest by itself, so that a host that stalls delays no other host's rules.
    async fn run(self) -> Result<(), Error> {
        let (mut states, fetcher) = (self.handle.state.clone(), &self);
        let (mut sync, mut retries, mut fetching) =
            (RuleSync::default(), Retries::new(), FuturesUnordered::new());
        loop {
            let state =
                states.wait_for(|state| state.not_joined.is_none()).await.map_err(|_| stopping())?.clone();
            let (sources, view, now) = (sources(&state, &mut sync), &state.gossiped, Instant::now());
            retries.retain(|digest, (due, _)| due.is_none() || sources.contains_key(digest));
            for (digest, hosts) in sources {
                let (due, _) = retries.entry(digest).or_insert((Some(now), Duration::ZERO));
                let host = due.take_if(|due| *due <= now).and_then(|_| hosts.choose(&mut rand::rng()));
                let Some(host) = host.copied().cloned() else { continue };
                fetching.push(async move { (fetcher.fetch(&host, digest).await, digest, host, now) });
            }
            if !sync.has_caught_up && view.complete && !view.seeds_unreachable {
                let standing = sync.standing(view, &state.journal.region.rules, &state.here.host, now);
                sync.has_caught_up = !matches!(standing, RuleStanding::Missing { .. });
            }
            if sync != state.rules {
                let sync = sync.clone();
                self.handle.change(|local| local.set_rule_sync(sync)).await?;
            }
            drop(state);
            let retry = retries.values().filter_map(|(due, _)| *due).min();
            tokio::select! {
                changed = states.changed() => changed.map_err(|_| stopping())?,
                () = sleep_until(retry.unwrap_or(now)), if retry.is_some() => {}
                Some((result, digest, host, began)) = fetching.next() => {
                    let (due, delay) = retries.entry(digest).or_default();
                    *delay = (*delay * 2).clamp(BACKOFF.0, BACKOFF.1);
                    *due = Some(began + *delay);
                    note(&mut sync, (digest, host, began), result);
                }
            }
        }
    }

    /// Adds all of a host's statements at once. Returns the networks with statements that cannot be verified.
    async fn fetch(&self, host: &HostId, digest: u64) -> Result<Vec<NetworkId>, String> {
        let (own, theirs) =
            (book(&self.handle).fingerprints(), self.handle.ask(host, &ListRules, TIMEOUT).await?);
        let differing: Vec<NetworkId> = theirs
            .iter()
            .filter(|(network, of)| own.get(network) != Some(of))
            .map(|(network, _)| *network)
            .collect();
        let (mut rest, mut verified, mut unverified) = (&differing[..], Vec::new(), Vec::new());
        let (trust, accept, deadline) = (self.trust.current(), self.accept, Instant::now() + 20 * TIMEOUT);
        while !rest.is_empty() {
            let page = self
                .handle
                .ask(host, &FetchRules(rest.iter().take(NETWORKS_AT_ONCE).copied().collect()), TIMEOUT)
                .await?;
            let networks = rest
                .split_off(..page.len())
                .filter(|_| !page.is_empty() && Instant::now() < deadline)
                .ok_or("it does not send what it lists")?;
            for (network, signed) in networks
                .iter()
                .zip(page)
                .flat_map(|(network, all)| all.into_iter().map(move |signed| (*network, signed)))
            {
                match Rulebook::verify(&signed, &trust) {
                    Ok(policy) => verified.push((signed, policy)),
                    Err(_) => unverified.push(network),
                }
            }
        }
        if !verified.is_empty() {
            let add = move |local: &mut HostState| {
                verified.into_iter().for_each(|(signed, policy)| accept(local, signed, policy, &trust))
            };
            self.handle.change(add).await.map_err(|error| error.message)?;
        }
        // A host publishes its record a moment before it answers with the rules in it.
        if Rulebook::digest_of(&theirs) != digest {
            return Err("it has other rules than its record says".to_owned());
        }
        Ok(unverified)
    }
}
