//! Follows the guide "Build a platform" with Docker on three hosts.

use std::net::IpAddr;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;
use tests::checks::findings::findings;
use tests::checks::guide::{self, Step};
use tests::cli::Outcome;
use tests::clients::dns::Poll;
use tests::clients::traffic::{self, Echo};
use tests::ids::{AP, PN, PN2, name};
use tests::programs::docker::{Docker, image_of};
use tests::{Container, Host, Lab, Netns, eventually, lab, seconds, want};

use super::read;

const GUIDE: &str = include_str!("../../../../docs/guides/platform.md");
/// BusyBox stands in for the app and for the firewall.
const IMAGES: [(&str, &str); 2] = [
    ("my-app", "echo hello >/tmp/index.html; exec busybox httpd -f -p 8080 -h /tmp"),
    ("my-waf", "exec nc -ll -p 8080 -e nc ${BACKEND%:*} 8080"),
];

struct Platform {
    dockers: [Docker; 3],
    hosts: [Host; 3],
}

impl Platform {
    fn start(lab: &Lab) -> Platform {
        let hosts = ["host-a", "host-b", "host-c"].map(|name| lab.host(name));
        let dockers = hosts.each_ref().map(Docker::start);
        let tar =
            image_of(lab.dir(), &[], |root| std::os::unix::fs::symlink("busybox", root.join("bin/wget")));
        for docker in &dockers {
            for (image, command) in IMAGES {
                docker.run(&["import", "-c", &format!("CMD {command}"), tar.to_str().unwrap(), image]).ok();
            }
        }

        lab::start(&hosts);
        Platform { dockers, hosts }
    }

    fn shell(&self, host: usize, command: &str) -> Outcome {
        let functions = guide::file(GUIDE, "platform.sh")
            .replace(" warren --", &format!(" {} --", self.dockers[host].driver()));
        self.hosts[host].shell(&format!("\n{functions}\n{command}"))
    }

    fn follow(&self, step: &Step, rng: &mut StdRng) {
        let named = self.hosts.iter().position(|host| host.name() == step.host);
        let host = named.unwrap_or_else(|| rng.random_range(0..3));
        eprintln!("{}# {}", self.hosts[host].name(), step.command);
        if named.is_some() && step.output.is_empty() {
            self.shell(host, &step.command).ok();
            return;
        }

        eventually(seconds(10), &step.command, || {
            let done = self.shell(host, &step.command);
            want(
                done.code == 0 && step.output.iter().all(|line| done.stdout.contains(line)),
                (done.stdout, done.stderr),
            )
        });
    }

    /// Waits until all hosts list the running container with this value in a field of its member.
    #[track_caller]
    fn wait_for(&self, container: &str, field: &str, expected: impl Into<Value>) {
        let expected = expected.into();
        for host in &self.hosts {
            eventually(seconds(10), &format!("{field} of {container} is {expected}"), || {
                let member = live_member(host, container).ok_or("it has no member")?;
                want(member[field] == expected, member)
            });
        }
    }

    fn address(&self, container: &str) -> IpAddr {
        let member = live_member(&self.hosts[0], container).expect("a member");
        member["address"].as_str().unwrap().parse().unwrap()
    }

    fn assert_broken_deploy_is_refused(&self) {
        let labels = "--label warren.ordinal=1 --label warren.takeover=true";
        self.shell(1, &format!("run $APP web -d --name broken {labels} my-app sleep 60")).ok();
        self.wait_for("broken", "readiness", "starting");

        let drained = self.shell(0, "warren drain web-1-v1 --require-successor --timeout 3");
        assert_eq!(drained.code, 6, "{drained:?}");
        self.shell(1, "docker rm -f broken").ok();
    }

    /// Another tenant has the same subnet and the same app id, on the backend's host and on another one.
    fn assert_tenants_are_apart(&self) {
        let backend = self.dockers[1].container("backend-1");
        let _server = Echo::serve(&backend, "backend", 3000);
        let targets = addresses(&backend);
        assert!(targets.len() >= 2, "a private address, and one on the bridge: {targets:?}");
        assert!(reaches(&self.dockers[0].container("waf-1"), &targets), "the control in the project");
        assert!(reaches(self.hosts[1].netns(), &targets), "the control on the bridge");

        for host in [0, 1] {
            self.shell(host, &format!("PN={PN2}; run $APP web -d --name stranger my-app")).ok();
            assert!(!reaches(&self.dockers[host].container("stranger"), &targets), "{targets:?}");
            for name in ["backend-1", "backend.$DOMAIN"] {
                let fetched = self.shell(
                    host,
                    &format!("docker exec stranger busybox timeout 3 wget -qO- http://{name}:8080"),
                );
                assert_ne!(fetched.code, 0, "{name}");
            }
            assert!(findings(&self.hosts[host]).iter().all(|finding| finding.code != "bridge-shared"));
        }
    }
}

fn live_member(host: &Host, container: &str) -> Option<Value> {
    let mut members = host.members().into_iter();
    members.find(|member| member["aliases"][0] == container && member["state"] != "released")
}

#[track_caller]
fn wait_for_first_web(client: &Container, expected: IpAddr) {
    eventually(seconds(10), &format!("1.web is {expected}"), || {
        let found = client.addresses(&name(&format!("1.web.{AP}"), PN));
        want(found == [expected], found)
    });
}

fn addresses(netns: &Netns) -> Vec<IpAddr> {
    let text = netns.run("ip -brief address");
    let all = text.split_whitespace().filter_map(|word| word.split_once('/')?.0.parse::<IpAddr>().ok());
    all.filter(|address| !address.is_loopback()).collect()
}

fn reaches(from: &Netns, targets: &[IpAddr]) -> bool {
    // Link-local addresses would need an interface, and the bridge's filter does not cover IPv6.
    assert!(!targets.iter().any(|target| target.to_string().starts_with("fe80")), "{targets:?}");
    from.enter(|| targets.iter().any(|target| traffic::ask_tcp((*target, 3000).into(), b"call").is_ok()))
}

#[test]
fn a_scheduler_follows_the_guide_on_random_hosts() {
    let lab = Lab::new("platform");
    let platform = Platform::start(&lab);
    let mut rng = StdRng::seed_from_u64(std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap()));
    let (before, rest) = GUIDE.split_once("## Deploy").unwrap();
    let (deploy, rest) = rest.split_once("## Run a one-off job").unwrap();
    let (life, removal) = rest.split_once("## Remove the project").unwrap();

    for step in guide::steps(before) {
        platform.follow(&step, &mut rng);
    }

    let watcher = platform.hosts[1].bare_container("watcher");
    watcher.join(PN, AP, "watcher");
    let poll = Poll::start(watcher.netns(), &name(&format!("1.web.{AP}"), PN));
    platform.assert_broken_deploy_is_refused();
    for step in guide::steps(deploy) {
        platform.follow(&step, &mut rng);
    }
    let mut answers = Vec::from_iter(poll.stop().into_iter().map(|reply| reply.unwrap().addresses));
    answers.dedup();
    assert!(answers.len() == 2 && answers.iter().all(|answer| answer.len() == 1), "{answers:?}");
    watcher.detach(PN).ok();

    for step in guide::steps(life) {
        platform.follow(&step, &mut rng);
    }
    platform.assert_tenants_are_apart();

    for step in guide::steps(removal) {
        platform.follow(&step, &mut rng);
    }
    for host in &platform.hosts {
        eventually(seconds(10), "the network is removed", || {
            let network = read(host, &format!("/v1/networks/{PN}"));
            want(network["removed"] == true || network["status"] == 404, network)
        });
    }
}

#[test]
fn the_first_container_restarts_amid_a_deploy() {
    let lab = Lab::new("platform");
    let platform = Platform::start(&lab);
    let mut rng = StdRng::seed_from_u64(1);
    let (before, rest) = GUIDE.split_once("## Deploy").unwrap();
    let deploy = guide::steps(rest.split_once("## Run a one-off job").unwrap().0);
    let (start, finish) = deploy.split_first().unwrap();

    for step in guide::steps(before) {
        platform.follow(&step, &mut rng);
    }
    let client = platform.hosts[1].bare_container("client");
    client.join(PN, AP, "client");

    platform.follow(start, &mut rng);
    platform.wait_for("web-1-v2", "readiness", "serving");
    platform.wait_for("web-1-v2", "awaits_ordinal", true);
    wait_for_first_web(&client, platform.address("web-1-v1"));

    let poll = Poll::start(client.netns(), &name(&format!("1.web.{AP}"), PN));
    platform.shell(0, "docker restart -t 0 web-1-v1").ok();
    platform.wait_for("web-1-v1", "awaits_ordinal", true);
    platform.wait_for("web-1-v1", "readiness", "serving");
    platform.wait_for("web-1-v1", "conflict", false);
    wait_for_first_web(&client, platform.address("web-1-v2"));

    for step in finish {
        platform.follow(step, &mut rng);
    }
    wait_for_first_web(&client, platform.address("web-1-v2"));
    for reply in poll.stop() {
        assert_eq!(reply.as_ref().map(|reply| reply.addresses.len()), Ok(1), "{reply:?}");
    }
}

/// Without `warren.takeover`, the guide's wait for `serving` would say nothing about the app.
#[test]
fn a_container_that_takes_over_is_starting_until_it_listens() {
    let lab = Lab::new("platform");
    let platform = Platform::start(&lab);
    let labels = "--label warren.ordinal=1 --label warren.takeover=true";

    platform.shell(0, &format!("run $APP web -d --name labelled {labels} my-app sleep 1000")).ok();
    platform.shell(0, "run $APP web -d --name plain my-app sleep 1000").ok();
    platform.wait_for("plain", "readiness", "serving");
    platform.wait_for("labelled", "readiness", "starting");

    let _server = Echo::serve(&platform.dockers[0].container("labelled"), "labelled", 8080);
    platform.wait_for("labelled", "readiness", "serving");
}

/// Compose removes its network in this way, and expects to create it again.
#[test]
fn removing_dockers_network_removes_one_that_only_has_settings() {
    let lab = Lab::new("platform");
    let host = lab.host("a");
    let docker = Docker::start(&host);
    host.set("dns.ttl_s", "1").restart_agent();

    docker.network("shop", "shop", &[]);
    host.shell("docker run -d --name web --network shop busybox:lab sleep 1000").ok();
    host.shell("warren network update shop --forward off && docker rm -f web && docker network rm shop").ok();
    eventually(seconds(30), "the network is gone", || {
        want(read(&host, "/v1/networks/shop")["status"] == 404, ())
    });
    docker.network("shop", "shop", &[]);
}
