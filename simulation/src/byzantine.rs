//! A Byzantine host: it belongs to the region, has a valid certificate, and seals its records like any other host.
//!
//! It runs real gossip over a transport that tampers with messages. It has no agent: it makes up its records and its
//! responses as a coordinator.

mod coordinator;
mod records;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::{HostRecord, MemberRecord, MemberState, Record};
use gossip::testing::{MemoryWire, TamperingWire};
use gossip::{Change, Config, Gossip, JoinAttempt, Limit, View};
use node::host::allocation::AllocationRequest;
use tokio::task::JoinSet;

use crate::operation::StolenResource;

/// Pause between two rounds of attacks.
const PAUSE: Duration = Duration::from_millis(200);
/// Number of rounds between changes to the host's own record.
const ROUNDS_PER_CHANGE: usize = 4;

/// A Byzantine host. Stops when dropped.
pub struct ByzantineHost {
    /// Its transport.
    pub wire: TamperingWire,
    /// Whether the host has been removed from all views. It must never reappear in any of them.
    pub is_expelled: bool,
    /// The resources outside its limit that other hosts have asked it for.
    pub misdirected: Arc<Mutex<Vec<AllocationRequest>>>,
    config: Config,
    /// The region as the host first saw it. It steals only from these members, whose claims are the oldest.
    pub first_view: Arc<View>,
    /// Its networks and its one legitimate member.
    legitimate: Vec<Record>,
    stolen: Vec<Record>,
    gossip: Option<Gossip>,
    tasks: JoinSet<()>,
}

impl ByzantineHost {
    /// A host that has not joined yet.
    pub fn new(config: Config, wire: MemoryWire) -> ByzantineHost {
        ByzantineHost {
            wire: TamperingWire::new(wire, config.identity.clone()),
            is_expelled: false,
            misdirected: Arc::default(),
            config,
            first_view: Arc::default(),
            legitimate: Vec::new(),
            stolen: Vec::new(),
            gossip: None,
            tasks: JoinSet::new(),
        }
    }

    /// The host's name.
    pub fn id(&self) -> &HostId {
        &self.config.identity.host
    }

    /// The limit in its certificate.
    pub fn limit(&self) -> &Limit {
        &self.config.identity.limit
    }

    /// Joins the region in a new generation, with one member in a network of the other hosts.
    pub async fn join(&mut self) -> anyhow::Result<()> {
        self.tasks.shutdown().await;
        if let Some(gossip) = self.gossip.take() {
            self.config.known_hosts =
                gossip.view().borrow().known_hosts(self.id(), tokio::time::Instant::now());
        }
        let attempt = JoinAttempt::probe(self.config.clone(), self.wire.clone()).await?;
        if self.first_view.hosts.is_empty() {
            self.first_view = attempt.view();
            self.legitimate = records::initial(&self.first_view, self.limit())?;
        }
        let host = records::host(self.id(), &self.first_view, self.limit());
        let records = [&self.legitimate[..], &self.stolen, &[Record::Host(host.clone())]].concat();
        let (gossip, requests) = attempt.join(records, |_| Ok(())).await?;
        self.tasks.spawn(coordinator::lie(
            requests,
            gossip.view(),
            self.limit().clone(),
            self.misdirected.clone(),
        ));
        self.tasks.spawn(attack(self.wire.clone(), gossip.clone(), host));
        self.gossip = Some(gossip);
        Ok(())
    }

    /// Publishes a member with counter 0 that claims the address, ordinal or key of another host's member.
    pub async fn steal(&mut self, resource: StolenResource) -> anyhow::Result<()> {
        let record = records::thief(&self.first_view, &*self.view()?, resource)?;
        self.stolen.push(record.clone());
        Ok(self.gossip()?.publish(vec![Change::Put(record)]).await?)
    }

    /// Withdraws all stolen claims. Some are released first, and the others are deleted without a release.
    pub async fn withdraw_thefts(&mut self) -> anyhow::Result<()> {
        for mut record in std::mem::take(&mut self.stolen) {
            let key = record.key();
            if let (Record::Member(_, _, member), true) = (&mut record, rand::random()) {
                member.state = MemberState::Released;
                self.gossip()?.publish(vec![Change::Put(record)]).await?;
                tokio::time::sleep(PAUSE).await;
            }
            self.gossip()?.publish(vec![Change::Delete(key)]).await?;
        }
        Ok(())
    }

    /// The host's members that stay in DNS until it is expelled. A member with a stolen ordinal loses only the ordinal.
    pub fn listed_members(&self) -> impl Iterator<Item = (NetworkId, &MemberId, &MemberRecord)> {
        let thieves = members(&self.stolen).filter(|(.., member)| member.ordinal.is_some());
        members(&self.legitimate)
            .chain(thieves)
            .filter(|(network, ..)| !self.is_expelled && self.limit().allows(*network))
    }

    /// The version of its own records.
    pub fn version(&self) -> anyhow::Result<u64> {
        Ok(self
            .view()?
            .hosts
            .get(self.id())
            .context("the Byzantine host is missing from its own view")?
            .version)
    }

    fn view(&self) -> anyhow::Result<Arc<View>> {
        Ok(self.gossip()?.view().borrow().clone())
    }

    fn gossip(&self) -> anyhow::Result<&Gossip> {
        self.gossip.as_ref().context("the Byzantine host has not joined")
    }
}

fn members(records: &[Record]) -> impl Iterator<Item = (NetworkId, &MemberId, &MemberRecord)> {
    records.iter().filter_map(|record| match record {
        Record::Member(network, id, member) => Some((*network, id, member)),
        _ => None,
    })
}

/// Attacks in a loop. Also updates the host's record, so that it has frames of its own to tamper with.
async fn attack(wire: TamperingWire, gossip: Gossip, mut host: HostRecord) {
    while gossip.publish(vec![Change::Put(Record::Host(host.clone()))]).await.is_ok() {
        for _ in 0..ROUNDS_PER_CHANGE {
            tokio::time::sleep(PAUSE).await;
            let view = gossip.view().borrow().clone();
            wire.attack(&view).await;
        }
        host.counter += 1;
    }
}
