//! The last round of a port probe: whether UDP passes inside VXLAN. It finds network cards with a broken offload.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use gossip::Limit;
use gossip::id::HostId;
use netplumb::netlink::interface_with;
use netplumb::netlink::offload_probe::ProbeTunnel;
use netplumb::state::Vtep;
use node_agent::{Handle, HostRequest};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::port_probe::InterfaceName;

/// Several rounds of several copies, so that loss is not mistaken for a broken card.
const ROUNDS: usize = 3;
const COPIES: usize = 4;
const COPY_PAUSE: Duration = Duration::from_millis(5);
/// How long probes may arrive after the sender's response.
const STRAGGLER_PAUSE: Duration = Duration::from_millis(100);
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// Send datagrams to me through a tunnel with this VNI, then respond.
#[derive(Serialize, Deserialize)]
pub(super) struct SendOffloadProbes {
    vni: u32,
}

impl HostRequest for SendOffloadProbes {
    const NAME: &'static [&'static str] = &["diagnose", "sendoffloadprobes"];
    type Response = ();

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

/// Whether UDP inside VXLAN is lost on the way from `host` to `local`. None if that cannot be tested, as with an agent
/// before 0.6.0.
pub(super) async fn is_udp_lost(handle: &Handle, host: &HostId, local: SocketAddr) -> Option<bool> {
    let vni = rand::random_range(2..1 << 24);
    let local = Vtep { address: local.ip(), port: local.port() };
    let tunnel = open(move || ProbeTunnel::receiver(local, vni)).await?;

    let is_lost = are_all_rounds_lost(handle, host, vni, &tunnel).await;
    tracing::debug!(%host, vni, ?is_lost, "offload probe");

    close(tunnel).await;
    is_lost.ok()
}

async fn are_all_rounds_lost(
    handle: &Handle,
    host: &HostId,
    vni: u32,
    tunnel: &ProbeTunnel,
) -> Result<bool, String> {
    for _ in 0..ROUNDS {
        handle.ask(host, &SendOffloadProbes { vni }, ROUND_TIMEOUT).await?;
        if !tunnel.has_received() {
            sleep(STRAGGLER_PAUSE).await;
        }
        if tunnel.has_received() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Sends the probes that `host` has asked for, but only to the tunnel endpoint that it publishes.
pub(super) async fn answer(
    handle: Handle,
    host: HostId,
    SendOffloadProbes { vni }: SendOffloadProbes,
) -> Option<()> {
    let state = handle.snapshot();
    // The probe's device would keep this host from building that network.
    if state
        .view
        .hosts
        .values()
        .flat_map(|host| host.records.networks.values())
        .any(|network| network.vni == vni)
    {
        return None;
    }

    let record = &state.view.hosts.get(&host)?.records.host;
    let remote = Vtep { address: record.vtep, port: record.port };
    let local = Vtep { address: state.host.address, port: state.here.vtep.port };
    let tunnel = open(move || ProbeTunnel::sender(local, vni, remote)).await?;

    let mut are_sent = true;
    for _ in 0..COPIES {
        are_sent &= tunnel.send().is_ok();
        sleep(COPY_PAUSE).await;
    }

    close(tunnel).await;
    are_sent.then_some(())
}

/// The interface that has this host's underlay address.
pub(super) async fn interface(address: IpAddr) -> Option<InterfaceName> {
    spawn_blocking(move || interface_with(address)).await.ok()??.try_into().ok()
}

async fn open(create: impl FnOnce() -> io::Result<ProbeTunnel> + Send + 'static) -> Option<ProbeTunnel> {
    let tunnel = spawn_blocking(create).await.ok()?;
    tunnel.inspect_err(|error| tracing::debug!(%error, "cannot open the tunnel of an offload probe")).ok()
}

async fn close(tunnel: ProbeTunnel) {
    _ = spawn_blocking(move || drop(tunnel)).await;
}
