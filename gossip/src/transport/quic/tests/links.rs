use tokio::sync::mpsc;

use super::*;
use crate::records::stand_in::LinkId;
use crate::transport::datagram::{Dropped, PACKET_BYTES_MAX};

const VNI: u32 = 7;

/// A remote host, and the packets that it receives for its only network.
pub(crate) async fn remote(identity: &Identity, relay: &Quic) -> (Quic, mpsc::UnboundedReceiver<Vec<u8>>) {
    let (listen, (packets, received)) =
        (SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), mpsc::unbounded_channel());
    let host = Quic::bind(listen, LinkId::of(&identity.host).address(), identity).await.unwrap();
    host.links().set_sink(Box::new(move |vni, arrived| {
        (vni == VNI).then(|| _ = packets.send(arrived[0].clone())).map(|()| 1).ok_or(Dropped::Network)
    }));
    host.links().set_plan(LinkPlan { seeds: vec![relay.advertise().to_string()], ..LinkPlan::default() });
    (host, received)
}

pub(crate) async fn until(what: &str, holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            time::sleep(Duration::from_millis(10)).await;
        }
    };
    time::timeout(patience(Duration::from_secs(10)), waiting).await.expect(what);
}

#[tokio::test]
async fn a_relay_connects_two_hosts_until_one_is_revoked() {
    let ca = authority();
    let [own, x, y] = ["relay", "x", "y"].map(|name| identity(&ca, name));
    let relay = bind(&own).await;
    relay.links().set_plan(LinkPlan { is_relay: true, ..LinkPlan::default() });
    let ((from, _), (to, mut received)) = (remote(&x, &relay).await, remote(&y, &relay).await);
    until("both hosts have the roster", || {
        from.links().route_to(&y.host).is_some() && to.links().route_to(&x.host).is_some()
    })
    .await;
    assert_eq!(from.links().route_to(&y.host).unwrap().relay, Some(own.host.clone()));
    let (answered, ()) = tokio::join!(from.request(to.advertise(), vec![7]), answer(&to));
    assert_eq!(answered.unwrap(), [7]);

    let send = |vni, number, bytes| from.links().send(LinkId::of(&y.host), vni, &[vec![number; bytes]]);
    let drops = |host: &Quic, reason| host.counters().get("link_drops_total", &[("reason", reason)]);
    send(VNI + 1, 1, 100);
    send(VNI, 2, PACKET_BYTES_MAX + 1);
    send(VNI, 3, PACKET_BYTES_MAX);
    assert_eq!(received.recv().await.unwrap(), vec![3; PACKET_BYTES_MAX]);
    assert_eq!((drops(&to, "network"), drops(&from, "malformed")), (1, 1));

    // Only the relay knows of the revocation.
    own.trust.merge(&revocation(&ca, &x).1).unwrap();
    until("the revoked host has no path", || {
        to.links().route_to(&x.host).is_none() && from.links().route_to(&y.host).is_none()
    })
    .await;
    send(VNI, 4, 100);
    assert!(drops(&from, "no-path") == 1 && received.is_empty());
}

#[tokio::test]
async fn a_relay_refuses_a_second_agent_with_the_same_name() {
    let ca = authority();
    let (relay, x) = (bind(&identity(&ca, "relay")).await, identity(&ca, "x"));
    let (_first, _) = remote(&x, &relay).await;
    until("the first agent has a link", || relay.links().route_to(&x.host).is_some()).await;
    let address = relay.links().route_to(&x.host).unwrap().address;
    let (second, _) = remote(&x, &relay).await;
    until("the second is refused", || {
        second.counters().get("gossip_connections_rejected_total", &[("reason", "duplicate")]) > 0
    })
    .await;
    assert_eq!(relay.links().route_to(&x.host).unwrap().address, address);
}
