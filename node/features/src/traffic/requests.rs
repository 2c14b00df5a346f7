//! The requests with which one host collects the traffic of the others.

use std::sync::Arc;

use gossip::Limit;
use gossip::id::NetworkId;
use netplumb::kernel::Kernel;
use node_agent::{Handle, HostRequest, Registry};
use serde::{Deserialize, Serialize};

use super::log::{LogPage, LogQuery};
use super::observer::Observer;
use super::report::HostReport;

/// Report the traffic of your members in this network.
#[derive(Serialize, Deserialize)]
pub struct ReportTraffic(pub NetworkId);

impl HostRequest for ReportTraffic {
    const NAME: &'static [&'static str] = &["diagnose", "traffic"];
    type Response = HostReport;

    fn is_within(&self, limit: &Limit) -> bool {
        limit.allows(self.0)
    }
}

impl HostRequest for LogQuery {
    const NAME: &'static [&'static str] = &["diagnose", "requests"];
    type Response = LogPage;

    fn is_within(&self, limit: &Limit) -> bool {
        limit.allows(self.network)
    }
}

/// Creates an observer that answers other hosts. It sees nothing until it [follows](Observer::follow) the members.
pub(crate) fn start<K: Kernel>(handle: &Handle, registry: &mut Registry, kernel: &Arc<K>) -> Arc<Observer> {
    let observer = Arc::<Observer>::default();
    let context = (observer.clone(), handle.clone(), kernel.clone());
    registry.answer(
        &context,
        async |(observer, handle, kernel): (Arc<Observer>, Handle, Arc<K>), _, ReportTraffic(network)| {
            Some(observer.report(network, &handle.snapshot(), &kernel).await)
        },
    );
    registry
        .answer(&observer, async |observer: Arc<Observer>, _, query| Some(observer.log_page(&query).await));
    observer
}
