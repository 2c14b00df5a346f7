//! The two sides: one daemon with bridges, and two hosts with private networks. Results come in that order.

use std::fs;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::{Pid, Signal, kill_process};
use tests::programs::docker::{Docker, containerd_store, image_of};
use tests::{Host, Lab, Outcome, eventually, patience, seconds, want};

use super::compare;
use super::steps::{Action, DOMAIN, HOSTS, NETWORKS, PROJECTS, SERVER_IMAGE, Step};
use super::survey::{self, Listed, Names, PORT, Survey};

/// The files of a Compose project.
fn project_files(project: &str) -> [(&'static str, String); 2] {
    let services = format!(
        "services:\n  app: {{ image: '{SERVER_IMAGE}', networks: {{ default: {{ aliases: [api] }} }} }}\n  \
         db: {{ image: '{project}-db:lab', build: ., restart: always }}\n\
         networks:\n  default: {{ name: {}, external: true }}\n",
        NETWORKS[0]
    );
    [("compose.yaml", services), ("Dockerfile", format!("FROM {SERVER_IMAGE}\nCOPY version /\n"))]
}

/// What the commands of a seed need, for a reader who repeats them by hand.
pub fn preparation() -> String {
    let mut text = format!("{SERVER_IMAGE} is any image that keeps running. Both hosts have these files:\n");
    for project in PROJECTS {
        for (file, contents) in project_files(project) {
            text += &format!("--- {project}/{file}\n{contents}");
        }
    }
    text += "---\n";
    for project in PROJECTS {
        text += &format!("both hosts# docker tag {SERVER_IMAGE} {project}-db:lab\n");
    }
    warren_commands().iter().fold(text, |text, line| text + &format!("{}# warren {line}\n", HOSTS[0]))
}

fn warren_commands() -> [String; 4] {
    let [first, second] = NETWORKS;
    [
        format!("network create {first}"),
        format!("network create {second}"),
        format!("network update {first} --domain {DOMAIN}"),
        format!("network update {second} --domain {DOMAIN} --ifname-prefix eth"),
    ]
}

/// The daemons, agents and projects, which one seed leaves to the next. The fields are dropped in this order.
pub struct World {
    sides: [Vec<Docker>; 2],
    _upstreams: Vec<Arc<UdpSocket>>,
    /// The hosts of warren, and then that of the bridges.
    hosts: [Host; 3],
    lab: Lab,
}

impl World {
    pub fn start() -> World {
        let lab = Lab::new("differential");
        let hosts = [HOSTS[0], HOSTS[1], "bridge"].map(|name| lab.host(name));
        let script = format!(
            "trap 'exit 0' TERM\nnc -ll -p {PORT} -e /bin/busybox readlink /proc/self/ns/net &\nwait\n"
        );
        let tar = image_of(lab.dir(), &[], |root| fs::write(root.join("serve"), script));
        let upstreams = hosts.iter().map(start_upstream).collect();
        let mut daemons = together(&hosts, |host| {
            let upstream = host.address().to_string();
            // Slower gossip than the lab's saves CPU time in long runs.
            host.set("dns.upstreams", &upstream).set("gossip.interval_ms", "1000");
            let options =
                [&["--debug=false", "--dns", &upstream], containerd_store().unwrap_or_default()].concat();
            let docker = Docker::start_with(host, &options);
            let changes = ["--change", "ENV PATH=/bin", "--change", r#"CMD ["sh", "/serve"]"#];
            docker.run(&[&["import"], &changes[..], &[tar.to_str().unwrap(), SERVER_IMAGE]].concat()).ok();
            docker
        });
        tests::lab::start(&hosts[..2]);
        let world = World { sides: [daemons.split_off(2), daemons], _upstreams: upstreams, hosts, lab };
        for project in PROJECTS {
            fs::create_dir(world.project(project)).unwrap();
            for (file, contents) in project_files(project) {
                fs::write(world.project(project).join(file), contents).unwrap();
            }
        }
        world.create_bridges();
        // An older warren refuses the updates. It can still be tested, and then differs in the names below the domain.
        for line in warren_commands() {
            eprint!("{}", world.hosts[0].warren(&words(&line)).stderr);
        }
        world.clear();
        world
    }

    fn project(&self, name: &str) -> PathBuf {
        self.lab.dir().join(name)
    }

    fn create_bridges(&self) {
        let docker = &self.sides[0][0];
        for network in NETWORKS.into_iter().filter(|network| !has_network(docker, network)) {
            docker.run(&["network", "create", network]).ok();
        }
    }

    /// Runs a step on both sides at once. `last` is their state before it. Of two hosts, the worse outcome counts.
    pub fn apply(&self, step: &Step, last: &[Survey; 2]) -> [Outcome; 2] {
        if let Action::Rebuild(project, _) = step.action {
            let version = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos();
            fs::write(self.project(project).join("version"), version.to_string()).unwrap();
        }
        let hosts = (0..HOSTS.len()).filter(|host| step.host.is_none_or(|only| only == *host));
        let places: Vec<(usize, usize)> = [(0, 0)].into_iter().chain(hosts.map(|host| (1, host))).collect();
        let mut outcomes = together(&places, |&(side, host)| {
            let docker = &self.sides[side][host];
            let done =
                Outcome { command: step.to_string(), code: 0, stdout: String::new(), stderr: String::new() };
            match &step.action {
                Action::Docker(line) => return docker.run(&words(line)),
                Action::Compose(project, line) => {
                    return docker.compose(&self.project(project), &words(line));
                }
                Action::Rebuild(project, line) => {
                    return docker.compose(&self.project(project), &words(line));
                }
                Action::Prune => return docker.run(&words("system prune -f")),
                Action::Crash(name) => crash(docker, &last[side].containers[name]),
                Action::RestartDaemon => {
                    docker.stop_daemon();
                    docker.start_daemon();
                }
            }
            done
        });
        if matches!(step.action, Action::Prune) {
            self.create_bridges();
        }
        [outcomes.remove(0), outcomes.into_iter().max_by_key(|outcome| outcome.code).unwrap()]
    }

    /// Surveys both sides, unless their containers differ.
    pub fn survey(&self, names: &mut Names) -> Result<[Survey; 2], String> {
        let containers = [survey::list(&self.sides[0])?, survey::list(&self.sides[1])?];
        compare::containers(&containers[0], &containers[1])?;
        let questions = names.questions(&containers[0]);
        let mut surveys = together(&containers, |side| Survey::take(side.clone(), &questions));
        Ok([surveys.remove(0)?, surveys.remove(0)?])
    }

    /// Removes the containers and the images of a seed. Asserts that no member remains.
    pub fn clear(&self) {
        together(&self.sides.iter().flatten().collect::<Vec<_>>(), |docker| {
            let ids = docker.run(&["ps", "-aq"]).ok().stdout.clone();
            if !ids.is_empty() {
                docker.run(&words(&format!("rm -f {ids}"))).ok();
            }
            for project in PROJECTS {
                docker.run(&["tag", SERVER_IMAGE, &format!("{project}-db:lab")]).ok();
            }
            docker.run(&words("image prune -f")).ok();
            eventually(seconds(20), "Docker has the networks", || {
                want(NETWORKS.iter().all(|network| has_network(docker, network)), docker.get("/networks"))
            });
        });
        for host in &self.hosts[..2] {
            eventually(seconds(10), "no member outlives its container", || {
                let members = host.members();
                want(members.iter().all(|member| member["state"] == "released"), members)
            });
        }
    }

    /// Asserts that `warren status` raises no false alarm.
    pub fn assert_no_problems(&self) {
        for host in &self.hosts[..2] {
            eventually(seconds(10), &format!("{} reports no problem", host.name()), || {
                let status = host.warren(&["status", "-o", "json"]).json();
                want(status["problems"] == serde_json::json!([]), &status["problems"])
            });
        }
    }

    /// The members and the end of each agent's log.
    pub fn diagnosis(&self) -> String {
        let of_host = |host: &Host| {
            let log = host.log();
            let lines: Vec<&str> = log.lines().collect();
            let end = lines[lines.len().saturating_sub(20)..].join("\n");
            format!("--- {}\n{}{end}\n", host.name(), host.warren(&["ps", "--all"]).stdout)
        };
        self.hosts[..2].iter().map(of_host).collect()
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn has_network(docker: &Docker, name: &str) -> bool {
    docker.get(&format!("/networks/{name}")).unwrap()["Name"] == name
}

/// Calls `work` for all items at once.
fn together<I: Sync, T: Send>(items: &[I], work: impl Fn(&I) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

/// Kills a container's first process, and waits until Docker has noticed.
fn crash(docker: &Docker, container: &Listed) {
    kill_process(Pid::from_raw(container.pid).unwrap(), Signal::KILL).unwrap();
    eventually(seconds(30), "Docker notices the crash", || {
        let state = &docker.get(&format!("/containers/{}/json", container.id)).unwrap()["State"];
        want(state["Pid"] != container.pid, state)
    });
}

/// Starts a name server on the host's address that knows no names, so that unknown names fail at once. It ends after the
/// socket is dropped.
fn start_upstream(host: &Host) -> Arc<UdpSocket> {
    let socket = Arc::new(host.netns().enter(|| UdpSocket::bind((host.address(), 53))).unwrap());
    socket.set_read_timeout(Some(patience(seconds(1)))).unwrap();
    let weak = Arc::downgrade(&socket);
    std::thread::spawn(move || {
        let mut packet = [0; 512];
        while let Some(socket) = Weak::upgrade(&weak) {
            let Ok((length, from)) = socket.recv_from(&mut packet) else { continue };
            // The query becomes a response with "recursion available" and NXDOMAIN.
            packet[2] |= 0x80;
            packet[3] = 0x83;
            let _ = socket.send_to(&packet[..length], from);
        }
    });
    socket
}
