//! The private network's end of `warren forward`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, sleep, timeout};

use crate::host::projection::PATIENCE;

const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long one address may take to accept a connection before the next is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The pause after all addresses have failed.
const RETRY: Duration = Duration::from_millis(200);

/// A name or an address, and a port.
#[derive(Debug, Clone)]
pub struct ForwardTarget {
    pub name: String,
    pub port: u16,
}

impl FromStr for ForwardTarget {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.ends_with("/udp") {
            return Err("only TCP can be forwarded; for UDP, use `warren run`");
        }
        let parts = text.trim_end_matches("/tcp").split_once(':');
        let parts = parts.filter(|(name, _)| !name.is_empty() && Name::from_ascii(name).is_ok());
        let target = parts
            .and_then(|(name, port)| Some(ForwardTarget { name: name.to_owned(), port: port.parse().ok()? }));
        target
            .filter(|target| target.port > 0)
            .ok_or("use a name and a port, such as api:3000; --listen sets the host's port")
    }
}

impl fmt::Display for ForwardTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.port)
    }
}

/// Opens connections to a target.
pub struct Dialer {
    pub target: ForwardTarget,
    name_server: SocketAddr,
    /// The last answer. It stays valid while the agent is down, because nothing changes this member's peers then.
    known: Mutex<Vec<IpAddr>>,
}

impl Dialer {
    pub fn new(target: ForwardTarget, name_server: SocketAddr) -> Dialer {
        Dialer { target, name_server, known: Mutex::default() }
    }

    /// Tries the target's addresses until one accepts. Fails with the last reason.
    pub async fn connect(&self) -> Result<TcpStream, String> {
        let (deadline, target) = (Instant::now() + PATIENCE, &self.target);
        let mut why = format!("{} does not resolve", target.name);
        while Instant::now() < deadline {
            for address in self.addresses().await.into_iter().take_while(|_| Instant::now() < deadline) {
                let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect((address, target.port))).await;
                match stream.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                    Ok(stream) => {
                        return stream.set_nodelay(true).map(|()| stream).map_err(|error| error.to_string());
                    }
                    Err(error) => {
                        why = format!(
                            "{target} is not accepting connections, or a rule denies them ({error}); run `warren explain \
                             forward-{} {target}`",
                            std::process::id()
                        )
                    }
                }
            }
            sleep(RETRY).await;
        }
        Err(why)
    }

    /// The target's addresses, in the name server's random order.
    pub async fn addresses(&self) -> Vec<IpAddr> {
        if let Ok(address) = self.target.name.parse() {
            return vec![address];
        }
        let answer = timeout(QUERY_TIMEOUT, self.query()).await.ok().flatten();
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        answer.into_iter().for_each(|answer| *known = answer);
        known.clone()
    }

    async fn query(&self) -> Option<Vec<IpAddr>> {
        let mut query = Message::new(rand::random(), MessageType::Query, OpCode::Query);
        query.metadata.recursion_desired = true;
        query.add_query(Query::query(Name::from_ascii(&self.target.name).ok()?, RecordType::A));
        let (socket, mut reply) = (UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.ok()?, [0; 512]);
        socket.connect(self.name_server).await.ok()?;
        socket.send(&query.to_vec().ok()?).await.ok()?;
        let length = socket.recv(&mut reply).await.ok()?;
        let reply = Message::from_vec(&reply[..length]).ok()?;
        let addresses = reply.answers.iter().filter_map(|record| record.data.ip_addr());
        (reply.metadata.response_code != ResponseCode::ServFail).then(|| addresses.collect())
    }
}
