//! Changes the zone ten times a second while clients send queries. Every query gets a reply, and every reply comes from
//! a single version of the zone that was current at the time.

use crate::{APP, NETWORK, SUFFIX, member, scope, serve, zone};
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use resolver::{Zone, ZoneMember};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;
use tokio::time::MissedTickBehavior;

const CHANGES: u32 = 30;
const PERIOD: Duration = Duration::from_millis(100);
/// Time after which a query counts as lost. Longer than any query takes on a busy machine.
const LOST_AFTER: Duration = Duration::from_secs(10);

/// Queried names with their record types and number of addresses.
const QUERIES: [(&str, RecordType, usize); 4] = [
    ("web", RecordType::A, 20),
    // Does not fit into a datagram.
    ("worker", RecordType::A, 200),
    // Exists only in even versions.
    ("clock", RecordType::A, 3),
    // The serial is the version.
    ("", RecordType::SOA, 0),
];

/// Builds a version of the zone. Its addresses are `10.240.<version>.…`.
fn version(version: u32) -> Zone {
    let third = version as u8;
    let mut members: Vec<ZoneMember> = (1..=20).map(|last| member("web", third, last)).collect();
    members.extend((21..=220).map(|last| member("worker", third, last)));
    if version.is_multiple_of(2) {
        members.extend((221..=223).map(|last| member("clock", third, last)));
    }
    zone(version, &members)
}

/// The versions that may be current: `announced` is set before a change, `done` after it.
#[derive(Default)]
struct Versions {
    announced: AtomicU32,
    done: AtomicU32,
}

/// Statistics of one client.
#[derive(Default)]
struct Stats {
    answers: usize,
    versions: BTreeSet<u32>,
}

#[tokio::test(flavor = "multi_thread")]
async fn every_reply_comes_from_one_current_version_of_the_zone() {
    let server = serve(version(0));
    let versions = Arc::new(Versions::default());
    let clients =
        [Client::datagrams as fn(SocketAddr) -> Client, Client::datagrams, Client::stream].map(|new| {
            let (address, versions) = (server.address, Arc::clone(&versions));
            tokio::task::spawn_blocking(move || new(address).ask_until_the_end(&versions))
        });
    let mut ticks = tokio::time::interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for next in 1..=CHANGES {
        ticks.tick().await;
        let scope = scope(version(next));
        versions.announced.store(next, SeqCst);
        server.scope.send_replace(scope);
        versions.done.store(next, SeqCst);
    }
    for client in clients {
        let stats = client.await.unwrap();
        assert!(stats.answers > 100, "{} answers in {:?}", stats.answers, PERIOD * CHANGES);
        assert!(stats.versions.len() > CHANGES as usize / 3, "{:?}", stats.versions);
    }
}

enum Client {
    Datagrams(UdpSocket),
    Stream(TcpStream),
}

impl Client {
    fn datagrams(server: SocketAddr) -> Client {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        socket.connect(server).unwrap();
        socket.set_read_timeout(Some(LOST_AFTER)).unwrap();
        Client::Datagrams(socket)
    }

    fn stream(server: SocketAddr) -> Client {
        let stream = TcpStream::connect(server).unwrap();
        stream.set_read_timeout(Some(LOST_AFTER)).unwrap();
        Client::Stream(stream)
    }

    fn ask_until_the_end(mut self, versions: &Versions) -> Stats {
        let mut stats = Stats::default();
        for id in 0_u16.. {
            let (label, rtype, count) = QUERIES[usize::from(id) % QUERIES.len()];
            let first = versions.done.load(SeqCst);
            let reply = self.ask(&query(id, label, rtype));
            let last = versions.announced.load(SeqCst);
            assert_eq!(reply.metadata.id, id, "one query, one reply");
            let streamed = matches!(self, Client::Stream(_));
            stats.versions.insert(check(&reply, label, count, streamed, first..=last));
            stats.answers += 1;
            if first == CHANGES && id % 4 == 3 {
                break;
            }
        }
        stats
    }

    /// Sends a query once and waits for the reply.
    fn ask(&mut self, query: &[u8]) -> Message {
        let mut reply = vec![0; 65_535];
        let length = match self {
            Client::Datagrams(socket) => {
                socket.send(query).unwrap();
                socket.recv(&mut reply).expect("no query is lost")
            }
            Client::Stream(stream) => {
                stream.write_all(&[&(query.len() as u16).to_be_bytes(), query].concat()).unwrap();
                let mut length = [0; 2];
                stream.read_exact(&mut length).expect("no query is lost");
                let length = usize::from(u16::from_be_bytes(length));
                stream.read_exact(&mut reply[..length]).unwrap();
                length
            }
        };
        Message::from_vec(&reply[..length]).unwrap()
    }
}

fn query(id: u16, label: &str, rtype: RecordType) -> Vec<u8> {
    let name = match label {
        "" => format!("{NETWORK}.{SUFFIX}."),
        _ => format!("{label}.{APP}.{NETWORK}.{SUFFIX}."),
    };
    let mut query = Message::new(id, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), rtype));
    query.to_vec().unwrap()
}

/// Checks a reply. Returns the version that it comes from, which must be one of `current`.
fn check(reply: &Message, label: &str, count: usize, streamed: bool, current: RangeInclusive<u32>) -> u32 {
    let soa = reply.authorities.iter().chain(&reply.answers).find_map(|record| match &record.data {
        RData::SOA(soa) => Some(soa.serial),
        _ => None,
    });
    let addresses: BTreeSet<[u8; 4]> = reply
        .answers
        .iter()
        .filter_map(|record| match &record.data {
            RData::A(address) => Some(address.0.octets()),
            _ => None,
        })
        .collect();
    let found = match addresses.first() {
        None => current.clone().find(|version| soa == Some(*version)),
        Some([.., third, _]) => {
            assert!(
                addresses.iter().all(|address| address[2] == *third),
                "the reply mixes addresses from several zone versions: {addresses:?}"
            );
            current.clone().find(|version| *version == u32::from(*third))
        }
    };
    let found =
        found.unwrap_or_else(|| panic!("{label}: no version in {current:?} matches {addresses:?} {soa:?}"));
    let exists = label != "clock" || found.is_multiple_of(2);
    let code = if exists { ResponseCode::NoError } else { ResponseCode::NXDomain };
    assert_eq!(reply.metadata.response_code, code, "{label} in version {found}");
    let fits = if streamed { count } else { count.min(23) };
    assert_eq!(addresses.len(), if exists { fits } else { 0 }, "{label} in version {found}");
    assert_eq!(reply.metadata.truncation, fits < count, "{label} in version {found}");
    found
}
