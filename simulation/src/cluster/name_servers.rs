//! The name servers of one machine's containers. The product's resolver answers, from the scopes that the agent builds.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use netplumb::state::NetnsRef;
use node::dns::DnsSockets;
use parking_lot::Mutex;
use resolver::{Outcome, Scope, Sockets, Transport};
use tokio::sync::watch;

/// The scopes of the served containers, by the cookie of their namespace.
#[derive(Default)]
pub struct NameServers(Mutex<BTreeMap<u64, watch::Receiver<Arc<Scope>>>>);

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
    /// Asks a container's name server. None if there is no valid reply.
    pub fn ask(&self, netns: &NetnsRef, query: &AddressQuery) -> Option<AddressReply> {
        let mut reply = AddressReply::default();
        for record in self.answers(netns, &query.0)? {
            if let RData::A(address) = record.data {
                reply.addresses.push(address.0);
                reply.ttl = Duration::from_secs(record.ttl.into());
            }
        }
        Some(reply)
    }

    /// Whether a container's name server has a name for an address.
    pub fn has_name_for(&self, netns: &NetnsRef, address: Ipv4Addr) -> anyhow::Result<bool> {
        let query = encode(Name::from(address), RecordType::PTR)?;
        Ok(self.answers(netns, &query).is_some_and(|answers| !answers.is_empty()))
    }

    fn answers(&self, netns: &NetnsRef, query: &[u8]) -> Option<Vec<Record>> {
        let scope =
            self.0.lock().get(&netns.cookie).filter(|scopes| scopes.has_changed().is_ok())?.borrow().clone();
        let mut bytes = Vec::new();
        let Outcome::Reply { .. } =
            resolver::answer(query, &scope, Transport::Tcp, &mut rand::rng(), &mut bytes)
        else {
            return None;
        };
        Some(Message::from_vec(&bytes).ok()?.answers)
    }
}

impl DnsSockets for NameServers {
    fn open(&self, _: &NetnsRef, _: SocketAddrV4) -> io::Result<Option<Sockets>> {
        Ok(None)
    }

    fn follow_scope(&self, netns: &NetnsRef, scopes: &watch::Receiver<Arc<Scope>>) {
        self.0.lock().insert(netns.cookie, scopes.clone());
    }

    fn retain(&self, cookies: &BTreeSet<u64>) {
        self.0.lock().retain(|cookie, _| cookies.contains(cookie));
    }
}
