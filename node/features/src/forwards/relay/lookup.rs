//! Looks up the name of a target: a private one at the member's name server, and any other with the host's resolver.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::faults::RecentFaults;

/// How long a caller without an address waits for the host's resolver. That leaves it the time to try a second name server.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(7);
/// How long any other caller waits. After a quiet day, the known address may be another server's.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);
/// How long an answer is reused, so that a burst of connections takes one lookup.
const REUSE_TIME: Duration = Duration::from_secs(1);
/// How long addresses outlast their name servers. RFC 8767 suggests one to three days.
const STALE_MAX: Duration = Duration::from_secs(3 * 86_400);

/// A name outside of the private networks. Its lookups run in the background, one at a time.
#[derive(Clone, Default)]
pub(super) struct OutsideName(watch::Sender<OutsideAnswer>);

#[derive(Default)]
struct OutsideAnswer {
    addresses: Vec<IpAddr>,
    /// The start of the lookup that is running.
    asked_at: Option<Instant>,
    /// The end of the last one.
    ended_at: Option<Instant>,
    failing_since: Option<Instant>,
}

impl OutsideName {
    pub(super) async fn addresses(&self, host: &str, faults: &Arc<RecentFaults>) -> Vec<IpAddr> {
        if self.0.send_if_modified(|answer| answer.begin(Instant::now())) {
            tokio::spawn(self.clone().look_up(host.to_owned(), faults.clone()));
        }

        let patience = self.0.borrow().patience(Instant::now());
        self.wait_for_lookup(patience).await;
        self.0.borrow().addresses.clone()
    }

    /// Waits for the lookup that is running, if any.
    pub(super) async fn wait_for_lookup(&self, limit: Duration) {
        _ = timeout(limit, self.0.subscribe().wait_for(|answer| answer.asked_at.is_none())).await;
    }

    async fn look_up(self, host: String, faults: Arc<RecentFaults>) {
        let result =
            lookup_host((host.as_str(), 0)).await.map(|found| found.map(|address| address.ip()).collect());
        if let Err(error) = &result {
            faults.log(format!("cannot resolve {host}: {error}"));
        }
        self.0.send_modify(|answer| answer.end(result, Instant::now()));
    }
}

impl OutsideAnswer {
    /// Returns whether a lookup has to start.
    fn begin(&mut self, now: Instant) -> bool {
        let is_due = self.asked_at.is_none() && self.ended_at.is_none_or(|at| now >= at + REUSE_TIME);
        if is_due {
            self.asked_at = Some(now);
        }
        is_due
    }

    fn patience(&self, now: Instant) -> Duration {
        match self.asked_at {
            _ if self.addresses.is_empty() => LOOKUP_TIMEOUT,
            Some(at) if self.failing_since.is_none() => REFRESH_TIMEOUT.saturating_sub(now - at),
            _ => Duration::ZERO,
        }
    }

    fn end(&mut self, result: io::Result<Vec<IpAddr>>, now: Instant) {
        self.asked_at = None;
        self.ended_at = Some(now);
        match result {
            Ok(addresses) => {
                self.addresses = addresses;
                self.failing_since = None;
            }
            Err(error) => {
                if is_denial(&error) || now >= *self.failing_since.get_or_insert(now) + STALE_MAX {
                    self.addresses.clear();
                }
            }
        }
    }
}

/// Whether a name server has said that the name has no address. The standard library passes on only glibc's text.
fn is_denial(error: &io::Error) -> bool {
    let text = error.to_string();
    text.contains("Name or service not known") || text.contains("No address associated")
}

/// The addresses of a private name, in the name server's random order. None if the server has failed.
pub(super) async fn query_private(server: SocketAddr, name: &str) -> Option<Vec<IpAddr>> {
    let mut query = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name).ok()?, RecordType::A));
    let bytes = query.to_vec().ok()?;

    let mut reply = Message::from_vec(&ask_over_udp(server, &bytes).await.ok()?).ok()?;
    if reply.metadata.truncation {
        reply = Message::from_vec(&ask_over_tcp(server, &bytes).await.ok()?).ok()?;
    }

    let is_answer =
        reply.metadata.id == query.metadata.id && reply.metadata.response_code != ResponseCode::ServFail;
    is_answer.then(|| reply.answers.iter().filter_map(|record| record.data.ip_addr()).collect())
}

async fn ask_over_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;

    let mut reply = vec![0; 512];
    let length = socket.recv(&mut reply).await?;
    reply.truncate(length);
    Ok(reply)
}

async fn ask_over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    // Each connection of a client may take one, and they must not use up the ports in TIME_WAIT.
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    stream.write_all(&[&(query.len() as u16).to_be_bytes(), query].concat()).await?;

    let mut reply = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::{RData, Record};
    use tokio::net::TcpListener;

    use super::*;

    async fn answer_only_over_tcp(udp: UdpSocket, tcp: TcpListener, address: Ipv4Addr) {
        let mut bytes = [0; 512];
        let (length, client) = udp.recv_from(&mut bytes).await.unwrap();
        let mut reply = Message::from_vec(&bytes[..length]).unwrap();
        reply.metadata.message_type = MessageType::Response;
        reply.metadata.truncation = true;
        udp.send_to(&reply.to_vec().unwrap(), client).await.unwrap();

        let (mut stream, _) = tcp.accept().await.unwrap();
        assert_eq!(usize::from(stream.read_u16().await.unwrap()), length);
        stream.read_exact(&mut bytes[..length]).await.unwrap();
        reply.metadata.truncation = false;
        reply.add_answer(Record::from_rdata(Name::from_ascii("db.").unwrap(), 5, RData::A(address.into())));
        let reply = reply.to_vec().unwrap();
        stream.write_u16(reply.len() as u16).await.unwrap();
        stream.write_all(&reply).await.unwrap();
    }

    #[tokio::test]
    async fn a_truncated_answer_is_fetched_over_tcp() {
        let tcp = TcpListener::bind("127.0.0.78:0").await.unwrap();
        let server = tcp.local_addr().unwrap();
        let address = Ipv4Addr::new(10, 0, 0, 7);
        tokio::spawn(answer_only_over_tcp(UdpSocket::bind(server).await.unwrap(), tcp, address));

        assert_eq!(query_private(server, "db.").await, Some(vec![address.into()]));
    }

    #[test]
    fn a_known_address_serves_for_three_days_of_silence_without_a_wait() {
        let mut answer = OutsideAnswer::default();
        let mut now = Instant::now();
        assert!(answer.begin(now) && !answer.begin(now));
        assert_eq!(answer.patience(now), LOOKUP_TIMEOUT);
        answer.end(Ok(vec![Ipv4Addr::LOCALHOST.into()]), now);
        assert!(!answer.begin(now));

        for patience in [REFRESH_TIMEOUT, Duration::ZERO, Duration::ZERO, Duration::ZERO, LOOKUP_TIMEOUT] {
            now += Duration::from_secs(86_400);
            assert!(answer.begin(now));
            assert_eq!(answer.patience(now), patience);
            answer.end(Err(io::ErrorKind::TimedOut.into()), now);
        }
    }
}
