//! Reads the host's name servers from resolv.conf.

use serde::{Deserialize, Serialize};
use std::io;
use std::net::{AddrParseError, IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::sync::watch;

const DNS_PORT: u16 = 53;
/// Interval between checks of the file.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Name servers in their order. They are encoded as text, because serde's binary form lacks a link-local address's interface.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(into = "Vec<String>", try_from = "Vec<String>")]
pub struct ServerList(pub Vec<SocketAddr>);

impl From<ServerList> for Vec<String> {
    fn from(servers: ServerList) -> Vec<String> {
        servers.0.iter().map(ToString::to_string).collect()
    }
}

impl TryFrom<Vec<String>> for ServerList {
    type Error = AddrParseError;

    fn try_from(servers: Vec<String>) -> Result<ServerList, AddrParseError> {
        Ok(ServerList(servers.iter().map(|server| server.parse()).collect::<Result<_, _>>()?))
    }
}

/// Returns the name servers in `resolv_conf` in order (resolv.conf(5)). Skips our own addresses (127.240.0.0/16):
/// queries sent there would loop.
///
/// # Errors
/// The file cannot be read.
pub fn system_upstreams(resolv_conf: &Path) -> io::Result<Vec<SocketAddr>> {
    Ok(parse(&String::from_utf8_lossy(&std::fs::read(resolv_conf)?)))
}

/// Updates `upstreams` when `resolv_conf` changes, until all receivers are dropped. While the file cannot be read, the
/// last servers stay in use.
pub async fn watch_upstreams(resolv_conf: PathBuf, upstreams: watch::Sender<Vec<SocketAddr>>) {
    let mut seen = None;
    loop {
        let version = version(&resolv_conf);
        if version.is_some() && version != seen {
            match system_upstreams(&resolv_conf) {
                Ok(read) => {
                    seen = version;
                    publish(&upstreams, read);
                }
                Err(error) => {
                    tracing::warn!(path = %resolv_conf.display(), %error, "failed to read name servers")
                }
            }
        }
        tokio::select! {
            () = upstreams.closed() => return,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
}

fn publish(upstreams: &watch::Sender<Vec<SocketAddr>>, read: Vec<SocketAddr>) {
    upstreams.send_if_modified(|current| {
        let changed = *current != read;
        if changed {
            tracing::info!(servers = ?read, "upstream name servers changed");
            *current = read;
        }
        changed
    });
}

/// Identifies a version of the file. Some programs replace it, others rewrite it in place.
pub(crate) fn version(path: &Path) -> Option<(SystemTime, u64, u64)> {
    use std::os::unix::fs::MetadataExt;
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.modified().ok()?, metadata.ino(), metadata.len()))
}

fn parse(text: &str) -> Vec<SocketAddr> {
    let mut servers = Vec::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let server = match (words.next(), words.next()) {
            (Some("nameserver"), Some(address)) => parse_server(address),
            _ => None,
        };
        servers.extend(server.filter(|server| !is_ours(server.ip()) && !servers.contains(server)));
    }
    servers
}

/// Parses an address. A link-local IPv6 address includes its interface, by name or index (`fe80::1%eth0`).
fn parse_server(address: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = address.split_once('%') else {
        return Some(SocketAddr::new(address.parse().ok()?, DNS_PORT));
    };
    let scope = nix::net::if_::if_nametoindex(interface).ok().or_else(|| interface.parse().ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, scope).into())
}

fn is_ours(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => address.octets()[..2] == [127, 240] || address == Ipv4Addr::UNSPECIFIED,
        IpAddr::V6(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_servers_are_parsed_like_the_stub_resolver_parses_them() {
        let text = "# nameserver 192.0.2.9\n; nameserver 192.0.2.8\nsearch example.org\n\
                    nameserver 192.0.2.1\n nameserver\t2001:db8::1 # no comment here\nnameserver 127.240.0.53\n\
                    nameserver ::ffff:127.240.0.53\nnameserver 192.0.2.1\nnameserver 127.0.0.53\n\
                    nameserver fe80::1%2\nnameserver fe80::9%lo\r\nnameserver nonsense\nnameserver\nnameservers 192.0.2.7\n";
        let servers: Vec<_> = parse(text).iter().map(ToString::to_string).collect();
        let expected =
            ["192.0.2.1:53", "[2001:db8::1]:53", "127.0.0.53:53", "[fe80::1%2]:53", "[fe80::9%1]:53"];
        assert_eq!(servers, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn upstreams_change_with_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let (sender, mut receiver) = watch::channel(Vec::new());
        let watcher = tokio::spawn(watch_upstreams(path.clone(), sender));
        for (text, expected) in
            [("nameserver 192.0.2.1\n", "192.0.2.1:53"), ("nameserver 2001:db8::1\n", "[2001:db8::1]:53")]
        {
            std::fs::write(&path, text).unwrap();
            receiver.changed().await.unwrap();
            assert_eq!(*receiver.borrow_and_update(), [expected.parse().unwrap()]);
        }
        drop(receiver);
        watcher.await.unwrap();
    }
}
