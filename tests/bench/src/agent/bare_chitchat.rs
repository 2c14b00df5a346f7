//! The lower bound for an idle agent's CPU use: chitchat alone, on one thread, over plain UDP and without records.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result};
use chitchat::transport::{Socket as _, UdpSocket, UdpTransport};
use chitchat::{ChitchatConfig, ChitchatId, ProtocolVersion, spawn_chitchat};
use tokio::runtime::Builder;
use tokio::time::sleep;

use super::heartbeats::Responder;
use super::stub_hosts::Size;

/// The measured instance's port, and the port that all other hosts use. Each host has its own loopback address.
const PORTS: (u16, u16) = (7001, 7002);

/// The share of a core that chitchat uses in a region of this size, in per cent. Call it in a namespace of its own.
pub fn cpu_percent(size: Size, period: Duration) -> Result<f64> {
    let subject = SocketAddr::from((Ipv4Addr::LOCALHOST, PORTS.0));
    let others = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    others.spawn(respond(subject, size.interval));
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new("a", gossip::unix_ns(), subject),
        cluster_id: "bench".to_owned(),
        gossip_interval: size.interval,
        listen_addr: subject,
        seed_nodes: Vec::new(),
        failure_detector_config: Default::default(),
        marked_for_deletion_grace_period: period,
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V1,
    };
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let handle = spawn_chitchat(config, Vec::new(), &UdpTransport).await?;
        let chitchat = handle.chitchat();
        for n in 1..size.hosts as u32 {
            let address = (Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + n), PORTS.1);
            let id = ChitchatId::new(format!("stubs-{n:03}"), gossip::unix_ns(), address.into());
            chitchat.lock().await.reset_node_state_if_update(&id, std::iter::empty(), 0, 0);
        }
        sleep(5 * size.interval).await;
        let before = thread_cpu_s()?;
        sleep(period).await;
        let live = chitchat.lock().await.live_nodes().count();
        anyhow::ensure!(live == size.hosts, "chitchat alone sees {live} of {} hosts", size.hosts);
        Ok((thread_cpu_s()? - before) / period.as_secs_f64() * 100.0)
    })
}

/// Gossips with `subject` on behalf of all other hosts.
async fn respond(subject: SocketAddr, interval: Duration) -> Result<()> {
    let mut socket = UdpSocket::open((Ipv4Addr::UNSPECIFIED, PORTS.1).into()).await?;
    let mut responder = Responder::open(subject).await?;
    loop {
        let Some(round) = responder.respond(socket.recv().await?.envelope).await? else { continue };
        socket.send(subject, round.syn_ack).await?;
        tokio::spawn(async move {
            sleep(interval.mul_f64(rand::random())).await;
            UdpSocket::open((Ipv4Addr::LOCALHOST, 0).into()).await?.send(subject, round.syn).await
        });
    }
}

fn thread_cpu_s() -> Result<f64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes one value, which outlives it.
    let is_read = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) } == 0;
    is_read
        .then_some(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
        .context("cannot read the thread's CPU time")
}
