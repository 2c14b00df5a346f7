//! Two containers that call each other for the first time, and at the same moment.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Barrier;
use std::time::Duration;

use crate::ids::{AP, PN};
use crate::netns::Netns;
use crate::wait::{seconds, timed};
use crate::{Container, Host};

const PORT: u16 = 8080;

/// A member on kernel WireGuard that listens.
pub struct FirstCaller {
    _listener: TcpListener,
    container: Container,
    address: Ipv4Addr,
    key: String,
    binding: Netns,
}

impl FirstCaller {
    /// Attaches a container. The other hosts confirm it, so their agents start no handshakes with it.
    pub fn attach(host: &Host, number: usize) -> FirstCaller {
        let container = host.bare_container(&format!("{}{number}", host.name()));
        container.attach(PN, AP, &["--type", "web", "--wait", "5000"]).ok();
        let attached = container.join(PN, AP, "web");

        let listener = container.netns().enter(|| TcpListener::bind((attached.address, PORT)));
        let key = attached.json["public_key"].as_str().expect("a member has a key").to_owned();
        FirstCaller {
            _listener: listener.expect("the port is free"),
            container,
            address: attached.address,
            key,
            binding: host.inner(&format!("bind-{}", attached.member)),
        }
    }

    /// Its container.
    pub fn container(&self) -> &Container {
        &self.container
    }

    /// The namespace of its WireGuard socket.
    pub fn binding(&self) -> &Netns {
        &self.binding
    }

    /// Where it sends the encrypted packets for another member.
    pub fn endpoint_of(&self, other: &FirstCaller) -> SocketAddr {
        let endpoints = self.container.netns().run("wg show wg0 endpoints");
        let endpoint = endpoints.lines().find_map(|line| line.strip_prefix(&other.key)?.trim().parse().ok());
        endpoint.expect("the other member is a peer")
    }

    /// Connects in both directions, and returns the longer time. None if the two have had a handshake already.
    pub fn meet(&self, other: &FirstCaller) -> Option<Duration> {
        let handshakes = self.container.netns().run("wg show wg0 latest-handshakes");
        if !handshakes.contains(&format!("{}\t0", other.key)) {
            return None;
        }

        let start = Barrier::new(2);
        std::thread::scope(|scope| {
            let back = scope.spawn(|| other.call(self.address, &start));
            let forth = self.call(other.address, &start);
            Some(forth.max(back.join().expect("the call back succeeds")))
        })
    }

    fn call(&self, to: Ipv4Addr, start: &Barrier) -> Duration {
        self.container.netns().enter(|| {
            start.wait();
            let (connection, took) = timed(|| TcpStream::connect_timeout(&(to, PORT).into(), seconds(60)));
            connection.expect("the peer is reachable");
            took
        })
    }
}
