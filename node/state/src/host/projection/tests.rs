use gossip::liveness::Liveness;
use gossip::record::MemberState;
use resolver::ZoneMember;

use super::fixtures::{entry, here, pn, view};
use super::*;
use crate::host::allocation::{ChangedMembers, ViewChanges};

fn project(view: &View, own: &[Entry]) -> (Desired, Ledger) {
    let here = here();
    let ledger = Ledger::from_view(view);
    (desired(view, &ledger, &here, own, |_| false), ledger)
}

fn zone_members(view: &View, ledger: &Ledger, network: NetworkId) -> Vec<ZoneMember> {
    let claimed = ledger.claims(network).addresses();
    claimed.filter_map(|(address, _)| zone_member(view, ledger, network, address)).collect()
}

#[test]
fn every_member_is_a_peer_and_remote_ones_have_an_fdb_entry() {
    use MemberState::*;
    let own = [entry(1, Ready), entry(2, Joining)];
    let remote = [entry(3, Joining), entry(4, Released)];
    let view = view(&[("a", Liveness::Alive, &own), ("b", Liveness::Alive, &remote)]);
    let (desired, _) = project(&view, &own);
    let network = &desired.networks[&pn().to_string()];
    assert_eq!(network.fabric.fdb.len(), 1, "one remote live member");
    assert_eq!(network.members.len(), 2);
    for member in network.members.values() {
        assert_eq!(network.peers_of(member).count(), 2, "one local peer and one remote peer");
        assert_eq!(member.mtu, 1390);
    }
}

#[test]
fn a_member_that_is_not_on_disk_is_not_in_the_kernel() {
    let own = [entry(1, MemberState::Ready), entry(2, MemberState::Joining)];
    let view = view(&[("a", Liveness::Alive, &own)]);
    let (desired, _) = project(&view, &own[..1]);
    let network = &desired.networks[&pn().to_string()];
    assert_eq!(network.members.len(), 1);
    assert!(network.members.values().all(|member| network.peers_of(member).next().is_none()));
}

#[test]
fn a_network_without_local_members_is_not_in_the_kernel() {
    let view = view(&[("b", Liveness::Alive, &[entry(3, MemberState::Ready)])]);
    assert_eq!(project(&view, &[]).0, Desired::default());
}

#[test]
fn members_of_a_dead_host_leave_dns_and_stay_in_the_datapath_until_it_expires() {
    let cases = [
        // (liveness, in DNS, in the datapath)
        (Liveness::Alive, true, true),
        (Liveness::Suspect, true, true),
        (Liveness::Restarting, true, true),
        (Liveness::Dead, false, true),
        (Liveness::Expired, false, false),
    ];
    for (standing, named, routed) in cases {
        let own = [entry(1, MemberState::Ready)];
        let remote = [entry(3, MemberState::Ready)];
        let view = view(&[("a", Liveness::Alive, &own), ("b", standing, &remote)]);
        let (desired, ledger) = project(&view, &own);
        let zone = zone_members(&view, &ledger, pn());
        assert_eq!(zone.iter().any(|m| m.address == remote[0].address), named, "{standing:?}");
        assert_eq!(desired.networks[&pn().to_string()].fabric.fdb.len(), usize::from(routed), "{standing:?}");
    }
}

#[test]
fn members_of_a_draining_host_leave_dns_and_stay_in_the_datapath() {
    let own = [entry(1, MemberState::Ready)];
    let remote = [entry(3, MemberState::Ready)];
    for drained in ["a", "b"] {
        let before = view(&[("a", Liveness::Alive, &own), ("b", Liveness::Alive, &remote)]);
        let mut after = before.clone();
        let host = after.hosts.get_mut(&drained.parse::<HostId>().unwrap()).unwrap();
        Arc::make_mut(&mut host.records).host.draining = true;
        let (desired, ledger) = project(&after, &own);
        assert_eq!(desired, project(&before, &own).0);
        let named: Vec<_> = zone_members(&after, &ledger, pn()).iter().map(|m| m.address).collect();
        assert_eq!(named, [if drained == "a" { remote[0].address } else { own[0].address }]);
        // The ledger reports the host's members as changed.
        let mut followed = Ledger::default();
        followed.track(pn(), &View::default());
        followed.apply(&ViewChanges::between(&View::default(), &before));
        let news = followed.apply(&ViewChanges::between(&before, &after));
        let members = if drained == "a" { &own } else { &remote };
        let expected = ChangedMembers::Addresses(members.iter().map(|e| e.address).collect());
        assert_eq!(news.networks.get(&pn()), Some(&expected));
    }
}

#[test]
fn an_isolated_host_keeps_members_of_dead_hosts_in_dns() {
    let own = [entry(1, MemberState::Ready)];
    let remote = [entry(3, MemberState::Ready)];
    let mut view = view(&[("a", Liveness::Alive, &own), ("b", Liveness::Dead, &remote)]);
    view.isolated = true;
    let (_, ledger) = project(&view, &own);
    assert_eq!(zone_members(&view, &ledger, pn()).len(), 2);
}

#[test]
fn a_joining_member_is_in_the_datapath_but_not_in_dns() {
    let own = [entry(1, MemberState::Ready)];
    let remote = [entry(3, MemberState::Joining)];
    let view = view(&[("a", Liveness::Alive, &own), ("b", Liveness::Alive, &remote)]);
    let (desired, ledger) = project(&view, &own);
    assert_eq!(desired.networks[&pn().to_string()].fabric.fdb.len(), 1);
    assert_eq!(zone_members(&view, &ledger, pn()).len(), 1);
}

/// The new member's own handshake may have been dropped, and kernel WireGuard would wait 5 s before retrying it.
#[test]
fn a_host_initiates_handshakes_with_recent_members_that_are_ready() {
    let own = [entry(1, MemberState::Ready)];
    let remote = [entry(3, MemberState::Joining), entry(4, MemberState::Ready)];
    let view = view(&[("a", Liveness::Alive, &own), ("b", Liveness::Alive, &remote)]);
    let ledger = Ledger::from_view(&view);
    for young in [true, false] {
        let desired = desired(&view, &ledger, &here(), &own, |_| young);
        let peers = &desired.networks[&pn().to_string()].peers;
        let greeted: Vec<_> =
            peers.values().filter(|peer| peer.initiate_handshake).map(|peer| *peer.endpoint.ip()).collect();
        assert_eq!(greeted, if young { vec![remote[1].address] } else { vec![] });
    }
}

#[test]
fn a_member_that_lost_its_address_is_not_a_peer() {
    let own = [entry(1, MemberState::Ready)];
    let mut loser = entry(9, MemberState::Ready);
    loser.address = own[0].address;
    let witness = [entry(5, MemberState::Ready)];
    let view = view(&[
        ("a", Liveness::Alive, &own),
        ("b", Liveness::Alive, &[loser]),
        ("c", Liveness::Alive, &witness),
    ]);
    let (desired, ledger) = project(&view, &own);
    let network = &desired.networks[&pn().to_string()];
    let peers: Vec<_> = network.peers_of(&network.members[own[0].member.as_str()]).collect();
    assert_eq!(peers.len(), 1, "only the holder of the address");
    assert_eq!(zone_members(&view, &ledger, pn()).len(), 2);
    assert_eq!(peers[0].1.endpoint.port(), WIREGUARD_PORT);
}

#[test]
fn the_smallest_underlay_determines_the_mtu() {
    let own = [entry(1, MemberState::Ready)];
    let view = view(&[("a", Liveness::Alive, &own), ("c", Liveness::Alive, &[])]);
    let (desired, _) = project(&view, &own);
    let network = &desired.networks[&pn().to_string()];
    assert_eq!((network.fabric.mtu, network.members[own[0].member.as_str()].mtu), (1350, 1290));
}

#[test]
fn an_ipv6_address_is_in_its_networks_prefix_and_contains_the_ipv4_address() {
    let other: NetworkId = "pn-bd0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c".parse().unwrap();
    assert_ne!(ula(pn()), ula(other));
    let address = address6(pn(), Ipv4Addr::new(10, 240, 0, 1));
    assert!(ula(pn()).contains(&address));
    assert!(address.to_string().ends_with("af0:1"), "{address}");
    assert_eq!(ula(pn()).network().octets()[0], 0xfd);
}

#[test]
fn a_member_has_names_by_ordinal_process_type_and_app() {
    assert_eq!(dns_names("api.shop.internal", "web", Some(1)).len(), 3);
    assert_eq!(dns_names("api.shop.internal", "worker", Some(1)).len(), 2);
    assert_eq!(dns_names("api.shop.internal", "worker", None)[0], "worker.api.shop.internal");
}

#[test]
fn s30_a_copied_member_id_does_not_redirect_packets() {
    let (own, victim) = ([entry(1, MemberState::Ready)], entry(3, MemberState::Ready));
    let copy = Entry { member: victim.member.clone(), ..entry(9, MemberState::Ready) };
    let view = view(&[
        ("a", Liveness::Alive, &own),
        ("b", Liveness::Alive, std::slice::from_ref(&victim)),
        ("c", Liveness::Alive, &[copy]),
    ]);
    let network = &project(&view, &own).0.networks[&pn().to_string()];
    let peer = network.peers.values().find(|peer| *peer.endpoint.ip() == victim.address).unwrap();
    assert_eq!(network.fabric.fdb[&peer.mac].address, "192.0.2.2".parse::<IpAddr>().unwrap());
}

#[test]
fn s31_a_member_has_no_ipv6_address_but_its_own() {
    let own = [entry(1, MemberState::Ready)];
    let with_ipv6 = |last, of| {
        let address6 = Some(address6(pn(), Ipv4Addr::new(10, 240, 0, of)));
        let mut member = Entry { address6, ..entry(last, MemberState::Ready) };
        member.claim.ipv6 = true;
        member
    };
    let view =
        view(&[("a", Liveness::Alive, &own), ("b", Liveness::Alive, &[with_ipv6(3, 3), with_ipv6(9, 3)])]);
    let (desired, ledger) = project(&view, &own);
    let peers = desired.networks[&pn().to_string()].peers.values();
    let addresses: Vec<IpAddr> = peers.flat_map(|peer| peer.allowed_ips.iter().copied()).collect();
    let stolen = IpAddr::V6(address6(pn(), Ipv4Addr::new(10, 240, 0, 3)));
    assert_eq!(addresses.iter().filter(|address| **address == stolen).count(), 1, "{addresses:?}");
    let named = zone_members(&view, &ledger, pn()).into_iter().filter_map(|member| member.address6);
    assert_eq!(named.filter(|address| *address == stolen).count(), 1);
}
