//! The host's own names in `/etc/hosts`, such as cloud-init's `127.0.1.1 vpn.example.org`. systemd-resolved answers from that
//! file, but a loopback address would lead a container or a guest to itself.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use hickory_server::proto::op::{Message, ResponseCode};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::message::name::Suffix;
use crate::message::question::Question;
use crate::upstreams::{CHECK_INTERVAL, ServerList, system_upstreams, version};

const HOSTS_FILE: &str = "/etc/hosts";
/// The name servers behind systemd-resolved.
const RESOLVED_FILE: &str = "/run/systemd/resolve/resolv.conf";
const HOST_NAME_FILE: &str = "/proc/sys/kernel/hostname";
/// Debian's address for the host's own name.
const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

/// The host's names that have a loopback address, and the servers that know their real ones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HostNames {
    names: Vec<Suffix>,
    servers: ServerList,
}

impl HostNames {
    /// The servers to ask again, if `reply` seems to come from the hosts file.
    pub(crate) fn servers_after(&self, reply: &[u8]) -> Option<Vec<SocketAddr>> {
        let question = Question::parse_first(reply)?;
        if self.servers.0.is_empty() || self.names.iter().all(|name| name.wire() != question.name.wire()) {
            return None;
        }

        // A reply for the other address family is empty.
        let message = Message::from_vec(reply).ok()?;
        let is_local = message
            .answers
            .iter()
            .all(|record| record.data.ip_addr().is_some_and(|address| address.is_loopback()));
        (is_local && message.metadata.response_code == ResponseCode::NoError).then(|| self.servers.0.clone())
    }
}

/// Keeps `current` up to date, until all receivers are dropped.
pub async fn watch_host_names(current: watch::Sender<HostNames>) {
    let mut seen = [None, None];
    while !current.is_closed() {
        let versions = [HOSTS_FILE, RESOLVED_FILE].map(|path| version(Path::new(path)));
        if versions != seen {
            seen = versions;
            let names = own_names(&read(HOSTS_FILE), read(HOST_NAME_FILE).trim());
            let servers = system_upstreams(Path::new(RESOLVED_FILE)).unwrap_or_default();
            tracing::debug!(names = names.len(), ?servers, "read the host's own names");
            current.send_replace(HostNames { names, servers: ServerList(servers) });
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn read(path: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// Other names with a loopback address keep it, because people block sites in that way.
fn own_names(hosts: &str, host_name: &str) -> Vec<Suffix> {
    let mut own = Vec::new();
    for line in hosts.lines() {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let Some(address) = words.next().and_then(|word| word.parse::<IpAddr>().ok()) else { continue };

        for name in words.filter(|name| name.contains('.') && first_label(name) != "localhost") {
            let is_host_name = first_label(name).eq_ignore_ascii_case(first_label(host_name));
            if address == OWN_ADDRESS || (address.is_loopback() && is_host_name) {
                own.extend(Suffix::parse(name));
            }
        }
    }
    own
}

fn first_label(name: &str) -> &str {
    name.split('.').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hosts_own_names_with_a_loopback_address_count() {
        let hosts = "127.0.0.1 localhost localhost.localdomain ads.example\r\n127.0.1.1\tgate.example gate # old.example\n\
                     ::1 VPN.example vpn\n192.0.2.1 vpn.lan.example\n#127.0.1.1 off.example\n";
        let expected = ["gate.example", "vpn.example"].map(|name| Suffix::parse(name).unwrap());
        assert_eq!(own_names(hosts, "vpn"), expected);
    }
}
