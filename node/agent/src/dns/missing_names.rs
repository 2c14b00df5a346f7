//! Reports the apps that keep looking up a private name without an address, as after the end of its last container.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{AppId, IdOrName, Name, NetworkId};
use node_state::finding::Finding;
use node_state::host::model::Entry;
use node_state::text::some_names;
use parking_lot::Mutex;
use resolver::FailedLookups;
use tokio::time::Instant;

/// The least time between two events about one app, which chooses the names itself.
const EVENT_PAUSE: Duration = Duration::from_secs(60);

/// The failed lookups of this host's apps. They outlive a container, which may crash at each failure. Clones share them.
#[derive(Clone, Default)]
pub struct MissingNames(Arc<Mutex<BTreeMap<AskingApp, AppLookups>>>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AskingApp {
    /// The first network of its container.
    network: IdOrName<NetworkId>,
    project: Option<Name>,
    app: IdOrName<AppId>,
}

#[derive(Default)]
struct AppLookups {
    failed: Arc<FailedLookups>,
    /// The names that have an event.
    reported: BTreeSet<String>,
    reported_at: Option<Instant>,
}

impl AskingApp {
    /// None for a guest, whose lookups are a person's, and for a container whose app is not known yet.
    pub(super) fn of(entry: &Entry) -> Option<AskingApp> {
        (!entry.discovery.guest && entry.is_identified()).then(|| AskingApp {
            network: entry.network(),
            project: entry.discovery.project.clone(),
            app: entry.app(),
        })
    }

    fn describe(&self, names: &BTreeSet<String>) -> String {
        format!(
            "{} in {} keeps looking up {}, and gets no address",
            self.app,
            self.network,
            some_names(names)
        )
    }
}

impl MissingNames {
    pub(super) fn of(&self, app: &AskingApp) -> Arc<FailedLookups> {
        self.0.lock().entry(app.clone()).or_default().failed.clone()
    }

    /// A warning for each such app.
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (asking, lookups) in self.0.lock().iter() {
            let names = BTreeSet::from_iter(lookups.failed.lasting());
            if names.is_empty() {
                continue;
            }

            let AskingApp { network, app, .. } = asking;
            let fix = format!(
                "start the missing app, or correct the name in {app}; `warren dns ls --network {network}` lists the names"
            );
            findings.push(Finding::warning(
                "name-missing",
                format!("{network}/{app}"),
                asking.describe(&names),
                fix,
            ));
        }
        findings
    }

    /// Forgets old failures, and describes the new ones.
    pub fn take_news(&self, now: Instant) -> Vec<String> {
        let mut apps = self.0.lock();
        apps.retain(|_, lookups| lookups.failed.expire(now) || Arc::strong_count(&lookups.failed) > 1);

        let mut news = Vec::new();
        for (asking, lookups) in apps.iter_mut() {
            let names = BTreeSet::from_iter(lookups.failed.lasting());
            lookups.reported.retain(|name| names.contains(name));
            if names != lookups.reported && lookups.reported_at.is_none_or(|at| now >= at + EVENT_PAUSE) {
                news.push(asking.describe(&(&names - &lookups.reported)));
                lookups.reported = names;
                lookups.reported_at = Some(now);
            }
        }
        news
    }
}
