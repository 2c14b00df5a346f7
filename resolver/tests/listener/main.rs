//! Tests of a listener on loopback.

#![allow(clippy::unwrap_used, reason = "test helpers panic too")]

mod churn;
mod dig;
#[path = "../../../tests/src/needs.rs"]
mod needs;

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;

use resolver::{
    Counters, Forwarder, Limits, Listener, ListenerContext, Scope, ScopeZones, Sockets, TxtRecord, Zone,
    ZoneMember,
};
use tokio::sync::watch;

const SUFFIX: &str = "private-network.internal";
const NETWORK: &str = "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";
const APP: &str = "ap-a71da13f-7c70-4c00-a644-eee8558d8053";

/// A running listener.
struct TestServer {
    /// The address of both sockets.
    address: SocketAddr,
    /// Changes the scope.
    scope: watch::Sender<Arc<Scope>>,
    _listener: Listener,
}

/// Starts a listener for `zone` that does not forward other names and has no rate limit.
fn serve(zone: Zone) -> TestServer {
    let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = udp.local_addr().unwrap();
    let tcp = TcpListener::bind(address).unwrap();
    let (write, read) = watch::channel(scope(zone));
    let context = ListenerContext {
        forwarder: Forwarder::none(),
        counters: Arc::new(Counters::default()),
        limits: Limits::per_container(0),
    };
    let listener = Listener::serve(Sockets { udp, tcp }, read, context).unwrap();
    TestServer { address, scope: write, _listener: listener }
}

/// The scope of a container in the zone's network.
fn scope(zone: Zone) -> Arc<Scope> {
    let zones = ScopeZones::Ready(vec![Arc::new(zone)]);
    Arc::new(Scope::new(SUFFIX, Ipv4Addr::new(127, 240, 0, 53), zones, false).unwrap())
}

/// Builds the network's zone.
fn zone(serial: u32, members: &[ZoneMember]) -> Zone {
    Zone::build(NETWORK, SUFFIX, 30, serial, "10.240.0.0/22".parse().unwrap(), members).unwrap()
}

/// A member of [`APP`]. The last two bytes of its address are its ordinal.
fn member(process_type: &str, third: u8, last: u8) -> ZoneMember {
    ZoneMember {
        app: APP.into(),
        app_name: None,
        aliases: Vec::new(),
        dotted_names: Vec::new(),
        project: None,
        preference: resolver::Preference::Normal,
        process_type: process_type.into(),
        ordinal: Some(u32::from(third) << 8 | u32::from(last)),
        address: Ipv4Addr::new(10, 240, third, last),
        address6: None,
        ports: Vec::new(),
        txt: TxtRecord::default(),
        suspect: false,
    }
}
