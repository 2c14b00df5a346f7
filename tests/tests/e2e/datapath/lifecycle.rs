//! The member lifecycle from attach to detach, and the CLI output along the way.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use tests::ids::{AP, AP2, PN, PN2, name};
use tests::lab::link_names;
use tests::underlay::line::{Line, LineShape};
use tests::wait::{patience, pause, timed};
use tests::{Attached, Container, Host, Lab, eventually, seconds, want};

const PORT: u16 = 8080;

/// Waits until `from` resolves the member's first DNS name to that member's address alone.
#[track_caller]
fn resolves(from: &Container, member: &Attached) {
    eventually(seconds(5), &format!("{} resolves in {}", member.names[0], from.name()), || {
        let found = from.addresses(&member.names[0]);
        want(found == [IpAddr::from(member.address)], found)
    });
}

/// Checks that the member's FDB entries, neighbour entries and DNS names are gone.
#[track_caller]
fn assert_removed(hosts: &[Host], gone: &Attached, witness: &Container) {
    let address = gone.address.to_string();
    eventually(seconds(10), &format!("member {} is removed on all hosts", gone.member), || {
        for host in hosts {
            let network = host.inner(&format!("net-{}", gone.network));
            // The namespace is removed with the host's last member, so enter it only if another member remains.
            let is_used = host.members().iter().any(|row| {
                row["host"] == host.name()
                    && row["state"] != "released"
                    && row["member"] != gone.member.as_str()
                    && row["network"] == gone.network.as_str()
            });
            want(is_used || !network.exists(), network.path())?;
            let rows = if is_used { network.run("bridge fdb show") } else { String::new() };
            want(!rows.contains(&gone.mac), (host.name(), rows))?;
            let binding = host.inner(&format!("bind-{}", gone.member));
            want(!binding.path().exists(), binding.path())?;
            for row in
                host.members().iter().filter(|row| row["state"] != "released" && row["host"] == host.name())
            {
                let binding = host.inner(&format!("bind-{}", row["member"].as_str().unwrap_or_default()));
                let neighbours = binding.run("ip neighbour show");
                // If a tunnel probe was still under way, the kernel has asked for the address and noted its failure.
                let mut usable = neighbours.lines().filter(|line| !line.contains("FAILED"));
                want(!usable.any(|line| line.starts_with(&format!("{address} "))), &neighbours)?;
            }
        }
        let names: Vec<_> = gone.names.iter().flat_map(|name| witness.addresses(name)).collect();
        want(!names.contains(&IpAddr::from(gone.address)), names)
    });
}

#[test]
fn resetting_a_running_agent_detaches_its_members() {
    let lab = Lab::new("reset-running");
    let hosts = lab.region(&["a", "b"]);
    let containers = [hosts[0].container("c1"), hosts[0].container("c2")];
    let there = hosts[1].container("c3");
    let gone =
        ["web", "worker"].map(|process| containers[usize::from(process != "web")].join(PN, AP, process));
    there.join(PN, AP, "web");
    let reset = |host: &str| {
        let body = json!({ "host": host }).to_string();
        let answer = hosts[0].api("POST", "/v1/reset", "application/json", body.as_bytes());
        answer.unwrap_or_else(|e| panic!("no answer: {e}"))
    };
    assert_eq!(reset("b").status, 409, "wrong host name");
    gone.iter().for_each(|member| resolves(&there, member));

    assert_eq!(reset("a").json(), json!({ "members": 2 }));
    let of_b = |what: &String| what.contains("/b/") || what.starts_with("b ");
    let left: Vec<String> = lab.left().into_iter().filter(|what| !of_b(what)).collect();
    assert!(left.is_empty(), "reset returned before cleanup: {left:?}");
    gone.iter().for_each(|member| assert_removed(&hosts, member, &there));
    assert_eq!(reset("a").json(), json!({ "members": 0 }));

    let back = containers[0].join(PN, AP, "web");
    let _echo = containers[0].echo(PORT);
    assert_eq!(there.ask_tcp(back.address, PORT).ok().as_deref(), Some("c1"), "the agent still works");
    containers[0].detach(PN).ok();
    there.detach(PN).ok();
    lab.assert_clean();
}

#[test]
fn attach_is_idempotent_and_detach_removes_the_member() {
    let lab = Lab::new("idempotent");
    let hosts = lab.region(&["a", "b"]);
    let (c1, c2) = (hosts[0].container("c1"), hosts[1].container("c2"));
    let first = c1.join(PN, AP, "web");
    let again: Attached = c1.attach(PN, AP, &["--type", "web"]).json().into();
    assert_eq!(
        (again.member, again.address, again.ifname),
        (first.member.clone(), first.address, first.ifname.clone())
    );
    c1.attach(PN, AP, &["--id", "c9"]).refused(6, &["its id is c1, not c9", "detach it first"]);
    c1.attach(PN, AP, &["--ordinal", "7"]).refused(6, &["its ordinal is 1, not 7", "detach it first"]);
    let second = c2.join(PN, AP, "web");
    let _echoes = [c1.echo(PORT), c2.echo(PORT)];
    assert_eq!(c2.ask_tcp(first.address, PORT).unwrap(), "c1");
    drop(_echoes);

    c1.detach(PN).ok();
    c1.detach(PN).refused(4, &["no member", "warren ps"]);
    assert_removed(&hosts, &first, &c2);
    let back = c1.join(PN, AP, "web");
    assert_ne!(back.member, first.member);
    assert_eq!(back.address, first.address, "the cool-down keeps an address only from other containers");
    assert_eq!(back.ordinal, first.ordinal, "the ordinal is reused");
    c1.detach(PN).ok();
    c2.detach(PN).ok();
    assert!(second.missing.is_empty(), "{second:?}");
    lab.assert_clean();
}

#[test]
fn a_container_cannot_join_two_networks_with_overlapping_subnets() {
    let lab = Lab::new("subnets");
    let hosts = lab.region(&["a"]);
    let c1 = hosts[0].container("c1");
    c1.join(PN, AP, "web");
    c1.attach(PN2, AP, &[]).refused(6, &["overlaps", "10.240.0.0/22"]);
    c1.detach(PN).ok();
    lab.assert_clean();
}

#[test]
fn a_dead_container_is_removed_completely() {
    let lab = Lab::new("death");
    let hosts = lab.region(&["a", "b"]);
    let witness = hosts[1].container("witness");
    witness.join(PN, AP2, "web");
    for container in [hosts[0].container("mounted"), hosts[0].container_of_process("process")] {
        let gone = container.join(PN, AP, "web");
        resolves(&witness, &gone);
        container.destroy();
        assert_removed(&hosts, &gone, &witness);
        eventually(seconds(5), "the namespace and its veth peer are removed", || {
            let links = link_names(hosts[0].netns());
            want(!links.contains(&container.port()), links)
        });
        eventually(seconds(5), "the member's kernel objects are removed", || {
            let left: Vec<String> = lab.left().into_iter().filter(|what| what.contains("/a/")).collect();
            want(left.is_empty(), left)
        });
    }
    witness.detach(PN).ok();
    lab.assert_clean();
}

#[test]
fn removing_one_member_leaves_the_other_working() {
    let lab = Lab::new("stays");
    let hosts = lab.region(&["a", "b"]);
    let [goes, stays, far] =
        [("goes", 0), ("stays", 0), ("far", 1)].map(|(name, host)| hosts[host].container(name));
    let [gone, stayed, _] = [&goes, &stays, &far].map(|container| container.join(PN, AP, "web"));
    let _echoes = [stays.echo(PORT), far.echo(PORT)];
    assert_eq!(far.ask_tcp(stayed.address, PORT).unwrap(), "stays");
    goes.detach(PN).ok();
    assert_eq!(far.ask_tcp(stayed.address, PORT).unwrap(), "stays");
    assert_removed(&hosts, &gone, &far);
    let all = name(AP, PN);
    assert_eq!(far.addresses(&all).len(), 2);
    assert_eq!(far.ask_udp(stayed.address, PORT, 64).unwrap(), "stays");
    assert!(goes.ask_tcp(stayed.address, PORT).is_err());
}

#[test]
fn warren_run_starts_a_command_as_a_member() {
    let lab = Lab::new("run");
    let hosts = lab.region(&["a", "b"]);
    let c1 = hosts[0].container("c1");
    let peer = c1.join(PN, AP, "web");
    let run = |command: &[&str]| {
        hosts[1]
            .warren(&[&["run", "--network", PN, "--app", AP2, "--type", "worker", "--"], command].concat())
    };
    let env = run(&["env"]);
    env.ok();
    let app_id = format!("WARREN_APP_ID={AP2}");
    let domain = format!("WARREN_DOMAIN={}", name(AP2, PN));
    for line in [app_id, format!("WARREN_NETWORK_ID={PN}"), domain] {
        assert!(env.stdout.lines().any(|l| l == line), "no {line} in {}", env.stdout);
    }
    assert!(env.stdout.contains("WARREN_ADDRESS=10.240."), "{}", env.stdout);
    let resolv = run(&["cat", "/etc/resolv.conf"]);
    assert!(resolv.ok().stdout.starts_with("nameserver 127.240.0.53\n"), "{}", resolv.stdout);
    let resolved = run(&["getent", "ahostsv4", &name(AP, PN)]);
    assert!(resolved.ok().stdout.starts_with(&peer.address.to_string()), "{}", resolved.stdout);
    assert_eq!(run(&["sh", "-c", "exit 42"]).code, 42);
    assert_eq!(run(&["sh", "-c", "kill -9 $$"]).code, 137);
    run(&["/no/such/command"]).refused(127, &["/no/such/command"]);
    c1.detach(PN).ok();
    lab.assert_clean();
}

#[test]
fn warren_run_keeps_its_name_server_when_the_host_replaces_resolv_conf() {
    let lab = Lab::new("run-dhcp");
    let hosts = lab.region(&["a"]);
    let etc = hosts[0].dir().join("etc");
    std::fs::create_dir(&etc).unwrap();
    std::fs::write(etc.join("resolv.conf"), "nameserver 192.0.2.1\n").unwrap();

    // The command prints its file once the test has replaced the host's, and the name server is back.
    let dir = etc.display();
    let command = format!(
        "touch {dir}/started; for turn in $(seq 600); do \
         test -e {dir}/replaced && grep 127.240.0.53 /etc/resolv.conf && exit; sleep 0.05; done; exit 1"
    );
    let warren = format!("{} --socket {}", tests::process::warren().display(), hosts[0].socket().display());
    let run = format!("mount --bind {dir} /etc && {warren} run --network {PN} --app {AP} sh -c '{command}'");

    std::thread::scope(|scope| {
        let running = scope.spawn(|| hosts[0].run("unshare", &["--mount", "sh", "-c", &run]));
        eventually(seconds(20), "the command runs", || want(etc.join("started").exists(), ()));
        std::fs::write(etc.join("new"), "nameserver 192.0.2.2\n").unwrap();
        std::fs::rename(etc.join("new"), etc.join("resolv.conf")).unwrap();
        std::fs::write(etc.join("replaced"), "").unwrap();
        assert_eq!(running.join().unwrap().ok().stdout, "nameserver 127.240.0.53\n");
    });
    assert_eq!(std::fs::read_to_string(etc.join("resolv.conf")).unwrap(), "nameserver 192.0.2.2\n");
}

/// An attacker predicts the temporary file names of `warren run`, and plants symlinks to a root-owned file there.
#[test]
fn s09_run_does_not_follow_planted_files() {
    let lab = Lab::new("links");
    let hosts = lab.region(&["a"]);
    let victim = lab.dir().join("victim");
    std::fs::write(&victim, "untouched").unwrap();
    let link = |pid| std::env::temp_dir().join(format!("warren-resolv-{pid}"));
    let next = std::process::id()..std::process::id() + 3000;
    next.clone().for_each(|pid| std::os::unix::fs::symlink(&victim, link(pid)).unwrap());
    let ended = hosts[0].warren(&["run", "--network", PN, "--app", AP, "--", "true"]);
    next.for_each(|pid| drop(std::fs::remove_file(link(pid))));
    assert_eq!((ended.code, std::fs::read_to_string(&victim).unwrap().as_str()), (0, "untouched"));
}

#[test]
fn commands_agree_in_every_output_format() {
    let lab = Lab::new("commands");
    let hosts = lab.region(&["a", "b"]);
    let (c1, c2) = (hosts[0].container("c1"), hosts[1].container("c2"));
    let (one, two) = (c1.join(PN, AP, "web"), c2.join(PN, AP2, "worker"));
    eventually(seconds(5), "the first host sees both members", || {
        want(hosts[0].members().iter().filter(|m| m["state"] == "ready").count() == 2, hosts[0].members())
    });
    let domain = name(AP, PN);
    // Command, a word in its table header, and the expected names.
    let cases: &[(&[&str], &str, Vec<&str>)] = &[
        (&["ps"], "MEMBER", vec![&one.member]),
        (&["ps", "--all"], "CONTAINER", vec![&one.member, &two.member]),
        (&["ps", "--all", "--network", PN2], "MEMBER", vec![]),
        (&["hosts"], "LIVENESS", vec!["a", "b"]),
        (&["networks"], "VNI", vec![PN]),
        (&["dns", "ls", "--app", AP], "NAME", one.names.iter().map(String::as_str).collect()),
    ];
    for (args, head, names) in cases {
        let with = |format: &str| hosts[0].warren(&[args, &["-o", format][..]].concat());
        let table = with("table").ok().stdout.clone();
        assert!(table.lines().next().is_some_and(|line| line.contains(head)), "{args:?}: {table}");
        let listed = with("name").ok().stdout.clone();
        let found: BTreeSet<&str> = listed.lines().map(|line| line.trim_end_matches('.')).collect();
        assert_eq!(found, names.iter().copied().collect(), "{args:?}");
        assert_eq!(with("json").rows().len(), names.len(), "{args:?}");
        assert_eq!(table.lines().count(), names.len() + 1, "{args:?}: {table}");
    }
    let status = hosts[0].warren(&["status", "--check", "-o", "json"]).json();
    assert_eq!(
        (&status["host"], &status["region"], &status["ready"]),
        (&"a".into(), &"lab".into(), &true.into())
    );
    assert_eq!((&status["members"], &status["networks"]), (&1.into(), &1.into()));
    assert_eq!(status["problems"], Value::Array(vec![]));
    assert!(hosts[0].warren(&["status"]).ok().stdout.contains("ready"));

    let env = hosts[0].warren(&["env", "--network", PN, "c1"]);
    assert!(env.ok().stdout.lines().any(|line| line == format!("WARREN_DOMAIN={domain}")), "{}", env.stdout);
    assert_eq!(
        hosts[0].warren(&["env", "--network", PN, &one.member, "-o", "json"]).json()["WARREN_APP_ID"],
        AP
    );
    let lookup = |more: &[&str]| hosts[0].warren(&[&["dns", "lookup"], more].concat());
    assert!(lookup(&[&domain]).ok().stdout.contains(&one.address.to_string()));
    let looked_up = lookup(&[&two.names[0], "--as", "c1", "-o", "json"]).json();
    assert_eq!(looked_up["addresses"][0], two.address.to_string());
    let short = lookup(&[&two.names[0], "-o", "name"]);
    assert!(short.ok().stdout.lines().any(|line| line == two.address.to_string()), "{}", short.stdout);
    assert_eq!(lookup(&[&name("web", PN2)]).code, 4);
    assert!(lookup(&["example.com"]).ok().stdout.contains("not a private name"));
    lookup(&[&domain, "--as", "nobody"]).refused(4, &["nobody"]);
    hosts[0].warren(&["env", "--network", PN, "nobody"]).refused(4, &["nobody"]);
}

#[test]
fn the_first_packet_does_not_wait_five_seconds() {
    let lab = Lab::new("first");
    let hosts = lab.region(&["a", "b"]);
    let server = hosts[0].container("server");
    let _echo = server.echo(PORT);
    let to = server.join(PN, AP, "web");
    let attempt = |name: String, suspended_ms: u64| {
        let client = hosts[1].container(&name);
        if suspended_ms > 0 {
            hosts[0].signal_agent(Signal::STOP);
        }
        let took = std::thread::scope(|scope| {
            if suspended_ms > 0 {
                scope.spawn(|| {
                    pause(Duration::from_millis(suspended_ms));
                    hosts[0].signal_agent(Signal::CONT);
                });
            }
            client.join(PN, AP2, "web");
            let (answer, took) = timed(|| client.ask_tcp(to.address, PORT));
            let answer = answer.unwrap_or_else(|e| panic!("suspended for {suspended_ms} ms: {e}"));
            assert_eq!(answer, "server");
            took
        });
        client.detach(PN).ok();
        took
    };
    // Suspend the other agent for various durations, from zero to just past the confirmation timeout.
    for suspended_ms in [0, 200, 235, 250, 300] {
        let took = attempt(format!("client{suspended_ms}"), suspended_ms);
        assert!(took < patience(Duration::from_millis(500)), "suspended for {suspended_ms} ms: {took:?}");
    }
}

#[test]
fn the_first_packet_is_fast_after_a_confirmation_or_a_lost_handshake() {
    let lab = Lab::new("first-lost");
    let hosts = lab.region(&["a", "b"]);
    let server = hosts[0].container("server");
    let _echo = server.echo(PORT);
    let to = server.join(PN, AP, "web");
    let confirmed = hosts[1].container("confirmed");
    confirmed.attach(PN, AP2, &["--wait", "5000"]).ok();
    let (answer, took) = timed(|| confirmed.ask_tcp(to.address, PORT));
    assert!(answer.is_ok() && took < patience(Duration::from_millis(500)), "{answer:?} after {took:?}");
    // Here the first initiation is certainly lost, and none can cross.
    let client = hosts[1].container("late");
    hosts[0].signal_agent(Signal::STOP);
    client.join(PN, AP2, "web");
    client
        .netns()
        .enter(|| std::net::UdpSocket::bind("0.0.0.0:0")?.send_to(b"x", (to.address, PORT)))
        .unwrap();
    pause(patience(Duration::from_millis(100)));
    hosts[0].signal_agent(Signal::CONT);
    pause(patience(Duration::from_millis(100)));
    let (answer, took) = timed(|| client.ask_tcp(to.address, PORT));
    assert!(answer.is_ok() && took < patience(Duration::from_millis(1200)), "{answer:?} after {took:?}");
}

#[test]
fn the_first_packet_is_fast_if_two_handshakes_cross() {
    let lab = Lab::new("first-crossed");
    let hosts = lab.region(&["a", "b"]);
    let (server, to) = hosts[0].web();
    let _echo = server.echo(PORT);
    let client = hosts[1].container("late");
    hosts[1].bare_container("earlier").join(PN, AP2, "web");
    let _line = Line::insert(lab.underlay(), 1, LineShape { delay_ms: 200, ..LineShape::default() });
    hosts[0].signal_agent(Signal::STOP);
    client.join(PN, AP2, "web");
    // The client sends as soon as the server's initiation is on the line.
    let binding = hosts[0].inner(&format!("bind-{}", to.member));
    let counters = || binding.enter(|| std::fs::read_to_string("/proc/thread-self/net/dev").unwrap());
    let (before, deadline) = (counters(), tests::wait::clock() + patience(seconds(10)));
    hosts[0].signal_agent(Signal::CONT);
    tests::wait::paced(Duration::from_millis(5), || counters() == before && tests::wait::clock() < deadline);
    let (answer, took) = timed(|| client.ask_tcp(to.address, PORT));
    assert!(answer.is_ok() && took < seconds(4), "{answer:?} after {took:?}");
}

#[test]
fn twenty_containers_attach_at_once() {
    let lab = Lab::new("twenty");
    let hosts = lab.region(&["a", "b"]);
    let far = hosts[1].container("far");
    far.join(PN, AP2, "web");
    let containers: Vec<Container> = (0..20).map(|i| hosts[0].container(&format!("c{i}"))).collect();
    let (members, took): (Vec<Attached>, _) = timed(|| {
        std::thread::scope(|scope| {
            let joins: Vec<_> = containers.iter().map(|c| scope.spawn(|| c.join(PN, AP, "web"))).collect();
            joins.into_iter().map(|join| join.join().unwrap()).collect()
        })
    });
    assert!(took < patience(seconds(20)), "{took:?}");
    let distinct = |of: &dyn Fn(&Attached) -> String| members.iter().map(of).collect::<BTreeSet<_>>().len();
    assert_eq!(distinct(&|m| m.address.to_string()), 20);
    assert_eq!(distinct(&|m| format!("{:?}", m.ordinal)), 20);
    assert_eq!(distinct(&|m| m.mac.clone()), 20);
    eventually(seconds(5), "all members are in DNS", || {
        let found = far.lookup(&name(AP, PN), hickory_proto::rr::RecordType::A).map_err(|e| e.to_string())?;
        // If the reply is truncated, dig retries over TCP.
        let dig = far.dig(&format!("+short {}", name(AP, PN)));
        want(dig.lines().count() == 20, (found.code, dig))
    });
    let echoes: Vec<_> = containers.iter().map(|c| c.echo(PORT)).collect();
    for (container, member) in containers.iter().zip(&members) {
        assert_eq!(far.ask_tcp(member.address, PORT).unwrap(), container.name());
    }
    drop(echoes);
    for container in &containers {
        container.detach(PN).ok();
    }
    far.detach(PN).ok();
    lab.assert_clean();
}

#[test]
fn attach_works_soon_after_an_agents_start() {
    // Time limit for the first attach: five gossip intervals of 200 ms, plus time for the attach itself.
    const BOUND: Duration = Duration::from_secs(3);
    for names in [&["a"][..], &["a", "b", "c"]] {
        let lab = Lab::new("soon");
        let hosts: Vec<Host> = names.iter().map(|name| lab.host(name)).collect();
        let containers: Vec<Container> = hosts.iter().map(|host| host.container("c1")).collect();
        hosts.iter().for_each(Host::start_agent);
        hosts.iter().for_each(Host::wait_serving);
        let (members, took): (Vec<Attached>, _) = timed(|| {
            std::thread::scope(|scope| {
                let joins: Vec<_> =
                    containers.iter().map(|c| scope.spawn(|| c.join(PN, AP, "web"))).collect();
                joins.into_iter().map(|join| join.join().unwrap()).collect()
            })
        });
        assert!(took < patience(BOUND), "{} hosts: {took:?}", names.len());
        let addresses: BTreeSet<_> = members.iter().map(|m| m.address).collect();
        assert_eq!(addresses.len(), names.len(), "no address is allocated twice");
        for container in &containers {
            eventually(seconds(5), "all members resolve on every host", || {
                let found = container.addresses(&name(AP, PN));
                want(found.len() == names.len(), found)
            });
        }
    }
}

#[test]
fn a_container_without_eth0_can_join() {
    let lab = Lab::new("bare");
    let hosts = lab.region(&["a", "b"]);
    let (bare, other) = (hosts[0].bare_container("bare"), hosts[1].container("other"));
    let (one, two) = (bare.join(PN, AP, "web"), other.join(PN, AP, "web"));
    let _echoes = [bare.echo(PORT), other.echo(PORT)];
    assert_eq!(bare.ask_tcp(two.address, PORT).unwrap(), "other");
    assert_eq!(other.ask_tcp(one.address, PORT).unwrap(), "bare");
    assert!(bare.netns().run("ip -o link show lo").contains("LOOPBACK,UP"), "lo was brought up");
    // The app can still bind port 53.
    let own = bare.netns().enter(|| std::net::UdpSocket::bind(("0.0.0.0", 53)));
    assert!(own.is_ok(), "{own:?}");
    resolves(&bare, &two);
}
