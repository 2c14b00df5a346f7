//! The balancer on a kernel without timeout policies. Needs root, `ip` and `nft`.

#[path = "../../../../../../tests/src/needs.rs"]
mod needs;
#[path = "../../../../../../tests/src/rights.rs"]
mod rights;

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use super::*;
use crate::linux::netns;
use crate::linux::nft::tables::content;
use crate::model::tables::STABLE_RANGE;

fn run(line: &str) -> String {
    let output = Command::new("sh").args(["-ec", line]).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn without_timeout_policies_a_connection_still_leaves_a_silent_destination() {
    rights::NAMESPACES.require();
    let test = || {
        run("ip link set lo up; ip link add wg0 type veth peer name far; ip link set far up
             ip addr add 10.9.0.1/24 dev wg0; ip link set wg0 up; ip route add 244.0.0.0/6 dev wg0
             ip neigh add 10.9.0.2 lladdr 02:00:00:00:00:02 dev wg0");
        let (stable, listener) = (Ipv4Addr::new(244, 0, 0, 1), TcpListener::bind("0.0.0.0:80").unwrap());
        assert!(STABLE_RANGE.contains(&stable));
        let place = Place { ifname: "wg0", may_rewrite: true, has_timeouts: false };
        let lead_to = |last: u8| {
            let to = Destination { address: Ipv4Addr::new(10, 9, 0, last), is_young: false };
            let balancer = Balancer { destinations: [(stable, vec![to])].into(), may_be_incomplete: false };
            let mut socket = NftSocket::open().unwrap();
            let found = FoundTable::read(&socket, "test", Balancer::SETS).unwrap();
            content("test", &balancer, place).write(&mut socket, &found).unwrap();
            Balancer::finish(&mut socket, "test", place, &found);
        };
        lead_to(2);
        assert!(!run("nft list ruleset").contains("ct timeout"));
        let client = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        let to = SocketAddr::from((stable, 80));
        assert!(client.connect_timeout(&to.into(), Duration::from_millis(10)).is_err(), "10.9.0.2 is silent");
        lead_to(1);
        // By default, conntrack would send every retry to the silent destination for two minutes.
        socket2::SockRef::from(&listener).set_read_timeout(Some(Duration::from_secs(40))).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        assert_eq!(accepted.peer_addr().unwrap(), TcpStream::from(client).local_addr().unwrap());
    };
    netns::enter_new(test).unwrap();
}
