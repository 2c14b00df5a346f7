//! Moves the counts of denied packets from the members' filters into the journal and the metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use gossip::Limit;
use gossip::id::NetworkId;
use gossip::record::MemberState;
use netplumb::kernel::Kernel;
use netplumb::tables::DeniedPackets;
use node_agent::{AgentState, Handle, HostRequest, Registry, interval};
use node_state::error::Error;
use node_state::host::HostState;
use node_state::host::model::Entry;
use node_state::host::policy::{AllowRule, AppSelector, DenialCount, RuleMode, RulePorts};
use node_state::metrics::Samples;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::certificates::clocks::accepted_time_s;

/// Shorter than the cool-down of an address, so that the client of a packet is still known.
const INTERVAL: Duration = Duration::from_secs(5);
/// How often old entries are dropped.
const AGING_INTERVAL: Duration = Duration::from_secs(300);

/// Report what your members in this network have denied, and whether you have left out any of it.
#[derive(Serialize, Deserialize)]
pub struct ReportDenied(pub NetworkId);

impl HostRequest for ReportDenied {
    const NAME: &'static [&'static str] = &["rules", "denied"];
    type Response = Result<(BTreeMap<AllowRule, DenialCount>, bool), String>;

    fn is_within(&self, limit: &Limit) -> bool {
        limit.allows(self.0)
    }
}

#[derive(Default)]
pub(super) struct DenialCollector {
    /// Packets by network, mode, app and process type.
    totals: Mutex<BTreeMap<[String; 4], u64>>,
    /// Two readers would both count the same packets.
    reading: tokio::sync::Mutex<()>,
}

impl DenialCollector {
    pub(super) fn start<K: Kernel>(
        handle: &Handle,
        registry: &mut Registry,
        kernel: &Arc<K>,
    ) -> Arc<DenialCollector> {
        let context = (Arc::<DenialCollector>::default(), handle.clone(), kernel.clone());
        registry.answer(
            &context,
            async |(collector, handle, kernel): (Arc<Self>, Handle, Arc<K>), _, ReportDenied(network)| {
                collector.collect(&handle, &*kernel, Some(network)).await.ok()?;
                let state = handle.snapshot();
                let is_blind = state.here.guard.is_none() && state.journal.networks().contains(&network);
                let counts = (!is_blind).then(|| state.journal.host.denials.of(network));
                Some(counts.ok_or("it is unguarded, and counts nothing".to_owned()))
            },
        );
        let (collector, handle, kernel) = context.clone();
        registry.spawn(async move {
            let mut tick = interval(INTERVAL);
            while collector.collect(&handle, &*kernel, None).await.is_ok() {
                tick.tick().await;
            }
        });
        registry.spawn(age_denials(context.1));
        context.0
    }

    async fn collect(
        &self,
        handle: &Handle,
        kernel: &impl Kernel,
        only: Option<NetworkId>,
    ) -> Result<(), Error> {
        let _reading = self.reading.lock().await;
        let journal = handle.state.borrow().journal.clone();
        let (mut totals, mut denied) = (BTreeMap::new(), BTreeMap::<NetworkId, Vec<_>>::new());
        let mut full = BTreeSet::new();
        let is_filtered = |entry: &&Entry| {
            let is_known = entry.state == MemberState::Ready && entry.app != Entry::unidentified_app();
            is_known && journal.region.rules.mode(entry.network) != RuleMode::Off
        };
        for entry in Vec::from_iter(journal.durable().filter(is_filtered)) {
            let total: &mut u64 =
                totals.entry(labels(entry, journal.region.rules.mode(entry.network))).or_default();
            if only.is_none_or(|network| network == entry.network) {
                let packets = kernel.take_denied(entry.member.as_str(), &entry.netns).await;
                full.extend(DeniedPackets::fill_a_filter(&packets).then_some(entry.network));
                *total += packets.iter().map(|packets| packets.count).sum::<u64>();
                packets
                    .into_iter()
                    .for_each(|packets| denied.entry(entry.network).or_default().push((entry, packets)));
            }
        }
        {
            let mut former = self.totals.lock();
            totals.iter_mut().for_each(|(labels, total)| *total += former.get(labels).unwrap_or(&0));
            *former = totals;
        }
        for (network, denied) in denied {
            let apps = apps(&handle.snapshot(), network);
            let traffic =
                denied.into_iter().filter(|(_, packets)| packets.port > 0).filter_map(|(entry, packets)| {
                    let (from, to) = (apps.get(&packets.peer)?.clone(), AppSelector::of(&entry.record()));
                    Some((
                        AllowRule { from, to, ports: RulePorts::one(packets.protocol, packets.port) },
                        packets.count,
                    ))
                });
            let (traffic, is_full): (Vec<_>, _) = (traffic.collect(), full.contains(&network));
            handle
                .change(move |local| {
                    let now_ms = local.events.now_ms();
                    local.denials_mut().add(network, traffic, now_ms);
                    if is_full {
                        local.denials_mut().note_overflow(network, now_ms);
                    }
                })
                .await?;
        }
        Ok(())
    }

    pub(super) fn sample(&self, samples: &mut Samples) {
        for ([network, mode, app, process], packets) in &*self.totals.lock() {
            samples.add(
                "rules_denied_total",
                &[("network", network), ("app", app), ("type", process), ("mode", mode)],
                *packets as f64,
            );
        }
    }
}

async fn age_denials(handle: Handle) -> Result<(), Error> {
    let mut tick = interval(AGING_INTERVAL);
    loop {
        tick.tick().await;
        handle.change(age).await?;
    }
}

fn age(local: &mut HostState) {
    if accepted_time_s(local).is_none() {
        return;
    }

    let aged = local.journal.host.denials.aged(local.events.now_ms());
    if aged != local.journal.host.denials {
        *local.denials_mut() = aged;
    }
}

fn labels(entry: &Entry, mode: RuleMode) -> [String; 4] {
    [entry.network.to_string(), mode.to_string(), entry.app().to_string(), entry.process.to_string()]
}

/// The app at each address, including those of members that have just left.
fn apps(state: &AgentState, network: NetworkId) -> BTreeMap<Ipv4Addr, AppSelector> {
    let members = state
        .view
        .members()
        .filter(|(_, _, of, _, record)| **of == network && record.app != Entry::unidentified_app());
    let mut records: Vec<_> = members.map(|(.., record)| record).collect();
    records.sort_by_key(|record| record.state != MemberState::Released);
    records.into_iter().map(|record| (record.address, AppSelector::of(record))).collect()
}
