//! Revocations in memory, under a paused clock: they reach every host, and the revoked host leaves all views.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gossip::stand_in::LinkId;
use gossip::testing::{self, MemoryNetwork, MemoryWire};
use gossip::trust::Statements;
use gossip::trust::statement::{Revocation, Signed};
use gossip::{Config, Gossip, Identity, JoinAttempt, KnownHost, View, Wire as _};
use tokio::time::{Instant, sleep, timeout};

use crate::common::{REGION, config, host_id, host_record};
use crate::eager::{address, name};

struct Host {
    identity: Arc<Identity>,
    gossip: Gossip,
}

fn identity(number: usize) -> Arc<Identity> {
    testing::identity(&REGION.parse().unwrap(), &host_id(&name(number)))
}

fn wire(network: &MemoryNetwork, number: usize, identity: &Arc<Identity>) -> MemoryWire {
    let wire = network.wire(&REGION.parse().unwrap(), &identity.host, address(number));
    wire.with_identity(identity.clone())
}

fn config_of(number: usize, identity: &Arc<Identity>, known_hosts: Vec<KnownHost>) -> Config {
    let config = config(&name(number), address(number), &[address(0)]);
    Config { identity: identity.clone(), known_hosts, ..config }
}

impl Host {
    async fn join(network: &MemoryNetwork, number: usize) -> Self {
        let identity = identity(number);
        let attempt =
            JoinAttempt::probe(config_of(number, &identity, Vec::new()), wire(network, number, &identity));
        let joined = attempt.await.unwrap().join(vec![host_record(&name(number))], |_| Ok(())).await;
        Self { identity, gossip: joined.unwrap().0 }
    }

    fn knows(&self, number: usize) -> bool {
        self.gossip.view().borrow().hosts.contains_key(&host_id(&name(number)))
    }

    async fn until(&self, what: &str, condition: impl FnMut(&Arc<View>) -> bool) {
        let mut views = self.gossip.view();
        let waited = timeout(Duration::from_secs(60), views.wait_for(condition)).await;
        assert!(waited.is_ok(), "timed out after 60 s: {what}");
    }
}

async fn region(network: &MemoryNetwork, hosts: usize) -> Vec<Host> {
    let mut region = Vec::new();
    for number in 0..hosts {
        region.push(Host::join(network, number).await);
    }
    for host in &region {
        host.until("all hosts see each other", |view| view.hosts_up().count() == hosts && view.complete)
            .await;
    }
    region
}

/// The revocation of a host, signed by the region's CA.
fn revocation(region: &[Host], number: usize) -> Statements {
    let certificate = region[0].gossip.view().borrow().hosts[&host_id(&name(number))].certificate().unwrap();
    let key = gossip::trust::certificate::HostCertificate::read(&certificate).unwrap().key;
    let region = REGION.parse().unwrap();
    let revocation = Revocation { host: host_id(&name(number)), key, at: 1, region };
    let ca = testing::authority(&revocation.region);
    Statements { revocations: vec![Signed::new(&revocation, ca.key())], ..Statements::default() }
}

#[tokio::test(start_paused = true)]
async fn a_revoked_host_is_out_of_all_views_within_milliseconds() {
    let network = MemoryNetwork::new();
    let hosts = region(&network, 10).await;
    let revoked = &hosts[9];
    assert!(hosts[3].identity.trust.merge(&revocation(&hosts, 9)).unwrap());
    let started = Instant::now();
    for host in &hosts[..9] {
        host.until("the host is removed", |view| !view.hosts.contains_key(&revoked.identity.host)).await;
    }
    assert!(started.elapsed() < Duration::from_millis(20), "{:?}", started.elapsed());
    while revoked.identity.revocation().is_none() {
        sleep(Duration::from_millis(1)).await;
        assert!(started.elapsed() < Duration::from_secs(1), "the revoked host receives its revocation");
    }
    // chitchat keeps the revoked host's records for a few minutes, and that host keeps sending heartbeats.
    for _ in 0..20 {
        sleep(Duration::from_secs(1)).await;
        assert!(hosts[..9].iter().all(|host| !host.knows(9)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_that_was_cut_off_learns_of_a_revocation() {
    let network = MemoryNetwork::new();
    let hosts = region(&network, 5).await;
    // Cut off host 3 together with host 4, which is then revoked.
    for (here, there) in (0..3).flat_map(|here| [(here, 3), (here, 4)]) {
        network.cut(address(here), address(there));
        network.cut(address(there), address(here));
    }
    hosts[0].identity.trust.merge(&revocation(&hosts, 4)).unwrap();
    sleep(Duration::from_secs(30)).await;
    assert!(hosts[..3].iter().all(|host| !host.knows(4)));
    assert!(hosts[3].knows(4), "h3 has not received the revocation");
    network.heal();
    let healed = Instant::now();
    hosts[3].until("the host is removed", |view| !view.hosts.contains_key(&host_id("h4"))).await;
    assert!(healed.elapsed() < Duration::from_secs(1), "{:?}", healed.elapsed());
    for host in &hosts[..4] {
        host.until("the remaining hosts see each other", |view| view.hosts_up().count() == 4).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_remote_host_learns_of_a_revocation_as_soon_as_another_host_is_back() {
    // It compares statements with a live host every 10 intervals, so the partition ends at each point of that period.
    for intervals in 20..30 {
        let network = MemoryNetwork::new();
        let mut hosts = region(&network, 6).await;
        let (identity, at) = (identity(6), LinkId::of(&host_id("h6")).address());
        let interval = Duration::from_millis(500);
        let config = Config { advertise: at, interval, ..config_of(6, &identity, Vec::new()) };
        let wire = network.wire(&identity.region, &identity.host, at).with_identity(identity.clone());
        let attempt = JoinAttempt::probe(config, wire).await.unwrap();
        let gossip = attempt.join(vec![host_record("h6")], |_| Ok(())).await.unwrap().0;
        let (remote, statements) = (Host { identity, gossip }, revocation(&hosts, 5));
        hosts.truncate(1);
        network.cut(address(0), at);
        network.cut(at, address(0));
        hosts[0].identity.trust.merge(&statements).unwrap();
        sleep(intervals * interval).await;
        assert!(remote.knows(5));
        network.heal();
        remote.until("h0 is back", |view| view.hosts_up().count() == 2).await;
        sleep(3 * interval + Duration::from_secs(1)).await;
        assert!(!remote.knows(5), "after a partition of {intervals} intervals");
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_that_missed_the_revocation_of_a_dead_host_learns_of_it_from_a_live_one() {
    let network = MemoryNetwork::new();
    let mut hosts = region(&network, 4).await;
    let statements = revocation(&hosts, 3);
    hosts.truncate(3);
    hosts[2].until("h3 is dead", |view| view.hosts_up().count() == 3).await;
    network.cut(address(0), address(2));
    network.cut(address(1), address(2));
    hosts[0].identity.trust.merge(&statements).unwrap();
    sleep(Duration::from_millis(50)).await;
    assert!(!hosts[1].knows(3) && hosts[2].knows(3), "the frames to h2 are lost");
    network.heal();
    let healed = Instant::now();
    hosts[2].until("the host is removed", |view| !view.hosts.contains_key(&host_id("h3"))).await;
    assert!(healed.elapsed() < Duration::from_secs(5), "{:?}", healed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_restarted_host_drops_hosts_revoked_while_it_was_down() {
    let network = MemoryNetwork::new();
    let mut hosts = region(&network, 4).await;
    let known_hosts = hosts[2].gossip.view().borrow().known_hosts(&host_id("h2"), Instant::now());
    let statements = revocation(&hosts, 3);
    hosts[0].identity.trust.merge(&statements).unwrap();
    hosts.remove(2);
    sleep(Duration::from_secs(1)).await;

    // The returning host fetches the region's statements before it builds its view.
    let returning = identity(2);
    let config = config_of(2, &returning, known_hosts);
    assert!(config.persisted_view().hosts.contains_key(&host_id("h3")));
    let attempt = JoinAttempt::probe(config.clone(), wire(&network, 2, &returning)).await.unwrap();
    assert!(!attempt.view().hosts.contains_key(&host_id("h3")));
    // It also stores the revocation.
    let restarted = identity(2);
    restarted.restore_trust(&returning.trust.current().stored_statements(), |_| Ok(()));
    let config = Config { identity: restarted, ..config };
    let view = config.persisted_view();
    assert!(view.hosts.contains_key(&host_id("h0")) && !view.hosts.contains_key(&host_id("h3")));
}

#[tokio::test(start_paused = true)]
async fn a_forged_statement_is_rejected_and_its_sender_reported() {
    let network = MemoryNetwork::new();
    let hosts = region(&network, 3).await;
    let mut forged = revocation(&hosts, 1);
    let text = serde_json::to_string(&forged).unwrap().replace("h1", "h2");
    forged = serde_json::from_str(&text).unwrap();
    assert!(hosts[0].identity.trust.merge(&forged).is_err());
    let frame = [&[2, 0, 0, 0, 0], text.as_bytes()].concat();
    let forger = network.wire(&REGION.parse().unwrap(), &host_id("forger"), address(9));
    forger.push(address(0), Bytes::from(frame));
    hosts[0].until("the forger is reported", |view| view.forgers.contains(&host_id("forger"))).await;
    let counted = hosts[0].gossip.counters().get("gossip_messages_malformed_total", &[("kind", "statement")]);
    assert_eq!(counted, 1);
    sleep(Duration::from_secs(5)).await;
    assert!(hosts.iter().all(|host| host.identity.trust.current().revoked().is_empty()));
}

#[tokio::test(start_paused = true)]
async fn a_revocation_spreads_even_if_the_revoking_agent_stops_immediately() {
    // The gossip task handles the two events in random order.
    for _ in 0..10 {
        let network = MemoryNetwork::new();
        let hosts = region(&network, 3).await;
        hosts[0].identity.trust.merge(&revocation(&hosts, 2)).unwrap();
        hosts[0].gossip.clone().leave(None).await;
        sleep(Duration::from_secs(1)).await;
        assert!(!hosts[1].knows(2));
    }
}
