//! Rolling upgrades under traffic, from a release's binary to this commit's. [`from`] has the tests of each release.

mod absence;
mod deploys;
mod from;
mod guests;
mod limits;
mod links;
mod stacks;

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use tests::clients::dns::Poll;
use tests::clients::traffic::Echo;
use tests::machines::machine::{Init, Machine, WARREN};
use tests::underlay::internet::paths;
use tests::workloads::flow::Flow;
use tests::workloads::pulse::Pulse;
use tests::{Attached, Container, Host, Lab, eventually, lab, patience, process, seconds, want};

use self::from::Release;
use crate::region::add;
use crate::region::web::goes_on;

const PORT: u16 = 8080;
const NETWORK: &str = "shop";
/// The longest pause between two echoes while an agent is replaced. Packets do not pass through the agent.
const AGENT_PAUSE_MAX: Duration = seconds(1);
/// The longest pause of a TCP connection. A new engine costs a handshake, and TCP repeats what the old one has lost.
const TCP_PAUSE_MAX: Duration = seconds(3);

/// A container with an echo server.
struct Member {
    container: Container,
    attached: Attached,
    _echo: Echo,
}

impl Member {
    /// Attaches a new container, using its host's `warren` binary.
    #[track_caller]
    fn attach(host: &Host, app: &str) -> Member {
        let container = host.container(&format!("{app}-{}", host.name()));
        let netns = container.netns().path().display().to_string();
        let attach = ["attach", "--network", NETWORK, "--app", app, "-o", "json"];
        let outcome = host.warren(&[&attach[..], &["--id", container.name(), "--netns", &netns]].concat());
        Member { attached: outcome.json().into(), _echo: container.echo(PORT), container }
    }

    fn server(&self) -> SocketAddr {
        (self.attached.address, PORT).into()
    }

    /// Resolves the other member's unique name and connects to it.
    #[track_caller]
    fn reaches(&self, other: &Member) {
        let (from, to) = (&self.container, &other.attached);
        eventually(seconds(10), &format!("{} reaches {}", from.name(), other.container.name()), || {
            let addresses = from.addresses(&to.names[0]);
            want(addresses == [to.address], addresses)?;
            let answer = from.ask_tcp(to.address, PORT).map_err(|e| e.to_string())?;
            want(answer == other.container.name(), answer)
        });
    }
}

/// Waits until the host's agent and engine run from these binaries, and are connected.
#[track_caller]
fn runs(host: &Host, agent: &Path, engine: &Path) {
    let expected = [agent, engine].map(|binary| Some(binary.canonicalize().unwrap()));
    eventually(seconds(10), &format!("{} runs {expected:?}", host.name()), || {
        let status = host.warren(&["status", "-o", "json"]).json();
        let pids = [host.agent_pid().to_string(), status["engine"]["pid"].to_string()];
        let binaries = pids.map(|pid| fs::read_link(format!("/proc/{pid}/exe")).ok());
        want(binaries == expected, binaries)
    });
}

#[track_caller]
fn detach(hosts: &[Host], members: Vec<Member>) {
    for (host, member) in hosts.iter().zip(members) {
        host.warren(&["detach", "--network", NETWORK, member.container.name()]).ok();
    }
}

/// Attaches a member of a new app on every host, checks that each talks to all `webs` by name, and then detaches the
/// new members.
#[track_caller]
fn region_works(hosts: &[Host], webs: &[Member], app: &str) {
    hosts.iter().for_each(|host| host.wait_hosts(hosts.len()));
    let members: Vec<Member> = hosts.iter().map(|host| Member::attach(host, app)).collect();
    for (host, member) in hosts.iter().zip(&members) {
        for web in webs {
            member.reaches(web);
            web.reaches(member);
            // This also queries the other host's agent.
            host.warren(&["explain", &member.attached.names[0], &web.attached.names[0]]).ok();
        }
        let metrics = host.get("/metrics").unwrap().body;
        let malformed =
            metrics.lines().filter(|line| line.starts_with("warren_gossip") && line.contains("malformed"));
        let counted: Vec<&str> = malformed.filter(|line| !line.ends_with(" 0")).collect();
        assert!(counted.is_empty(), "{} cannot parse gossip from other hosts: {counted:?}", host.name());
    }
    let name = members[0].attached.names[2].clone();
    detach(hosts, members);
    for web in webs {
        eventually(seconds(5), "the app has left DNS", || {
            let addresses = web.container.addresses(&name);
            want(addresses.is_empty(), addresses)
        });
    }
}

/// Names that start like ids, which an old agent refuses, must not hide a member from it.
#[track_caller]
fn prefixed_names_reach_old_hosts(new: &Host, old: &Host, web: &Member) {
    let member = Member::attach(new, "ap-proxy");
    eventually(seconds(10), "the old host reaches the member", || {
        let answer = web.container.ask_tcp(member.attached.address, PORT).map_err(|e| e.to_string())?;
        want(answer == member.container.name(), answer)
    });
    member.reaches(web);
    let id = new.warren(&["network", "create", "ap-south", "-o", "json"]).json()["network"].clone();
    eventually(seconds(10), "the old host knows the network", || {
        let networks = old.warren(&["networks", "-o", "json"]).rows();
        want(networks.iter().any(|network| network["network"] == id), networks)
    });
    new.warren(&["detach", "--network", NETWORK, member.container.name()]).ok();
    new.warren(&["network", "rm", "ap-south"]).ok();
}

/// The upgraded first host has stable addresses and rules. So have the old hosts, unless they run 0.2.0.
#[track_caller]
fn tables_work_beside_old_hosts(hosts: &[Host], release: Release) {
    let new = &hosts[0];
    let run = |line: &str| new.warren(&line.split(' ').collect::<Vec<_>>());
    new.make_issuer();
    run("network create mixed --balance on --rules enforce").ok();
    run("allow --network mixed web db:8080").ok();
    let [(db, to), (web, from), (job, _)] = [(0, "db"), (1, "web"), (2, "job")].map(|(at, app)| {
        let container = hosts[at].container(&format!("mixed-{app}"));
        let attached = container.join("mixed", app, "web");
        (container, attached.address)
    });
    let _echoes = [db.echo(PORT), web.echo(PORT)];
    eventually(seconds(10), "the rule allows web", || web.ask_tcp(to, PORT).map_err(|e| e.to_string()));
    assert!(job.ask_tcp(to, PORT).is_err());
    std::assert_matches!(db.addresses("web")[..], [address] if address != from);
    if release == Release::V0_2_0 {
        assert_eq!(web.addresses("db"), [to]);
        run("network update mixed --rules enforce").refused(6, &["members on b, c", "upgrade"]);
        let status = run("status").stdout;
        assert!(
            status.contains("on b, c accept all traffic") && status.contains("no stable addresses"),
            "{status}"
        );
    } else {
        eventually(
            seconds(10),
            "the old host has a stable address for db",
            || match web.addresses("db")[..] {
                [stable] if stable != to => web.ask_tcp(stable, PORT).map_err(|e| e.to_string()),
                ref other => Err(format!("{other:?}")),
            },
        );
        assert!(db.ask_tcp(from, PORT).is_err(), "the old host enforces the rules");
        run("allow --network mixed db web:8080").ok();
        assert_eq!(db.ask_tcp(from, PORT).unwrap(), web.name());
    }
    for (host, container) in hosts.iter().zip([db, web, job]) {
        host.warren(&["detach", "--network", "mixed", container.name()]).ok();
    }
}

/// Pairs each member with the next, wrapping around.
fn ring(members: &[Member]) -> impl Iterator<Item = (&Member, &Member)> {
    members.iter().zip(members.iter().cycle().skip(1))
}

/// Asserts that no host has left VXLAN, even for a moment: traffic on a link stops with the agent.
#[track_caller]
fn no_path_has_changed(hosts: &[Host]) {
    for host in hosts {
        let events = host.warren(&["events", "-o", "json"]).rows();
        assert!(events.iter().all(|event| event["kind"] != "path-changed"), "{}: {events:?}", host.name());
        let kinds: Vec<String> = paths(host).into_iter().map(|(_, kind)| kind).collect();
        assert_eq!(kinds, vec!["vxlan"; hosts.len() - 1], "{}", host.name());
    }
}

/// Restarts the agent from another binary. Checks that no datagram is lost or held up, and that all state files can be
/// read.
#[track_caller]
fn replace_agent(host: &Host, binary: &Path, webs: &[Member]) {
    let pulses: Vec<Pulse> =
        ring(webs).map(|(from, to)| Pulse::start(from.container.netns(), to.server())).collect();
    host.install(binary);
    assert_eq!(host.stop_agent(), 0);
    host.restart_agent();
    for stats in pulses.into_iter().map(Pulse::stop) {
        assert!(stats.sent > 0 && stats.lost == 0, "{}: {stats:?}", host.name());
        eprintln!("a new agent on {}: datagrams paused for at most {:.0?}", host.name(), stats.gap);
        assert!(stats.gap < patience(AGENT_PAUSE_MAX), "{}: {stats:?}", host.name());
    }
    let state = host.dir().join("state").display().to_string();
    assert_eq!(host.run("find", &[&state, "-name", "*.damaged"]).ok().stdout, "");
}

/// Stops the polls, asserts that every lookup returned all `webs`, and returns the number of lookups.
#[track_caller]
fn all_answered(polls: Vec<Poll>, webs: &[Member]) -> usize {
    let answers: Vec<_> = polls.into_iter().flat_map(Poll::stop).map(Result::unwrap).collect();
    for answer in &answers {
        let has = |web: &Member| answer.addresses.contains(&IpAddr::from(web.attached.address));
        assert!(webs.iter().all(has), "{answer:?}");
    }
    answers.len()
}

fn one_by_one(release: Release) {
    let previous = release.binary();
    let current = process::warren();
    let lab = Lab::new("upgrade");
    let hosts = ["a", "b", "c"].map(|name| lab.host(name));
    for host in &hosts {
        host.install(&previous);
        host.issue(&lab.dir().join("region"), &["--force"]).ok();
    }
    lab::start(&hosts);
    let webs: Vec<Member> = hosts.iter().map(|host| Member::attach(host, "web")).collect();
    webs.iter().for_each(|from| webs.iter().for_each(|to| from.reaches(to)));
    let period = Duration::from_millis(20);
    let flows: Vec<Flow> = ring(&webs)
        .map(|(from, to)| Flow::start(from.container.netns(), to.server(), 8192, period))
        .collect();
    let polls = webs.iter().map(|web| Poll::dense(web.container.netns(), &web.attached.names[2])).collect();

    for (upgraded, host) in hosts.iter().enumerate() {
        runs(host, &previous, &previous);
        replace_agent(host, &current, &webs);
        runs(host, &current, &previous);
        if upgraded == 0 {
            // Old agents must accept a record with settings that they do not know, and pass it on intact.
            host.warren(&["network", "update", NETWORK, "--domain", "shop.lan", "--ifname-prefix", "wgnet"])
                .ok();
            prefixed_names_reach_old_hosts(host, &hosts[2], &webs[2]);
            tables_work_beside_old_hosts(&hosts, release);
        }
        region_works(&hosts, &webs, &format!("agent{upgraded}"));
        host.kill_engine();
        runs(host, &current, &current);
        region_works(&hosts, &webs, &format!("engine{upgraded}"));
        if upgraded == 1 {
            // An old agent that does not support map requests appears as a gap in the map.
            let map = &host.warren(&["map", NETWORK, "-o", "json"]).json()[0];
            assert!(
                map["gaps"].as_array().unwrap().iter().all(|gap| gap["host"] == hosts[2].name()),
                "{map}"
            );
            assert!(map["edges"][0].is_object(), "{map}");
            // Restart the last old agent, to check that it can rejoin through upgraded agents.
            replace_agent(&hosts[2], &previous, &webs);
        }
    }

    let network = hosts[2].warren(&["network", "inspect", NETWORK, "-o", "json"]).json();
    assert_eq!((&network["domains"][0], &network["ifname_prefix"]), (&"shop.lan".into(), &"wgnet".into()));
    let lookups = all_answered(polls, &webs);
    let pause = flows.into_iter().map(|flow| flow.stop().expect("the connection survives")).max().unwrap();
    eprintln!("from {}: {lookups} lookups answered, TCP paused for at most {pause:.0?}", previous.display());
    assert!(pause < patience(TCP_PAUSE_MAX), "{pause:?}");
    // Events outlive a restart, so this covers the old agents too.
    no_path_has_changed(&hosts);
    detach(&hosts, webs);
    lab.assert_clean();
}

fn invite_renew_and_revoke(release: Release) {
    let previous = release.binary();
    let lab = Lab::new("mixed");
    let binaries = [("old-a", &previous, 1), ("new-b", &process::warren(), 2), ("old-c", &previous, 3)];
    let [a, b, c] = binaries.map(|(name, binary, number)| {
        let machine = Machine::start(Init::Systemd, name, |_| (), &[(binary, WARREN)]);
        machine.connect(&lab, number);
        machine.run("mkdir -p /etc/warren; printf '[tls]\\nlifetime_s = 24\\n' >/etc/warren/agent.toml").ok();
        machine
    });
    let expiry = |machine: &Machine| machine.status()["certificate_expires"].as_i64();
    let is_renewed = |machine: &Machine| {
        let before = expiry(machine);
        eventually(seconds(30), "the certificate is renewed", || want(expiry(machine) > before, before));
    };
    let succeeds = |machine: &Machine, arguments: &str| {
        eventually(seconds(20), arguments, || {
            let outcome = machine.warren(arguments);
            want(outcome.code == 0, &outcome).map(|()| outcome)
        })
    };
    b.warren(&format!("up {}", a.warren("up --region lab").token())).ok();
    is_renewed(&b);
    succeeds(&a, "region issuer add new-b");
    c.warren(&format!("up {}", succeeds(&b, "invite").token())).ok();
    let (one, other) = (b.attach("one"), c.attach("other"));
    b.reaches("one", &other);
    c.reaches("other", &one);
    if release == Release::V0_2_0 {
        let d = Machine::with_binary(Init::Systemd, "new-d");
        d.connect(&lab, 4);
        let join = format!("up {} --remote --via 192.0.2.2", b.warren("invite").token());
        d.warren(&join).refused(1, &["old-a, old-c cannot use one; upgrade warren there"]);
    }
    // Only the new issuer is left to renew.
    a.run("systemctl stop warren warren.socket").ok();
    is_renewed(&c);
    a.run("systemctl start warren").ok();
    succeeds(&b, "region revoke old-c");
    eventually(seconds(30), "the old hosts have the revocation", || {
        let (hosts, status) = (a.warren("hosts -o name").stdout, c.warren("status").stdout);
        want(hosts == "new-b\nold-a\n" && status.contains("revoked this host"), (hosts, status))
    });
}

fn by_hosts_add(release: Release) {
    let lab = Lab::new("oldadd");
    let [a, b] = add::in_a_lan(&lab);
    fs::copy(release.binary(), b.file("/usr/local/bin/warren")).unwrap();
    b.warren(&format!("up {}", a.warren("invite").token())).ok();
    let (flows, _, _echo) = add::connection(&a, &b);
    add::adds(&a, "pi@192.0.2.2", "host-b is up in region lab");
    assert_eq!(b.warren("hosts -o json").rows()[1]["version"], env!("CARGO_PKG_VERSION"));
    goes_on(&flows, "the upgrade");
}
