//! Hosts in networks that block UDP.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::process::{Background, need};
use tests::underlay::internet::Internet;
use tests::underlay::line::{LineQueue, LineShape};
use tests::underlay::topology::{Nat, Switch, block};
use tests::wait::{clock, paced};
use tests::workloads::bulk;
use tests::{Lab, eventually, lab, patience, seconds, want};

use super::remote_joins::{at_home, joins_as_remote};
use super::setups::{fails, machines, plug, prints, talk};
use super::web::{Web, goes_on};

const UDP: Option<&str> = Some("ip protocol udp");

#[test]
fn a_host_joins_over_tcp_and_returns_to_udp() {
    let lab = Lab::new("tcp");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    plug(&a, (&internet, "eth0"), &["192.0.2.2/24"], Some("192.0.2.254"));
    let router = at_home(&lab, &internet, &b, "192.0.2.9");
    block(&router, UDP);
    fails(
        &b,
        &a.warren("up --region lab").token(),
        &["in its firewall", "in this host's network", "--tcp-port 443` on host-a"],
    );
    let web_server = a.netns().enter(|| TcpListener::bind("0.0.0.0:443")).unwrap();
    a.warren("up --tcp-port 443").refused(6, &["cannot listen on TCP", "relay.tcp_listen"]);
    a.run("printf '[relay]\\ntcp_listen = \"127.0.0.1:7947\"\\ntcp_port = 443\\n' >>/etc/warren/agent.toml")
        .ok();
    b.warren(&format!("up {}", a.warren("up").token()))
        .refused(7, &["TCP 443 is open, but another program answers"]);
    drop(web_server);
    a.run("sed -i /^tcp_/d /etc/warren/agent.toml").ok();
    a.warren("up --tcp-port 443 --relay 192.0.2.2").ok();
    joins_as_remote(&b, &a.warren("up --tcp-port 443").token());
    let other = talk(&a, &b);
    [&a, &b].iter().for_each(|machine| prints(machine, "hosts", "direct (tcp)"));
    assert!(b.warren("status --check").ok().stdout.contains("[udp-blocked]"));

    block(&router, None);
    eventually(seconds(60), "the link is back on UDP, and its stream is closed", || {
        let seen = b.warren("hosts").stdout + &b.netns().run("ss -Htn state established dport 443");
        want(seen.contains("direct") && !seen.contains("tcp") && !seen.contains(":443"), seen)
    });
    a.reaches("one", &other);
}

#[test]
fn a_proxy_passes_links_on_by_their_server_name() {
    need(&["haproxy"]);
    let lab = Lab::new("sni");
    let internet = Internet::new(&lab);
    let sites = [(); 2].map(|()| internet.site(Nat::Masquerade, false));
    let hosts = [internet.public("a"), internet.remote("x", &sites[0]), internet.remote("y", &sites[1])];
    let [a, x, y] = &hosts;
    let guide = include_str!("../../../../docs/guides/anywhere.md");
    let config = lab.dir().join("haproxy.cfg");
    fs::write(&config, guide.split("```").find_map(|block| block.strip_prefix("haproxy")).unwrap()).unwrap();
    let start_proxy =
        || Background::start(a.netns().command("haproxy"), &format!("-db -f {}", config.display()));
    let proxy = start_proxy();
    a.set("relay.tcp_port", "443").set("relay.tcp_listen", "127.0.0.1:7947");
    lab::start(&hosts);
    let (from, to) = (Web::on(x), Web::on(y));
    let flows = [from.flow(&to)];

    // Both hosts know the port only from the relay's record.
    sites.iter().for_each(|site| site.block(UDP));
    [x, y].iter().for_each(|host| _ = wait_for_finding(host, ("udp-blocked", "TCP 443"), seconds(30)));
    goes_on(&flows, "the change to TCP");
    let server = (to.container.netns(), (to.attached.address, 9000).into());
    let [sent, received] = bulk::send(from.container.netns(), server, 2 << 20, 1).unwrap();
    assert_eq!(sent, received);
    sites[0].renumber();
    goes_on(&flows, "a new public address");
    drop(proxy);
    wait_for_finding(x, ("relays-unreachable", "allow TCP 443"), seconds(30));
    let _proxy = start_proxy();
    goes_on(&flows, "a restart of the proxy");
    flows.into_iter().for_each(|flow| _ = flow.stop().unwrap());
}

#[test]
fn a_flood_over_tcp_makes_no_host_look_dead() {
    let lab = Lab::new("tcpfull");
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Masquerade, false);
    let hosts = [internet.public("a"), internet.remote("b", &site)];
    let [a, b] = &hosts;
    site.block(UDP);
    let _line =
        site.shape(LineShape { delay_ms: 10, rate: Some((10.0, LineQueue::Drops)), ..LineShape::default() });
    a.set("relay.tcp_port", "443");
    b.set("gossip.seed_tcp_port", "443");
    lab::start(&hosts);
    let (from, to) = (Web::on(b), Web::on(a));
    from.reaches(&to);
    let (socket, start) = (from.container.netns().enter(|| UdpSocket::bind("0.0.0.0:0").unwrap()), clock());
    // Five times what the line carries.
    paced(Duration::from_millis(10), || {
        (0..50).for_each(|_| _ = socket.send_to(&[0; 1250], (to.attached.address, 9)));
        start.elapsed() < seconds(6)
    });
    assert!(b.metric("warren_link_drops_total", &["queue"]) > 0.0);
    assert!(hosts.iter().all(|host| !host.warren(&["events", "-o", "json"]).stdout.contains("host-dead")));
    from.reaches(&to);
}

#[test]
fn the_port_opens_once_it_is_free_and_limits_strangers() {
    let lab = Lab::new("port");
    let a = &lab.host("a");
    let web_server = a.netns().enter(|| TcpListener::bind("0.0.0.0:443")).unwrap();
    a.set("relay.tcp_port", "443").restart_agent();
    wait_for_finding(a, ("tcp-port-closed", "in use"), seconds(10));
    drop(web_server);
    wait_for_no_finding(a, "tcp-port-closed", seconds(10));

    let mut strangers = a.netns().enter(|| [(); 40].map(|()| TcpStream::connect("192.0.2.1:443").unwrap()));
    strangers[0].write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    for mut stranger in strangers {
        stranger.set_read_timeout(Some(patience(seconds(10)))).unwrap();
        stranger.read_to_end(&mut Vec::new()).expect("the agent closes the stream");
    }
    let counted = ["begun", "ignored"].map(|outcome| a.metric("warren_gossip_handshakes_total", &[outcome]));
    assert_eq!(counted, [32.0, 8.0]);
}
