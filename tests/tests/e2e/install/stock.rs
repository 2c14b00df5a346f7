//! Runs the README, the first example of five guides and every way to attach with a stock Debian server as host-b, and
//! reboots it. The images are stand-ins, as in `quick_start`.

use std::fs;

use tests::checks::guide::{self, steps};
use tests::machines::machine::{Init, Machine};
use tests::machines::stock::StockServer;
use tests::programs::docker::{compose_program, image_of};
use tests::wait::timed;
use tests::{Lab, Outcome, eventually, process, seconds, want};

use super::quick_start::{GUIDE_IMAGES, machine};

const WELCOME: &str = "<h1>Welcome to nginx!</h1>";
/// Calls a container of host-a by name.
const FETCH: &str = "busybox wget -qO- http://far";
const SET_UP_STOCK: &str = r#"set -e; cd /
for tool in docker podman; do $tool import -c 'ENTRYPOINT ["/usr/bin/curl"]' /root/curl.tar curlimages/curl; done
serve='CMD trap exit TERM; httpd -h /www -p 5432; httpd -f -h /www & wait'
podman import -c 'ENV PATH=/bin' -c "$serve" /root/nginx.tar nginx
docker import -c 'ENV PATH=/bin' -c "$serve" /root/nginx.tar nginx:alpine
docker tag nginx:alpine postgres
runuser -u postgres -- psql -c "create user shop password 'example'" -c 'create database shop'
ip link show sit0"#;

struct Hosts {
    a: Machine,
    b: StockServer,
    c: Machine,
}

impl Hosts {
    fn start(lab: &Lab) -> Hosts {
        let b = StockServer::power_on(lab);
        let a = machine(lab, Init::Systemd, "host-a", 1);
        let c = machine(lab, Init::Systemd, "host-c", 3);
        let compose = guide::file(include_str!("../../../../docs/guides/compose.md"), "compose.yaml");
        let write_compose = format!("mkdir /root/shop; cat >/root/shop/compose.yaml <<END\n{compose}\nEND");
        for machine in [&a, &c] {
            machine.run(GUIDE_IMAGES).ok();
            machine.run(&write_compose).ok();
        }

        let psql = image_of(lab.dir(), &[&process::postgres_program("psql"), "/etc/passwd"], |_| Ok(()));
        fs::copy(psql, a.file("/root/psql.tar")).unwrap();
        a.run("docker import -c \"ENV PATH=$(echo /usr/lib/postgresql/*/bin | tr ' ' :)\" /root/psql.tar postgres").ok();

        // The symbols would only slow the copy down. The mount hides this machine's own keys.
        a.run("strip /usr/local/bin/warren && mkdir -p /root/.ssh && mount -t tmpfs -o mode=700 keys /root/.ssh").ok();
        fs::copy(b.key(), a.file("/root/.ssh/id_ed25519")).unwrap();
        fs::write(a.file("/root/.ssh/config"), "StrictHostKeyChecking accept-new\n").unwrap();

        b.wait_for_boot();
        for image in ["nginx", "curl"] {
            b.run_with_input(&format!("cat >{image}.tar"), &a.file(&format!("/root/{image}/image.tar"))).ok();
        }
        b.run(SET_UP_STOCK).ok();
        b.run(&write_compose).ok();
        Hosts { a, b, c }
    }

    fn run(&self, host: &str, command: &str) -> Outcome {
        let line = format!("cd /root/shop; {command}");
        let (outcome, took) = timed(|| match host {
            "host-a" => self.a.run(&line.replace("docker compose", &compose_program())),
            "host-b" => self.b.run(&line),
            _ => self.c.run(&line.replace("docker compose", &compose_program())),
        });
        eprintln!("{host}# {command}  ({took:.0?}, exit code {})", outcome.code);
        outcome
    }

    /// Repeats the command, because the test is faster than servers start and records spread.
    #[track_caller]
    fn prints(&self, host: &str, command: &str, expected: &str) {
        eventually(seconds(60), &format!("`{command}` prints {expected:?}"), || {
            let outcome = self.run(host, command);
            want(outcome.code == 0 && outcome.stdout.contains(expected), outcome)
        });
    }

    /// Runs a guide's commands up to this heading.
    #[track_caller]
    fn follow(&self, page: &str, end: &str) {
        let (start, _) = page.split_once(end).unwrap();
        assert!(steps(start).len() >= 4, "{start}");
        for step in steps(start) {
            if step.output.is_empty() {
                self.run(&step.host, &step.command).ok();
            } else {
                self.prints(&step.host, &step.command, &step.output.join("\n"));
            }
        }
    }

    fn follow_readme(&self) {
        let mut printed = String::new();
        for step in steps(include_str!("../../../../README.md")) {
            printed += &self.run(&step.host, &step.command).ok().stdout;
        }
        assert!(printed.contains("2 hosts, host-a answers") && printed.contains(WELCOME), "{printed}");
        self.a.run("docker rm -f web").ok();
    }

    fn follow_podman_guide(&self) {
        let page = include_str!("../../../../docs/guides/podman.md");
        let block = page.split("```").nth(1).unwrap().strip_prefix("sh\n").unwrap();
        let outcome = self.run("host-b", &format!("set -e\n{block}"));
        assert!(outcome.ok().stdout.contains(WELCOME), "{outcome:?}");
    }

    /// The ways to attach that no guide above has used.
    fn attach_in_other_ways(&self) {
        self.run("host-b", "docker run -d --name labelled --label warren.network=shop nginx:alpine").ok();
        self.prints("host-a", "docker exec far busybox timeout 5 busybox wget -qO- http://labelled", WELCOME);

        for option in ["--annotation warren.network=shop", "--device warren.dev/network=shop"] {
            self.prints("host-b", &format!("podman run --rm {option} nginx {FETCH}"), WELCOME);
        }
        self.prints("host-b", &format!("warren run --network shop {FETCH}"), WELCOME);

        let cni = r#"echo '{"cniVersion": "1.0.0", "name": "shop", "type": "warren", "network": "shop", "app": "cni"}' |
            CNI_COMMAND=ADD CNI_CONTAINERID=cni CNI_IFNAME=eth0 CNI_NETNS=/run/netns/cni warren"#;
        for (app, attach) in
            [("cni", cni), ("bare", "warren attach --network shop --app bare --netns /run/netns/bare")]
        {
            self.run("host-b", &format!("ip netns add {app} && {attach}")).ok();
            self.prints("host-a", &format!("docker exec far busybox ping -c 1 {app}"), "1 packets received");
        }
    }

    fn check_lasting_containers(&self) {
        for tool in ["docker", "podman"] {
            self.prints("host-b", &format!("{tool} exec of-{tool} {FETCH}"), WELCOME);
        }
        self.prints(
            "host-a",
            "docker run --rm --network shop postgres psql postgres://shop:example@db -Atc 'select 42'",
            "42",
        );

        eventually(seconds(60), "host-b has no problem", || {
            let status = self.b.run("warren status -o json").json();
            assert_eq!(status["wireguard"], "kernel");
            want(status["problems"] == serde_json::json!([]), status)
        });
    }
}

#[test]
fn the_readme_and_the_guides_work_on_a_stock_server() {
    let lab = Lab::new("stock");
    let hosts = Hosts::start(&lab);
    hosts.follow_readme();
    hosts.c.run(&format!("warren up {}", hosts.a.run("warren invite").token())).ok();

    hosts.follow(include_str!("../../../../docs/guides/expose.md"), "## A NAS");
    hosts.run("host-a", "warren network update shop --rules audit").ok();
    hosts.follow(include_str!("../../../../docs/guides/docker.md"), "## Names with dots");
    hosts.a.run("docker rm -f web").ok();
    hosts.follow_podman_guide();
    hosts.follow(include_str!("../../../../docs/guides/deploy.md"), "A new container gets connections");
    hosts.follow(include_str!("../../../../docs/guides/rules.md"), "If that would cut traffic");

    hosts.a.run("docker run -d --network shop --name far nginx").ok();
    hosts.attach_in_other_ways();

    hosts.run("host-b", "docker run -d --restart always --network shop --name of-docker nginx:alpine").ok();
    hosts.run("host-b", "podman run -d --restart always --network shop --name of-podman nginx").ok();
    hosts.prints("host-b", "docker exec of-docker cat /proc/self/attr/current", "docker-default (enforce)");
    hosts.check_lasting_containers();

    hosts.b.reboot();
    hosts.check_lasting_containers();

    // podman 9603: no names after the first network was disconnected.
    hosts.run("host-b", "warren down --yes").ok();
    eprint!("{}", hosts.run("host-a", "warren hosts add root@192.0.2.2").ok().stderr);
    hosts.run("host-b", "warren expose -d --network shop db 127.0.0.1:5432").ok();
    hosts.check_lasting_containers();
}
