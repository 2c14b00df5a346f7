//! What is wrong around the agent's process: with its engine, its kernel, its configuration and its VXLAN port.

mod engine_version;
mod open_files;

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use netplumb::NetlinkKernel;
use netplumb::engine::EngineClient;
use node_agent::Findings;
use node_state::config::{Config, DEFAULT_PATH};
use node_state::finding::{Finding, Impact};
use node_state::host::allocation::Ledger;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::conntrack;
use super::ports::vxlan_rival;

/// How long a test of the VXLAN port is reused. It may create a device, and anyone can start it by reading the metrics.
const PORT_TEST_REUSE: Duration = Duration::from_secs(5);

pub(super) fn report(
    findings: &Findings,
    config: Arc<Config>,
    engine: Arc<EngineClient>,
    kernel: Arc<NetlinkKernel>,
) {
    report_vxlan_port(findings, config.clone());
    engine_version::report(findings, engine.clone());
    findings.add(move |state, ledger| {
        let mut found = taken_vnis(config.underlay.vxlan_port, ledger);
        if !*engine.responds().borrow() || engine.status().process.is_none() {
            let (what, fix) = ("the engine is not responding", "see `journalctl -u warren -u warren-engine`");
            found.push(Finding::problem("engine-down", Impact::Host, &config.host, what, fix));
        }
        found.extend(conntrack::finding(&config, &state.journal));
        found.extend(open_files::of_agent(config.host.as_str()));
        if let Some((pid, _)) = engine.status().process {
            found.extend(open_files::finding(config.host.as_str(), "engine", pid));
        }
        found.extend(missing_watch(&config, &kernel));
        found.extend(missing_tiebreak(&config, &kernel));
        found.extend(missing_listen_addresses(&config));
        found.extend(changed_configuration(&config));
        found
    });
}

fn missing_watch(config: &Config, kernel: &NetlinkKernel) -> Option<Finding> {
    let what = format!(
        "the agent cannot watch containers, so it takes 30 s or more to repair what other programs change there, and to cut \
         gVisor off: {}",
        kernel.watch_error()?
    );
    let fix = "The agent will retry; if it lacks CAP_NET_BROADCAST, restart it with that capability";
    Some(Finding::warning("watch-failed", &config.host, what, fix))
}

fn missing_tiebreak(config: &Config, kernel: &NetlinkKernel) -> Option<Finding> {
    let error = kernel.tiebreak_error()?;
    let what = format!(
        "two containers that first call each other at the same moment may wait 5 s, because the kernel refuses to queue \
         their handshakes: {error}"
    );
    let fix = format!(
        "Install or allow the kernel modules {}, and wait a minute. If that does not help, set `wireguard.backend` to \
         `userspace`, and restart the agent",
        NetlinkKernel::TIEBREAK_MODULES
    );
    Some(Finding::warning("tiebreak-missing", &config.host, what, fix))
}

fn changed_configuration(config: &Config) -> Option<Finding> {
    let file = config.changed_file()?;
    let what = format!("{} has changed since the agent started", file.display());
    // `warren up` does not know about another file, and would start a new region.
    if file.as_os_str() != DEFAULT_PATH {
        return Some(Finding::warning("configuration-changed", file.display(), what, "restart the agent"));
    }

    let fix = "apply it with `warren up`, or restart the agent";
    let finding = Finding::warning("configuration-changed", file.display(), what, fix);
    Some(finding.repaired_by(&config.host, "warren up").only_if("the change is intended"))
}

/// Addresses that the agent listens at although the host does not have them. The underlay's has a finding of its own.
fn missing_listen_addresses(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (key, address) in [("gossip.listen", config.gossip.listen.ip()), ("http.listen", config.http.ip())] {
        if address == config.underlay.address || UdpSocket::bind((address, 0)).is_ok() {
            continue;
        }
        let what = format!("no interface has {address}, the address of `{key}`");
        let fix = format!("bring that interface up, or correct `{key}` and restart the agent");
        findings.push(Finding::problem("listen-address-missing", Impact::Host, address, what, fix));
    }
    findings
}

/// A host without members does not hold its port, so another program can take it. With members, that is a kernel error.
fn report_vxlan_port(findings: &Findings, config: Arc<Config>) {
    let last_test = Mutex::new(None::<(Instant, _)>);
    findings.add(move |state, _| {
        if state.journal.live().next().is_some() {
            return Vec::new();
        }
        let mut last_test = last_test.lock();
        last_test.take_if(|(at, _)| at.elapsed() > PORT_TEST_REUSE);
        let (_, Some(rival)) = last_test.get_or_insert_with(|| (Instant::now(), vxlan_rival(&config))) else {
            return Vec::new();
        };
        let what =
            format!("UDP port {} is in use by {rival}, so no container can join", config.underlay.vxlan_port);
        let fix = "stop that program, or run `warren up --vxlan-port PORT` with another port on all hosts";
        vec![Finding::problem("vxlan-port-taken", Impact::NewContainers, &config.host, what, fix)]
    });
}

/// The networks whose VNI belongs to another program's device. That is only a warning, because this host may not need them.
fn taken_vnis(port: u16, ledger: &Ledger) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (device, vni) in netplumb::vxlan_devices(port).unwrap_or_default() {
        let Some(id) = ledger.networks.vni_holder(vni) else { continue };
        let network = ledger.networks.written(id);
        let what =
            format!("the VXLAN device {device} has VNI {vni}, so no container here can join {network}");
        let fix = "run `warren up --vxlan-port PORT` with another port on all hosts";
        findings.push(Finding::warning("vni-taken", network, what, fix));
    }
    findings
}
