//! A stub resolver: one query, one answer, over UDP.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};
use std::str::FromStr as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

use crate::netns::Netns;
use crate::wait::{self, patience, seconds};

/// The name server that containers use.
pub const SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 240, 0, 53), 53);

/// A name server's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The response code.
    pub code: ResponseCode,
    /// The addresses, in response order.
    pub addresses: Vec<IpAddr>,
    /// The targets of PTR records.
    pub names: Vec<String>,
}

/// Queries [`SERVER`] from the calling thread's namespace.
///
/// Fails if the port is closed, the query times out, or the reply is malformed.
pub fn lookup(name: &str, kind: RecordType, bound: Duration) -> io::Result<Reply> {
    lookup_at(SERVER, name, kind, bound)
}

/// Like [`lookup`], with a different name server.
pub fn lookup_at(server: SocketAddrV4, name: &str, kind: RecordType, bound: Duration) -> io::Result<Reply> {
    let invalid = |e: &dyn std::fmt::Display| io::Error::new(io::ErrorKind::InvalidData, e.to_string());
    let name = Name::from_str(name)
        .map_err(|e| invalid(&e))?
        .append_domain(&Name::root())
        .map_err(|e| invalid(&e))?;
    let id = name.num_labels().into();
    let mut query = Message::new(id, MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name, kind));
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(bound))?;
    socket.connect(server)?;
    socket.send(&query.to_vec().map_err(|e| invalid(&e))?)?;
    let mut buffer = [0; 65_536];
    let length = socket.recv(&mut buffer)?;
    let reply = Message::from_vec(&buffer[..length]).map_err(|e| invalid(&e))?;
    let data = || reply.answers.iter().map(|record| &record.data);
    let address = |data: &RData| match data {
        RData::A(a) => Some(IpAddr::from(a.0)),
        RData::AAAA(a) => Some(a.0.into()),
        _ => None,
    };
    let pointed = |data: &RData| match data {
        RData::PTR(ptr) => Some(ptr.0.to_utf8().trim_end_matches('.').to_owned()),
        _ => None,
    };
    Ok(Reply {
        code: reply.metadata.response_code,
        addresses: data().filter_map(address).collect(),
        names: data().filter_map(pointed).collect(),
    })
}

/// Resolves a name repeatedly until stopped, and records every result.
pub struct Poll {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<Result<Reply, String>>>,
}

impl Poll {
    /// Queries the A records of `name` from `netns` 25 times a second.
    pub fn start(netns: &Netns, name: &str) -> Poll {
        let (netns, name, stop) = (netns.clone(), name.to_owned(), Arc::new(AtomicBool::new(false)));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            netns.enter_permanently().expect("the container exists");
            let mut answers = Vec::new();
            wait::paced(Duration::from_millis(40), || {
                let answer = lookup(&name, RecordType::A, patience(seconds(2)));
                answers.push(answer.map_err(|e| e.to_string()));
                !stopped.load(Ordering::Relaxed)
            });
            answers
        });
        Poll { stop, thread }
    }

    /// Sends 50 queries per second without waiting for replies. Each query uses its own socket and the timeout of a
    /// libc stub resolver.
    pub fn dense(netns: &Netns, name: &str) -> Poll {
        let (netns, name, stop) = (netns.clone(), name.to_owned(), Arc::new(AtomicBool::new(false)));
        let stopped = stop.clone();
        let ask = move || {
            netns.enter_permanently().map_err(|e| e.to_string())?;
            lookup(&name, RecordType::A, patience(seconds(10))).map_err(|e| e.to_string())
        };
        let thread = std::thread::spawn(move || {
            let (mut asking, mut answers) = (VecDeque::new(), Vec::new());
            let join = |query: JoinHandle<_>| query.join().expect("lookups do not panic");
            wait::paced(Duration::from_millis(20), || {
                asking.push_back(std::thread::spawn(ask.clone()));
                // Join finished threads early to free their stacks.
                while let Some(query) = asking.pop_front_if(|query| query.is_finished()) {
                    answers.push(join(query));
                }
                !stopped.load(Ordering::Relaxed)
            });
            answers.into_iter().chain(asking.into_iter().map(join)).collect()
        });
        Poll { stop, thread }
    }

    /// Stops polling and returns every reply or error, in order.
    #[track_caller]
    pub fn stop(self) -> Vec<Result<Reply, String>> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("lookups do not panic")
    }
}
