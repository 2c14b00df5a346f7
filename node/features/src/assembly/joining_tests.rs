//! Joining by invitation and renewing certificates, with real agents that use QUIC on loopback.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::HostId;
use gossip::invitation::{
    Admission, JoinRefused, JoinRequest, JoinRoute, JoiningHost, Token, WantedCertificate,
    request_certificate,
};
use gossip::quic::Quic;
use gossip::trust::authority::Authority;
use gossip::trust::certificate::{Validity, to_pem};
use gossip::trust::key::SigningKey;
use gossip::trust::statement::Signed;
use gossip::trust::{Trust, TrustStore};
use gossip::{Identity, Wire as _, unix_s};
use netplumb::MemoryKernel;
use node_agent::AgentState;
use node_agent::dns::NoDnsSockets;
use node_agent::store::MemoryStore;
use node_state::config::{Config, Tls};
use node_state::error::ErrorKind;
use node_state::host::policy::{Policy, PolicyEdit, RuleMode};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::fixtures::{reports, reports_no};
use super::{Agent, Environment, start};
use crate::certificates::CertificateRequest;
use crate::certificates::InvitationTerms;
use crate::certificates::{self, Certificates};
use crate::region::answer_joining_hosts;

const HOUR: Duration = Duration::from_secs(3600);

fn create_ca() -> Authority {
    Authority::create(&"r".parse().unwrap(), SigningKey::generate(), Validity::after(unix_s(), 86_400))
}

fn id(name: &str) -> HostId {
    name.parse().unwrap()
}

/// Each host has its own address and uses any free port.
fn anywhere(last: u8) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::new(127, 0, 9, last), 0))
}

struct Host {
    agent: Agent<MemoryKernel, MemoryStore>,
    wire: Arc<Quic>,
    certificates: Certificates,
    dir: TempDir,
    _joins: JoinSet<Option<std::net::IpAddr>>,
}

impl Host {
    /// Starts an agent whose certificate has the given validity period. An agent without seeds gets the CA key, so it
    /// can issue certificates.
    async fn start_with(
        ca: &Authority,
        (name, last): (&str, u8),
        seeds: &[&Host],
        validity: Validity,
        lifetime: Duration,
    ) -> Host {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        let key = SigningKey::generate();
        let certificate = ca.issue(&id(name), &key.verifying_key(), validity);
        fs::write(file("ca.pem"), to_pem(ca.certificate())).unwrap();
        fs::write(file("host.pem"), to_pem(&certificate)).unwrap();
        fs::write(file("host.key"), key.to_pem()).unwrap();
        if seeds.is_empty() {
            fs::write(file("ca.key"), ca.key().to_pem()).unwrap();
        }
        let seeds = seeds.iter().map(|seed| seed.address().to_string()).collect();
        let mut config = Config::in_memory("r".parse().unwrap(), id(name), anywhere(last), seeds);
        config.state_dir = dir.path().to_owned();
        config.tls =
            Tls { ca: file("ca.pem"), cert: file("host.pem"), key: file("host.key"), lifetime, ..config.tls };
        config.gossip.interval = Some(Duration::from_millis(100));
        let identity = certificates::load(&config).unwrap();
        let wire = Arc::new(Quic::bind(anywhere(last), anywhere(last), &identity).await.unwrap());
        (config.gossip.listen, config.gossip.advertise) = (wire.advertise(), wire.advertise());
        let certificates = Certificates::new(identity, Arc::new(config.clone()));
        let environment = Environment {
            links: None,
            transport: wire.clone(),
            identity: certificates.identity.clone(),
            kernel: MemoryKernel::new(config.underlay.address, 1500),
            store: MemoryStore::default(),
            clock: Arc::new(gossip::unix_ns),
            boot_id: "boot".into(),
            dns_listener: Arc::new(NoDnsSockets),
            certificates: Some(certificates.clone()),
        };
        let agent = start(config, environment).await.unwrap();
        let mut joins = JoinSet::new();
        joins.spawn(answer_joining_hosts(wire.clone(), agent.handle.clone(), certificates.clone()));
        Host { agent, wire, certificates, dir, _joins: joins }
    }

    async fn start(ca: &Authority, host: (&str, u8), seeds: &[&Host]) -> Host {
        let host = Host::start_with(ca, host, seeds, Validity::after(unix_s(), 3600), HOUR).await;
        for each in seeds.iter().copied().chain([&host]) {
            each.sees(seeds.len() + 1).await;
        }
        host
    }

    fn issuer_key(&self) -> PathBuf {
        self.dir.path().join("ca.key")
    }

    fn address(&self) -> SocketAddr {
        self.wire.advertise()
    }

    async fn shows(&self, what: &str, is_shown: impl Fn(&AgentState) -> bool) {
        let mut state = self.agent.handle.state.clone();
        let shown = timeout(Duration::from_secs(30), state.wait_for(|state| is_shown(state))).await;
        shown.unwrap_or_else(|_| panic!("timed out after 30 s: {what}")).unwrap();
    }

    async fn sees(&self, hosts: usize) {
        let joined =
            |state: &AgentState| state.not_joined.is_none() && state.view.hosts_up().count() == hosts;
        self.shows(&format!("{hosts} hosts"), joined).await;
    }

    async fn invite(&self, uses: usize) -> Token {
        self.agent.issuer.invite(terms(HOUR, uses), Vec::new()).await.unwrap().token
    }
}

/// Returns a copy of the token with its addresses replaced.
fn through(token: &Token, addresses: &[SocketAddr]) -> Token {
    let mut fields = serde_json::to_value(token).unwrap();
    fields["addresses"] = serde_json::to_value(addresses).unwrap();
    serde_json::from_value(fields).unwrap()
}

async fn join(token: &Token, name: &str, key: &SigningKey) -> Result<Admission, JoinRefused> {
    let host = JoiningHost { name: id(name), key: key.clone(), former: None };
    request_certificate(token, &host, &JoinRoute::direct(token, "127.0.9.250:7946".parse().unwrap())).await
}

/// The identity that a new host gets when it joins.
fn identity(admission: Admission, key: SigningKey) -> Identity {
    let trust = TrustStore::new(Trust::new(admission.cas).unwrap());
    Identity::new(admission.chain, key, trust).unwrap()
}

#[tokio::test]
async fn a_host_joins_through_any_host_and_talks_to_all() {
    let ca = create_ca();
    let first = Host::start(&ca, ("a", 1), &[]).await;
    let second = Host::start(&ca, ("b", 2), &[&first]).await;
    let token = first.invite(1).await;
    assert_eq!(token.addresses(), [first.address(), second.address()]);

    // Host a did not issue b's certificate, but b's seal shows which key owns the name.
    let refusal = join(&token, "b", &SigningKey::generate()).await.unwrap_err();
    assert_eq!(refusal, JoinRefused::NameTaken { host: id("b"), issuer: id("a") });

    let key = SigningKey::generate();
    let admission = join(&through(&token, &[second.address()]), "c", &key).await.unwrap();
    assert_eq!(admission.region.as_str(), "r");
    assert!(admission.seeds.contains(&first.address()) && admission.seeds.contains(&second.address()));
    let third = Quic::bind(anywhere(3), anywhere(3), &identity(admission, key)).await.unwrap();
    for host in [&first, &second] {
        // An unknown request gets no response, but the connection is accepted.
        let error = timeout(Duration::from_secs(5), third.request(host.address(), vec![99])).await.unwrap();
        std::assert_matches!(error, Err(gossip::RequestError::NoResponse(_)));
    }
}

#[tokio::test]
async fn a_stolen_token_is_of_no_use_after_its_host_has_joined() {
    let first = Host::start(&create_ca(), ("a", 11), &[]).await;
    let token = first.invite(1).await;
    let key = SigningKey::generate();
    join(&token, "b", &key).await.unwrap();
    join(&token, "b", &key).await.expect("the same host may ask again");
    let refusal = join(&token, "thief", &SigningKey::generate()).await.unwrap_err();
    assert_eq!(refusal, JoinRefused::Used { issuer: id("a"), by: vec![id("b")] });

    let token = first.invite(5).await;
    for name in ["a", "b"] {
        let refusal = join(&token, name, &SigningKey::generate()).await.unwrap_err();
        assert_eq!(refusal, JoinRefused::NameTaken { host: id(name), issuer: id("a") });
    }
    let address = first.address();
    let refusal = request_certificate(
        &token,
        &JoiningHost { name: id("c"), key: SigningKey::generate(), former: None },
        &JoinRoute::direct(&token, address),
    )
    .await;
    assert_eq!(refusal.unwrap_err(), JoinRefused::AddressTaken { address, host: id("a") });
}

#[tokio::test]
async fn tokens_expire_and_clocks_must_agree() {
    let first = Host::start(&create_ca(), ("a", 21), &[]).await;
    let token = first.agent.issuer.invite(terms(Duration::from_secs(1), 1), Vec::new()).await.unwrap().token;
    sleep(Duration::from_millis(2100)).await;
    let refusal = join(&token, "b", &SigningKey::generate()).await.unwrap_err();
    assert_eq!(refusal, JoinRefused::Expired { issuer: id("a") });

    let token = first.invite(1).await;
    let address = "127.0.9.250:7946".parse().unwrap();
    let wanted = WantedCertificate {
        via: None,
        former: None,
        host: id("b"),
        address,
        at: unix_s() - 86_400,
        source: None,
    };
    let request = JoinRequest::sign(&token, &SigningKey::generate(), &wanted);
    let asked = first.agent.handle.ask(&id("a"), &CertificateRequest::Join(request), HOUR).await;
    let refusal = asked.unwrap().unwrap_err().to_string();
    assert_eq!(
        refusal,
        "this machine's clock is 24 hours behind a's; synchronize both clocks with NTP, and try again"
    );
}

#[tokio::test]
async fn a_token_is_for_one_region() {
    let (here, elsewhere) = (create_ca(), create_ca());
    let first = Host::start(&here, ("a", 31), &[]).await;
    let other = Host::start(&elsewhere, ("a", 32), &[]).await;
    let token = through(&other.invite(1).await, &[first.address()]);
    let refusal = join(&token, "b", &SigningKey::generate()).await.unwrap_err();
    assert_eq!(refusal, JoinRefused::OtherRegion { address: first.address() });
}

#[tokio::test]
async fn a_relay_can_neither_change_a_request_nor_its_answer_and_a_lost_answer_costs_nothing() {
    let ca = create_ca();
    let first = Host::start(&ca, ("a", 41), &[]).await;
    let key = SigningKey::generate();
    let certificate = ca.issue(&id("relay"), &key.verifying_key(), Validity::after(unix_s(), 60));
    let trust = TrustStore::new(Trust::new(vec![ca.certificate().clone()]).unwrap());
    let relay = Identity::new(vec![certificate], key, trust).unwrap();
    let relay = Quic::bind(anywhere(42), anywhere(42), &relay).await.unwrap();
    let token = through(&first.invite(1).await, &[relay.advertise()]);
    let ask = async |signed: Signed| {
        let asked = first.agent.handle.ask(&id("a"), &CertificateRequest::Join(signed), HOUR).await;
        asked.unwrap()
    };

    let theirs = SigningKey::generate();
    let relaying = async {
        // The relay changes the host name in the request.
        let asked = relay.recv_join().await.unwrap();
        let changed = String::from_utf8(asked.body).unwrap().replace("victim", "wanted");
        let outcome = ask(serde_json::from_str(&changed).unwrap()).await;
        assert_eq!(outcome, Err(JoinRefused::Altered));
        asked.reply.send(serde_json::to_vec(&outcome).unwrap()).unwrap();
        // The relay substitutes a certificate for a different key.
        let asked = relay.recv_join().await.unwrap();
        let mut outcome = ask(serde_json::from_slice(&asked.body).unwrap()).await.unwrap();
        outcome.chain = vec![ca.issue(&id("victim"), &theirs.verifying_key(), Validity::after(unix_s(), 60))];
        asked.reply.send(serde_json::to_vec(&Ok::<_, JoinRefused>(outcome)).unwrap()).unwrap();
        // The relay drops the first response, then forwards the retry unchanged.
        let lost = relay.recv_join().await.unwrap();
        ask(serde_json::from_slice(&lost.body).unwrap()).await.unwrap();
        drop(lost);
        let asked = relay.recv_join().await.unwrap();
        let outcome = ask(serde_json::from_slice(&asked.body).unwrap()).await;
        asked.reply.send(serde_json::to_vec(&outcome).unwrap()).unwrap();
        std::future::pending::<()>().await;
    };
    let key = SigningKey::generate();
    let joining = async {
        for _ in 0..2 {
            assert_eq!(join(&token, "victim", &key).await.unwrap_err(), JoinRefused::Altered);
        }
        join(&token, "victim", &key).await.unwrap();
    };
    tokio::select! {
        () = relaying => {}
        () = joining => {}
    }
}

#[tokio::test]
async fn a_key_can_be_taken_offline_and_brought_back_while_the_agent_runs() {
    let ca = create_ca();
    let first = Host::start(&ca, ("a", 51), &[]).await;
    let second = Host::start(&ca, ("b", 52), &[&first]).await;
    let token = first.invite(1).await;
    let issuers = |state: &AgentState| state.view.hosts.values().any(|host| host.records.host.issues);
    second.shows("a can issue", issuers).await;
    let error = second.agent.issuer.invite(terms(HOUR, 1), Vec::new()).await.unwrap_err();
    assert_eq!((error.kind, error.hint.as_deref()), (ErrorKind::Conflict, Some("run `warren invite` on a")));

    fs::remove_file(first.issuer_key()).unwrap();
    let refusal = join(&token, "c", &SigningKey::generate()).await.unwrap_err();
    assert_eq!(refusal, JoinRefused::NoIssuer { issuer: id("a"), others: Vec::new() });
    fs::write(first.issuer_key(), ca.key().to_pem()).unwrap();
    join(&token, "c", &SigningKey::generate()).await.unwrap();
}

/// Gives a host rules for `shop` whose signer is no authority of the region, and waits until both hosts report them.
async fn orphan_rules(holder: &Host, other: &Host) {
    let new = Policy::new(&"r".parse().unwrap(), &"shop".parse().unwrap());
    let (policy, _) = new.edited(&enforcing(), 1, 1);
    let signed = Signed::new(&policy, &SigningKey::generate());
    let trust = holder.certificates.identity.trust.current();
    holder.agent.handle.change(move |local| local.add_rules(signed, policy, &trust)).await.unwrap();

    reports(&holder.agent, "rules-orphaned").await;
    reports(&other.agent, "rules-unverified").await;
}

fn enforcing() -> PolicyEdit {
    PolicyEdit { mode: Some(RuleMode::Enforce), ..PolicyEdit::default() }
}

#[tokio::test]
async fn the_rules_of_a_former_issuer_are_reported_until_they_are_signed_or_set_again() {
    for copies_key in [true, false] {
        let ca = create_ca();
        let issuer = Host::start(&ca, ("a", 201), &[]).await;
        let holder = Host::start(&ca, ("b", 202), &[&issuer]).await;
        orphan_rules(&holder, &issuer).await;

        if copies_key {
            fs::copy(issuer.issuer_key(), holder.issuer_key()).unwrap();
        } else {
            issuer.agent.rules.edit("shop".parse().unwrap(), enforcing(), ca.key().clone()).await.unwrap();
        }
        reports_no(&holder.agent, "rules-orphaned").await;
        reports_no(&issuer.agent, "rules-unverified").await;
    }
}

#[tokio::test]
async fn an_issuer_that_is_down_is_named() {
    let ca = create_ca();
    let first = Host::start(&ca, ("a", 61), &[]).await;
    let second = Host::start(&ca, ("b", 62), &[&first]).await;
    let token = through(&first.invite(1).await, &[second.address()]);
    first.agent.stop().await;
    let refusal = join(&token, "c", &SigningKey::generate()).await.unwrap_err();
    assert!(
        matches!(&refusal, JoinRefused::IssuerUnreachable { issuer, .. } if *issuer == id("a")),
        "{refusal}"
    );
    let silent = through(&token, &["127.0.9.249:7946".parse().unwrap()]);
    let refusal = join(&silent, "c", &SigningKey::generate()).await.unwrap_err();
    assert!(refusal.to_string().starts_with("no host answers at 127.0.9.249:7946"), "{refusal}");
}

#[tokio::test]
async fn certificates_are_renewed_over_open_connections_and_survive_in_their_files() {
    let (ca, short) = (create_ca(), Duration::from_secs(6));
    let validity = || Validity::after(unix_s(), 6);
    let first = Host::start_with(&ca, ("a", 71), &[], validity(), short).await;
    let second = Host::start_with(&ca, ("b", 72), &[&first], validity(), short).await;
    first.sees(2).await;
    second.sees(2).await;
    let generations =
        |state: &AgentState| -> Vec<u64> { state.view.hosts.values().map(|host| host.generation).collect() };
    let before = generations(&second.agent.handle.state.borrow());
    let expiry = |host: &Host| host.certificates.identity.certificate().validity.to;
    let ends = unix_s() + 15;
    while unix_s() < ends {
        for host in [&first, &second] {
            assert!(expiry(host) >= unix_s(), "the certificate is renewed in time");
            assert_eq!(host.agent.handle.state.borrow().view.hosts_up().count(), 2, "all hosts stay up");
        }
        sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(generations(&second.agent.handle.state.borrow()), before, "no agent restarted");
    for host in [&first, &second] {
        let [ca, cert, key] = ["ca.pem", "host.pem", "host.key"].map(|file| host.dir.path().join(file));
        assert_eq!(Identity::load(&ca, &cert, &key).unwrap().certificate().validity.to, expiry(host));
    }
}

fn terms(lifetime: Duration, uses: usize) -> InvitationTerms {
    InvitationTerms { lifetime, uses, ..InvitationTerms::default() }
}
