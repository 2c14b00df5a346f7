//! The private network's end of `warren forward`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use parking_lot::Mutex;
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
        const FORM: &str =
            "use a container's name and its port, such as api:3000; --listen sets the host's port";
        let (name, port) = without_protocol(text)?.split_once(':').ok_or(FORM)?;
        let port = port.parse::<NonZeroU16>().map_err(|_| FORM)?.get();
        if !can_be_container(name) {
            return Err(FORM);
        }
        Ok(ForwardTarget { name: name.to_owned(), port })
    }
}

/// False for the host's side of Docker's `8080:80`, and for names of this process itself.
fn can_be_container(name: &str) -> bool {
    if let Ok(address) = name.parse::<Ipv4Addr>() {
        return !(address.is_loopback()
            || address.is_unspecified()
            || address.is_multicast()
            || address.is_broadcast());
    }
    let is_number = name.chars().all(|c| c.is_ascii_digit() || c == '.');
    !is_number && name != "*" && !name.eq_ignore_ascii_case("localhost") && Name::from_ascii(name).is_ok()
}

/// Removes the protocol from `8080/tcp`, `tcp/8080` and `tcp://api:3000`.
pub fn without_protocol(text: &str) -> Result<&str, &'static str> {
    if text.ends_with("/udp") || text.starts_with("udp/") || text.starts_with("udp://") {
        return Err("only TCP can be forwarded; for UDP, use `warren run`");
    }
    Ok(text
        .strip_suffix("/tcp")
        .or(text.strip_prefix("tcp://"))
        .or(text.strip_prefix("tcp/"))
        .unwrap_or(text))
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
        let mut known = self.known.lock();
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
