//! SRV and TXT records, forwarding, and a container that flushes our firewall rules.

use std::net::UdpSocket;
use std::sync::Arc;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use tests::checks::findings::break_and_undo;
use tests::ids::{AP, AP2, PN, PN2, name};
use tests::{Attached, Container, Host, Lab, eventually, lab, patience, seconds, want};

/// Starts a name server on the host's loopback that answers every query. It stops when the returned handle is dropped.
fn upstream(host: &Host) -> Arc<()> {
    let socket = host.netns().enter(|| UdpSocket::bind("127.0.0.1:5353")).expect("the port is free");
    socket.set_read_timeout(Some(patience(seconds(1)))).expect("a timeout can be set");
    let wanted = Arc::new(());
    let still = Arc::downgrade(&wanted);
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while still.strong_count() > 0 {
            let Ok((length, from)) = socket.recv_from(&mut query) else { continue };
            // Build a NOERROR response with one address after the question.
            (query[2], query[3], query[7]) = (0x81, 0x80, 1);
            let address = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 30, 0, 4, 198, 51, 100, 1];
            let _ = socket.send_to(&[&query[..length], &address].concat(), from);
        }
    });
    wanted
}

/// The response code that a container gets for a public name.
fn resolve_public(container: &Container) -> Result<ResponseCode, String> {
    let answer = container.lookup("www.example.org", RecordType::A).map_err(|e| e.to_string())?;
    let expected = if answer.code == ResponseCode::NoError { 1 } else { 0 };
    if answer.addresses.len() == expected { Ok(answer.code) } else { Err(format!("{answer:?}")) }
}

#[test]
fn a_network_can_disable_forwarding_of_other_names() {
    let lab = Lab::new("forward");
    let hosts = [lab.host("a"), lab.host("b")];
    let _upstreams = hosts.each_ref().map(|host| {
        host.set("dns.upstreams", "127.0.0.1:5353");
        upstream(host)
    });
    lab::start(&hosts);
    let [a, b] = &hosts;
    let (c1, c2, other) = (a.container("c1"), b.container("c2"), a.container("other"));
    let member = c1.join(PN, AP, "web");
    c2.join(PN, AP, "web");
    other.join(PN2, AP2, "web");
    for container in [&c1, &c2, &other] {
        assert_eq!(resolve_public(container), Ok(ResponseCode::NoError), "{}", container.name());
    }

    a.warren(&["network", "update", PN, "--forward", "off"]).ok();
    assert_eq!(resolve_public(&c1), Ok(ResponseCode::NXDomain), "the setting applies locally at once");
    eventually(seconds(5), "the other host applies the setting", || {
        want(resolve_public(&c2) == Ok(ResponseCode::NXDomain), resolve_public(&c2))
    });
    assert_eq!(c2.addresses(&member.names[0]), [member.address]);
    assert_eq!(resolve_public(&other), Ok(ResponseCode::NoError), "other networks still forward");
    let forwards = |network: &str| {
        let rows = b.warren(&["networks", "-o", "json"]).rows();
        rows.iter().find(|row| row["network"] == network).expect("the network is listed")["forward"].clone()
    };
    assert_eq!((forwards(PN), forwards(PN2)), (false.into(), true.into()));
    for (host, client, rcode) in [(b, "c2", "NXDOMAIN"), (a, "other", "FORWARD")] {
        let looked_up =
            host.warren(&["dns", "lookup", "www.example.org", "--as", client, "-o", "json"]).stdout;
        assert!(looked_up.contains(rcode), "{looked_up}");
    }

    b.warren(&["network", "update", PN2, "--forward", "off"]).ok();
    eventually(seconds(5), "a change through a host without members applies", || {
        want(resolve_public(&other) == Ok(ResponseCode::NXDomain), resolve_public(&other))
    });

    // The setting survives a restart: it applies from the first query, without input from other hosts.
    b.kill_agent();
    b.start_agent();
    let first = eventually(seconds(10), "DNS responds again", || resolve_public(&c2));
    assert_eq!(first, ResponseCode::NXDomain);

    // Any attach can change the setting, including the first attach in a network.
    b.wait_ready();
    b.container("c3").attach(PN, AP, &["--forward", "on"]).ok();
    eventually(seconds(5), "forwarding resumes", || {
        want(resolve_public(&c1) == Ok(ResponseCode::NoError), resolve_public(&c1))
    });
    let closed = b.container("closed");
    closed.attach("pn-0d7c0f6e-2d0a-4b7e-9c1f-6f1d2c3b4a59", AP, &["--forward", "off"]).ok();
    assert_eq!(resolve_public(&closed), Ok(ResponseCode::NXDomain));
}

#[test]
fn published_ports_have_srv_records_on_every_host() {
    let lab = Lab::new("services");
    let hosts = lab.region(&["a", "b"]);
    let (c1, c2, client) = (hosts[0].container("c1"), hosts[1].container("c2"), hosts[1].container("asker"));
    let [http, dns] = ["tcp/3000:http", "udp/53"].map(|port| format!("--publish={port}"));
    c1.attach(PN, AP, &["--type", "web", &http, &dns]).ok();
    c2.attach(PN, AP, &["--type", "web", "--publish", "tcp/3001:http"]).ok();
    client.join(PN, AP, "worker");
    let service = format!("_http._tcp.{}", name(AP, PN));
    eventually(seconds(5), "both members have SRV records for http", || {
        let found = client.dig(&format!("+short {service} SRV"));
        let mut lines: Vec<_> =
            found.lines().map(|line| line.split(".ap-").next().unwrap_or_default()).collect();
        lines.sort();
        want(lines == ["0 1 3000 1.web", "0 1 3001 2.web"], found)
    });
    let unnamed = client.dig(&format!("+short _53._udp.web.{} SRV", name(AP, PN)));
    assert!(unnamed.starts_with("0 1 53 1.web."), "{unnamed}");
    let facts = client.dig(&format!("+short 2.web.{} TXT", name(AP, PN)));
    assert!(facts.contains("\"host=b\"") && facts.contains("\"port=tcp/3001:http\""), "{facts}");

    let looked_up = hosts[1].warren(&["dns", "lookup", &service, "--as", "asker"]).ok().stdout.clone();
    assert!(looked_up.contains(":3000") && looked_up.contains(":3001"), "{looked_up}");
    c1.attach(PN, AP, &["--publish", "sctp/1"]).refused(2, &["tcp/PORT"]);

    // Published ports survive an agent restart.
    hosts[0].kill_agent();
    hosts[0].start_agent();
    hosts[0].wait_ready();
    eventually(seconds(10), "the port is published again", || {
        let found = client.dig(&format!("+short _http._tcp.1.web.{} SRV", name(AP, PN)));
        want(found.starts_with("0 1 3000 1.web."), found)
    });
}

#[test]
fn flushed_firewall_rules_are_restored_and_reported() {
    let lab = Lab::new("flush");
    let hosts = lab.region(&["a"]);
    let c1 = hosts[0].container("c1");
    let member = c1.join(PN, AP, "web");
    assert!(!c1.addresses(&member.names[0]).is_empty());
    let flush = || {
        c1.netns().run("nft flush ruleset");
        assert!(c1.lookup(&member.names[0], RecordType::A).is_err(), "nothing listens on port 53");
    };
    // The next audit restores the rules. The finding stays, because the program may run again.
    let restored = ("nftables-flushed", "removed warren's nftables rules in container c1");
    break_and_undo(&hosts[0], restored, seconds(45), flush, |()| {
        assert!(!c1.addresses(&member.names[0]).is_empty());
        hosts[0].warren(&["status", "--check"]).refused(7, &[]);
        c1.detach(PN).ok();
    });
    lab.assert_clean();
}

#[test]
fn short_names_resolve_in_their_network_and_other_names_are_forwarded() {
    const UPSTREAM: &str = "198.51.100.1";
    let lab = Lab::new("short-names");
    let hosts = [lab.host("a"), lab.host("b")];
    let [a, b] = &hosts;
    b.set("dns.upstreams", "127.0.0.1:5353");
    let _upstream = upstream(b);
    lab::start(&hosts);
    let (api, worker) = (a.container("api"), a.container("worker"));
    let (client, stranger) = (b.container("client"), b.container("stranger"));
    let web = api.join("shop", "api", "web");
    let second = ["--type", "worker", "--ordinal", "2", "--publish", "tcp/3000:http"];
    let second = Attached::from(worker.attach("shop", "api", &second).json());
    // Attach by network id: this host learns the network's name from the other host.
    client.join(&web.network, AP, "web");
    stranger.join("bank", AP, "web");
    // Disable EDNS, which the fake upstream does not support.
    let digs = |container: &Container, query: &str, expected: &str| {
        eventually(seconds(5), &format!("{query} resolves to {expected} in {}", container.name()), || {
            let answer = container.dig(&format!("+short +noedns {query}"));
            want(answer.trim() == expected, answer)
        });
    };
    for (query, expected) in [
        ("api", web.address.to_string()),
        ("api.shop.internal", web.address.to_string()),
        ("worker.api.shop.internal", second.address.to_string()),
        ("2.worker.api.shop.internal", second.address.to_string()),
        (&web.names[0], web.address.to_string()),
    ] {
        digs(&client, query, &expected);
        digs(&client, &format!("+tcp {query}"), &expected);
    }
    let service = client.dig("+short SRV _http._tcp.worker.api.shop.internal");
    assert!(service.contains(" 3000 2.worker.api.shop.internal."), "{service}");
    digs(&client, &format!("-x {}", second.address), "2.worker.api.shop.internal.");
    for other in ["printer", "api.shop", "host.docker.internal", "api.bank.internal"] {
        digs(&client, other, UPSTREAM);
    }
    for private in ["api", "api.shop.internal"] {
        digs(&stranger, private, UPSTREAM);
    }

    api.detach("shop").ok();
    digs(&client, "api", UPSTREAM);
    assert!(client.dig("web.api.shop.internal").contains("status: NXDOMAIN"));
}
