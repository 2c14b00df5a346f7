//! Tries the targets of an exposed service for `warren explain`. Its process notices a stopped server only at the next connection.

use std::io;
use std::path::Path;
use std::time::Duration;

use futures::future::{join_all, select_ok};
use gossip::Limit;
use gossip::id::{MemberId, NetworkId};
use netplumb::tables::IpProtocol;
use node_agent::HostRequest;
use node_state::host::model::{ForwardedPort, PortAddress};
use node_state::host::policy::RulePorts;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::guards::{check_outside_address, check_outside_socket};
use super::report::ForwardRow;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Try the targets behind these ports of your exposed service, or behind all.
#[derive(Serialize, Deserialize)]
pub struct ProbeTargets {
    pub network: NetworkId,
    pub member: MemberId,
    /// As in a rule, such as `53/udp`.
    pub ports: Option<String>,
}

impl ProbeTargets {
    pub const TIMEOUT: Duration = Duration::from_secs(4);
}

impl HostRequest for ProbeTargets {
    const NAME: &'static [&'static str] = &["diagnose", "targets"];
    type Response = Vec<TargetState>;

    fn is_within(&self, limit: &Limit) -> bool {
        limit.allows(self.network)
    }
}

/// What a probe has found, in words.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TargetState {
    Up(String),
    Unknown(String),
    Down(String),
}

pub(super) async fn probe_targets(row: &ForwardRow, ports: Option<RulePorts>) -> Vec<TargetState> {
    let mut probes = Vec::new();
    for port in &row.forward.ports {
        let PortAddress::Ip { port: number, .. } = port.listen else { continue };
        let protocol = if port.udp { IpProtocol::Udp } else { IpProtocol::Tcp };
        if ports.is_none_or(|ports| ports.covers(&RulePorts::one(protocol, number))) {
            probes.push(probe(row, port));
        }
    }
    join_all(probes).await
}

async fn probe(row: &ForwardRow, port: &ForwardedPort) -> TargetState {
    let target = port.target_text();
    if let Some(reason) = row.down_targets.get(&target) {
        return TargetState::Down(reason.clone());
    }

    let result = match &port.target {
        _ if port.udp => None,
        PortAddress::Ip { host, port } => connect_ip(host, *port).await,
        // A process in the foreground may see other files than the agent.
        PortAddress::Unix(path) => row.stored.then(|| connect_unix(path)),
    };
    match result {
        Some(Ok(())) => TargetState::Up(format!("the target {target} accepts connections")),
        Some(Err(error)) if error.kind() != io::ErrorKind::PermissionDenied => {
            TargetState::Down(format!("{target} is not accepting connections ({})", error.kind()))
        }
        _ => TargetState::Unknown(format!(
            "the port is exposed, but only a client can try its target {target}"
        )),
    }
}

/// None if the name has no usable address now. The process may still know one.
async fn connect_ip(host: &str, port: u16) -> Option<io::Result<()>> {
    let addresses = timeout(LOOKUP_TIMEOUT, lookup_host((host, port))).await.ok()?.ok()?;
    let allowed = addresses.filter(|address| check_outside_address(address.ip()).is_ok());
    let attempts: Vec<_> = allowed.map(|address| Box::pin(TcpStream::connect(address))).collect();
    if attempts.is_empty() {
        return None;
    }

    Some(match timeout(CONNECT_TIMEOUT, select_ok(attempts)).await {
        Ok(result) => result.map(drop),
        Err(elapsed) => Err(elapsed.into()),
    })
}

fn connect_unix(path: &Path) -> io::Result<()> {
    check_outside_socket(path).map_err(io::Error::other)?;
    Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?.connect(&SockAddr::unix(path)?)
}
