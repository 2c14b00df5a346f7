//! Metrics of the agent's state, sampled at each scrape.

use std::collections::BTreeMap;

use gossip::record::MemberState;
use netplumb::engine::EngineStatus;
use netplumb::kernel::Traffic;
use node_agent::AgentState;
use node_state::host::allocation::Ledger;
use node_state::metrics::{Metrics, Samples};

use super::v1::status::{self, NetworkClaims};

/// The metrics of the agent, its members and the engine.
pub(super) fn sample(metrics: &Metrics, state: &AgentState, ledger: &Ledger, traffic: &[Traffic]) -> Samples {
    let names = ledger.networks.names().map(|(id, name)| (id.to_string(), name.to_string()));
    let mut samples = Samples::new(names.collect());
    agent(&mut samples, state);
    members(&mut samples, state, ledger);
    wireguard(&mut samples, traffic);
    samples.add("certificate_expiry_timestamp_seconds", &[], metrics.certificate_expiry() as f64);
    if let Some(status) = metrics.engine() {
        engine(&mut samples, &status);
    }
    samples
}

fn agent(samples: &mut Samples, state: &AgentState) {
    samples.add("build_info", &[("version", env!("CARGO_PKG_VERSION"))], 1.0);
    for liveness in ["alive", "restarting", "suspect", "dead", "expired"] {
        let hosts = state.view.remaining_hosts().filter(|(_, h)| h.liveness.as_str() == liveness);
        samples.add("hosts", &[("liveness", liveness)], hosts.count() as f64);
    }
    samples.add("draining", &[], f64::from(state.journal.host.draining));
    samples.add("records_unpublished", &[], state.unpublished.len() as f64);
}

fn members(samples: &mut Samples, state: &AgentState, ledger: &Ledger) {
    samples.add("networks", &[], ledger.networks.len() as f64);
    for (kind, state, count) in status::claims(ledger) {
        samples.add("claims", &[("kind", kind), ("state", state)], count as f64);
    }

    let mut ready = BTreeMap::from_iter(state.journal.networks().into_iter().map(|network| (network, 0_u32)));
    for entry in state.journal.live().filter(|entry| entry.state == MemberState::Ready) {
        *ready.entry(entry.network).or_default() += 1;
    }
    for (network, count) in ready {
        let label = network.to_string();
        samples.add("members", &[("network", &label)], count.into());
        let Some(record) = ledger.networks.get(network) else { continue };
        let claims = NetworkClaims::of(ledger, network, &record);
        for (state, count) in [
            ("held", claims.held),
            ("cooling-down", claims.cooling_down),
            ("retained", claims.retained),
            ("free", claims.free),
        ] {
            samples.add("addresses", &[("network", label.as_str()), ("state", state)], count as f64);
        }
    }
}

fn engine(samples: &mut Samples, status: &EngineStatus) {
    let uptime = status.process.map(|(_, uptime)| uptime);
    samples.add("engine_up", &[], f64::from(uptime.is_some()));
    samples.add("engine_uptime_seconds", &[], uptime.unwrap_or_default().as_secs_f64());
    samples.add("engine_restarts_total", &[], status.replaced as f64);
    for (kind, count) in [("interface", status.interfaces), ("listener", status.stored_fds)] {
        samples.add("engine_objects", &[("kind", kind)], count as f64);
    }
}

fn wireguard(samples: &mut Samples, traffic: &[Traffic]) {
    let mut networks: Vec<&str> = traffic.iter().map(|t| &*t.network).collect();
    networks.dedup();
    for network in networks {
        let peers = traffic.iter().filter(|t| &*t.network == network);
        if let Some(age) = peers.filter_map(|t| t.last_handshake).max() {
            samples.add("wireguard_handshake_age_seconds", &[("network", network)], age.as_secs_f64());
        }
    }
}
