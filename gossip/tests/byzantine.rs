//! Tests against a Byzantine host with a valid certificate. They run in memory with a paused clock.

use std::net::SocketAddr;
use std::time::Duration;

use gossip::testing::{MemoryNetwork, MemoryWire, Tampering, TamperingWire};
use gossip::{JoinAttempt, Wire as _};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::common::{REGION, config, host_id, host_record};
use crate::eager::{address, name};

/// The attacker's transport, which the tests drive directly.
fn attacker(network: &MemoryNetwork) -> MemoryWire {
    network.wire(&REGION.parse().unwrap(), &host_id("attacker"), address(99))
}

async fn join(network: &MemoryNetwork, number: usize, seeds: &[SocketAddr]) -> gossip::Gossip {
    let (host, address) = (name(number), address(number));
    let wire = network.wire(&REGION.parse().unwrap(), &host_id(&host), address);
    let attempt = JoinAttempt::probe(config(&host, address, seeds), wire).await.unwrap();
    attempt.join(vec![host_record(&host)], |_| Ok(())).await.unwrap().0
}

#[tokio::test(start_paused = true)]
async fn s32_a_single_host_cannot_keep_others_from_joining() {
    let network = MemoryNetwork::new();
    let attacker = attacker(&network);
    let answering = tokio::spawn(async move {
        while let Some(request) = attacker.recv_request().await {
            if request.body == [0] {
                let lie = json!({ "generation": null, "duplicate": "192.0.2.1:1", "region_full": 50_000 });
                _ = request.reply.send(lie.to_string().into_bytes());
            }
        }
    });
    let _first = join(&network, 0, &[]).await;
    let _second = join(&network, 1, &[address(99), address(0)]).await;
    answering.abort();
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_cannot_make_a_restarting_host_consider_live_hosts_dead() {
    let network = MemoryNetwork::new();
    let honest = join(&network, 0, &[]).await;
    let lying = config("attacker", address(99), &[address(0)]);
    let wire = TamperingWire::new(attacker(&network), lying.identity.clone());
    wire.start(address(1), Tampering::Distort);
    let attempt = JoinAttempt::probe(lying, wire).await.unwrap();
    let _attacker = attempt.join(vec![host_record("attacker")], |_| Ok(())).await.unwrap();
    sleep(Duration::from_secs(3)).await;
    // Slow down the honest host, so that the attacker responds first and serves the snapshots.
    network.set_slow(address(0), Some(Duration::from_millis(10)));
    let (host, mut restarting) = (host_id(&name(1)), config(&name(1), address(1), &[]));
    restarting.known_hosts = honest.view().borrow().known_hosts(&host, Instant::now());
    for _ in 0..20 {
        let wire = network.wire(&REGION.parse().unwrap(), &host, address(1));
        let view = JoinAttempt::probe(restarting.clone(), wire).await.unwrap().view();
        assert_eq!(view.hosts_up().count(), 2);
    }
}
