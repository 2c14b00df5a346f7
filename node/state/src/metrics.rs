//! The agent's metrics. `families` lists all of them. Event metrics are recorded here; metrics of the agent's state are
//! sampled by `api::metrics` at each scrape.

pub(crate) mod families;
#[cfg(any(test, feature = "testing"))]
pub mod reference;
pub mod text_format;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use gossip::Identity;
use netplumb::Report;
use netplumb::engine::{EngineClient, EngineStatus};
use netplumb::reconciler::Outcome;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry};

type Labels = Vec<(String, String)>;

/// Records metrics.
pub struct Metrics {
    registry: Registry,
    reconcile_ops: Family<Labels, Counter>,
    reconcile_duration: Histogram,
    audit_duration: Histogram,
    drift: Family<Labels, Counter>,
    conflicts: Family<Labels, Counter>,
    attach_duration: Family<Labels, Histogram, fn() -> Histogram>,
    attach_failures: Counter,
    key_rotations: Counter,
    unsaved_changes: Gauge,
    convergence: Histogram,
    identity: OnceLock<Arc<Identity>>,
    gossip: OnceLock<Arc<gossip::Counters>>,
    resolver: OnceLock<Arc<resolver::Counters>>,
    engine: OnceLock<Arc<EngineClient>>,
}

impl Default for Metrics {
    fn default() -> Metrics {
        // From 1 ms to 16 s: an attach takes tens of milliseconds, or as long as its timeout.
        fn seconds() -> Histogram {
            Histogram::new(exponential_buckets(0.001, 2.0, 15))
        }
        let mut metrics = Metrics {
            reconcile_ops: Family::default(),
            reconcile_duration: seconds(),
            audit_duration: seconds(),
            drift: Family::default(),
            conflicts: Family::default(),
            attach_duration: Family::new_with_constructor(seconds),
            attach_failures: Counter::default(),
            key_rotations: Counter::default(),
            unsaved_changes: Gauge::default(),
            convergence: seconds(),
            identity: OnceLock::new(),
            gossip: OnceLock::new(),
            resolver: OnceLock::new(),
            engine: OnceLock::new(),
            registry: Registry::with_prefix("warren"),
        };
        let r = &mut metrics.registry;
        register(r, "reconcile_ops_total", metrics.reconcile_ops.clone());
        register(r, "reconcile_duration_seconds", metrics.reconcile_duration.clone());
        register(r, "audit_duration_seconds", metrics.audit_duration.clone());
        register(r, "drift_total", metrics.drift.clone());
        register(r, "conflicts_total", metrics.conflicts.clone());
        register(r, "attach_duration_seconds", metrics.attach_duration.clone());
        register(r, "attach_failures_total", metrics.attach_failures.clone());
        register(r, "key_rotations_total", metrics.key_rotations.clone());
        register(r, "journal_unsaved_changes", metrics.unsaved_changes.clone());
        register(r, "convergence_duration_seconds", metrics.convergence.clone());
        metrics
    }
}

fn register(registry: &mut Registry, name: &str, metric: impl Metric) {
    registry.register(name.trim_end_matches("_total"), families::by_name(name).help, metric);
}

impl Metrics {
    pub fn audited(&self, duration: Duration) {
        self.audit_duration.observe(duration.as_secs_f64());
    }

    pub fn reconciled(&self, report: &Report, duration: Duration) {
        for step in &report.results {
            let outcome = match step.outcome {
                Outcome::Done => "done",
                Outcome::Failed(_) => "failed",
                Outcome::Skipped => "skipped",
            };
            let labels = vec![("kind".into(), step.op.kind().into()), ("outcome".into(), outcome.into())];
            self.reconcile_ops.get_or_create(&labels).inc();
        }
        for op in &report.drift {
            self.drift.get_or_create(&vec![("kind".into(), op.kind().into())]).inc();
        }
        if !report.results.is_empty() {
            self.reconcile_duration.observe(duration.as_secs_f64());
        }
    }

    /// Sets how many journal changes are not saved to disk.
    pub fn unwritten(&self, changes: usize) {
        self.unsaved_changes.set(changes as i64);
    }

    /// Records that another host's claim won a conflict; `kind` is `address`, `ordinal` or `vni`.
    pub fn conflict(&self, kind: &str) {
        self.conflicts.get_or_create(&vec![("kind".into(), kind.into())]).inc();
    }

    /// Records an attach; `source` is `api`, `docker` or `label`.
    pub fn attached(&self, source: &str, duration: Duration, ok: bool) {
        let labels = vec![("source".into(), source.into())];
        self.attach_duration.get_or_create(&labels).observe(duration.as_secs_f64());
        if !ok {
            self.attach_failures.inc();
        }
    }

    /// Records that a member got a new WireGuard key.
    pub fn key_rotated(&self) {
        self.key_rotations.inc();
    }

    /// Records how long another host took to add a new member to its kernel.
    pub fn converged(&self, duration: Duration) {
        self.convergence.observe(duration.as_secs_f64());
    }

    /// Sets this host's identity, from which the current certificate's expiry time is read.
    pub fn set_identity(&self, identity: Arc<Identity>) {
        // Ignore the result: the identity is set only once, at startup.
        let _ = self.identity.set(identity);
    }

    /// When the host's certificate expires, in seconds since 1970. Returns 0 if no identity is set.
    pub fn certificate_expiry(&self) -> i64 {
        self.identity.get().map_or(0, |identity| identity.certificate().validity.to)
    }

    /// Adds gossip's counters. They are set before the agent joins, so that a failed join is visible in the metrics.
    pub fn set_gossip(&self, counters: Arc<gossip::Counters>) {
        let _ = self.gossip.set(counters);
    }

    pub fn set_resolver(&self, counters: Arc<resolver::Counters>) {
        let _ = self.resolver.set(counters);
    }

    /// Number of answered DNS queries by network.
    pub fn dns_queries(&self) -> BTreeMap<String, u64> {
        let mut queries = BTreeMap::new();
        if let Some(counters) = self.resolver.get() {
            counters.each(&mut |name, labels, value| {
                let network =
                    labels.iter().find(|(label, _)| *label == "network").map(|(_, network)| *network);
                if let Some(network) = network.filter(|_| name == "dns_queries_total") {
                    *queries.entry(network.to_owned()).or_default() += value;
                }
            });
        }
        queries
    }

    /// Sets the engine whose status is reported.
    pub fn set_engine(&self, engine: Arc<EngineClient>) {
        let _ = self.engine.set(engine);
    }

    /// The status of the engine, if it is set.
    pub fn engine(&self) -> Option<EngineStatus> {
        self.engine.get().map(|engine| engine.status())
    }

    /// All recorded metrics and `samples` as OpenMetrics text.
    pub fn encode(&self, mut samples: Samples) -> Result<String, fmt::Error> {
        if let Some(counters) = self.gossip.get() {
            counters.each(&mut |name, labels, value| samples.add(name, labels, value as f64));
        }
        if let Some(counters) = self.resolver.get() {
            counters.each(&mut |name, labels, value| samples.add(name, labels, value as f64));
            let durations = counters.durations();
            samples.add_histogram("dns_query_duration_seconds", &[], durations.sum_s, &durations.buckets);
        }
        let mut out = String::new();
        let mut sampled = Registry::with_prefix("warren");
        sampled.register_collector(Box::new(samples));
        text::encode_registry(&mut out, &sampled)?;
        text::encode_registry(&mut out, &self.registry)?;
        let mut out = crate::text::deprecated::add_metrics(&out);
        text::encode_eof(&mut out)?;
        Ok(out)
    }
}

/// Metrics that are read at a scrape.
#[derive(Debug, Default)]
pub struct Samples {
    /// Network names by id, for use in metric labels.
    networks: BTreeMap<String, String>,
    families: Vec<(&'static families::Family, Vec<(Labels, SampleValue)>)>,
}

#[derive(Debug)]
enum SampleValue {
    Number(f64),
    Histogram { sum: f64, count: u64, buckets: Vec<(f64, u64)> },
}

impl Samples {
    /// Creates an empty set of samples. `networks` are the names of networks, by id.
    pub fn new(networks: BTreeMap<String, String>) -> Samples {
        Samples { networks, ..Samples::default() }
    }

    /// Adds a sample of a metric in `families`.
    pub fn add(&mut self, name: &str, labels: &[(&str, &str)], value: f64) {
        self.push(name, labels, SampleValue::Number(value));
    }

    /// Adds a histogram. `cumulative` lists each bucket's upper bound and cumulative count.
    pub fn add_histogram(
        &mut self,
        name: &str,
        labels: &[(&str, &str)],
        sum: f64,
        cumulative: &[(f64, u64)],
    ) {
        let mut count = 0;
        // The encoder expects counts per bucket and adds them up.
        let own = |&(bound, total): &(f64, u64)| (bound, total - std::mem::replace(&mut count, total));
        let buckets = cumulative.iter().map(own).collect();
        self.push(name, labels, SampleValue::Histogram { sum, count, buckets });
    }

    fn push(&mut self, name: &str, labels: &[(&str, &str)], value: SampleValue) {
        let family = families::by_name(name);
        debug_assert!(labels.iter().map(|(label, _)| label).eq(family.labels), "wrong labels for {name}");
        let shown = |label: &str, value: &str| match self.networks.get(value) {
            Some(name) if label == "network" => name.clone(),
            _ => value.to_owned(),
        };
        let sample = (labels.iter().map(|(k, v)| (k.to_string(), shown(k, v))).collect(), value);
        match self.families.iter_mut().find(|(known, _)| known.name == family.name) {
            Some((_, samples)) => samples.push(sample),
            None => self.families.push((family, vec![sample])),
        }
    }
}

impl Collector for Samples {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        for (family, samples) in &self.families {
            let name = family.name.trim_end_matches("_total");
            let mut encoded = encoder.encode_descriptor(name, family.help, None, family.kind)?;
            for (labels, value) in samples {
                match value {
                    SampleValue::Number(value) if matches!(family.kind, MetricType::Counter) => {
                        ConstCounter::new(*value).encode(encoded.encode_family(labels)?)?
                    }
                    SampleValue::Number(value) => {
                        ConstGauge::new(*value).encode(encoded.encode_family(labels)?)?
                    }
                    // Avoids empty braces after the `_sum` and `_count` series names.
                    SampleValue::Histogram { sum, count, buckets } if labels.is_empty() => {
                        encoded.encode_histogram::<Labels>(*sum, *count, buckets, None)?
                    }
                    SampleValue::Histogram { sum, count, buckets } => encoded
                        .encode_family(labels)?
                        .encode_histogram::<Labels>(*sum, *count, buckets, None)?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scripts match a series as text, so its spelling must not change with the encoder's version.
    #[test]
    fn series_without_labels_keep_their_spelling() {
        let mut samples = Samples::default();
        samples.add("certificate_expiry_timestamp_seconds", &[], 7.0);

        let text = Metrics::default().encode(samples).unwrap();
        assert!(text.contains("\nwarren_certificate_expiry_timestamp_seconds{} 7.0\n"), "{text}");
        assert!(text.contains("\nwarren_key_rotations_total 0\n"), "{text}");
    }
}
