//! Agent startup with invalid settings or on a degraded host: one clear error, an exit code, and no partial state.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};
use tests::checks::findings::break_and_undo;
use tests::ids::{AP, AP2, PN, name};
use tests::{Host, Lab, eventually, process, seconds, want};

/// Asserts that the agent of `host` refuses to start with these settings.
#[track_caller]
fn refuses(host: &Host, settings: &[(&str, &str)], code: i32, words: &[&str]) {
    for (key, value) in settings {
        host.set(key, value);
    }
    host.try_agent().refused(code, words);
    host.unset();
    assert!(!host.socket().exists(), "the failed start left a socket: {settings:?}");
}

/// Mounts a tmpfs on a directory until the lab is dropped.
fn tmpfs(dir: &Path, flags: MountFlags, options: &std::ffi::CStr) {
    fs::create_dir_all(dir).unwrap();
    mount("tmpfs", dir, "tmpfs", flags, options).unwrap();
}

#[test]
fn bad_configuration_is_refused_with_a_hint() {
    let lab = Lab::new("config");
    let host = lab.host("a");
    let key = lab.dir().join("region/a.key").display().to_string();
    // Setting, value, exit code, expected message.
    let cases: &[(&str, &str, i32, &[&str])] = &[
        ("regoin", "x", 2, &["regoin", "did you mean `region`"]),
        ("gossip.sead", "[]", 2, &["did you mean `seeds`"]),
        ("dns.tll_s", "5", 2, &["did you mean `ttl_s`"]),
        ("region", "Not A Region", 2, &["Not A Region"]),
        ("gossip.seeds", "[\"nowhere:at-all\"]", 2, &["gossip.seeds", "not an address or a name"]),
        ("gossip.listen", "everywhere", 2, &["everywhere"]),
        ("underlay.vxlan_port", "0", 2, &["underlay.vxlan_port", "1 to 65535"]),
        ("gossip.listen", "192.0.2.99:7946", 1, &["192.0.2.99", "gossip.listen"]),
        ("gossip.advertise", "0.0.0.0:7946", 2, &["gossip.advertise"]),
        ("gossip.interval_ms", "1", 2, &["gossip.interval_ms", "20 to 60000"]),
        ("gossip.interval_ms", "\"soon\"", 2, &["soon"]),
        ("dns.listen", "10.0.0.1", 2, &["dns.listen", "127.0.0.0/8"]),
        ("dns.zone", "..", 2, &["dns.zone"]),
        ("wireguard.backend", "carrier-pigeon", 2, &["carrier-pigeon", "userspace"]),
        ("tls.cert", "/no/such/cert.pem", 1, &["/no/such/cert.pem", "warren region issue"]),
        ("tls.ca", "/no/such/ca.pem", 1, &["/no/such/ca.pem"]),
        ("tls.cert", key.as_str(), 1, &["a.key"]),
        ("region", "elsewhere", 1, &["region lab", "elsewhere"]),
        ("host", "someone", 1, &["host a", "someone"]),
        ("underlay.address", "192.0.2.99", 1, &["192.0.2.99", "underlay.address"]),
    ];
    for (key, value, code, words) in cases {
        refuses(&host, &[(key, value)], *code, words);
    }
    let warren = process::warren().display().to_string();
    let agent = |args: &[&str]| host.run(&warren, &[&["agent"], args].concat());
    agent(&["--config", "/no/such/agent.toml"]).refused(2, &["/no/such/agent.toml"]);
    let broken = lab.dir().join("broken.toml");
    fs::write(&broken, "region = [unfinished").unwrap();
    agent(&["--config", &broken.display().to_string()]).refused(2, &["broken.toml", "TOML"]);
    agent(&["--set", "gossip"]).refused(2, &["KEY=VALUE"]);
    lab.assert_clean();
}

#[test]
fn bad_certificates_are_refused_with_a_hint() {
    let lab = Lab::new("certificates");
    let host = lab.host("a");
    let region = lab.dir().join("region");
    host.issue(&region, &[]).refused(6, &["a.key", "exists"]);
    host.issue(&region, &["--force", "--days", "0"]).ok();
    // Wait for the certificate to expire. Its validity has a resolution of one second.
    tests::wait::pause(seconds(2));
    let (warren, config) = (process::warren().display().to_string(), host.write_config());
    let check = ["agent", "--check", "--config", &config.display().to_string()];
    host.run(&warren, &check).refused(1, &["expired", "`warren up` with the token"]);
    host.issue(&region, &["--force"]).ok();
    host.run(&warren, &check).ok();
    let other = lab.make_region("other");
    host.issue(&other, &[]).ok();
    let [cert, key] = ["a.pem", "a.key"].map(|file| other.join(file).display().to_string());
    // A key that belongs to another certificate, and a certificate from another CA.
    refuses(&host, &[("tls.key", &key)], 1, &["a.key"]);
    refuses(&host, &[("tls.cert", &cert), ("tls.key", &key)], 1, &["CA"]);
    host.start_agent();
    host.wait_ready();
}

#[test]
fn taken_ports_are_reported() {
    let lab = Lab::new("ports");
    let host = lab.host("a");
    let gossip = host.netns().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 7946))).unwrap();
    refuses(&host, &[], 1, &["192.0.2.1:7946", "gossip.listen"]);
    drop(gossip);
    let http = host.netns().enter(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 9479))).unwrap();
    host.start_agent();
    eventually(seconds(20), "the agent runs without its metrics", || {
        let status = host.warren(&["status", "--check"]);
        want(status.code == 7 && status.stdout.contains("[http-port-taken]"), status)
    });
    let _member = host.web();
    assert!(host.shell("ss -ltnp sport = 9479").stdout.contains(&format!("pid={}", std::process::id())));
    drop(http);
    host.wait_ready();
    host.warren(&["status", "--check"]).ok();
    // A second agent with the same run_dir refuses to start.
    let (warren, config) =
        (process::warren().display().to_string(), host.write_config().display().to_string());
    let mut args = vec!["agent", "--config", &config, "--set", "gossip.listen=192.0.2.1:7947"];
    args.extend(["--set", "http.listen=127.0.0.1:9480"]);
    let state = format!("state_dir={}", lab.dir().join("elsewhere").display());
    args.extend(["--set", &state]);
    host.run(&warren, &args).refused(1, &["another agent", "run_dir"]);
    host.warren(&["status"]).ok();
}

#[test]
fn an_agent_without_privileges_reports_what_it_lacks() {
    process::need(&["setpriv"]);
    let lab = Lab::new("no-root");
    let host = lab.host("a");
    let config = host.write_config().display().to_string();
    let warren = process::warren().display().to_string();
    let open = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    open(&lab.dir().join("region/a.key"), 0o644);
    open(host.dir(), 0o777);
    // In a user namespace that maps only root, drop all capabilities instead of switching to another user.
    let mapped = fs::read_to_string("/proc/self/uid_map").unwrap().split_whitespace().last() != Some("1");
    let nobody: &[&str] = match mapped {
        true => &["--reuid", "65534", "--regid", "65534", "--clear-groups"],
        false => &["--bounding-set", "-all"],
    };
    let refused = host.run("setpriv", &[nobody, &[&warren, "agent", "--config", &config]].concat());
    assert!([1, 5].contains(&refused.code), "{refused:?}");
    refused.refused(refused.code, &["root"]);
    let sentences = refused.stderr.lines().filter(|line| line.starts_with("error")).count();
    assert_eq!(sentences, 1, "expected exactly one error line: {}", refused.stderr);
    host.start_agent();
    host.wait_ready();
    if mapped {
        let socket = host.socket().display().to_string();
        let status = host.run("setpriv", &[nobody, &[&warren, "--socket", &socket, "status"]].concat());
        status.refused(5, &["root"]);
    }
}

#[test]
fn an_unwritable_state_directory_is_reported() {
    let lab = Lab::new("store");
    let host = lab.host("a");
    let state = host.dir().join("state");
    tmpfs(&state, MountFlags::RDONLY, c"");
    refuses(&host, &[], 1, &["state_dir", &state.display().to_string()]);
    unmount(&state, UnmountFlags::empty()).unwrap();

    tmpfs(&state, MountFlags::empty(), c"size=256k");
    host.start_agent();
    host.wait_ready();
    let before = host.container("before");
    let kept = before.join(PN, AP, "web");
    fs::write(state.join("ballast"), vec![0; 1 << 20]).unwrap_err();
    let refused = host.container("refused");
    refused.attach(PN, AP2, &[]).refused(1, &["journal", "state_dir"]);
    assert!(refused.addresses(&name(AP, PN)).is_empty(), "nothing is left in the container");
    eventually(seconds(5), "the refused attach leaves nothing behind", || {
        let members: Vec<_> = host.members().into_iter().filter(|m| m["state"] != "released").collect();
        let bindings = fs::read_dir(host.dir().join("run/netns")).unwrap().count();
        want(members.len() == 1 && bindings == 2, (members, bindings))
    });
    assert_eq!(
        before.addresses(&kept.names[0]),
        [IpAddr::from(kept.address)],
        "the existing member still works"
    );
    fs::remove_file(state.join("ballast")).unwrap();
    refused.join(PN, AP2, "web");
    for container in [&before, &refused] {
        container.detach(PN).ok();
    }
    lab.assert_clean();
}

/// On a full disk, released members still leave DNS and live members stay in it.
#[test]
fn a_full_disk_refuses_only_new_members() {
    let lab = Lab::new("full");
    let hosts = [lab.host("a"), lab.host("b")];
    let state = hosts[0].dir().join("state");
    tmpfs(&state, MountFlags::empty(), c"size=256k");
    tests::lab::start(&hosts);
    let [dies, lives, asks] =
        [hosts[0].container("dies"), hosts[0].container("lives"), hosts[1].container("asks")];
    dies.join(PN, AP, "web");
    let left = [&lives, &asks].map(|container| IpAddr::from(container.join(PN, AP, "web").address));
    let fill = |file: &str| fs::write(state.join(file), vec![0; 1 << 20]).unwrap_err();
    let names = || {
        let found = asks.addresses(&name(AP, PN));
        want(found.len() == 2 && left.iter().all(|address| found.contains(address)), found)
    };
    eventually(seconds(5), "all three members are in DNS", || {
        let found = asks.addresses(&name(AP, PN));
        want(found.len() == 3, found)
    });
    fill("ballast");
    dies.destroy();
    eventually(seconds(5), "the other host removes the dead member from DNS", names);

    let generation = || {
        let rows = hosts[1].warren(&["hosts", "-o", "json"]).rows();
        rows.iter().find(|row| row["host"] == "a").and_then(|row| row["generation"].as_u64()).unwrap_or(0)
    };
    let before = generation();
    hosts[0].kill_agent();
    fs::remove_file(state.join("starts")).unwrap();
    fill("more-ballast");
    hosts[0].start_agent();
    hosts[0].wait_ready();
    eventually(seconds(10), "the other host sees the new generation", || want(generation() > before, before));
    names().unwrap();
}

/// The disk has room only for the empty lock file. As on a full ext4 disk, no directory can be created.
#[test]
fn an_agent_whose_first_start_is_on_a_full_disk_joins() {
    let lab = Lab::new("full-first");
    let hosts = [lab.host("a"), lab.host("b")];
    let state = hosts[0].dir().join("state");
    tmpfs(&state, MountFlags::empty(), c"size=4k,nr_inodes=3");
    fs::write(state.join("ballast"), [0; 4096]).unwrap();
    tests::lab::start(&hosts);
    let status = hosts[0].warren(&["status", "--check"]);
    assert!(status.code == 7 && status.stdout.contains("no space left in state_dir"), "{status:?}");
    let container = hosts[0].container("c");
    container.attach(PN, AP, &[]).refused(1, &["journal", "state_dir"]);

    mount_remount(&state, MountFlags::empty(), c"size=256k,nr_inodes=100").unwrap();
    container.join(PN, AP, "web");
    hosts[0].warren(&["status", "--check"]).ok();
    let fill = || fs::write(state.join("ballast"), vec![0; 256 << 10]).unwrap_err();
    let free = |_| fs::remove_file(state.join("ballast")).unwrap();
    break_and_undo(&hosts[0], ("disk-full", "no space left"), seconds(5), fill, free);
    container.detach(PN).ok();
    lab.assert_clean();
}

#[test]
fn an_unreachable_seed_is_reported() {
    let lab = Lab::new("seed");
    let hosts = [lab.host("a"), lab.host("b")];
    hosts[0].start_agent();
    hosts[0].wait_serving();
    // The host may be the first in its region: the attach succeeds, with a note for the caller.
    let container = hosts[0].container("c1");
    let member = container.join(PN, AP, "web");
    assert!(member.json["notes"].to_string().contains("192.0.2.2:7946"), "{member:?}");
    assert_eq!(
        container.addresses(&name(AP, PN)),
        [IpAddr::from(member.address)],
        "the agent serves local names"
    );
    let ready = hosts[0].get("/readyz").unwrap();
    assert!(ready.status == 503 && ready.body.contains("192.0.2.2:7946"), "{ready:?}");
    let status = hosts[0].warren(&["status", "--check"]);
    assert!(status.code == 7 && status.stdout.contains("192.0.2.2:7946"), "{status:?}");
    eventually(seconds(15), "the agent logs the unreachable seed", || {
        let log = hosts[0].log();
        want(log.lines().any(|line| line.contains("192.0.2.2:7946")), log)
    });
    hosts[1].start_agent();
    for host in &hosts {
        host.wait_ready();
        host.wait_hosts(2);
        host.warren(&["status", "--check"]).ok();
    }
    let other = hosts[1].container("c2");
    other.join(PN, AP, "web");
    eventually(seconds(5), "both members are in DNS", || {
        let found = container.addresses(&name(AP, PN));
        want(found.len() == 2, found)
    });
}

#[test]
fn a_crash_looping_agent_does_not_disturb_the_region() {
    let lab = Lab::new("loop");
    let hosts = lab.region(&["a", "b"]);
    let container = hosts[0].container("c1");
    let member = container.join(PN, AP, "web");
    eventually(seconds(10), "the agent saves the other host's address", || {
        let view = fs::read_to_string(hosts[0].dir().join("state/view.json")).map_err(|e| e.to_string())?;
        want(view.contains("192.0.2.2:7946"), view)
    });
    for _ in 0..3 {
        hosts[0].kill_agent();
        hosts[0].start_agent();
        hosts[0].wait_serving();
    }
    hosts[0].kill_agent();
    hosts[0].start_agent();
    hosts[0].wait_serving();
    eventually(seconds(2), "the agent logs the delayed join", || {
        let log = hosts[0].log();
        want(log.contains("joining later, containers on this host keep running"), log)
    });
    eventually(seconds(2), "the status explains the delay", || {
        let status = hosts[0].warren(&["status"]).stdout;
        want(status.contains("started several times within a minute, and waits"), status)
    });
    assert_eq!(hosts[0].get("/readyz").unwrap().status, 503);
    eventually(seconds(3), "the agent still serves local members", || {
        let found = container.addresses(&member.names[0]);
        want(found == [IpAddr::from(member.address)], found)
    });
    hosts[0].wait_ready();
    hosts[0].wait_hosts(2);
    hosts[1].wait_hosts(2);
}

#[test]
fn a_host_name_may_have_forty_bytes() {
    let lab = Lab::new("long");
    let long = "a-host-with-a-name-of-forty-bytes-at-all";
    assert_eq!(long.len(), 40);
    let hosts = lab.region(&[long, "b"]);
    let (c1, c2) = (hosts[0].container("c1"), hosts[1].container("c2"));
    let (one, _) = (c1.join(PN, AP, "web"), c2.join(PN, AP, "web"));
    let _echo = c1.echo(8080);
    assert_eq!(c2.ask_tcp(one.address, 8080).unwrap(), "c1");
    assert!(hosts[1].warren(&["hosts", "-o", "name"]).ok().stdout.lines().any(|line| line == long));
}

#[test]
fn a_host_without_state_finds_its_running_containers_again() {
    let lab = Lab::new("amnesia");
    let hosts = lab.region(&["a", "b"]);
    let (old, far) = (hosts[0].container("old"), hosts[1].container("far"));
    let (lost, _) = (old.join(PN, AP, "web"), far.join(PN, AP2, "web"));
    let generation = || {
        let rows = hosts[1].warren(&["hosts", "-o", "json"]).rows();
        rows.iter().find(|row| row["host"] == "a").and_then(|row| row["generation"].as_u64()).unwrap_or(0)
    };
    let before = generation();
    hosts[0].kill_agent();
    fs::remove_dir_all(hosts[0].dir().join("state")).unwrap();
    hosts[0].start_agent();
    hosts[0].wait_ready();
    eventually(seconds(10), "the other host sees the new generation", || want(generation() > before, before));
    let new = hosts[0].container("new");
    let fresh = new.join(PN, AP, "web");
    assert_ne!(fresh.address, lost.address, "the address is not reused at once");
    let _echo = new.echo(8080);
    assert_eq!(far.ask_tcp(fresh.address, 8080).unwrap(), "new");
    // The member is recovered from the region and its key from the engine, so attaching again returns the same
    // member.
    let again = old.join(PN, AP, "web");
    assert_eq!((&again.member, again.address), (&lost.member, lost.address));
    let _echo = old.echo(8080);
    assert_eq!(far.ask_tcp(lost.address, 8080).unwrap(), "old");
    assert_eq!(old.addresses(&lost.names[0]), [IpAddr::from(lost.address)]);
    // The container's name was lost with the journal, so detach by member id.
    hosts[0].warren(&["detach", "--network", PN, &lost.member]).ok();
    for container in [&new, &far] {
        container.detach(PN).ok();
    }
    lab.assert_clean();
}

#[test]
fn without_state_and_engine_running_containers_can_attach_again() {
    let lab = Lab::new("wiped");
    // The kernel keeps the keys, so its members are recovered instead: see `datapath::kernel_wireguard`.
    let hosts = lab.region_with_backend(&["a", "b"], "userspace");
    let (old, far) = (hosts[0].container("old"), hosts[1].container("far"));
    let (_, _) = (old.join(PN, AP, "web"), far.join(PN, AP2, "web"));
    hosts[0].kill_agent();
    hosts[0].kill_engine();
    fs::remove_dir_all(hosts[0].dir().join("state")).unwrap();
    hosts[0].start_agent();
    hosts[0].wait_ready();
    // The runtime reattaches its running containers. The agent's leftover objects must not block that.
    let again = old.join(PN, AP, "web");
    let _echo = old.echo(8080);
    assert_eq!(far.ask_tcp(again.address, 8080).unwrap(), "old");
    for container in [&old, &far] {
        container.detach(PN).ok();
    }
    lab.assert_clean();
}
