//! An agent that publishes and asks whatever a test wants, with the certificate of a lab's host.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gossip::quic::{LinkPlan, Quic};
use gossip::record::{HostRecord, Record};
use gossip::stand_in::LinkId;
use gossip::view::HostRecords;
use gossip::{Change, Config, Gossip, Identity, JoinAttempt, Timings};
use node::certificates;
use serde_json::Value;
use tests::host::GOSSIP_PORT;
use tests::{Host, Lab, eventually, patience, seconds, want};
use tokio::runtime::{Builder, Runtime};

pub struct ChangedAgent {
    gossip: Gossip,
    identity: Arc<Identity>,
    pub wire: Arc<Quic>,
    /// What the host's real agent last published.
    pub records: Arc<HostRecords>,
    /// The requests that other hosts have sent to it.
    pub asked: Arc<Mutex<Vec<String>>>,
    runtime: Runtime,
}

impl ChangedAgent {
    /// Joins through `relay` with the records of the host's real agent, which must have been killed. It offers to relay.
    pub fn start(lab: &Lab, host: &Host, relay: &Host) -> ChangedAgent {
        let file = |name: &str, end: &str| lab.dir().join(format!("region/{name}.{end}"));
        let identity =
            Identity::load(&file("ca", "pem"), &file(host.name(), "pem"), &file(host.name(), "key")).unwrap();
        let (id, interval) = (identity.host.clone(), patience(Duration::from_millis(200)));
        let config = Config {
            identity: Arc::new(identity),
            listen: (host.address(), GOSSIP_PORT).into(),
            advertise: LinkId::of(&id).address(),
            seeds: vec![SocketAddr::new(relay.address(), GOSSIP_PORT).to_string()],
            interval,
            known_hosts: Vec::new(),
            inherited_members: Vec::new(),
            generation_floor: 0,
            timings: Timings::of(interval),
            eager_push: true,
            now_ns: Arc::new(gossip::unix_ns),
        };
        // Threads inherit the namespace of the thread that spawns them.
        host.netns().enter(|| {
            let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
            let wire = Arc::new(
                runtime.block_on(Quic::bind(config.listen, config.advertise, &config.identity)).unwrap(),
            );
            wire.links().set_plan(LinkPlan {
                is_relay: true,
                seeds: config.seeds.clone(),
                ..LinkPlan::default()
            });
            let attempt = eventually(seconds(20), "the changed agent gets the region's records", || {
                let attempt = runtime.block_on(JoinAttempt::probe(config.clone(), wire.clone())).unwrap();
                want(attempt.view().hosts.contains_key(&id), "no snapshot").map(|()| attempt)
            });
            let records = attempt.view().hosts[&id].records.clone();
            let (gossip, mut requests) =
                runtime.block_on(attempt.join(records.iter().collect(), |_| Ok(()))).unwrap();
            let asked = Arc::<Mutex<Vec<String>>>::default();
            let kept = asked.clone();
            runtime.spawn(async move {
                while let Some(request) = requests.recv().await {
                    kept.lock().unwrap().push(String::from_utf8(request.body).unwrap());
                }
            });
            ChangedAgent { gossip, identity: config.identity.clone(), wire, records, asked, runtime }
        })
    }

    /// Publishes records, and waits until these hosts have them. A new version in the host's record shows that.
    pub fn publish(&self, host: HostRecord, records: Vec<Record>, to: &[&Host]) {
        let version = format!("9.{}", rand::random::<u32>());
        let own = Record::Host(HostRecord { version: Some(version.clone()), ..host });
        self.runtime
            .block_on(self.gossip.publish(records.into_iter().chain([own]).map(Change::Put).collect()))
            .unwrap();
        for host in to {
            eventually(seconds(20), "the records have arrived", || {
                let rows = host.warren(&["hosts", "-o", "json"]).rows();
                want(rows.iter().any(|row| row["version"] == version && row["liveness"] == "alive"), rows)
            });
        }
    }

    /// Revokes the key of the real agent, as an issuer does after a change of the limit.
    pub fn revoke_former_key(&self, lab: &Lab) {
        let (trust, key) =
            (self.identity.trust.current(), self.records.seal.as_ref().unwrap().key().unwrap());
        let ca = certificates::authority(&lab.dir().join("region"), None, &trust).unwrap().unwrap();
        let revocation =
            certificates::statements::revoke(&trust, &ca, &self.identity.host, key, gossip::unix_s());
        self.identity.trust.merge(&revocation.unwrap()).unwrap();
    }

    /// The response of a host, if it gives one.
    pub fn ask(&self, host: &Host, request: &Value) -> Option<Value> {
        let host = host.name().parse().unwrap();
        match self.runtime.block_on(self.gossip.request(
            &host,
            request.to_string().into(),
            patience(seconds(9)),
        )) {
            Ok(response) => Some(serde_json::from_slice(&response).unwrap()),
            Err(gossip::RequestError::NoResponse(_)) => None,
            Err(error) => panic!("{request}: {error}"),
        }
    }
}
