//! Collects the findings of all features, and reports those of the core: the kernel, the journal and the records.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::handle::{Handle, stopping};
use super::snapshot::AgentState;
use crate::error::Error;
use crate::finding::{Finding, Impact, ranked};
use crate::host::allocation::Ledger;
use crate::metrics::Samples;
use crate::text::count;

type FindingSource = Box<dyn Fn(&AgentState, &Ledger) -> Vec<Finding> + Send + Sync>;

/// The sources of an agent's findings. Nothing is stored, so a finding ends with its cause. Clones share their sources.
#[derive(Clone, Default)]
pub(crate) struct Findings {
    sources: Arc<RwLock<Vec<FindingSource>>>,
    /// Anyone may scrape the metrics, so scrapes take turns on one thread.
    scrape: Arc<Mutex<()>>,
}

impl Findings {
    /// Adds a function that says what is wrong now. It may read files and enter containers.
    pub(crate) fn add(&self, source: impl Fn(&AgentState, &Ledger) -> Vec<Finding> + Send + Sync + 'static) {
        self.sources.write().unwrap_or_else(PoisonError::into_inner).push(Box::new(source));
    }

    /// All findings, the most important first. Blocks.
    pub(crate) fn collect(&self, state: &AgentState, ledger: &Ledger) -> Vec<Finding> {
        let sources = self.sources.read().unwrap_or_else(PoisonError::into_inner);
        ranked(sources.iter().flat_map(|source| source(state, ledger)).collect())
    }

    /// Counts the findings by code.
    pub(crate) async fn sample(
        &self,
        samples: &mut Samples,
        state: AgentState,
        ledger: Ledger,
    ) -> Result<(), Error> {
        let (findings, turn) = (self.clone(), self.scrape.clone().lock_owned().await);
        let found = spawn_blocking(move || {
            let _turn = turn;
            findings.collect(&state, &ledger)
        });
        let mut counts = BTreeMap::<_, u32>::new();
        for finding in found.await.map_err(|_| stopping())? {
            *counts.entry((finding.code, finding.severity.to_string())).or_default() += 1;
        }
        for ((code, severity), count) in counts {
            samples.add("findings", &[("code", &code), ("severity", &severity)], count.into());
        }
        Ok(())
    }
}

/// What the event loop could not apply to the kernel, to gossip or to the disk.
pub(crate) fn core_findings(handle: &Handle, state: &AgentState, state_dir: &Path) -> Vec<Finding> {
    let mut findings = Vec::new();
    for error in &handle.kernel_status.borrow().errors {
        let fix = "The agent will retry; if this persists, run `warren doctor`";
        findings.push(Finding::problem("kernel-error", Impact::Datapath, &handle.host, error, fix));
    }
    for (key, error) in &state.unpublished {
        let what = format!("cannot publish record {key}, so other hosts cannot see it: {error}");
        let fix = "remove the container or network that the record describes";
        findings.push(
            Finding::problem("record-unpublished", Impact::Containers, key, what, fix)
                .without_fix_in_message(),
        );
    }
    findings.extend(unsaved_journal(handle, state_dir).or_else(|| full_disk(state_dir)));
    findings.extend(damaged_state(state_dir));
    findings
}

fn unsaved_journal(handle: &Handle, state_dir: &Path) -> Option<Finding> {
    let status = handle.journal_status.borrow();
    let (_, error) = status.failed.first_key_value()?;
    let changes = count(status.failed.len(), "change");
    let what = format!("cannot write the journal ({error}): restarting the agent would lose {changes}");
    let fix = "Free up space in state_dir, or make it writable";
    Some(Finding::problem("journal-unsaved", Impact::NewContainers, state_dir.display(), what, fix))
}

/// Reports a full disk before it causes a journal write to fail.
fn full_disk(state_dir: &Path) -> Option<Finding> {
    let (disk, dir) = (rustix::fs::statvfs(state_dir).ok()?, state_dir.display());
    // Some filesystems have no inode limit, and report 0 of 0.
    let is_full = disk.f_bfree == 0 || (disk.f_ffree == 0 && disk.f_files > 0);
    let what = format!(
        "no space left in state_dir {dir}: this host's containers keep running, and new ones are refused"
    );
    is_full.then(|| Finding::problem("disk-full", Impact::NewContainers, dir, what, "Free some space"))
}

fn damaged_state(state_dir: &Path) -> Option<Finding> {
    let files = crate::store::damaged_files(state_dir);
    let example = files.first()?.display();
    let what = format!(
        "the agent could not read {} and moved {} aside, such as {example}. It has restored what it could",
        count(files.len(), "state file"),
        if files.len() == 1 { "it" } else { "them" },
    );
    let fix = "check `warren ps` and `warren networks`, then delete the *.damaged files";
    Some(Finding::problem("state-damaged", Impact::NewContainers, example, what, fix))
}
