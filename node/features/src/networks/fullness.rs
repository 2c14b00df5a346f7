//! Warns before a network runs out of addresses. Pure.

use gossip::id::{IdOrName, NetworkId};
use gossip::record::NetworkRecord;
use ipnet::Ipv4Net;
use node_agent::AgentState;
use node_state::finding::Finding;
use node_state::host::allocation::{DEFAULT_SUBNET, Ledger, vni_candidate};

use super::subnets::{free_subnet, nets_of_hosts};

const WARNING_PERCENT: usize = 90;
/// That of the largest subnet that a network can have.
const PREFIX_LEN_MIN: u8 = 16;

/// A warning for each of this host's networks that is nearly full.
pub(super) fn findings(state: &AgentState, ledger: &Ledger) -> Vec<Finding> {
    let mut findings = Vec::new();
    for id in state.journal.networks() {
        let Some(record) = ledger.networks.get(id) else { continue };
        let counts = ledger.claims(id).count_addresses();
        // A full network reuses the addresses that are cooling down.
        let used = counts.held + counts.retained;
        let size = record.subnet.hosts().count();
        if used * 100 < size * WARNING_PERCENT {
            continue;
        }

        let network = ledger.networks.written(id);
        let what = format!("{network} uses {used} of the {size} addresses in {}", record.subnet);
        let mut fix = "Detach the members that you do not need".to_owned();
        if counts.retained > 0 {
            fix += ", and remove lost hosts with `warren hosts rm`";
        }
        if let Some(subnet) = larger_subnet(state, id, record.subnet) {
            fix += &format!(
                ". For a larger subnet with the same settings and rules, copy this advice, detach all members, run \
                 `warren network rm {network}`, wait until `warren networks` no longer lists it, and run `{}`",
                create_command(&network, &record, subnet)
            );
        }
        findings.push(Finding::warning("subnet-full", network, what, fix));
    }
    findings
}

fn larger_subnet(state: &AgentState, network: NetworkId, subnet: Ipv4Net) -> Option<Ipv4Net> {
    let prefix_len = subnet.prefix_len().saturating_sub(2).clamp(PREFIX_LEN_MIN, DEFAULT_SUBNET.prefix_len());
    if prefix_len >= subnet.prefix_len() {
        return None;
    }

    let occupied = nets_of_hosts(&state.view, &state.host).chain([DEFAULT_SUBNET.into()]);
    free_subnet(&state.networks, occupied, vni_candidate(network, 0) as usize, prefix_len)
}

/// The rules need no option, because they outlive the network.
fn create_command(network: &IdOrName<NetworkId>, record: &NetworkRecord, subnet: Ipv4Net) -> String {
    let mut command = format!("warren network create {network} --subnet {subnet}");
    if record.is_internal() {
        command += " --internal";
    }
    if !record.forwards() {
        command += " --forward off";
    }
    if record.balances() {
        command += " --balance on";
    }
    if record.ipv6 {
        command += " --ipv6";
    }
    for domain in record.domains() {
        command += &format!(" --domain {domain}");
    }
    if record.settings.ifname_prefix.is_some() {
        command += &format!(" --ifname-prefix {}", record.ifname_prefix());
    }
    if record.observes_requests() {
        command += &format!(" && warren network update {network} --requests on");
    }
    command
}
