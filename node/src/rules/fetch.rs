//! Fetches rules from hosts whose record has a digest that this host has not seen.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use gossip::id::{HostId, NetworkId};

use gossip::trust::statement::Signed;
use gossip::trust::{Trust, TrustStore};

use rand::seq::IndexedRandom as _;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};

use crate::agent::{AgentState, Handle, HostRequest, Registry, stopping};
use crate::error::Error;
use crate::host::HostState;
use crate::host::policy::{FetchProgress, Policy, Rulebook, is_source};

const TIMEOUT: Duration = Duration::from_secs(3);
/// The initial and maximum delay before a digest is tried again.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(15));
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
}

impl HostRequest for FetchRules {
    const NAME: &'static [&'static str] = &["rules", "fetch"];
    type Response = Vec<Vec<Signed>>;
}

type Accept = fn(&mut HostState, Signed, Policy, &Trust);

struct Fetcher {
    handle: Handle,
    trust: TrustStore,
    accept: Accept,
    /// The digests whose statements this host has merged.
    merged: BTreeSet<u64>,
    /// For the other digests: when to try again, and the last delay.
    failed: BTreeMap<u64, (Instant, Duration)>,
    /// The networks whose statements could not be verified, by digest.
    unverified: BTreeMap<u64, (HostId, Vec<NetworkId>)>,
    progress: FetchProgress,
}

pub(super) fn start(handle: &Handle, registry: &mut Registry, trust: TrustStore, accept: Accept) {
    registry.answer(handle, async |handle: Handle, _, ListRules| Some(book(&handle).fingerprints()));
    registry.answer(handle, async |handle: Handle, _, FetchRules(networks)| {
        Some(page(&book(&handle), &networks))
    });
    let (merged, failed, unverified, progress) = Default::default();
    registry
        .spawn(Fetcher { handle: handle.clone(), trust, accept, merged, failed, unverified, progress }.run());
}

fn book(handle: &Handle) -> Rulebook {
    handle.state.borrow().journal.host.rules.clone()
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

impl Fetcher {
    async fn run(mut self) -> Result<(), Error> {
        let mut states = self.handle.state.clone();
        loop {
            let state = states.borrow_and_update().clone();
            let retry = if state.not_joined.is_none() { self.round(&state).await? } else { None };
            drop(state);
            tokio::select! {
                changed = states.changed() => changed.map_err(|_| stopping())?,
                () = sleep_until(retry.unwrap_or_else(Instant::now)), if retry.is_some() => {}
            }
        }
    }

    /// Fetches from one host for each digest that is due. Returns when the next one is.
    async fn round(&mut self, state: &AgentState) -> Result<Option<Instant>, Error> {
        let (view, book) = (&state.gossiped, &state.journal.host.rules);
        let mut holders: BTreeMap<u64, Vec<&HostId>> = BTreeMap::new();
        for (id, host) in view.hosts.iter().filter(|(id, _)| **id != self.handle.host) {
            let Some(digest) = host.records.host.rules else { continue };
            holders.entry(digest).or_default().extend(is_source(host).then_some(id));
        }
        self.merged.retain(|digest| holders.contains_key(digest));
        self.merged.extend(book.digest());
        holders.retain(|digest, hosts| !self.merged.contains(digest) && !hosts.is_empty());
        self.failed.retain(|digest, _| holders.contains_key(digest));
        self.unverified.retain(|digest, _| holders.contains_key(digest));
        let due = holders
            .iter()
            .filter(|(digest, _)| self.failed.get(digest).is_none_or(|(at, _)| *at <= Instant::now()));
        let due: Vec<(u64, &HostId)> =
            due.filter_map(|(digest, hosts)| Some((*digest, *hosts.choose(&mut rand::rng())?))).collect();
        let (mut has_fetched, fetched) =
            (false, join_all(due.iter().map(|(digest, host)| self.fetch(host, *digest, book))).await);
        for ((digest, host), result) in due.into_iter().zip(fetched) {
            has_fetched |= result.is_ok();
            self.note(digest, host, result);
        }
        let is_current = view.complete && !view.seeds_unreachable;
        let lacks_nothing = || {
            book.digest().is_some()
                || FetchProgress::default().awaited(view, book, &self.handle.host).is_empty()
        };
        let unverified = self
            .unverified
            .values()
            .flat_map(|(host, networks)| networks.iter().map(|network| (*network, host.clone())));
        // A host that does not send its rules must not block attaches for long.
        let has_failed = self.failed.iter().filter(|(_, (_, delay))| *delay > BACKOFF.0);
        let tried = has_failed.map(|(digest, _)| digest).chain(self.unverified.keys());
        let settled: BTreeSet<u64> = self.merged.iter().chain(tried).copied().collect();
        let is_settled = is_current && holders.keys().all(|digest| settled.contains(digest));
        let is_done = self.progress.is_done || is_settled && (has_fetched || lacks_nothing());
        let progress = FetchProgress { is_done, settled, unverified: unverified.collect() };
        if progress != self.progress {
            self.progress = progress.clone();
            self.handle.change(|local| local.set_rule_progress(progress)).await?;
        }
        Ok(self.failed.values().map(|(at, _)| *at).min())
    }

    fn note(&mut self, digest: u64, host: &HostId, result: Result<Vec<NetworkId>, String>) {
        let delay = self.failed.remove(&digest).map_or(BACKOFF.0, |(_, delay)| (delay * 2).min(BACKOFF.1));
        match result {
            Ok(unverified) if unverified.is_empty() => {
                self.unverified.remove(&digest);
                self.merged.insert(digest);
                return;
            }
            // A new issuer's statement can arrive before the list of issuers.
            Ok(unverified) => _ = self.unverified.insert(digest, (host.clone(), unverified)),
            Err(why) => tracing::debug!(%host, "cannot fetch rules: {why}"),
        }
        self.failed.insert(digest, (Instant::now() + delay, delay));
    }

    /// Adds all of a host's statements at once. Returns the networks with statements that cannot be verified.
    async fn fetch(&self, host: &HostId, digest: u64, book: &Rulebook) -> Result<Vec<NetworkId>, String> {
        let (own, theirs) = (book.fingerprints(), self.handle.ask(host, &ListRules, TIMEOUT).await?);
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
