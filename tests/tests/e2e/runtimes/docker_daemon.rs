//! How the agent treats Docker's daemon: it leaves a stopped one stopped, names an API version, and loses no event.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::json;
use tests::machines::machine::{self, Machine};
use tests::programs::docker::{IMAGE, image};
use tests::{Lab, eventually, process, seconds, want};

#[test]
fn a_socket_activated_docker_stays_stopped() {
    process::need(&["dockerd", "docker", "busybox", "iptables"]);
    let prepare = |upper: &Path| {
        let (units, system) =
            (Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/dist"), upper.join("etc/systemd/system"));
        fs::create_dir_all(&system).unwrap();
        for unit in ["warren.service", "warren.socket", "warren-engine.service", "warren-engine.socket"] {
            fs::copy(units.join(unit), system.join(unit)).unwrap();
        }
        machine::configure(&upper.join("etc"));
        image(&upper.join("root"));
    };
    let machine = Machine::boot("stopped-docker", prepare, &[(&process::warren(), "/usr/bin/warren")]);
    machine
        .run("for cgroup in /sys/fs/cgroup /sys/fs/cgroup/*; do mount -o remount,bind,rw $cgroup; done; true")
        .ok();
    machine.run("systemctl start warren docker.socket docker && warren network create shop").ok();
    machine.run(&format!("docker import -c 'ENV PATH=/bin' /root/image.tar {IMAGE}")).ok();
    // The first container ends at once, so that its events arrive while Docker waits for the second.
    for options in ["--stop-signal KILL", "--stop-timeout 3"] {
        machine.run(&format!("docker run -d --network shop {options} {IMAGE} sleep 100000")).ok();
    }
    // A connection that the agent opens in the instant of the stop would start Docker again. A new network reaches
    // Docker after the agent has opened those that it keeps.
    eventually(seconds(20), "both containers have their names", || {
        let members = machine.run("warren ps -o json").rows();
        want(members.iter().filter(|member| member["aliases"][0].is_string()).count() == 2, members)
    });
    machine.run("warren network create mail && docker network inspect mail").ok();
    machine.run("systemctl stop docker").ok();
    // Each of these makes the agent look for Docker before it returns.
    machine.run("warren network create bank && systemctl restart warren && warren network create blog").ok();
    assert_eq!(machine.run("systemctl is-active docker.socket docker").stdout, "active\ninactive\n");
    machine.run("systemctl start docker").ok();
    eventually(seconds(20), "Docker gets the new networks", || {
        let found = machine.run("docker network inspect bank blog");
        want(found.code == 0, found)
    });
}

/// A Docker that keeps no past events, and in which a container starts while the list is being read.
struct BusyDocker {
    /// The process of that container.
    pid: u32,
    subscriber: Mutex<Option<UnixStream>>,
    paths: Mutex<Vec<String>>,
}

impl BusyDocker {
    fn serve(&self, mut stream: UnixStream) {
        let lines = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
        for path in
            lines.filter_map(|line| Some(line.strip_prefix("GET ")?.split([' ', '?']).next()?.to_owned()))
        {
            self.paths.lock().unwrap().push(path.clone());
            let body = match path.trim_start_matches("/v1.44") {
                "/events" => {
                    let mut subscriber = self.subscriber.lock().unwrap();
                    write!(stream, "HTTP/1.1 200 OK\r\n\r\n").unwrap();
                    *subscriber = Some(stream);
                    return;
                }
                "/containers/json" => {
                    self.send_events();
                    json!([])
                }
                "/containers/late/json" => json!({
                    "Id": "late", "Name": "/late", "State": { "Pid": self.pid },
                    "Config": { "Labels": { "warren.network": "shop" } },
                }),
                "/containers/noisy/json" => json!({ "Id": "noisy", "Name": "/noisy", "State": { "Pid": 0 } }),
                _ => json!([]),
            };
            let body = body.to_string();
            let _ = write!(
                stream,
                "HTTP/1.1 200 OK\r\nApi-Version: 1.44\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
        }
    }

    /// Sends more than the socket's buffer holds, so that this returns only if the agent reads events meanwhile.
    fn send_events(&self) {
        let Some(subscriber) = &mut *self.subscriber.lock().unwrap() else { return };
        let event =
            |action: &str, id: &str| json!({ "Type": "container", "Action": action, "Actor": { "ID": id } });
        let noise = format!("{}\n", event("health_status", "noisy")).repeat(20_000);
        let _ = write!(subscriber, "{}\n{noise}", event("start", "late"));
    }
}

#[test]
fn a_start_during_the_listing_is_not_lost_and_every_call_names_a_version() {
    let lab = Lab::new("busy-docker");
    let hosts = [lab.host("a")];
    let (socket, container) = (hosts[0].dir().join("busy.sock"), hosts[0].container_of_process("late"));
    let docker =
        Arc::new(BusyDocker { pid: container.pid(), subscriber: Mutex::default(), paths: Mutex::default() });
    let (listener, serving) = (UnixListener::bind(&socket).unwrap(), docker.clone());
    thread::spawn(move || {
        for (stream, docker) in listener.incoming().flatten().map(|stream| (stream, serving.clone())) {
            thread::spawn(move || docker.serve(stream));
        }
    });
    hosts[0].set("watch.sockets", &socket.display().to_string());
    tests::lab::start(&hosts);
    eventually(seconds(20), "the container joins", || {
        let members = hosts[0].members();
        want(members.iter().any(|m| m["container"] == "late" && m["state"] == "ready"), members)
    });
    let paths = docker.paths.lock().unwrap();
    assert!(paths.iter().all(|path| path == "/_ping" || path.starts_with("/v1.44/")), "{paths:?}");
}
