//! Runs the settings of "Clusters and machine ids" in the Docker guide with the real programs, on two hosts. The control is
//! each program's default.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use serde_json::Value;
use tests::programs::docker::{Docker, IMAGE, major_version};
use tests::{Host, Lab, Netns, Outcome, eventually, lab, patience, process, seconds, want};

use super::source;
use crate::runtimes::shop::{address, has_network, words};

const GUIDE: &str = include_str!("../../../../../docs/guides/docker.md");
const JGROUPS: &str = "/usr/share/java/jgroups.jar";
const NETTY: &str = "/usr/share/java/netty-transport.jar";
const CLASS_PATH: &str = "/classes:/usr/share/java/jgroups.jar:/usr/share/java/netty-transport.jar:\
                          /usr/share/java/netty-common.jar:/usr/share/java/netty-buffer.jar";

/// The code in the guide that has these words.
#[track_caller]
fn setting(words: &str) -> String {
    let (_, section) = GUIDE.split_once("## Clusters and machine ids").unwrap();
    let code = section.split('`').skip(1).step_by(2).find(|code| code.contains(words));
    code.unwrap_or_else(|| panic!("the guide has no {words}")).replace(r"\|", "|")
}

/// Two Docker hosts, whose containers have this machine's programs.
struct ClusterHosts {
    dockers: [Docker; 2],
    hosts: [Host; 2],
    mounts: String,
}

impl ClusterHosts {
    fn start(lab: &Lab) -> ClusterHosts {
        let hosts = ["a", "b"].map(|name| lab.host(name));
        let dockers = hosts.each_ref().map(Docker::start);
        lab::start(&hosts);
        hosts[0].shell("warren network create shop").ok();
        for docker in &dockers {
            has_network(docker);
        }

        let mut mounts = format!("-v {}:/classes:ro", hosts[0].dir().display());
        for entry in ["/", "/etc"].into_iter().flat_map(|parent| fs::read_dir(parent).unwrap()) {
            let path = entry.unwrap().path().display().to_string();
            if ["/usr", "/lib", "/lib64", "/etc/alternatives"].contains(&path.as_str())
                || path.starts_with("/etc/java")
            {
                mounts += &format!(" -v {path}:{path}:ro");
            }
        }
        ClusterHosts { dockers, hosts, mounts }
    }

    #[track_caller]
    fn compile(&self, file: &str) {
        let directory = self.hosts[0].dir().display();
        self.hosts[0].shell(&format!("javac -cp {CLASS_PATH} -d {directory} {}", source(file))).ok();
    }

    /// Runs a shell command in the container `node0` or `node1`, on the host with that number.
    fn run(&self, place: usize, options: &str, command: &str) -> Outcome {
        let line = format!("run {options} --name node{place} --network shop {} {IMAGE} sh -c", self.mounts);
        self.dockers[place].run(&[words(&line), vec![command]].concat())
    }

    /// Starts such a container, and returns its private address.
    #[track_caller]
    fn start_node(&self, place: usize, command: &str) -> Ipv4Addr {
        self.run(place, "-d --stop-signal KILL", command).ok();
        address(&self.dockers[place], &self.hosts[place], &format!("node{place}"))
    }

    #[track_caller]
    fn wait_for_log(&self, place: usize, words: &str) -> String {
        eventually(seconds(60), &format!("node{place} logs {words:?}"), || {
            let log = self.dockers[place].run(&["logs", &format!("node{place}")]);
            let text = format!("{}{}", log.stdout, log.stderr);
            want(text.contains(words), &text).map(|()| text)
        })
    }

    fn remove_nodes(&self) {
        for (place, docker) in self.dockers.iter().enumerate() {
            docker.run(&["rm", "-f", &format!("node{place}")]).ok();
        }
    }

    /// What a command prints on each host.
    #[track_caller]
    fn outputs(&self, command: &str) -> [Vec<String>; 2] {
        [0, 1].map(|place| self.run(place, "--rm", command).ok().stdout.lines().map(str::to_owned).collect())
    }
}

fn jgroups_node(option: &str, peers: &str) -> String {
    let options =
        format!("-Djava.net.preferIPv4Stack=true '-Djgroups.tcpping.initial_hosts={peers}' {option}");
    format!("exec /usr/bin/java -cp {CLASS_PATH} {options} ClusterNode")
}

#[test]
#[ignore = "needs a JDK and JGroups: make clients"]
fn jgroups_forms_one_cluster_only_with_the_guides_setting() {
    process::need(&["javac", JGROUPS]);
    let lab = Lab::new("jgroups");
    let cluster = ClusterHosts::start(&lab);
    cluster.compile("ClusterNode.java");

    // The second node looks for the first before it prints a size.
    let site_local = "-Djgroups.bind_addr=SITE_LOCAL";
    for (place, peers) in ["localhost[7800]", "node0[7800]"].into_iter().enumerate() {
        let private = cluster.start_node(place, &jgroups_node(site_local, peers));
        let log = cluster.wait_for_log(place, "members: ");
        assert!(log.contains("physical address=") && !log.contains(&format!("={private}:")), "{log}");
        assert!(!log.contains("members: 2"), "{log}");
    }
    cluster.remove_nodes();

    for (place, peers) in ["localhost[7800]", "node0[7800]"].into_iter().enumerate() {
        let private = cluster.start_node(place, &jgroups_node(&setting("-Djgroups.bind_addr="), peers));
        let log = cluster.wait_for_log(place, "members: ");
        assert!(log.contains(&format!("physical address={private}:")), "{log}");
    }
    for place in [0, 1] {
        cluster.wait_for_log(place, "members: 2");
    }
}

/// What a NATS server tells each new client.
fn nats_greeting(client: &Netns, server: SocketAddr) -> io::Result<Value> {
    client.enter(|| {
        let stream = TcpStream::connect_timeout(&server, patience(seconds(2)))?;
        stream.set_read_timeout(Some(patience(seconds(2))))?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        Ok(serde_json::from_str(line.trim_start_matches("INFO "))?)
    })
}

/// Starts a cluster. Returns the private addresses of its servers, and the addresses that the second advertises to clients.
fn start_nats(cluster: &ClusterHosts, option: &str) -> NatsAddresses {
    let command = format!(
        "exec /usr/sbin/nats-server --cluster_name lab --cluster nats://0.0.0.0:6222 --routes nats://node0:6222 {option}"
    );
    let private = [0, 1].map(|place| SocketAddr::from((cluster.start_node(place, &command), 4222)));

    let client = cluster.dockers[1].container("node1");
    let advertised = eventually(seconds(60), "the second server knows the first", || {
        let greeting = nats_greeting(&client, private[1]).map_err(|error| error.to_string())?;
        let urls = greeting["connect_urls"].as_array().into_iter().flatten();
        let advertised: BTreeSet<SocketAddr> =
            urls.map(|url| url.as_str().unwrap().parse().unwrap()).collect();
        want(advertised.contains(&private[0]), &greeting).map(|()| advertised)
    });
    NatsAddresses { private: private.into(), advertised }
}

#[derive(Debug)]
struct NatsAddresses {
    private: BTreeSet<SocketAddr>,
    advertised: BTreeSet<SocketAddr>,
}

#[test]
#[ignore = "needs NATS: make clients"]
fn nats_advertises_only_private_addresses_with_the_guides_setting() {
    process::need(&["nats-server"]);
    let lab = Lab::new("nats");
    let cluster = ClusterHosts::start(&lab);

    let by_default = start_nats(&cluster, "");
    let bridge = cluster.dockers[0].container("node0").run("ip -4 -o address show eth0");
    let mut others = by_default.advertised.difference(&by_default.private);
    assert!(others.any(|other| bridge.contains(&format!(" {}/", other.ip()))), "{by_default:?}: {bridge}");
    cluster.remove_nodes();

    let as_advised = start_nats(&cluster, &setting("--client_advertise"));
    assert_eq!(as_advised.advertised, as_advised.private);
    let client = cluster.dockers[1].container("node1");
    let mut servers = BTreeSet::new();
    for address in as_advised.advertised {
        servers.insert(nats_greeting(&client, address).unwrap()["server_id"].to_string());
    }
    assert_eq!(servers.len(), 2);
}

#[test]
#[ignore = "needs a JDK, Netty and Python: make clients"]
fn machine_ids_differ_between_hosts_with_the_guides_settings() {
    process::need(&["javac", NETTY, "/usr/bin/python3"]);
    let lab = Lab::new("machine-ids");
    let cluster = ClusterHosts::start(&lab);
    cluster.compile("MachineIds.java");
    // Earlier versions derive the MAC address on the bridge from the IP address.
    let has_random_macs = major_version() >= 28;

    let java = |option: &str| format!("/usr/bin/java -cp {CLASS_PATH} {option} MachineIds");
    let print_mac = "tr -d : </sys/class/net/eth0/address";
    let [a, b] = cluster.outputs(&format!("{}; {print_mac}", java("")));
    assert_eq!([&a[0], &b[0]], ["null", "null"]);
    assert!(include_str!("MachineIds.java").contains(&setting("getLocalHost")));
    assert_ne!(a[1], b[1]);
    assert_eq!(a[2], format!("{}fffe{}", &a[3][..6], &a[3][6..]));
    assert_eq!(a[2] != b[2], has_random_macs, "{a:?} {b:?}");

    let [a, b] = cluster.outputs(&java(&setting("-Dio.netty.machineId=")));
    assert_ne!(a[2], b[2]);

    let python =
        |expression: &str| format!("/usr/bin/python3 -c 'import secrets, uuid; print({expression})'");
    let [a, b] = cluster.outputs(&format!("{}; {print_mac}", python("uuid.getnode()")));
    assert_eq!(a[0].parse::<u64>().unwrap(), u64::from_str_radix(&a[1], 16).unwrap());
    assert_eq!(a != b, has_random_macs, "{a:?} {b:?}");

    for words in ["uuid4", "uuid1(node="] {
        let [a, b] = cluster.outputs(&python(&format!("{}.node", setting(words))));
        assert_ne!(a, b);
    }
}
