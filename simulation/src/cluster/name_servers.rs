//! The name servers of one machine's containers. The product's resolver answers, from the scopes that the agent builds,
//! or like the engine from the names that it has saved.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use netplumb::state::NetnsRef;
use node::dns::{DnsSockets, NameStore, SavedNames};
use parking_lot::Mutex;
use resolver::{Outcome, Scope, Sockets, Transport};
use tokio::sync::watch;

use crate::oracle::Inheritance;

/// The name servers of one run of an agent.
#[derive(Default)]
pub struct NameServers {
    /// The scopes of the served containers, by the cookie of their namespace.
    scopes: Mutex<BTreeMap<u64, watch::Receiver<Arc<Scope>>>>,
    engine: Arc<EngineNames>,
    /// The members that the previous agent has left with the engine.
    pub inherited: Arc<Inheritance>,
}

/// The names that the engine keeps until its machine reboots.
#[derive(Default)]
struct EngineNames(Mutex<Option<NameLog>>);

struct NameLog {
    bytes: Vec<u8>,
    /// None until they are needed.
    scopes: Option<BTreeMap<u64, Scope>>,
}

/// An encoded query for the IPv4 addresses of a name.
pub struct AddressQuery(Vec<u8>);

/// What a name server has replied.
#[derive(Debug, Default)]
pub struct AddressReply {
    /// The addresses in their order. Empty if the name does not resolve.
    pub addresses: Vec<Ipv4Addr>,
    /// How long they may be cached.
    pub ttl: Duration,
}

impl AddressQuery {
    /// Fails if the text is no DNS name.
    pub fn new(name: &str) -> anyhow::Result<AddressQuery> {
        Ok(AddressQuery(encode(Name::from_ascii(name)?, RecordType::A)?))
    }
}

fn encode(name: Name, kind: RecordType) -> anyhow::Result<Vec<u8>> {
    let mut message = Message::new(1, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(name, kind));
    Ok(message.to_vec()?)
}

impl NameServers {
    /// The name servers of the next agent beside the same engine.
    pub fn after_restart(&self) -> NameServers {
        let log = self.engine.0.lock();
        let saved =
            log.as_ref().map(|log| SavedNames::read(&log.bytes).expect("an agent has written the log"));
        let inherited = Arc::new(Inheritance::new(&saved.unwrap_or_default()));
        NameServers { scopes: Mutex::default(), engine: self.engine.clone(), inherited }
    }

    /// Asks the agent as a container. None if there is no valid reply.
    pub fn ask(&self, netns: &NetnsRef, query: &AddressQuery) -> Option<AddressReply> {
        self.answers(netns, &query.0).map(AddressReply::of)
    }

    /// Asks the engine as a container. None if there is no valid reply.
    pub fn ask_engine(&self, netns: &NetnsRef, query: &AddressQuery) -> Option<AddressReply> {
        let mut log = self.engine.0.lock();
        let log = log.as_mut()?;
        if log.scopes.is_none() {
            log.scopes = Some(SavedNames::read(&log.bytes).ok()?.take_scopes().ok()?);
        }
        answer(log.scopes.as_ref()?.get(&netns.cookie)?, &query.0).map(AddressReply::of)
    }

    /// Whether a container's name server has a name for an address.
    pub fn has_name_for(&self, netns: &NetnsRef, address: Ipv4Addr) -> anyhow::Result<bool> {
        let query = encode(Name::from(address), RecordType::PTR)?;
        Ok(self.answers(netns, &query).is_some_and(|answers| !answers.is_empty()))
    }

    fn answers(&self, netns: &NetnsRef, query: &[u8]) -> Option<Vec<Record>> {
        let all = self.scopes.lock();
        let scope = all.get(&netns.cookie).filter(|scopes| scopes.has_changed().is_ok())?.borrow().clone();
        answer(&scope, query)
    }
}

fn answer(scope: &Scope, query: &[u8]) -> Option<Vec<Record>> {
    let mut bytes = Vec::new();
    let Outcome::Reply { .. } = resolver::answer(query, scope, Transport::Tcp, &mut rand::rng(), &mut bytes)
    else {
        return None;
    };
    Some(Message::from_vec(&bytes).ok()?.answers)
}

impl AddressReply {
    fn of(records: Vec<Record>) -> AddressReply {
        let mut reply = AddressReply::default();
        for record in records {
            if let RData::A(address) = record.data {
                reply.addresses.push(address.0);
                reply.ttl = Duration::from_secs(record.ttl.into());
            }
        }
        reply
    }
}

impl NameStore for EngineNames {
    fn read(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().as_ref().map(|log| log.bytes.clone()))
    }

    fn replace(&self, bytes: &[u8]) -> io::Result<()> {
        *self.0.lock() = Some(NameLog { bytes: bytes.to_vec(), scopes: None });
        Ok(())
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        let mut log = self.0.lock();
        let log = log.as_mut().ok_or(io::ErrorKind::NotFound)?;
        log.bytes.extend(bytes);
        log.scopes = None;
        Ok(())
    }

    fn clear(&self) {
        *self.0.lock() = None;
    }
}

impl DnsSockets for NameServers {
    fn open(&self, _: &NetnsRef, _: SocketAddrV4) -> io::Result<Option<Sockets>> {
        Ok(None)
    }

    fn follow_scope(&self, netns: &NetnsRef, scopes: &watch::Receiver<Arc<Scope>>) {
        self.scopes.lock().insert(netns.cookie, scopes.clone());
    }

    fn name_store(&self) -> Option<Arc<dyn NameStore>> {
        Some(self.engine.clone())
    }

    fn close(&self, cookie: u64) {
        self.scopes.lock().remove(&cookie);
    }

    fn retain(&self, cookies: &BTreeSet<u64>) {
        self.scopes.lock().retain(|cookie, _| cookies.contains(cookie));
    }
}
