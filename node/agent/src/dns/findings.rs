//! The networks that ask too much of the name service.

use node_state::finding::Finding;
use node_state::host::allocation::networks::Networks;
use resolver::ListenerContext;

/// A warning for each network that has used up its share of the host's DNS limits.
pub fn busy_networks(context: &ListenerContext, networks: &Networks) -> Vec<Finding> {
    let mut findings = Vec::new();
    for id in context.busy_networks().iter().filter_map(|id| id.parse().ok()) {
        let network = networks.written(id);
        let what = format!(
            "some lookups in {network} fail, because its containers on this host have too many open DNS queries or connections"
        );
        let fix = "stop the containers that keep asking, or repair the name server that does not answer them";
        findings.push(Finding::warning("dns-share-used", network, what, fix));
    }
    findings
}
