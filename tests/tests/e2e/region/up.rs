//! `warren up` and `warren down` on separate machines, with and without systemd.

use std::net::{Ipv4Addr, UdpSocket};

use tests::machines::machine::{Foreground, Init, Machine, WARREN};
use tests::{Lab, process};

/// Starts a machine on the lab's switch with only the binary installed.
fn machine(lab: &Lab, init: Init, name: &str, number: u8) -> Machine {
    let machine = Machine::with_binary(init, name);
    machine.connect(lab, number);
    machine
}

/// Lists warren's files and processes on a machine, except for the binary under test.
fn left(machine: &Machine) -> String {
    let found = "find /etc /opt /run /usr /var/lib -xdev -iname '*warren*' | sort; pgrep -a warren";
    machine.run(found).stdout
}

#[test]
fn up_installs_what_a_host_needs_and_down_removes_it() {
    let lab = Lab::new("up-systemd");
    let host = machine(&lab, Init::Systemd, "host-a", 1);
    assert_eq!(left(&host), "", "the machine starts without warren files");
    let up = host.run(&format!("{WARREN} up --region lab"));
    assert_eq!(up.ok().stdout.lines().next(), Some("Region lab is up on host-a (192.0.2.1)."));
    let status = host.status();
    assert_eq!((&status["region"], &status["ready"]), (&"lab".into(), &true.into()));

    // A second run restarts nothing.
    let agent = host.main_pid("warren");
    let again = host.run("warren up --open-firewall");
    assert!(again.ok().stderr.contains("nftables or iptables, allow 7946/udp and 4789/udp"), "{again:?}");
    // Nor does one that is refused.
    let _taken = host.netns().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 7950)).unwrap());
    host.run("warren up --port 7950").refused(6, &["UDP port 7950 is in use"]);
    host.run("warren up --port 7946").ok();
    assert_eq!(host.main_pid("warren"), agent);

    // `warren up` restores the missing certificate and unit, keeps the host's key, and restarts the agent.
    let key = host.run("sha256sum /var/lib/warren/host.key").stdout;
    host.run("systemctl disable --now warren; rm /var/lib/warren/host.pem /etc/systemd/system/warren.socket")
        .ok();
    host.run("warren up").ok();
    assert_eq!(host.run("sha256sum /var/lib/warren/host.key").stdout, key);
    assert_eq!(host.run("systemctl is-enabled warren warren.socket").ok().stdout, "enabled\nenabled\n");
    host.status();

    host.run("warren up --region other").refused(6, &["region of this host is lab", "warren down"]);
    host.run("warren down").ok();
    assert_eq!(left(&host), "", "nothing is left");
    host.run(&format!("{WARREN} down")).refused(4, &["not in a region", "warren up"]);
}

#[test]
fn up_recognizes_the_installed_binary_without_memory_for_two_copies() {
    let lab = Lab::new("up-memory");
    let host = machine(&lab, Init::Systemd, "host-a", 1);
    let binary_bytes = process::warren().metadata().unwrap().len();
    let limited_up = format!("ulimit -d {} && {WARREN} up --region lab", 2 * binary_bytes / 1024);

    // A copy that `warren up` has made.
    host.run(&limited_up).ok();
    let agent = host.main_pid("warren");
    host.run(&limited_up).ok();
    assert_eq!(host.main_pid("warren"), agent, "the agent was restarted");

    // An operator's copy.
    host.warren("down").ok();
    host.run(&format!("cp {WARREN} /usr/local/bin/warren")).ok();
    host.run(&limited_up).ok();
}

#[test]
fn hosts_move_to_another_region_leave_it_and_return() {
    let lab = Lab::new("up-join");
    let [a, b, c] = [("host-a", 1), ("host-b", 2), ("host-c", 3)]
        .map(|(name, number)| machine(&lab, Init::Systemd, name, number));
    let up = format!("{WARREN} up {}", a.warren("up --region lab").token());
    // A common mistake: running `warren up` without a token on both hosts creates two regions.
    b.run(&format!("{WARREN} up --region mistake")).ok();
    let joined = b.run(&up).ok().stdout.clone();
    assert!(joined.starts_with("Joined lab: 2 hosts, host-a answers in "), "{joined}");
    assert_eq!(b.status()["region"], "lab");
    // Repeating the command changes nothing.
    let agent = b.main_pid("warren");
    assert_eq!(b.run(&up).ok().stdout, "host-b is up in region lab (192.0.2.2): 2 hosts.\n");
    assert_eq!(b.main_pid("warren"), agent);

    c.run(&up).refused(1, &["was used by host-b", "run `warren invite` on host-a"]);
    let invite = || a.run("warren invite").token();
    c.run(&format!("{WARREN} up --host host-b {}", invite()))
        .refused(6, &["host-b belongs to another machine", "--host"]);
    // A host cannot accidentally leave a region that has other hosts.
    c.run(&format!("{WARREN} up --region other")).ok();
    let other = c.run("warren invite").token();
    b.run(&format!("warren up {other}")).refused(6, &["another region, lab", "warren down"]);
    a.run("warren down").refused(6, &["key of the region's CA", "--yes"]);

    b.run("warren down").ok();
    assert_eq!(left(&b), "");
    let hosts = a.run("warren hosts -o name").ok().stdout.clone();
    assert_eq!(hosts, "host-a\n");
    // The host rejoins with a new key, because its name is free again.
    let joined = b.run(&format!("echo {} | {WARREN} up -", invite())).ok().stdout.clone();
    assert!(joined.starts_with("Joined lab: 2 hosts"), "{joined}");
}

#[test]
fn up_failures_include_a_hint() {
    process::need(&["setpriv"]);
    let lab = Lab::new("up-refused");
    let host = Machine::with_binary(Init::Systemd, "host-a");
    let up = |arguments: &str| host.run(&format!("{WARREN} up {arguments}"));
    up("").refused(2, &["no default route", "underlay.address"]);
    host.connect(&lab, 1);
    up("--address 192.0.2.9").refused(1, &["192.0.2.9", "--public"]);
    for address in ["127.0.0.1", "::1", "0.0.0.0", "255.255.255.255", "224.0.0.1"] {
        up(&format!("--public {address}")).refused(2, &["cannot reach", "203.0.113.1"]);
    }
    for option in ["--public 192.0.2.1:7946", "--public host.example", "--address 192.0.2.1/24"] {
        up(option).refused(2, &["an IP address alone", "--port"]);
    }
    up("wr1.k7QfZ").refused(2, &["mistyped"]);
    host.run(&format!("echo wr9.k7QfZ | {WARREN} up -")).refused(2, &["another version"]);
    host.run(&format!("setpriv --reuid 65534 --clear-groups {WARREN} up --region lab"))
        .refused(5, &["only root", "sudo warren up --region lab"]);
    let port = host.netns().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 7946)).unwrap());
    up("").refused(6, &["UDP port 7946 is in use", "--port"]);
    drop(port);
    assert_eq!(left(&host), "", "failed runs leave nothing behind");

    host.run("cp /bin/true /usr/local/bin/warren").ok();
    up("").refused(6, &["/usr/local/bin/warren and", "different versions", "remove that file"]);
    assert_eq!(left(&host), "/usr/local/bin/warren\n", "no region was created");
    host.run("rm /usr/local/bin/warren && mkdir -p /etc/warren && echo 'region = [' >/etc/warren/agent.toml")
        .ok();
    up("").refused(2, &["agent.toml is not valid TOML", "correct the file"]);
    assert_eq!(host.run("cat /etc/warren/agent.toml").stdout, "region = [\n");
}

#[test]
fn a_host_with_certificates_of_an_offline_ca_needs_no_token() {
    let lab = Lab::new("up-offline");
    let host = machine(&lab, Init::Systemd, "host-a", 1);
    let issue = format!(
        "{WARREN} region init --region lab-1 --dir ca && {WARREN} region issue --dir ca --host front && \
         install -d -m 0700 /var/lib/warren && cp ca/ca.pem /var/lib/warren/ && \
         cp ca/front.pem /var/lib/warren/host.pem && cp ca/front.key /var/lib/warren/host.key"
    );
    host.run(&format!("cd /root && {issue}")).ok();
    let up = host.run(&format!("{WARREN} up"));
    assert_eq!(up.ok().stdout.lines().next(), Some("Region lab-1 is up on front (192.0.2.1)."));
    // Without the CA's key, this host cannot replace its certificate.
    host.run("rm /var/lib/warren/host.pem").ok();
    host.run("warren up").refused(1, &["host.pem", "warren invite"]);
}

#[test]
fn without_systemd_the_agent_runs_in_the_foreground() {
    let lab = Lab::new("up-foreground");
    let host = machine(&lab, Init::Nothing, "host-a", 1);
    host.run("mkdir -p /etc/containers /opt/cni/bin").ok();
    let first = Foreground::up(&host, WARREN, "--region lab");
    let plugin = host.run("/usr/local/lib/netavark/warren info && CNI_COMMAND=VERSION /opt/cni/bin/warren");
    assert!(
        ["api_version", "supportedVersions"].iter().all(|key| plugin.ok().stdout.contains(key)),
        "{plugin:?}"
    );
    let hook = host.run("cat /usr/share/containers/oci/hooks.d/warren.json").json();
    host.run(&format!("{} status", hook["hook"]["path"])).ok();
    assert!(first.output().contains("Region lab is up on host-a (192.0.2.1)."), "{}", first.output());
    let again = host.run(&format!("{WARREN} up"));
    assert!(again.ok().stdout.contains("Region lab is up"), "{again:?}");

    // With different settings, a new agent replaces the running one.
    let second = Foreground::up(&host, WARREN, "--port 7950");
    first.ended();
    assert!(host.run(&format!("{WARREN} hosts")).ok().stdout.contains("192.0.2.1:7950"));

    host.run(&format!("{WARREN} down")).ok();
    second.ended();
    assert_eq!(left(&host), "", "nothing is left");

    // The agent starts even if the plugins cannot be installed.
    host.run("cp /bin/true /usr/local/bin/warren").ok();
    let third = Foreground::up(&host, WARREN, "--region lab");
    assert!(third.output().contains("Podman and CNI runtimes cannot use"), "{}", third.output());
}
