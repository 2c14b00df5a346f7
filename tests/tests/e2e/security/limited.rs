//! The host `pi` is limited to the network `backup`. It runs an honest agent, or one that ignores the limit.

mod changed_agent;

use std::fs;

use gossip::id::{AppId, MemberId, NetworkId};
use gossip::record::{
    COUNTER_LAST, HostRecord, MemberRecord, NetworkRecord, NetworkSettings, PublicKey, Record, Toggle,
};
use node::host::projection::StableName;
use serde_json::{Value, json};
use tests::checks::findings::{findings, run_repair, wait_for_finding, wait_for_no_finding};
use tests::programs::docker::{Docker, IMAGE};
use tests::underlay::internet::{Internet, paths, wait_for_path};
use tests::underlay::topology::Nat;
use tests::{Attached, Container, Host, Lab, eventually, lab, seconds, want};

use self::changed_agent::ChangedAgent;

type Member = (Container, Attached);

fn id(network: &str) -> NetworkId {
    NetworkId::of_name(&lab::REGION.parse().unwrap(), &network.parse().unwrap())
}

fn member(host: &Host, network: &str, app: &str) -> Member {
    let container = host.container(app);
    let attached = container.join(network, app, "web");
    (container, attached)
}

#[track_caller]
fn reaches((from, own): &Member, (_, to): &Member) {
    eventually(seconds(20), "the containers talk", || want(from.ping(to.address, own.mtu - 28), to));
}

fn json(host: &Host, command: &str) -> Value {
    host.warren(&Vec::from_iter(command.split(' ').chain(["-o", "json"]))).json()
}

/// Gives a host a new key, with a certificate for `backup`.
pub(crate) fn limit(lab: &Lab, host: &Host) {
    let region = lab.dir().join("region");
    for end in ["pem", "key"] {
        fs::remove_file(region.join(format!("{}.{end}", host.name()))).unwrap();
    }
    host.set("gossip.remote", "true").issue(&region, &["--network", "backup"]).ok();
}

/// `pi` had members in both networks before it was limited. Its changed agent keeps their records, keys and tunnels.
struct Scene {
    agent: ChangedAgent,
    a: Host,
    b: Host,
    /// The members of `a` and of `pi`.
    prod: [Member; 2],
    backup: [Member; 2],
    pi: Host,
    lab: Lab,
}

impl Scene {
    fn new() -> Scene {
        let lab = Lab::new("limited");
        let hosts = ["a", "b", "pi"].map(|name| lab.host(name));
        hosts[0].make_issuer();
        hosts[2].set("gossip.remote", "true").set("gossip.seeds", "192.0.2.1");
        lab::start(&hosts);
        let [a, b, pi] = hosts;
        let prod = [member(&a, "prod", "db"), member(&pi, "prod", "spy")];
        let backup = [member(&a, "backup", "store"), member(&pi, "backup", "copy")];
        wait_for_path(&a, &pi, "vxlan", seconds(20));
        wait_for_path(&pi, &a, "vxlan", seconds(20));
        reaches(&prod[1], &prod[0]);
        reaches(&backup[1], &backup[0]);
        pi.kill_agent();
        limit(&lab, &pi);
        let scene = Scene { agent: ChangedAgent::start(&lab, &pi, &a), a, b, prod, backup, pi, lab };
        scene.publish(Vec::new());
        scene.agent.revoke_former_key(&scene.lab);
        scene
    }

    fn publish(&self, records: Vec<Record>) {
        self.agent.publish(self.agent.records.host.clone(), records, &[&self.a, &self.b]);
    }

    /// A record for another member of `pi`.
    fn new_member(&self, network: &str, change: impl FnOnce(&mut MemberRecord)) -> Record {
        let (_, like) = self.agent.records.members.iter().find(|((of, _), _)| *of == id(network)).unwrap();
        let mut record = MemberRecord { key: PublicKey(rand::random()), ordinal: None, ..like.clone() };
        change(&mut record);
        Record::Member(id(network), MemberId::random(), record)
    }
}

#[test]
fn a_limited_host_has_no_member_in_another_network_and_exchanges_no_packet_with_one() {
    let scene = Scene::new();
    let Scene { a, prod: [db, spy], backup: [store, copy], .. } = &scene;
    wait_for_finding(a, ("limit-exceeded", "pi"), seconds(5));
    scene.publish(vec![scene.new_member("backup", |of| of.address = db.1.address)]);
    for restarts in [false, true] {
        if restarts {
            a.stop_agent();
            a.restart_agent();
        }
        reaches(copy, store);
        assert!(!spy.0.ping(db.1.address, 56) && !db.0.ping(spy.1.address, 56));
        assert!(db.0.addresses(&spy.1.names[0]).is_empty());
        assert_eq!(store.0.addresses("copy.backup.internal"), [copy.1.address], "no address of prod");
    }
    a.warren(&["region", "revoke", "pi"]).ok();
    wait_for_no_finding(a, "limit-exceeded", seconds(5));
}

#[test]
fn a_limited_host_changes_nothing_about_another_network() {
    let scene = Scene::new();
    let Scene { a, b, agent, prod: [db, _], .. } = &scene;
    a.warren(&["network", "create", "idle"]).ok();
    let state = || {
        let rows = a.warren(&["networks", "-o", "json"]).rows();
        let claims = Vec::from_iter(
            rows.iter()
                .map(|row| format!("{} {}", row["vni"].as_u64().unwrap(), row["subnet"].as_str().unwrap())),
        );
        (claims, db.0.addresses("db.prod.internal"))
    };
    let (before, prod) = (state(), &agent.records.networks[&id("prod")]);
    let (subnet, for_good) =
        ("10.99.0.0/22".parse().unwrap(), |disabled| Some(Toggle { counter: COUNTER_LAST, disabled }));
    let records = vec![
        Record::Network(id("new"), NetworkRecord::new(0, 7, subnet)),
        Record::Network(
            id("prod"),
            NetworkRecord {
                settings: NetworkSettings { balance: for_good(false), ..NetworkSettings::default() },
                ..NetworkRecord::new(0, 8, subnet)
            },
        ),
        Record::Network(
            id("backup"),
            NetworkRecord {
                settings: NetworkSettings { requests: for_good(true), ..NetworkSettings::default() },
                ..NetworkRecord::new(0, prod.vni, prod.subnet)
            },
        ),
        scene.new_member("prod", |of| (of.counter, of.address) = (0, db.1.address)),
    ];
    let removed_networks = vec![id("prod"), id("idle")];
    agent.publish(
        HostRecord { counter: COUNTER_LAST, removed_networks, ..agent.records.host.clone() },
        records,
        &[a, b],
    );
    b.kill_agent();
    b.restart_agent();
    member(b, "backup", "second");
    reaches(&member(b, "prod", "api"), db);
    assert_eq!(state(), before);

    // With a clock that is used up, "off" would win for good.
    for value in ["on", "off", "on"] {
        a.warren(&["network", "update", "prod", "--balance", value]).ok();
        eventually(seconds(10), "the setting has changed", || {
            let network = json(b, "network inspect prod");
            want(network["balance"] == (value == "on"), network)
        });
    }
    for number in 0..12 {
        a.warren(&["network", "create", &format!("n{number}")]).ok();
        member(a, "prod", &format!("app{number}"));
    }
    let asked = agent.asked.lock().unwrap();
    let allocations = Vec::from_iter(asked.iter().filter(|request| request.contains("allocate")));
    assert!(allocations.iter().all(|request| request.contains(&id("backup").to_string())), "{allocations:?}");
}

#[test]
fn a_limited_host_fixes_no_setting_for_good() {
    let scene = Scene::new();
    let Scene { a, b, agent, .. } = &scene;
    let mut fixed = agent.records.networks[&id("backup")].clone();
    fixed.settings.forwarding = Some(Toggle { counter: COUNTER_LAST, disabled: true });
    fixed.settings.balance = Some(Toggle { counter: COUNTER_LAST / 2, disabled: true });
    fixed.settings.requests = Some(Toggle { counter: COUNTER_LAST / 4 * 3, disabled: true });
    scene.publish(vec![Record::Network(id("backup"), fixed)]);
    assert_eq!(json(a, "network inspect backup")["forward"], false);

    run_repair(&wait_for_finding(a, ("limit-exceeded", "pi"), seconds(5)), &[a]).ok();
    for value in ["on", "off", "on"] {
        a.shell(&format!(
            "warren network update backup --forward {value} --balance {value} --requests {value}"
        ))
        .ok();
        eventually(seconds(10), "the settings have changed", || {
            let network = json(b, "network inspect backup");
            want(
                ["forward", "balance", "requests"].iter().all(|setting| network[setting] == (value == "on")),
                network,
            )
        });
    }
}

#[test]
fn a_limited_host_opens_no_internal_network() {
    let scene = Scene::new();
    let Scene { a, b, agent, .. } = &scene;
    a.shell("warren network update backup --internal").ok();

    let off = Some(Toggle { counter: 1_000_000, disabled: true });
    let mut opened = agent.records.networks[&id("backup")].clone();
    opened.settings.internal = off;
    opened.settings.forwarding = off;
    scene.publish(vec![Record::Network(id("backup"), opened)]);
    for host in [a, b] {
        let network = json(host, "network inspect backup");
        assert!(
            network["internal"] == true && network["forward"] == false,
            "only the other setting counts: {network}"
        );
    }
}

#[test]
fn a_limited_host_takes_no_stable_address_from_another_network() {
    let scene = Scene::new();
    let Scene { a, prod: [db, _], backup: [store, copy], .. } = &scene;
    let address = |network, name: &str| {
        StableName::Short { name: name.parse().unwrap(), project: None }.address(id(network))
    };
    let names = || (0..30_000).map(|number| format!("a{number}"));
    let in_prod = std::collections::BTreeMap::from_iter(names().map(|name| (address("prod", &name), name)));
    let (victim, twin) =
        names().find_map(|name| Some((in_prod.get(&address("backup", &name))?, name))).unwrap();
    for network in ["prod", "backup"] {
        a.warren(&["network", "update", network, "--balance", "on"]).ok();
    }
    let (server, _) = member(a, "prod", victim);
    let _echo = server.echo(80);
    let mut free = scene.agent.records.networks[&id("backup")].subnet.hosts();
    let free = free.rfind(|free| ![store.1.address, copy.1.address].contains(free)).unwrap();
    let name = twin.parse().unwrap();
    scene.publish(vec![scene.new_member("backup", |of| {
        (of.address, of.app, of.app_name) = (free, AppId::of_name(id("backup"), &name), Some(name));
    })]);
    eventually(seconds(10), "only the name in prod has the address", || {
        let found = [db.0.addresses(victim), store.0.addresses(&twin)];
        want(found == [[address("prod", victim)], [free]], found)
    });
    assert_eq!(db.0.ask_tcp(address("prod", victim), 80).unwrap(), *victim);
}

#[test]
fn a_limited_host_gets_answers_only_about_its_networks() {
    let scene = Scene::new();
    let Scene { a, agent, prod, backup, .. } = &scene;
    for ([(_, own), (_, other)], is_allowed) in [(prod, false), (backup, true)] {
        let (network, member, app) = (&own.network, &own.member, &own.json["app"]);
        for request in [
            json!({"diagnose": {"traffic": network}}),
            json!({"diagnose": {"requests": {"network": network, "app": app}}}),
            json!({"rules": {"denied": network}}),
            json!({"diagnose": {"path": {"network": network, "member": member, "other_host": "pi", "other": other.member}}}),
            json!({"diagnose": {"probe": {"network": network, "member": member, "to": other.address}}}),
            json!({"diagnose": {"probe": {"network": id("backup"), "member": backup[0].1.member, "to": other.address}}}),
            json!({"allocate": {"ordinal": {"network": network, "app": app, "type": "web"}}}),
        ] {
            assert_eq!(agent.ask(a, &request).is_some(), is_allowed, "{request}");
        }
        assert_eq!(agent.ask(a, &json!({"listeners": [member]})).unwrap().get(member).is_some(), is_allowed);
    }
    let vni = json!({"allocate": {"network": {"network": id("backup"), "vni": 7, "subnet": "10.99.0.0/22"}}});
    assert_eq!([json!({"diagnose": "drift"}), vni].map(|request| agent.ask(a, &request)), [None, None]);
    a.warren(&["allow", "api", "db:5432", "--network", "prod"]).ok();
    assert!(agent.ask(a, &json!({"rules": {"fetch": [id("prod")]}})).unwrap().to_string().contains("5432"));
}

#[test]
fn a_limited_host_has_no_say_in_the_region() {
    let scene = Scene::new();
    let Scene { a, b, agent, pi, lab, prod: [db, _], .. } = &scene;
    let gone = lab.host("gone");
    gone.restart_agent();
    a.wait_hosts(4);
    gone.kill_agent();
    a.wait_hosts(3);
    let record = HostRecord {
        mtu: 1280,
        issues: true,
        rules: Some(7),
        links: Some(vec![(pi.address(), 7946).into()]),
        tcp_port: Some(443),
        removed_hosts: [("gone".to_owned(), u64::MAX)].into(),
        ..agent.records.host.clone()
    };
    agent.publish(record, Vec::new(), &[a, b]);
    // A starting agent that has no rules waits for any that are announced.
    b.kill_agent();
    b.restart_agent();
    assert_eq!(member(b, "prod", "api").1.mtu, db.1.mtu);
    assert_eq!(json(b, "status")["issuers"], json!(["a"]));
    assert!(a.warren(&["hosts"]).stdout.contains("gone"));
    a.warren(&["region", "issuer", "add", "pi"]).refused(6, &["pi is a limited host"]);

    // Two hosts have no path but through `pi`, which one of them even has as its seed.
    let internet = Internet::new(lab);
    pi.netns().run("ip route add default via 192.0.2.254");
    let far = internet.remote("far", &internet.site(Nat::Random, false));
    far.set("gossip.seeds", "192.0.2.3").start_agent();
    let known = |host: &Host| host.warren(&["hosts", "-o", "name"]).stdout;
    eventually(seconds(20), "gossip passes pi", || {
        want([a, &far].map(known).iter().all(|all| all.lines().count() > 4), ())
    });
    assert!(
        paths(a).contains(&("far".into(), "none".into()))
            && paths(&far).contains(&("a".into(), "none".into())),
        "{:?}",
        [a, &far].map(paths)
    );
    assert_eq!(agent.wire.links().relayed_bytes(), 0);
}

#[test]
fn an_honest_limited_host_works_in_its_networks_and_explains_refusals() {
    let lab = Lab::new("honest");
    let hosts = [lab.host_with_mtu("a", 9000), lab.host_with_mtu("pi", 1300)];
    let [a, pi] = &hosts;
    a.set("relay.addresses", "192.0.2.1").make_issuer();
    limit(&lab, pi);
    pi.issue(&lab.dir().join("region"), &["--force", "--network", "prod"]).refused(6, &["needs a new key"]);
    pi.issue(&lab.dir().join("region"), &["--force"]).ok();
    let docker = Docker::start(pi);
    lab::start(&hosts);
    pi.container("early").attach("backup", "early", &[]).refused(4, &["cannot create"]);
    let (_db, store) = (member(a, "prod", "db"), member(a, "backup", "store"));
    eventually(seconds(10), "Docker has the one network", || {
        let listed = docker.run(&["network", "ls", "--format", "{{.Name}}"]).stdout;
        want(listed.contains("backup") && !listed.contains("prod"), listed)
    });
    docker
        .run(&[
            "run",
            "--rm",
            "--network",
            "backup",
            IMAGE,
            "busybox",
            "ping",
            "-c",
            "1",
            "-w",
            "20",
            "store",
        ])
        .ok();
    let copy = member(pi, "backup", "copy");
    assert_eq!([store.1.mtu, copy.1.mtu], [9000 - 110; 2]);
    reaches(&store, &copy);
    let refusal = ["host pi is limited to backup", "--network"];
    pi.container("spy").attach("prod", "db", &[]).refused(5, &refusal);
    for command in ["network create new", "network update prod --balance on", "network rm prod", "map prod"] {
        pi.warren(&Vec::from_iter(command.split(' '))).refused(5, &refusal);
    }
    pi.warren(&["hosts", "rm", "a"]).refused(5, &["a limited host"]);
    for command in
        ["map backup", "map", "explain copy store", "network update backup --requests on", "rotate-keys"]
    {
        pi.warren(&Vec::from_iter(command.split(' '))).ok();
    }
    assert!(
        a.warren(&["hosts"]).stdout.lines().any(|line| line.starts_with("pi ") && line.contains(" backup "))
    );
    assert!(pi.warren(&["status"]).stdout.contains("may use only backup"));
    assert!(pi.members().iter().any(|row| row["network"] == id("prod").to_string()), "it reads all records");
    a.warren(&["allow", "copy", "store:80", "--network", "backup"]).ok();
    assert!(pi.warren(&["rules", "--network", "backup"]).stdout.contains("store"));
    assert_eq!(hosts.each_ref().map(findings), [[], []]);

    a.kill_agent();
    pi.wait_hosts(1);
    reaches(&member(pi, "backup", "alone"), &copy);
}

#[test]
fn a_replaced_key_that_cannot_be_revoked_is_a_finding() {
    let lab = Lab::new("unrevoked");
    let hosts = ["a", "pi"].map(|name| lab.host(name));
    let [a, _] = &hosts;
    lab::start(&hosts);
    let key = json(a, "region show")["keys"]["pi"].as_str().unwrap().to_owned();
    // The issuer has stopped during a handover, and comes back without the CA's key.
    a.stop_agent();
    let invitations = json!({"open": {}, "names": {}, "replaced": {&key: ["pi", 0]}});
    fs::write(a.dir().join("state/invitations.json"), invitations.to_string()).unwrap();
    a.restart_agent();
    wait_for_finding(a, ("key-unrevoked", "pi"), seconds(5));
    a.make_issuer();
    wait_for_no_finding(a, "key-unrevoked", seconds(20));
    assert_eq!(json(a, "region show")["revocations"][0]["key"], key);
}

#[test]
fn a_running_container_that_has_lost_its_member_is_a_finding() {
    let lab = Lab::new("detached");
    let hosts = [lab.host("a")];
    let (a, docker) = (&hosts[0], Docker::start(&hosts[0]));
    lab::start(&hosts);
    a.warren(&["network", "create", "prod"]).ok();
    for name in ["stopped", "db"] {
        docker
            .run(&["run", "-d", "--network", "prod", "--name", name, IMAGE, "busybox", "sleep", "600"])
            .ok();
    }
    docker.run(&["kill", "stopped"]).ok();
    eventually(seconds(10), "db is ready", || want(a.warren(&["ps"]).stdout.contains("prod/db"), ()));
    a.warren(&["detach", "db", "--network", "prod"]).ok();
    wait_for_finding(a, ("container-detached", "docker restart db"), seconds(90));
    docker.run(&["restart", "-t", "0", "db"]).ok();
    wait_for_no_finding(a, "container-detached", seconds(10));
}

#[test]
fn a_limited_host_says_that_a_network_stays() {
    let lab = Lab::new("stays");
    let hosts = ["a", "pi"].map(|name| lab.host(name));
    let [a, pi] = &hosts;
    limit(&lab, pi);
    lab::start(&hosts);
    a.shell("warren network create backup").ok();
    eventually(seconds(10), "pi knows the network", || {
        want(pi.shell("warren network inspect backup").code == 0, ())
    });

    let removed = pi.shell("warren network create backup >&2 && warren network rm backup");
    assert_eq!(removed.ok().stdout, "this host no longer keeps backup, but the network stays on a\n");
    assert!(!pi.shell("warren events").ok().stdout.contains("network backup removed"));
    pi.shell("warren network create backup").ok();
    assert_eq!(json(pi, "network rm backup"), json!({"removed": "backup", "stays_on": ["a"]}));
    assert_eq!(json(a, "network inspect backup")["removed"], false);

    let advice = removed.stderr.split('`').nth_back(1).unwrap();
    assert_eq!(a.shell(advice).ok().stdout, "removed backup\n");
    for host in &hosts {
        eventually(seconds(10), "the network is gone", || {
            want(host.shell("warren network inspect backup").code == 4, host.name())
        });
    }
}
