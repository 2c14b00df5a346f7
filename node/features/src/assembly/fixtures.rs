//! An agent with an in-memory network, kernel and store, for tests.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{AppId, NetworkId};
use gossip::testing::MemoryNetwork;
use netplumb::MemoryKernel;
use node_agent::dns::NoDnsSockets;
use node_agent::store::Store;
use node_state::config::Config;
use tokio::time::{Instant, sleep};

use super::{Agent, Environment, start};
use crate::members::attach::{AttachOptions, AttachRequest, Netns};

/// The gossip address of the agent with this number. All agents use agent 1 as their seed.
pub fn address(number: u8) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::new(192, 0, 2, number), 7946))
}

/// The kernel of the host with this number.
pub fn kernel(number: u8) -> MemoryKernel {
    MemoryKernel::new(address(number).ip(), 1500)
}

/// Starts the agent with this number on the in-memory network.
pub async fn agent<S: Store + Clone>(
    network: &MemoryNetwork,
    number: u8,
    kernel: &MemoryKernel,
    store: S,
    clock: impl Fn() -> u64 + Send + Sync + 'static,
) -> Agent<MemoryKernel, S> {
    agent_with(config(number, number), network, kernel, store, clock).await
}

/// An agent with this configuration.
pub(crate) async fn agent_with<S: Store + Clone>(
    config: Config,
    network: &MemoryNetwork,
    kernel: &MemoryKernel,
    store: S,
    clock: impl Fn() -> u64 + Send + Sync + 'static,
) -> Agent<MemoryKernel, S> {
    let wire = Arc::new(network.wire(&config.region, &config.host, config.gossip.advertise));
    agent_on(wire, config, kernel, store, clock).await
}

/// An agent with this transport.
pub(crate) async fn agent_on<S: Store + Clone>(
    transport: impl gossip::Wire + Clone,
    config: Config,
    kernel: &MemoryKernel,
    store: S,
    clock: impl Fn() -> u64 + Send + Sync + 'static,
) -> Agent<MemoryKernel, S> {
    let seams = Environment {
        links: None,
        identity: gossip::testing::identity(&config.region, &config.host),
        transport,
        kernel: kernel.clone(),
        store,
        clock: Arc::new(clock),
        boot_id: "boot".into(),
        dns_listener: Arc::new(NoDnsSockets),
        certificates: None,
    };
    start(config, seams).await.unwrap()
}

/// Starts a container and returns a request to attach it.
pub fn call(kernel: &MemoryKernel, network: NetworkId, container: &str) -> AttachRequest {
    let netns = kernel.start_container(format!("/run/netns/{container}"), None);
    let options =
        AttachOptions { app: Some(AppId::random().into()), ..AttachOptions::new(Netns::Path(netns.path)) };
    AttachRequest { network: network.into(), container: container.into(), options }
}

/// The configuration for `host-<host>`, listening on `address(number)`.
pub(crate) fn config(host: u8, number: u8) -> Config {
    let host = format!("host-{host}").parse().unwrap();
    Config::in_memory("r".parse().unwrap(), host, address(number), vec![address(1).to_string()])
}

/// Waits until the agent has a finding with this code.
pub async fn reports<S>(agent: &Agent<MemoryKernel, S>, code: &str) {
    wait_for_code(agent, code, true).await;
}

/// Waits until the agent has no finding with this code.
pub async fn reports_no<S>(agent: &Agent<MemoryKernel, S>, code: &str) {
    wait_for_code(agent, code, false).await;
}

async fn wait_for_code<S>(agent: &Agent<MemoryKernel, S>, code: &str, is_expected: bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let state = agent.handle.snapshot();
        let all = agent.findings.collect(&state, &state.ledger());
        if all.iter().any(|finding| finding.code == code) == is_expected {
            return;
        }

        assert!(Instant::now() < deadline, "{code} is expected: {is_expected}; found: {all:?}");
        sleep(Duration::from_millis(50)).await;
    }
}
