//! The full demo, with real packets: the commands that a user types on three hosts, and a check after each.

mod frozen;
mod guest;
mod tables;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::rr::RecordType;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tests::clients::dns;
use tests::clients::traffic::{Echo, ask_tcp, ask_udp};
use tests::host::HTTP;
use tests::underlay::sniffer::{Kind, Sniffer};
use tests::underlay::topology::{Nat, Switch, router};
use tests::wait::{eventually, patience, pause, seconds, timed, want};
use tests::workloads::calls::{CALL_PORT, Caller};
use tests::{Lab, Netns, lab};

use crate::host::{DemoHost, Job};
use crate::reporter::Reporter;

/// A marker that is sent through the private network and must not appear on the underlay.
const CLEARTEXT: &[u8] = b"the-secret-that-must-never-be-seen-on-the-wire";
const ECHO_PORT: u16 = 3000;
const AGENTS_DOWN: Duration = Duration::from_secs(5);
pub const HOSTS: [&str; 3] = ["host-a", "host-b", "host-c"];
pub const CURL: &str = "warren run --network private --app me curl -sS http://web";
const SHOP: &str = "sh -c 'while sleep 0.2; do curl -s -m 1 http://web; done'";

/// The number of steps. Hosts that are kept skip the last two.
pub fn steps(is_kept: bool) -> usize {
    usize::from(tables::may_expose()) + usize::from(guest::has_programs()) + if is_kept { 18 } else { 20 }
}

/// What runs during the demo.
pub struct Region {
    /// `web` on the first two hosts, and `shop` on the third.
    members: Vec<Workload>,
    agents: Vec<Job>,
    pub hosts: [DemoHost; 3],
    switch: Switch,
    lab: Lab,
}

/// A container that `warren run` has started.
struct Workload {
    job: Job,
    address: Ipv4Addr,
}

pub fn run(reporter: &mut Reporter, is_kept: bool) -> Option<Region> {
    let mut region = reporter.step("three hosts on one switch", || set_up(is_kept))?;
    if run_steps(reporter, &mut region, is_kept).is_none() {
        print_evidence(reporter, &region);
        return None;
    }
    Some(region)
}

fn run_steps(reporter: &mut Reporter, region: &mut Region, is_kept: bool) -> Option<()> {
    reporter.step("`warren up` on each makes them a region", || up(region))?;
    reporter.step("containers join the network `private`", || start_containers(region))?;
    reporter.step("they reach each other by name", || curl(region))?;
    reporter.step("the map shows who talks to whom", || map(region))?;
    reporter.step("every form of name resolves on every host", || names(region))?;
    reporter.step("TCP and UDP cross hosts, full-size packets too", || exchange_traffic(region))?;
    reporter.step("the wire shows VXLAN with WireGuard inside", || wire(region))?;
    reporter.step("a backend is replaced under load", || tables::deploy(region))?;
    reporter.step("a rule lets one app in, and no other", || tables::rules(region))?;
    if tables::may_expose() {
        reporter.step("a server outside of containers gets a name", || tables::expose(region))?;
    } else {
        reporter.print("SKIPPED a server outside of containers gets a name: add `--cap-add SYS_PTRACE`\n");
    }
    if guest::has_programs() {
        reporter.step("a laptop joins with plain WireGuard", || guest::visit(region))?;
    } else {
        reporter
            .print("SKIPPED a laptop joins with plain WireGuard: install wireguard-tools and wireguard-go\n");
    }
    reporter.step("another network sees and reaches nothing", || other_network(region))?;
    reporter.step("a host cannot reach its own members", || host_is_outside(region))?;
    reporter.step("a firewall breaks a path, and `explain` finds it", || firewall(region))?;
    reporter.step("a host behind NAT joins with the same command", || behind_nat(region))?;
    reporter.step("all agents are killed: calls by name go on", || agents_killed(region))?;
    reporter.step("an agent freezes: its database still answers", || frozen::freeze_agent(region))?;
    reporter.step("a host is cut off: only its members leave DNS", || host_cut_off(region))?;
    reporter.step("the host is back: names return, packets flow", || host_returns(region))?;
    if !is_kept {
        reporter.step("a container dies: it leaves DNS", || container_dies(region))?;
        reporter.step("`warren down` leaves nothing behind", || down(region))?;
    }
    Some(())
}

/// The hosts vanish with the demo, so this is all that a bug report can have.
fn print_evidence(reporter: &Reporter, region: &Region) {
    for host in &region.hosts {
        for line in ["warren status", "warren ps --all", "warren events"] {
            let outcome = host.run(line);
            reporter.print(&typed(host, line, &(outcome.stdout + &outcome.stderr)));
        }
    }

    for (host, agent) in region.hosts.iter().zip(&region.agents) {
        reporter.print(&format!("\nThe agent's log on {}:\n{}", host.name, agent.errors()));
    }
}

/// A command and its output, as the lines that follow a step's summary.
fn typed(host: &DemoHost, line: &str, output: &str) -> String {
    format!("\n{}# {line}\n{}", host.name, output.trim_end()).trim_end().to_owned()
}

fn set_up(is_kept: bool) -> (Region, String) {
    tests::process::need(&["nsenter", "curl", "nft"]);
    let lab = Lab::new("demo");
    let switch = Switch::new(&lab, "lan", 1500);
    let hosts = [0, 1, 2].map(|n| DemoHost::start(HOSTS[n], &switch, ("192.0.2", n as u8 + 1), is_kept));
    let region = Region { members: Vec::new(), agents: Vec::new(), hosts, switch, lab };
    (region, "network namespaces; nothing is installed on this machine".into())
}

/// Runs `warren up`. It stays in the foreground, because the hosts have no systemd.
fn start_agent(host: &DemoHost, token: &str) -> Job {
    let agent = host.spawn(&format!("warren up {token}"));
    eventually(seconds(30), &format!("the agent on {} is up", host.name), || {
        want(agent.errors().contains("Ctrl-C stops it"), agent.errors())
    });
    agent
}

fn up(region: &mut Region) -> ((), String) {
    let [a, b, c] = &region.hosts;
    let first = start_agent(a, "");
    let token = first.output().split_whitespace().last().unwrap_or_default().to_owned();
    let second = start_agent(b, &token);
    let invited = a.run("warren invite");
    let third = start_agent(c, &invited.token());
    let shown = [
        typed(a, "warren up", &first.output()),
        typed(b, &format!("warren up {token}"), &second.output()),
        typed(a, "warren invite", &invited.stdout),
        typed(c, &format!("warren up {}", invited.token()), &third.output()),
    ];
    region.agents = vec![first, second, third];
    let shorten = |text: String, token: &String| text.replace(token, &format!("{token:.12}…"));
    ((), [token, invited.token()].iter().fold(format!("no controller{}", shown.concat()), shorten))
}

/// Starts a container, and returns it with the command that did so.
fn start_container(host: &DemoHost, network: &str, app: &str, program: &str) -> (Workload, String) {
    let line = format!("warren run --network {network} --app {app} --type web {program}");
    let job = host.spawn(&line);
    let is_ours = |row: &Value| row["container"] == format!("run-{}", job.pid()) && row["state"] == "ready";
    let address = eventually(seconds(10), &format!("{app} runs on {}", host.name), || {
        let row = host.run("warren ps -o json").rows().into_iter().find(is_ours);
        row.and_then(|row| row["address"].as_str()?.parse().ok()).ok_or_else(|| job.errors())
    });
    (Workload { job, address }, typed(host, &format!("{line} &"), ""))
}

fn start_containers(region: &mut Region) -> ((), String) {
    let mut shown = "`hello` is a web server; with Docker: `docker run --network private`".to_owned();
    for (host, (app, program)) in
        region.hosts.iter().zip([("web", "hello"), ("web", "hello"), ("shop", SHOP)])
    {
        let (member, command) = start_container(host, "private", app, program);
        region.members.push(member);
        shown += &command;
    }
    let listed = eventually(seconds(5), "host-a lists all containers", || {
        let listed = region.hosts[0].run("warren ps --all").stdout;
        want(region.members.iter().all(|member| listed.contains(&member.address.to_string())), &listed)
            .map(|()| listed)
    });
    ((), shown + &typed(&region.hosts[0], "warren ps --all", &listed))
}

fn curl(region: &Region) -> ((), String) {
    let answer = region.hosts[2].run(CURL);
    assert!(answer.ok().stdout.starts_with("Hello from host-"), "{answer:?}");
    ((), format!("on any port{}", typed(&region.hosts[2], CURL, &answer.stdout)))
}

fn lookup(from: &Workload, name: &str) -> Result<dns::Reply, String> {
    from.job
        .netns()
        .enter(|| dns::lookup(name, RecordType::A, patience(seconds(2))))
        .map_err(|e| e.to_string())
}

fn resolves(from: &Workload, name: &str, to: &[Workload]) {
    eventually(seconds(15), &format!("{name} has {} addresses", to.len()), || {
        let seen = lookup(from, name)?.addresses;
        want(
            seen.len() == to.len() && to.iter().all(|member| seen.contains(&IpAddr::from(member.address))),
            seen,
        )
    });
}

fn names(region: &Region) -> ((), String) {
    let members = &region.members;
    let forms = [
        ("web", &members[..2]),
        ("shop.private.internal", &members[2..]),
        ("1.web.web.private.internal", &members[..1]),
    ];
    for from in members {
        forms.iter().for_each(|(name, to)| resolves(from, name, to));
    }
    ((), forms.map(|(name, _)| name).join(", "))
}

fn exchange_traffic(region: &Region) -> ((), String) {
    let all: Vec<_> = region.hosts.iter().map(|host| host.name).zip(&region.members).collect();
    let _echoes: Vec<Echo> =
        all.iter().map(|(name, to)| Echo::serve(&to.job.netns(), name, ECHO_PORT)).collect();
    let link: Value =
        serde_json::from_str(&all[0].1.job.netns().run("ip -json link show wg0")).expect("ip prints JSON");
    let mtu = link[0]["mtu"].as_u64().expect("a link has an MTU") as usize;
    let mut passed = 0;
    for (here, from) in &all {
        for (there, to) in all.iter().filter(|(there, _)| there != here) {
            let server = SocketAddr::from((to.address, ECHO_PORT));
            // IP and UDP headers take 28 bytes of the interface's MTU.
            for answer in from.job.netns().enter(|| [ask_tcp(server, b"ping"), ask_udp(server, mtu - 28)]) {
                assert_eq!(answer.as_deref().ok(), Some(*there), "from {here}: {answer:?}");
                passed += 1;
            }
        }
    }
    ((), format!("{passed} exchanges, MTU {mtu}"))
}

fn wire(region: &Region) -> ((), String) {
    let (from, to) = (region.members[0].job.netns(), &region.members[1]);
    let _echo = Echo::serve(&to.job.netns(), "web", ECHO_PORT);
    let (inside, outside) = (Sniffer::start(&from, Some("wg0")), Sniffer::start(region.switch.netns(), None));
    for _ in 0..20 {
        from.enter(|| ask_tcp((to.address, ECHO_PORT).into(), CLEARTEXT)).expect("an echo");
    }
    let (inside, outside) = (inside.stop(), outside.stop());
    let seen = inside.iter().filter(|frame| frame.contains(CLEARTEXT)).count();
    assert!(seen > 0, "the sniffer is broken: it missed the unencrypted text");
    let leaked = outside.iter().filter(|frame| frame.contains(CLEARTEXT)).count();
    assert_eq!(leaked, 0, "the text was seen on the underlay");
    let mut encrypted = 0;
    for frame in &outside {
        match frame.kind() {
            Kind::Wireguard(_) => encrypted += 1,
            Kind::Gossip | Kind::Neighbours | Kind::Unreachable | Kind::Probe => {}
            Kind::Other(what) => panic!("unexpected frame on the underlay: {what}"),
        }
    }
    assert!(encrypted > 0, "no WireGuard was seen on the underlay");
    ((), format!("{encrypted} encrypted frames; cleartext: {seen} in the container, 0 on the wire"))
}

fn map(region: &Region) -> ((), String) {
    let host = &region.hosts[0];
    let table = eventually(seconds(20), "the map has an edge from shop to web", || {
        let table = host.run("warren map private").stdout;
        let has_edge = table.lines().any(|line| line.split_whitespace().take(3).eq(["shop", "web", "80"]));
        want(has_edge, &table).map(|()| table)
    });
    ((), format!("without a proxy{}", typed(host, "warren map private", &table)))
}

/// Whether a web server accepts a connection from this namespace.
fn connects(from: &Netns, to: Ipv4Addr) -> bool {
    from.enter(|| std::net::TcpStream::connect_timeout(&(to, 80).into(), patience(seconds(1)))).is_ok()
}

fn other_network(region: &Region) -> ((), String) {
    region.hosts[0].run("warren network create other").ok();
    let (stranger, _) = start_container(&region.hosts[0], "other", "stranger", "hello");
    resolves(&stranger, "stranger", std::slice::from_ref(&stranger));
    for name in ["web", "web.private.internal"] {
        assert_eq!(lookup(&stranger, name).map(|reply| reply.addresses), Ok(Vec::new()), "{name}");
    }
    stranger.job.netns().run("ip route add default dev wg0");
    for web in &region.members[..2] {
        assert!(!connects(&stranger.job.netns(), web.address), "{} answered", web.address);
    }
    kill_process(Pid::from_raw(stranger.job.pid()).expect("a pid"), Signal::TERM)
        .expect("the container runs");
    eventually(seconds(10), "the network is removed", || {
        let removed = region.hosts[0].run("warren network rm other");
        want(removed.code == 0, removed)
    });
    ((), "no address for the names, no answer from the addresses".into())
}

fn host_is_outside(region: &Region) -> ((), String) {
    let (host, web) = (region.hosts[0].netns(), &region.members[0]);
    let (inside, local) = (web.job.netns(), Ipv4Addr::new(172, 18, 0, 2));
    host.run(&format!("ip link add local up type veth peer name eth0 netns {}", web.job.pid()));
    host.run("ip address add 172.18.0.1/24 dev local");
    inside.run(&format!("ip address add {local}/24 dev eth0"));
    inside.run("ip link set eth0 up");
    host.run(&format!("ip route add {} via {local}", web.address));
    eventually(seconds(5), "eth0 itself is reachable", || want(connects(&host, local), "no answer"));
    assert!(!connects(&host, web.address), "the host got through");
    host.run("ip link del local");
    ((), "even with a route via the container's eth0".into())
}

fn reaches(from: &Workload, to: &Workload) {
    eventually(seconds(15), "packets flow", || want(connects(&from.job.netns(), to.address), "no answer"));
}

fn firewall(region: &Region) -> ((), String) {
    let ([a, b, _], explain) =
        (&region.hosts, "warren explain shop.private.internal 2.web.web.private.internal");
    b.netns().run("nft table inet wall { chain in { type filter hook input priority 0 ; ip saddr 192.0.2.3 drop ; } ; }");
    assert!(
        !connects(&region.members[2].job.netns(), region.members[1].address),
        "the firewall has no effect"
    );
    let explained = a.run(explain);
    assert!(explained.code == 7 && explained.stdout.contains("failed at underlay"), "{}", explained.stdout);
    b.netns().run("nft delete table inet wall");
    reaches(&region.members[2], &region.members[1]);
    (
        (),
        format!(
            "for a moment, host-b dropped all packets from host-c{}",
            typed(a, explain, &explained.stdout)
        ),
    )
}

fn behind_nat(region: &Region) -> ((), String) {
    let lan = Switch::new(&region.lab, "home", 1500);
    router(&region.lab, (&region.switch, "192.0.2.9/24"), (&lan, "192.168.1.254/24"), Nat::Masquerade);
    let (home, token) = (
        DemoHost::start("home", &lan, ("192.168.1", 5), false),
        region.hosts[0].run("warren invite").token(),
    );
    let agent = start_agent(&home, &token);
    let (answer, listed) = (home.run(CURL), home.run("warren hosts"));
    assert!(answer.ok().stdout.starts_with("Hello from host-"), "{answer:?}");
    let shown = [
        typed(&home, &format!("warren up {token:.12}…"), &agent.output()),
        typed(&home, CURL, &answer.stdout),
        typed(&home, "warren hosts", &listed.stdout),
    ];
    home.run("warren down --yes").ok();
    ((), format!("no port is forwarded; afterwards it leaves again{}", shown.concat()))
}

fn agents_killed(region: &mut Region) -> ((), String) {
    let (db, _) = start_container(&region.hosts[1], "private", "db", "hello");
    let shop = &region.members[2];
    let server = Echo::serve(&db.job.netns(), "db", CALL_PORT);
    resolves(shop, "db", std::slice::from_ref(&db));
    reaches(shop, &db);

    let caller = Caller::start(&shop.job.netns(), vec!["db".to_owned()]);
    region.agents.clear();
    pause(AGENTS_DOWN);

    // Restart them as a supervisor does.
    region.agents = region.hosts.iter().map(|host| host.spawn("warren agent")).collect();
    for (host, agent) in region.hosts.iter().zip(&region.agents) {
        eventually(seconds(30), &format!("the agent on {} is ready", host.name), || {
            want(host.run(&format!("curl -fs http://{HTTP}/readyz")).code == 0, agent.errors())
        });
    }
    let calls = caller.stop();
    let failed = Vec::from_iter(calls.iter().filter(|call| call.server.is_err()));
    assert!(failed.is_empty(), "{failed:?}");

    drop(server);
    kill_process(Pid::from_raw(db.job.pid()).expect("a pid"), Signal::TERM).expect("the job runs");
    resolves(shop, "db", &[]);
    (
        (),
        format!(
            "{} of {} calls failed in {} s without any agent",
            failed.len(),
            calls.len(),
            AGENTS_DOWN.as_secs()
        ),
    )
}

fn host_cut_off(region: &Region) -> ((), String) {
    region.switch.netns().run("ip link set p1 nomaster");
    let ((), took) = timed(|| resolves(&region.members[2], "web", &region.members[..1]));
    reaches(&region.members[2], &region.members[0]);
    ((), format!("after {:.1} s", took.as_secs_f32()))
}

fn host_returns(region: &Region) -> ((), String) {
    region.switch.netns().run("ip link set p1 master br0");
    let ((), took) = timed(|| resolves(&region.members[2], "web", &region.members[..2]));
    reaches(&region.members[2], &region.members[1]);
    ((), format!("same address and name, after {:.1} s", took.as_secs_f32()))
}

fn container_dies(region: &mut Region) -> ((), String) {
    // Kill `warren run` first, so that it cannot detach its command.
    let web = region.members.remove(0);
    let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", web.job.pid()));
    let server = children.ok().and_then(|pid| Pid::from_raw(pid.trim().parse().ok()?)).expect("one command");
    drop(web);
    kill_process(server, Signal::KILL).expect("the server runs");
    resolves(&region.members[1], "web", &region.members[..1]);
    ((), "without a detach call".into())
}

fn down(region: &Region) -> ((), String) {
    for host in region.hosts.iter().rev() {
        host.run("warren down --yes").ok();
        let left = host.run("for path in /var/lib/warren /etc/warren/* /run/warren/netns/*; do [ ! -e $path ] || echo $path; done");
        assert_eq!(left.ok().stdout, "", "left on {}", host.name);
        assert_eq!(lab::added_links(&host.netns()), ["eth0"], "links on {}", host.name);
    }
    for member in &region.members {
        assert_eq!(lab::left_in_container(&member.job.netns()).collect::<Vec<_>>(), [""; 0]);
    }
    ((), "no link, namespace, route, rule, socket or file".into())
}
