//! Collects the findings of all features.

use std::collections::BTreeMap;
use std::sync::Arc;

use node_state::error::Error;
use node_state::finding::{Finding, ranked};
use node_state::host::allocation::Ledger;
use node_state::metrics::Samples;
use parking_lot::RwLock;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::snapshot::AgentState;

type FindingSource = Box<dyn Fn(&AgentState, &Ledger) -> Vec<Finding> + Send + Sync>;

/// The sources of an agent's findings. They are asked each time, so a finding ends with its cause. Clones share their
/// sources.
#[derive(Clone, Default)]
pub struct Findings {
    sources: Arc<RwLock<Vec<FindingSource>>>,
    /// Anyone may scrape the metrics, so scrapes take turns on one thread.
    scrape: Arc<Mutex<()>>,
}

/// The findings of a task that checks something by itself. Clones share their content.
#[derive(Clone, Default)]
pub struct FindingSlot(Arc<RwLock<Vec<Finding>>>);

impl FindingSlot {
    /// Replaces the findings with those of the latest check.
    pub fn set(&self, findings: impl IntoIterator<Item = Finding>) {
        *self.0.write() = findings.into_iter().collect();
    }

    /// Withdraws this slot's findings.
    pub fn clear(&self) {
        self.0.write().clear();
    }
}

impl Findings {
    /// Adds an empty slot.
    pub fn slot(&self) -> FindingSlot {
        let slot = FindingSlot::default();
        let content = slot.0.clone();
        self.add(move |_, _| content.read().clone());
        slot
    }

    /// Adds a function that says what is wrong now. It may read files and enter containers.
    pub fn add(&self, source: impl Fn(&AgentState, &Ledger) -> Vec<Finding> + Send + Sync + 'static) {
        self.sources.write().push(Box::new(source));
    }

    /// All findings, the most important first. Blocks.
    pub fn collect(&self, state: &AgentState, ledger: &Ledger) -> Vec<Finding> {
        let sources = self.sources.read();
        ranked(sources.iter().flat_map(|source| source(state, ledger)).collect())
    }

    /// Like [`collect`](Self::collect), on another thread.
    pub async fn collect_in_turn(&self, state: AgentState, ledger: Ledger) -> Result<Vec<Finding>, Error> {
        let findings = self.clone();
        let turn = self.scrape.clone().lock_owned().await;
        let found = spawn_blocking(move || {
            let _turn = turn;
            findings.collect(&state, &ledger)
        });
        found.await.map_err(|_| Error::stopping())
    }

    /// Counts the findings by code.
    pub async fn sample(
        &self,
        samples: &mut Samples,
        state: AgentState,
        ledger: Ledger,
    ) -> Result<(), Error> {
        let mut counts = BTreeMap::<_, u32>::new();
        for finding in self.collect_in_turn(state, ledger).await? {
            *counts.entry((finding.code, finding.severity.to_string())).or_default() += 1;
        }
        for ((code, severity), count) in counts {
            samples.add("findings", &[("code", &code), ("severity", &severity)], count.into());
        }
        Ok(())
    }
}
