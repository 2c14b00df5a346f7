//! Docker with a real gVisor, in a network that enforces rules. A member sends to the sandbox's address all the time.

use std::fs::{self, Permissions};
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use serde_json::{Value, json};
use tests::checks::findings::{findings, wait_for_finding, wait_for_no_finding};
use tests::programs::docker::{Docker, image_of};
use tests::wait::{paced, pause};
use tests::{Container, Host, Lab, Outcome, eventually, process, seconds, want};

use crate::tables::shop::{self, prints, warren};

/// `tests/kernel/run` builds it from `datagrams.c`.
const RECEIVER: &str = "/bin/datagrams";
const ALLOWED: &str = "9998";
const DENIED: &str = "9999";
/// A runtime that takes the interface only when the tunnel is up, which is the worst order. runsc is often faster.
const PATIENT: &str = "patient";
const PATIENT_SCRIPT: &str = r#"#!/bin/sh
case " $* " in
  *" start "*) timeout 120 sh -c "until rm $0.go 2>/dev/null; do sleep 0.2; done" ;;
esac
exec /usr/bin/runsc "$@"
"#;

/// The guide's runtime, and three of gVisor's default mode.
fn docker_settings(directory: &Path) -> Value {
    let guide = include_str!("../../../../docs/guides/docker.md").split_once("## gVisor").unwrap().1;
    let block = guide.split("```").nth(1).unwrap().strip_prefix("json").unwrap();
    let mut settings: Value = serde_json::from_str(block).unwrap();

    let script = directory.join(PATIENT);
    fs::write(&script, PATIENT_SCRIPT).unwrap();
    fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();

    settings["runtimes"][PATIENT] = json!({ "path": script });
    settings["runtimes"]["sandbox"] = json!({ "path": "/usr/bin/runsc" });
    settings["runtimes"]["no-gso"] = json!({ "path": "/usr/bin/runsc", "runtimeArgs": ["--gso=false"] });
    settings["iptables"] = json!(false);
    settings["storage-driver"] = json!("vfs");
    settings
}

struct Scene {
    sender: Container,
    docker: Docker,
    hosts: [Host; 2],
    lab: Lab,
}

impl Scene {
    fn start() -> Scene {
        process::need(&["runsc"]);
        let lab = Lab::new("gvisor");
        let hosts = ["a", "b"].map(|name| lab.host(name));

        let settings = lab.dir().join("daemon.json");
        fs::write(&settings, docker_settings(lab.dir()).to_string()).unwrap();
        let docker = Docker::start_with(&hosts[0], &["--config-file", settings.to_str().unwrap()]);
        let image = image_of(lab.dir(), &[RECEIVER], |_| Ok(()));
        docker.run(&["import", "--change", "ENV PATH=/bin", image.to_str().unwrap(), "receiver"]).ok();

        hosts[0].make_issuer();
        tests::lab::start(&hosts);
        // In an internal network, ours is the only interface by which gVisor can be recognised.
        warren(&hosts[0], "network create shop --subnet 10.9.0.0/24 --internal --rules enforce").ok();
        shop::apply(&hosts[0], format!("sender box:{ALLOWED}/udp\nbox sender:80\n")).ok();
        eventually(seconds(30), "Docker has the network", || {
            want(docker.run(&["network", "inspect", "shop"]).code == 0, ())
        });

        let sender = hosts[1].container("sender");
        sender.attach("shop", "sender", &["--address", "10.9.0.10"]).ok();
        Scene { sender, docker, hosts, lab }
    }

    fn docker(&self, line: &str) -> Outcome {
        self.docker.run(&Vec::from_iter(line.split_whitespace())).ok().clone()
    }

    /// Runs the container `box` while datagrams are sent to both of its ports, and until `check` returns.
    fn run_under_fire(&self, runtime: &str, address: &str, check: impl FnOnce()) -> String {
        let socket = self.sender.netns().enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        socket.set_nonblocking(true).unwrap();
        let is_sending = AtomicBool::new(true);

        std::thread::scope(|scope| {
            scope.spawn(|| {
                paced(Duration::from_millis(5), || {
                    for port in [DENIED, ALLOWED] {
                        // Sending fails until the member exists.
                        _ = socket.send_to(b"datagram", format!("{address}:{port}"));
                    }
                    is_sending.load(Relaxed)
                });
            });
            let _stop = StopOnDrop(&is_sending);
            if runtime == PATIENT {
                scope.spawn(|| self.start_sandbox_after_handshake(address));
            }

            let options = format!("--runtime {runtime} --network shop --ip {address} -l warren.app=box");
            self.docker(&format!("run -d --name box {options} receiver {RECEIVER} {DENIED} {ALLOWED}"));
            self.wait_for_line("listening");
            // The time in which nothing may arrive. WireGuard repeats a lost handshake after 5 s.
            pause(seconds(12));
            let received = self.docker("logs box").stdout;
            assert!(!received.contains(DENIED), "a denied datagram has reached {runtime}: {received}");
            check();
        });
        self.docker("logs box").stdout
    }

    fn start_sandbox_after_handshake(&self, address: &str) {
        eventually(seconds(30), "the sender has a tunnel to the container", || {
            let peers = self.sender.netns().run("wg show wg0 dump");
            let peer = peers.lines().find(|line| line.contains(&format!("{address}/32")));
            let handshake = peer.and_then(|line| line.split('\t').nth(4));
            want(handshake.is_some_and(|time| time != "0"), peers.clone())
        });
        fs::write(self.lab.dir().join(PATIENT).with_extension("go"), "").unwrap();
    }

    fn wait_for_line(&self, line: &str) {
        eventually(seconds(30), &format!("the receiver prints {line}"), || {
            let logs = self.docker("logs box");
            want(logs.stdout.contains(line), logs)
        });
    }

    fn check_cut_off(&self) {
        let finding = wait_for_finding(&self.hosts[0], ("container-cut-off", "gVisor"), seconds(20));
        assert!(finding.fix.contains("`--network=host`"), "{finding:?}");
        assert_eq!(prints(&self.hosts[1], "explain sender box", "gVisor").code, 7);
        assert!(self.sender.addresses("box").is_empty());
    }

    fn remove_box(&self) {
        self.docker("rm -f box");
        wait_for_no_finding(&self.hosts[0], "container-cut-off", seconds(20));
    }
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(false, Relaxed);
    }
}

/// gvisor 7469: the namespace's firewall rules do not apply.
#[test]
#[ignore = "needs a kernel on which gVisor starts: make e2e-kernel KERNEL=oldest SUITES=gvisor"]
fn no_denied_datagram_reaches_gvisor() {
    let scene = Scene::start();

    for (number, runtime) in [PATIENT, "sandbox", "no-gso", PATIENT].into_iter().enumerate() {
        let received = scene.run_under_fire(runtime, &format!("10.9.0.2{number}"), || scene.check_cut_off());
        assert_eq!(received, "listening\n", "{runtime}");
        scene.remove_box();
    }

    // A running sandbox never sees a new interface.
    scene.docker(&format!("run -d --name box --runtime sandbox -l warren.app=box receiver {RECEIVER}"));
    scene.docker("network connect shop box");
    scene.check_cut_off();
}

/// The finding's advice. gvisor 7523, 768 and 115: no names in a user's network. gvisor 6998: no virtual addresses.
#[test]
#[ignore = "needs runsc: make e2e-kernel KERNEL=oldest SUITES=gvisor"]
fn gvisor_is_a_full_member_with_the_hosts_network_stack() {
    let scene = Scene::start();
    warren(&scene.hosts[0], "network update shop --balance on").ok();
    let received = scene.run_under_fire("runsc-host", "10.9.0.30", || scene.wait_for_line(ALLOWED));
    assert_eq!(received, format!("listening\n{ALLOWED}\n"));

    let _servers = [80, 81].map(|port| scene.sender.echo(port));
    scene.docker("exec box nc -w 9 sender 80 -e busybox true");
    scene.docker.run(&["exec", "box", "nc", "-w", "9", "10.9.0.10", "81"]).refused(1, &["refused"]);
    assert!(findings(&scene.hosts[0]).iter().all(|finding| finding.code != "container-cut-off"));
}
