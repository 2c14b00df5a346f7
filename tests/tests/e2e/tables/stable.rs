//! Which names get a stable address, and where it leads.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};

use tests::checks::findings::break_and_undo;
use tests::underlay::sniffer::Sniffer;
use tests::wait::timed;
use tests::{Lab, eventually, patience, seconds, want};

use super::shop::{App, PORT, assert_refused, prints, region, stable, warren};

#[test]
fn a_stable_address_spreads_connections_and_changes_no_other_name() {
    let lab = Lab::new("stable");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let apps = [
        App::start(a, "client", "client", ""),
        App::start(a, "one", "api", ""),
        App::start(b, "two", "api", ""),
    ];
    let ([client, one, two], etcd) = (&apps, App::start(b, "etcd", "etcd", "--balance off"));
    let (from, by_id) = (&client.container, one.attached.names.clone());
    let names =
        by_id.iter().map(String::as_str).chain(["web.api.shop.internal", "2.web.api.shop.internal", "etcd"]);
    let answers = || names.clone().map(|name| from.addresses(name)).collect::<Vec<_>>();
    let (plain, before) = eventually(seconds(5), "all are in DNS", || {
        let all = (from.addresses("api"), answers());
        want(all.0.len() == 2 && all.1.iter().all(|found| !found.is_empty()), &all).map(|()| all)
    });
    assert!(
        from.addresses("any.web.api.shop.internal").is_empty()
            && !from.netns().run("nft list tables").contains("balance")
    );

    warren(a, "network update shop --balance on").ok();
    let (api, any) = (stable(from, "api"), stable(from, &format!("any.{}", by_id[1])));
    assert_eq!(
        (stable(from, "api.shop.internal"), stable(&etcd.container, "any.web.api.shop.internal")),
        (api, any)
    );
    assert_eq!((answers(), one.container.addresses("api")), (before, plain.clone()));
    let both = BTreeSet::from(["one", "two"].map(String::from));
    assert_eq!((0..40).map(|_| from.ask_tcp(api, PORT).unwrap()).collect::<BTreeSet<_>>(), both);
    assert_eq!((0..40).map(|_| from.ask_udp(any, PORT, 100).unwrap()).collect::<BTreeSet<_>>(), both);
    assert_eq!((0..40).map(|_| one.container.ask_tcp(any, PORT).unwrap()).collect::<BTreeSet<_>>(), both);
    assert!(from.ping(api, 56) && from.netns().run("nft list ruleset").contains("one-of-2"));

    prints(
        a,
        "dns lookup api --as client",
        &format!("→ {}  2.web.api.shop.internal on b", two.attached.address),
    );
    for name in ["api", "any.web.api.shop.internal", &api.to_string()] {
        // For a moment after each change, `explain` finds the kernel behind.
        eventually(seconds(20), "explain finds both containers", || {
            let outcome = warren(b, &format!("explain client {name}"));
            want(outcome.code == 0 && outcome.stdout.contains("leads to 2 containers"), outcome)
        });
    }
    tests::checks::map::edge(a, "shop", ["client", "api"], |edge| edge.connections > 0);

    assert_eq!(warren(b, "drain two").ok().stdout, "two is drained on 2 of 2 hosts\n");
    assert!((0..20).all(|_| from.ask_tcp(api, PORT).unwrap() == "one"));
    assert_eq!(from.addresses("web.api.shop.internal"), [one.attached.address]);
    warren(a, "drain two").refused(4, &["not attached on this host"]);
    warren(b, "drain two --off").ok();
    assert!((0..40).any(|_| from.ask_tcp(api, PORT).unwrap() == "two"));

    warren(a, "network update shop --balance off").ok();
    eventually(seconds(5), "the names are plain", || want(from.addresses("api") == plain, ()));
    assert!(from.ask_tcp(api, PORT).is_err());
    warren(a, "network update shop --balance on").ok();
    stable(from, "api");
    for app in apps.into_iter().chain([etcd]) {
        app.container.detach("shop").ok();
    }
    lab.assert_clean();
}

#[test]
fn servers_see_the_client_of_their_own_network() {
    let lab = Lab::new("stable-two");
    let [a, b] = &region(&lab, ["a", "b"], "--balance on");
    warren(a, "network create blog --balance on").ok();
    let client = a.container("client");
    let servers = ["shop", "blog"].map(|network| {
        let (own, server) = (client.join(network, "client", "web"), b.container(network));
        server.join(network, "api", "web");
        let listener = server.netns().enter(|| TcpListener::bind(("0.0.0.0", PORT))).unwrap();
        (stable(&client, &format!("api.{network}.internal")), own.address, listener, server)
    });
    let check = |(address, own, listener, _): &(Ipv4Addr, Ipv4Addr, TcpListener, _)| {
        client
            .netns()
            .enter(|| TcpStream::connect_timeout(&(*address, PORT).into(), patience(seconds(10))))
            .unwrap();
        assert_eq!(listener.accept().unwrap().1.ip(), IpAddr::from(*own));
    };
    servers.iter().for_each(check);
    client.detach("shop").ok();
    eventually(seconds(10), "shop is gone", || want(!client.netns().run("ip link").contains("wg0"), ()));
    check(&servers[1]);
}

#[test]
fn a_container_without_the_table_sends_nothing_unencrypted() {
    let lab = Lab::new("stable-flush");
    let [a] = &region(&lab, ["a"], "--balance on");
    let (client, _api) = (App::start(a, "client", "client", "").container, App::start(a, "one", "api", ""));
    let (api, outside) = (stable(&client, "api"), Sniffer::start(client.netns(), Some("eth0")));
    a.kill_agent();
    client.netns().run("nft flush ruleset");
    assert!(client.ask_tcp(api, PORT).is_err());
    client.netns().run("ip link del wg0");
    assert!(client.netns().enter(|| UdpSocket::bind("0.0.0.0:0")?.send_to(b"secret", (api, PORT))).is_err());
    assert!(!outside.stop().iter().any(|frame| frame.ipv4().is_some_and(|(_, to, _)| to == api)));
    a.restart_agent();
    let works = || {
        eventually(seconds(40), "the table is restored", || {
            client.ask_tcp(api, PORT).map_err(|e| e.to_string())
        })
    };
    works();
    let tables = client.netns().run("nft list tables");
    client
        .netns()
        .run(&format!("nft flush {}", tables.lines().find(|line| line.contains("balance")).unwrap()));
    works();
}

#[test]
fn a_container_that_routes_the_range_itself_gets_plain_addresses() {
    let lab = Lab::new("stable-route");
    let [a] = &region(&lab, ["a"], "--balance on");
    let (api, client) = (App::start(a, "one", "api", ""), a.container("client"));
    let join_with_route = || {
        client.netns().run("ip route add 245.0.0.0/8 dev eth0");
        client.join("shop", "client", "web");
        for name in ["api", "any.web.api.shop.internal"] {
            assert_eq!(client.addresses(name), [api.attached.address]);
        }
        assert_eq!(client.ask_tcp(api.attached.address, PORT).unwrap(), "one");
    };
    break_and_undo(
        a,
        ("kernel-error", "route to 245.0.0.0/8 overlaps"),
        seconds(40),
        join_with_route,
        |()| client.netns().run("ip route del 245.0.0.0/8"),
    );
    assert_eq!(client.ask_tcp(stable(&client, "api"), PORT).unwrap(), "one");
}

#[test]
fn waits_end_after_half_a_minute() {
    let lab = Lab::new("stable-wait");
    let [a] = &region(&lab, ["a"], "--balance on");
    let (client, _api, gone) = (
        App::start(a, "client", "client", "").container,
        App::start(a, "one", "api", ""),
        App::start(a, "gone", "gone", ""),
    );
    let targets = [(stable(&client, "api"), 1), (stable(&client, "gone"), PORT)];
    // A detach returns before the client's table has changed.
    warren(a, "drain gone").ok();
    gone.container.detach("shop").ok();
    let connect = |to: (Ipv4Addr, u16)| {
        timed(|| {
            client
                .netns()
                .enter(|| TcpStream::connect_timeout(&to.into(), seconds(100)))
                .map(|_| String::new())
        })
    };
    std::thread::scope(|scope| {
        for (result, took) in
            targets.map(|to| scope.spawn(move || connect(to))).map(|waiting| waiting.join().unwrap())
        {
            assert!(took > seconds(10), "{result:?} after {took:?}");
            assert_refused(result);
        }
    });
    assert!(client.addresses("gone").is_empty());
    assert_refused(client.ask_tcp(Ipv4Addr::new(244, 1, 2, 3), PORT));
    let (closed, took) = connect(targets[0]);
    assert!(took < patience(seconds(4)), "{took:?}");
    assert_refused(closed);
    // A client that does not repeat a refused attempt at once waits for its retransmission timer, which takes 1 s.
    let fastest = (0..5).map(|_| connect(targets[0]).1).min().unwrap();
    assert!(fastest < seconds(1), "{fastest:?}");
}
