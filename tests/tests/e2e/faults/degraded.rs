//! What an agent can run without. It says what it lacks, and takes it up once it can.

use std::fs;
use std::net::UdpSocket;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use node::config::Dns;
use rustix::mount::{MountFlags, mount_bind, mount_remount};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;
use tests::checks::findings::{
    break_and_undo, finding_in, run_repair, wait_for_finding, wait_for_no_finding,
};
use tests::clients::http;
use tests::ids::{AP, PN, name};
use tests::programs::docker::{Docker, IMAGE};
use tests::{Container, Host, Lab, eventually, seconds, want};

pub(super) fn attach_with_resolv_conf(host: &Host, container: &Container, file: &Path) {
    let body = json!({ "netns": { "path": container.netns().path() }, "resolv_conf": file }).to_string();
    let path = format!("/v1/networks/{PN}/members/{}", container.name());
    let answer = host.api("PUT", &path, "application/json", body.as_bytes()).unwrap();
    assert_eq!(answer.status, 200, "{}", answer.body);
}

pub(super) fn wait_for_our_name_server(file: &Path) {
    eventually(seconds(10), "the file has our name server", || {
        let text = fs::read_to_string(file).unwrap();
        want(text.contains("nameserver 127.240.0.53"), text)
    });
}

/// `dir` must be a mount.
fn set_read_only(dir: &Path, is_read_only: bool) {
    let flags = if is_read_only { MountFlags::RDONLY } else { MountFlags::empty() };
    eventually(seconds(10), "nothing is being written", || {
        mount_remount(dir, MountFlags::BIND | flags, c"").map_err(|error| error.to_string())
    });
}

fn mount_on_itself(dir: &Path) {
    fs::create_dir_all(dir).unwrap();
    mount_bind(dir, dir).unwrap();
}

#[test]
fn the_driver_and_the_cdi_file_come_once_their_directories_can_be_written() {
    let lab = Lab::new("unwritable");
    let host = lab.host("a");
    let plugins = host.dir().join("plugins");
    let cdi = host.dir().join("cdi");
    for dir in [&plugins, &cdi] {
        mount_on_itself(dir);
        set_read_only(dir, true);
    }
    host.set("docker.plugin", plugins.join("warren.sock").to_str().unwrap());
    host.restart_agent();
    host.shell("warren network create shop").ok();

    wait_for_finding(&host, ("driver-failed", "Read-only file system"), seconds(10));
    set_read_only(&plugins, false);
    wait_for_no_finding(&host, "driver-failed", seconds(15));
    UnixStream::connect(plugins.join("warren.sock")).unwrap();

    wait_for_finding(&host, ("cdi-unwritten", "Read-only file system"), seconds(10));
    set_read_only(&cdi, false);
    wait_for_no_finding(&host, "cdi-unwritten", seconds(15));
    assert!(fs::read_to_string(cdi.join("warren.json")).unwrap().contains("shop"));
}

#[test]
fn another_agents_driver_is_left_alone() {
    let lab = Lab::new("rival");
    let host = lab.host("a");
    let socket = host.dir().join("rival.sock");
    let _rival = UnixListener::bind(&socket).unwrap();
    host.set("docker.plugin", socket.to_str().unwrap());
    host.restart_agent();
    wait_for_finding(&host, ("driver-failed", "set docker.plugin to another path"), seconds(10));

    host.stop_agent();
    host.unset();
    host.restart_agent();
    wait_for_no_finding(&host, "driver-failed", seconds(10));
}

#[test]
fn a_resolv_conf_is_written_once_that_is_possible() {
    let lab = Lab::new("resolv");
    let host = &lab.region(&["a"])[0];

    let dir = host.dir().join("missing/userdata");
    let file = dir.join("resolv.conf");
    let first = host.container("first");
    let attach = || attach_with_resolv_conf(host, &first, &file);
    break_and_undo(host, ("dns-unconfigured", "cannot watch its resolv.conf"), seconds(20), attach, |()| {
        fs::create_dir_all(&dir).unwrap();
        fs::write(&file, "nameserver 192.0.2.53\n").unwrap();
    });
    wait_for_our_name_server(&file);

    let dir = host.dir().join("read-only/userdata");
    let file = dir.join("resolv.conf");
    mount_on_itself(&dir);
    fs::write(&file, "nameserver 192.0.2.53\n").unwrap();
    set_read_only(&dir, true);
    let second = host.container("second");
    let attach = || attach_with_resolv_conf(host, &second, &file);
    break_and_undo(host, ("dns-unconfigured", "cannot update its resolv.conf"), seconds(20), attach, |()| {
        set_read_only(&dir, false);
    });
    wait_for_our_name_server(&file);
}

#[test]
fn a_name_server_starts_once_its_address_is_free() {
    let lab = Lab::new("listen");
    let host = &lab.region(&["a"])[0];
    let (container, member) = host.web();

    let take_address = || {
        host.kill_all();
        let rival = container.netns().enter(|| UdpSocket::bind(Dns::default().listener())).unwrap();
        host.restart_agent();
        rival
    };
    break_and_undo(
        host,
        ("dns-failed", "container c-a resolves no private names"),
        seconds(20),
        take_address,
        drop,
    );
    assert_eq!(container.addresses(&name(AP, PN)), [member.address]);
}

#[test]
fn dockers_resolver_is_redirected_once_that_is_possible() {
    let lab = Lab::new("redirect");
    let host = lab.host("a");
    let docker = Docker::start(&host);
    host.restart_agent();
    host.shell("warren network create shop").ok();
    eventually(seconds(20), "Docker has the network", || {
        want(docker.run(&["network", "inspect", "shop"]).code == 0, ())
    });
    docker.run(&["run", "-d", "--name", "web", "--network", "shop", IMAGE, "sleep", "9999"]).ok();
    let lookup = ["exec", "web", "nslookup", "-type=a", "web.shop.internal"];
    eventually(seconds(20), "the name resolves", || want(docker.run(&lookup).code == 0, ()));

    let take_address = || {
        host.kill_all();
        let address = format!("127.0.0.11:{}", Dns::default().port);
        let rival = docker.container("web").enter(|| UdpSocket::bind(address)).unwrap();
        host.restart_agent();
        rival
    };
    break_and_undo(
        &host,
        ("dns-unconfigured", "cannot redirect Docker's resolver"),
        seconds(20),
        take_address,
        drop,
    );
    docker.run(&lookup).ok();
}

#[test]
fn a_revocation_is_saved_once_the_disk_is_writable_again() {
    let lab = Lab::new("trust");
    let hosts = ["a", "b", "c"].map(|name| lab.host(name));
    let [a, b, _] = &hosts;
    a.make_issuer();
    tests::lab::start(&hosts);
    let state = b.dir().join("state");
    // If one of these writes fails, the finding is `journal-unsaved` instead.
    for name in ["issuer-contact.json", "invitations.json"] {
        let file = state.join(name);
        eventually(seconds(20), "b has saved its first contact with the issuer", || {
            want(file.exists(), &file)
        });
    }
    mount_on_itself(&state);
    let saved = || fs::read_to_string(state.join("statements.json")).unwrap_or_default();
    let before = saved();

    set_read_only(&state, true);
    wait_for_finding(b, ("disk-read-only", "new ones are refused"), seconds(10));
    a.shell("warren region revoke c");
    wait_for_finding(b, ("trust-unsaved", "Read-only file system"), seconds(20));

    set_read_only(&state, false);
    wait_for_no_finding(b, "trust-unsaved", seconds(20));
    wait_for_no_finding(b, "disk-read-only", seconds(10));
    assert_ne!(saved(), before);
}

/// Opens 400 connections to the agent's API, and waits until the agent has accepted all of them.
fn connect_idle_clients(host: &Host) -> Vec<UnixStream> {
    let clients = Vec::from_iter((0..400).map(|_| UnixStream::connect(host.socket()).unwrap()));
    // The agent accepts connections in order.
    assert_eq!(host.api("GET", "/v1/status", "", b"").unwrap().status, 200);
    clients
}

fn limit_open_files(host: &Host, count: u64) {
    let limit = Rlimit { current: Some(count), maximum: Some(8 * count) };
    prlimit(Pid::from_raw(host.agent_pid().cast_signed()), Resource::Nofile, limit).unwrap();
}

/// moby 35531, moby 12951, rancher 1219: "too many open files" on a busy host.
#[test]
fn an_agent_warns_before_it_runs_out_of_open_files() {
    let lab = Lab::new("files");
    let host = &lab.region(&["a"])[0];
    let _clients = connect_idle_clients(host);
    let count = fs::read_dir(format!("/proc/{}/fd", host.agent_pid())).unwrap().count() as u64;

    // The agent keeps room for the test's own requests.
    limit_open_files(host, count + 30);
    let finding = wait_for_finding(host, ("open-files-low", "LimitNOFILE"), seconds(5));

    run_repair(&finding, &[host]).ok();
    wait_for_no_finding(host, "open-files-low", seconds(5));
}

#[test]
fn an_agent_without_a_free_descriptor_blames_the_limit_and_not_its_certificate() {
    let lab = Lab::new("no-files");
    let host = &lab.region(&["a"])[0];
    let mut clients = connect_idle_clients(host);

    limit_open_files(host, 200);
    // These take the descriptors below the limit that the agent has closed meanwhile.
    let _waiting = Vec::from_iter((0..20).map(|_| UnixStream::connect(host.socket()).unwrap()));
    let status = eventually(seconds(5), "the agent fails to read its certificate", || {
        // A change of routes makes the agent read its certificate.
        host.netns().run("ip route add 198.51.100.0/24 dev eth0");
        host.netns().run("ip route del 198.51.100.0/24 dev eth0");
        // The agent accepts no new connection now.
        let status = http::ask(clients.pop().unwrap(), "GET", "/v1/status", "", b"").unwrap().json();
        want(finding_in(&status, "certificate-unusable").is_some(), &status).map(|()| status)
    });
    let certificate = finding_in(&status, "certificate-unusable").unwrap();
    assert!(certificate.fix.contains("limit on open files"), "{certificate:?}");
    let finding = finding_in(&status, "open-files-low").expect("the agent reports the limit");

    run_repair(&finding, &[host]).ok();
    wait_for_no_finding(host, "open-files-low", seconds(5));
    wait_for_no_finding(host, "certificate-unusable", seconds(20));
}

#[test]
fn an_agent_that_cannot_watch_containers_says_so() {
    let lab = Lab::new("unwatched");
    let host = lab.host("a");
    host.start_agent_without("net_broadcast");
    host.wait_ready();
    wait_for_finding(&host, ("watch-failed", "CAP_NET_BROADCAST"), seconds(10));

    host.stop_agent();
    host.restart_agent();
    wait_for_no_finding(&host, "watch-failed", seconds(10));
}
