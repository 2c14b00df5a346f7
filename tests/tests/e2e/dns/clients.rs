//! Third-party clients of our name server: stub resolvers and zone checkers.
//!
//! They run in a namespace set up like a container's: resolv.conf names our address, and `wg0` has a /32 address. With
//! a shorter prefix, glibc would sort the shuffled addresses by prefix (RFC 6724 §6, rule 9). `make clients` runs the
//! slow tests.

mod clusters;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use resolver::{
    Counters, Forwarder, Limits, Listener, ListenerContext, Scope, ScopeZones, Sockets, TxtRecord, Zone,
    ZoneMember,
};
use rustix::mount::{UnmountFlags, unmount};
use tests::clients::dns;
use tests::ids::{AP, PN, ZONE, name};
use tests::{Netns, process};

/// The number of containers in each process type.
const COUNTS: [usize; 5] = [1, 20, 30, 100, 1022];
/// How many times the process type with 20 members is looked up, to check how often each address comes first.
const REPEATED: usize = 400;
/// Threshold of the chi-squared test (19 degrees of freedom). A uniform shuffle exceeds it once in ten million runs.
const CHI_SQUARED_MAX: f64 = 70.0;

/// A namespace with our name server, and a build directory.
struct Place {
    dir: PathBuf,
    netns: Netns,
    _listener: Listener,
    _runtime: tokio::runtime::Runtime,
}

impl Place {
    fn new() -> Place {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        process::need(&["ip", "unshare"]);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let dir = PathBuf::from(format!("/run/warren-clients-{}-{number}", std::process::id()));
        fs::create_dir_all(&dir)
            .unwrap_or_else(|e| panic!("cannot create {}: {e}; run as root", dir.display()));
        let netns = Netns::make(&dir.join("netns"));
        for line in [
            "ip link set lo up",
            "ip link add wg0 type veth peer name far0",
            "ip address add 10.240.3.255/32 dev wg0",
            "ip link set wg0 up",
            "ip link set far0 up",
            "ip route add 10.240.0.0/12 dev wg0 src 10.240.3.255",
        ] {
            netns.run(line);
        }
        let resolv_conf = format!("nameserver {}\noptions edns0 timeout:2 attempts:3\n", dns::SERVER.ip());
        fs::write(dir.join("resolv.conf"), resolv_conf).expect("a file can be written");
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let listener = {
            let _entered = runtime.enter();
            serve(&netns)
        };
        Place { dir, netns, _listener: listener, _runtime: runtime }
    }

    /// Runs a program in the namespace and returns its output.
    #[track_caller]
    fn run(&self, program: &str, arguments: &[&str]) -> String {
        let shell = "mount --bind resolv.conf /etc/resolv.conf && exec \"$@\"";
        let mut command = self.netns.command("unshare");
        command.current_dir(&self.dir).args(["--mount", "sh", "-c", shell, "sh", program]).args(arguments);
        stdout_of(command)
    }

    /// Runs a compiler in the test's directory, outside the namespace.
    #[track_caller]
    fn compile(&self, program: &str, arguments: &[&str]) {
        let mut command = process::command(program, process::Place::Here);
        command.current_dir(&self.dir).args(arguments);
        stdout_of(command);
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let _ = unmount(self.dir.join("netns"), UnmountFlags::DETACH);
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Runs a program and expects it to succeed.
#[track_caller]
fn stdout_of(mut command: Command) -> String {
    let output = command.output().unwrap_or_else(|e| panic!("cannot run {command:?}: {e}"));
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {error}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Starts a name server in the namespace, with a process type `n<count>` for each entry of [`COUNTS`].
fn serve(netns: &Netns) -> Listener {
    let member = |count: usize, n: u32| ZoneMember {
        app: AP.into(),
        app_name: None,
        aliases: Vec::new(),
        dotted_names: Vec::new(),
        project: None,
        preference: resolver::Preference::Normal,
        process_type: format!("n{count}"),
        ordinal: Some(n),
        address: address(count, n),
        address6: None,
        ports: Vec::new(),
        txt: TxtRecord::default(),
        suspect: false,
    };
    let members: Vec<_> =
        COUNTS.iter().flat_map(|count| (1..=*count as u32).map(|n| member(*count, n))).collect();
    let subnet = "10.240.0.0/12".parse().expect("a subnet");
    let zone = Zone::build(PN, ZONE, 30, 7, subnet, &members).expect("a zone");
    let scope = Scope::new(ZONE, *dns::SERVER.ip(), ScopeZones::Ready(vec![Arc::new(zone)]), false);
    let scope = tokio::sync::watch::channel(Arc::new(scope.expect("a scope"))).1;
    let netns = fs::File::open(netns.path()).expect("the namespace exists");
    let sockets = Sockets::open(netns.as_fd(), dns::SERVER).expect("port 53 is free");
    let service = ListenerContext {
        forwarder: Forwarder::none(),
        counters: Arc::new(Counters::default()),
        limits: Limits::default(),
    };
    Listener::serve(sockets, scope, service).expect("the listener starts")
}

/// The nth address of a process type. Each entry of [`COUNTS`] has its own /16, starting at 10.240.0.0.
fn address(count: usize, n: u32) -> Ipv4Addr {
    let place = COUNTS.iter().position(|other| *other == count).expect("the count is in COUNTS") as u8;
    Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 240 + place, 0, 0)) + n)
}

fn of_type(process: &str) -> String {
    name(&format!("{process}.{AP}"), PN)
}

/// Uses a stub resolver to look up each process type once, a missing type, and the type with 20 members repeatedly.
///
/// `expected_counts` maps a type's member count to the numbers of addresses that the resolver may return.
#[track_caller]
fn check_stub(place: &Place, what: &str, command: &[&str], expected_counts: fn(usize) -> BTreeSet<usize>) {
    let names: Vec<String> = COUNTS.iter().map(|count| of_type(&format!("n{count}"))).collect();
    let (missing, repeated) = (of_type("gone"), REPEATED.to_string());
    let mut arguments: Vec<&str> = command[1..].to_vec();
    names.iter().for_each(|name| arguments.extend(["1", name]));
    arguments.extend(["1", &missing, &repeated, &names[1]]);
    let text = place.run(command[0], &arguments);
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), COUNTS.len() + 1 + REPEATED, "{what}: {text}");
    for (count, line) in COUNTS.iter().zip(&lines) {
        let found = addresses(line, *count);
        assert!(expected_counts(*count).contains(&found.len()), "{what}: {} of {count}: {line}", found.len());
    }
    assert_eq!(lines[COUNTS.len()], "missing", "{what}");
    check_uniform(what, &lines[COUNTS.len() + 1..]);
}

/// With forwarding off, a private name still resolves after the search list is tried (ndots), and other names fail
/// immediately.
#[track_caller]
fn check_search_list(place: &Place, what: &str, program: &str) {
    let resolv_conf = format!("nameserver {}\nsearch example.org\noptions ndots:9\n", dns::SERVER.ip());
    fs::write(place.dir.join("resolv.conf"), resolv_conf).expect("a file can be written");
    let text = place.run(program, &["1", &of_type("n20"), "1", "www.example.com"]);
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!((addresses(lines[0], 20).len(), lines[1]), (20, "missing"), "{what}");
}

/// Parses the addresses on a line, and asserts that they are distinct and known.
#[track_caller]
fn addresses(line: &str, count: usize) -> BTreeSet<Ipv4Addr> {
    let listed: Vec<Ipv4Addr> = line
        .split_whitespace()
        .map(|word| word.parse().unwrap_or_else(|_| panic!("invalid address: {line}")))
        .collect();
    let found: BTreeSet<Ipv4Addr> = listed.iter().copied().collect();
    assert_eq!(found.len(), listed.len(), "duplicate address: {line}");
    let range = address(count, 1)..=address(count, count as u32);
    assert!(found.iter().all(|a| range.contains(a)), "unexpected address: {line}");
    found
}

/// Checks that each of the 20 addresses comes first about equally often.
#[track_caller]
fn check_uniform(what: &str, lines: &[&str]) {
    let mut first: BTreeMap<&str, f64> = BTreeMap::new();
    for line in lines {
        assert_eq!(addresses(line, 20).len(), 20, "{what}: {line}");
        *first.entry(line.split(' ').next().unwrap_or_default()).or_default() += 1.0;
    }
    let expected = lines.len() as f64 / 20.0;
    let seen = first.values().map(|n| (n - expected).powi(2) / expected).sum::<f64>();
    let chi_squared = seen + (20 - first.len()) as f64 * expected;
    assert!(chi_squared < CHI_SQUARED_MAX, "{what}: {chi_squared}: {first:?}");
}

fn all(count: usize) -> BTreeSet<usize> {
    BTreeSet::from([count])
}

fn source(file: &str) -> String {
    format!("{}/tests/e2e/dns/clients/{file}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn glibc_gets_all_addresses() {
    process::need(&["cc"]);
    let place = Place::new();
    place.compile("cc", &["-o", "glibc", &source("stub.c")]);
    check_stub(&place, "glibc", &["./glibc"], all);
    check_search_list(&place, "glibc", "./glibc");
}

/// musl returns at most 48 addresses. It does not support EDNS, and versions before 1.2.4 do not fall back to TCP, so
/// they get only the 24 addresses that fit in a datagram.
#[test]
fn musl_gets_as_many_addresses_as_it_has_room_for() {
    process::need(&["musl-gcc"]);
    let place = Place::new();
    place.compile("musl-gcc", &["-static", "-o", "musl", &source("stub.c")]);
    check_stub(&place, "musl", &["./musl"], |count| BTreeSet::from([count.min(24), count.min(48)]));
    check_search_list(&place, "musl", "./musl");
}

#[test]
#[ignore = "needs Go, Node and a JDK: make clients"]
fn go_node_and_java_get_all_addresses() {
    process::need(&["go", "node", "javac"]);
    let place = Place::new();
    let (cache, go) = (format!("GOCACHE={}/cache", place.dir.display()), source("stub.go"));
    place.compile("env", &[&cache, "CGO_ENABLED=0", "go", "build", "-o", "go", &go]);
    place.compile("env", &[&cache, "CGO_ENABLED=1", "go", "build", "-o", "cgo", &go]);
    place.compile("javac", &["-d", ".", &source("Stub.java")]);
    let node = source("stub.mjs");
    check_stub(&place, "Go", &["./go"], all);
    check_stub(&place, "Go with libc", &["env", "GODEBUG=netdns=cgo", "./cgo"], all);
    check_stub(&place, "Node, lookup", &["node", &node, "lookup"], all);
    check_stub(&place, "Node, resolve4", &["node", &node, "resolve4"], all);
    check_stub(&place, "Java", &["java", "-cp", ".", "Stub"], all);
}

/// Expected zonemaster findings for a name server that is private to one container.
const EXPECTED_FINDINGS: &[(&str, &str)] = &[
    (
        "NAMESERVER_IP_PRIVATE_NETWORK",
        "the server is on loopback, so that no other container can impersonate this one",
    ),
    ("NAMESERVER_IP_WITHOUT_REVERSE", "warren is not authoritative for 127.in-addr.arpa"),
    ("NEITHER_DNSKEY_NOR_DS", "answers do not leave the container: signing adds nothing"),
    ("NOT_SIGNED", "as above"),
    ("NOT_ENOUGH_NS_DEL", "each container has its own server; a second one would be the same process"),
    ("NOT_ENOUGH_NS_CHILD", "as above"),
    ("NOT_ENOUGH_IPV4_NS_DEL", "as above"),
    ("NOT_ENOUGH_IPV4_NS_CHILD", "as above"),
    ("NO_IPV6_NS_DEL", "every container has IPv4 loopback, but not all have IPv6"),
    ("NO_IPV6_NS_CHILD", "as above"),
    ("IS_A_RECURSOR", "other names are forwarded, and Go treats a server without RA as lame"),
    ("RNAME_MAIL_DOMAIN_INVALID", "the zone receives no mail"),
    ("Z09_MISSING_MAIL_TARGET", "as above"),
    ("REFRESH_MINIMUM_VALUE_LOWER", "the SOA timers are for secondaries, and there are none"),
    ("RETRY_MINIMUM_VALUE_LOWER", "as above"),
    ("EXPIRE_MINIMUM_VALUE_LOWER", "as above"),
    ("SOA_DEFAULT_TTL_MAXIMUM_VALUE_LOWER", "the negative TTL is 5 s, so that clients find new containers"),
];

#[test]
#[ignore = "needs zonemaster and dnsviz: make clients"]
fn zonemaster_reports_only_intended_deviations() {
    process::need(&["zonemaster-cli"]);
    let (place, server) = (Place::new(), dns::SERVER.ip());
    // Use our server as the root server, because no other name server is reachable.
    let hints = format!(". 3600 IN NS ns.{ZONE}.\nns.{ZONE}. 3600 IN A {server}\n");
    fs::write(place.dir.join("hints"), hints).expect("a file can be written");
    let ns = format!("ns.{ZONE}/{server}");
    for zone in [ZONE.to_owned(), format!("{PN}.{ZONE}")] {
        let options = ["--raw", "--level=INFO", "--no-ipv6", "--hints=hints", "--ns", &ns, &zone];
        let found = place.run("zonemaster-cli", &options);
        assert!(found.contains("CASE_QUERIES_RESULTS_OK"), "the run finished: {found}");
        let is_finding = |line: &&str| !line.contains(" INFO ") && !line.trim().is_empty();
        let is_expected =
            |line: &&str| EXPECTED_FINDINGS.iter().any(|(tag, _)| line.contains(&format!(" {tag} ")));
        let unexpected: Vec<_> = found.lines().filter(is_finding).filter(|line| !is_expected(line)).collect();
        assert_eq!(unexpected, Vec::<&str>::new(), "{zone}");
    }
}

#[test]
#[ignore = "needs zonemaster and dnsviz: make clients"]
fn dnsviz_reports_no_warnings() {
    process::need(&["dnsviz"]);
    let place = Place::new();
    let zone = format!("{PN}.{ZONE}");
    let names =
        [(ZONE.to_owned(), ZONE), (zone.clone(), &zone), (of_type("n1022"), &zone), (of_type("gone"), &zone)];
    for (name, zone) in &names {
        let server = format!("{zone}+:ns.{ZONE}={}", dns::SERVER.ip());
        let probe = ["probe", "-4", "-A", "-E", "-a", zone, "-x", &server, "-o", "probe.json", name];
        place.run("dnsviz", &probe);
        let grok = |level: &str| place.run("dnsviz", &["grok", "-l", level, "-r", "probe.json"]);
        assert_eq!(grok("warning").trim(), "", "{name}");
        assert!(grok("info").contains(&format!("{name}./IN/")), "dnsviz queried the server");
    }
}
