//! One tenant uses up what all tenants of a host share.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::process::Background;
use tests::programs::docker::{Docker, IMAGE};
use tests::workloads::neighbours::{BusyLoop, TRACK_CONNECTIONS, UPSTREAM, query_domain, serve_upstream};
use tests::{Host, Lab, eventually, lab, seconds, want};

/// libnetwork#2214, moby#22185
#[test]
fn queries_for_a_dead_domain_fail_only_in_their_own_network() {
    let lab = Lab::new("dns-share");
    let host = lab.host("a");
    host.set("dns.upstreams", UPSTREAM).restart_agent();
    let _upstream = serve_upstream(host.netns());
    let quiet = host.bare_container("quiet");
    quiet.join("quiet", "app", "web");
    let busy = Vec::from_iter((0..40).map(|number| host.bare_container(&format!("busy{number}"))));
    for container in &busy {
        container.join("busy", "app", "web");
    }

    let load = Vec::from_iter(
        busy.iter().map(|container| query_domain(container.netns(), "dead", Duration::from_millis(25))),
    );
    assert_eq!(wait_for_finding(&host, ("dns-share-used", "busy"), seconds(30)).subject, "busy");
    for _ in 0..200 {
        assert_eq!(quiet.lookup("example.test", RecordType::A).unwrap().code, ResponseCode::NoError);
    }

    drop(load);
    wait_for_no_finding(&host, "dns-share-used", seconds(60));
    assert_eq!(busy[0].lookup("example.test", RecordType::A).unwrap().code, ResponseCode::NoError);
}

/// felix#617, kubernetes#71261
#[test]
fn a_finding_names_the_network_that_fills_the_conntrack_table() {
    tests::process::need(&["conntrack"]);
    let lab = Lab::new("conntrack");
    let host = &lab.region(&["a"])[0];
    host.shell(TRACK_CONNECTIONS).ok();
    host.netns().sysctl("net/netfilter/nf_conntrack_udp_timeout", "300");
    host.netns().run("ip route add local 198.18.0.0/15 dev lo");
    host.container("quiet").join("quiet", "app", "web");
    let busy = host.container("busy");
    busy.join("busy", "app", "web");

    let socket = busy.netns().enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    let load = BusyLoop::start(busy.netns(), move |turn| {
        let [_, port, high, low] = turn.to_be_bytes();
        _ = socket.send_to(b"", (Ipv4Addr::new(198, 18, high, low), 20_000 + u16::from(port)));
    });
    wait_for_finding(host, ("host-conntrack-full", "the containers of busy have"), seconds(120));

    drop(load);
    // This stands for the timeout of the entries.
    host.netns().run("conntrack -F");
    wait_for_no_finding(host, "host-conntrack-full", seconds(10));
}

#[track_caller]
fn wait_for_table(host: &Host, exists: bool) {
    eventually(seconds(15), "the table has followed the setting", || {
        let tables = host.netns().run("nft list tables");
        want(tables.contains("warren-notrack") == exists, tables)
    });
}

/// calico#8934
#[test]
fn with_notrack_private_traffic_needs_no_conntrack_entry() {
    for lab in [Lab::new("notrack"), Lab::on_ipv6("notrack")] {
        let hosts = lab.region_without_links(&["a", "b"]);
        let (client, _) = hosts[0].web();
        let (_server, server) = hosts[1].web();

        // A full table treats packets like this.
        for hook in ["input", "output"] {
            let rule = "meta l4proto udp ct state != untracked drop";
            hosts[0].shell(&format!("nft 'table inet full {{ chain {hook} {{ type filter hook {hook} priority 0; {rule}; }}; }}'")).ok();
        }
        assert!(!client.ping(server.address, 56));

        hosts[0].stop_agent();
        hosts[0].set("underlay.notrack", "true").restart_agent();
        hosts[0].netns().run("nft delete table inet warren-notrack");
        wait_for_table(&hosts[0], true);
        eventually(seconds(30), "packets pass", || want(client.ping(server.address, 56), ()));
        hosts[1].wait_hosts(2);

        hosts[0].stop_agent();
        wait_for_table(&hosts[0], true);
        if hosts[0].address().is_ipv4() {
            hosts[0].shell(&format!("warren reset --config {}", hosts[0].write_config().display())).ok();
        } else {
            hosts[0].unset();
            hosts[0].start_agent();
        }
        wait_for_table(&hosts[0], false);
    }
}

#[test]
fn a_refused_notrack_table_is_reported() {
    let lab = Lab::new("notrack");
    let host = lab.host("a");
    let mut command = host.netns().command("nft");
    let (input, mut commands) = std::io::pipe().unwrap();
    command.stdin(input);
    let owner = Background::start(command, "-i");
    std::io::Write::write_all(&mut commands, b"add table inet warren-notrack { flags owner; }\n").unwrap();
    wait_for_table(&host, true);

    host.set("underlay.notrack", "true").restart_agent();
    wait_for_finding(&host, ("notrack-failed", "has no effect"), seconds(15));
    drop(owner);
    wait_for_no_finding(&host, "notrack-failed", seconds(15));
}

#[test]
fn tenants_that_reach_each_other_on_the_default_bridge_are_reported() {
    let lab = Lab::new("bridge");
    let hosts = [lab.host("a")];
    let host = &hosts[0];
    let docker = Docker::start(host);
    lab::start(&hosts);

    assert!(start_two_tenants(host, &docker, "bridge"));
    let finding = wait_for_finding(host, ("bridge-shared", "one in one"), seconds(15));

    host.shell("docker rm -f one two").ok();
    host.shell(finding.fix.split('`').nth(1).unwrap()).ok();
    assert!(!start_two_tenants(host, &docker, "tenants"));
    wait_for_no_finding(host, "bridge-shared", seconds(15));
}

/// Returns whether they reach each other on the bridge.
fn start_two_tenants(host: &Host, docker: &Docker, bridge: &str) -> bool {
    for name in ["one", "two"] {
        docker.run(&["run", "-d", "--name", name, "--network", bridge, IMAGE, "sleep", "1000"]).ok();
        host.shell(&format!("warren attach --network {name} --docker {name}")).ok();
    }

    let address = &docker.inspect("two")["NetworkSettings"]["Networks"][bridge]["IPAddress"];
    docker.container("one").try_run(&format!("ping -c 1 -W 2 {}", address.as_str().unwrap())).status.success()
}
