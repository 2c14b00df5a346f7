//! Runs the README's quick start verbatim on two fresh machines, until two containers connect by name.
//! The guides for Docker and Compose continue from there.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use tests::checks::guide::{self, Step, steps};
use tests::machines::machine::{Foreground, Init, Machine};
use tests::machines::ssh;
use tests::programs::docker::{compose_program, image_of};
use tests::{Lab, eventually, process, seconds, wait, want};

/// The README's placeholder for the randomly generated region name.
const REGION: &str = "blue-otter";

/// Remounts the cgroups read-write, so that a runtime on the machine can create containers.
pub const WRITABLE_CGROUPS: &str =
    "for cgroup in /sys/fs/cgroup /sys/fs/cgroup/*; do mount -o remount,bind,rw $cgroup; done";

/// Starts Docker by hand, without activating systemd's `docker.socket`, and imports stand-ins for the README's images.
const START_DOCKER: &str = "
dockerd >/tmp/dockerd.log 2>&1 </dev/null &
timeout 120 sh -c 'until grep -q \"API listen\" /tmp/dockerd.log; do sleep 0.1; done'
docker import -c 'ENV PATH=/bin' -c 'CMD [\"httpd\", \"-f\", \"-h\", \"/www\"]' /root/nginx/image.tar nginx
docker import -c 'ENTRYPOINT [\"/usr/bin/curl\"]' /root/curl/image.tar curlimages/curl";

/// Imports stand-ins for the other images in the guides. Each listens on the same port as the real image.
pub const GUIDE_IMAGES: &str = r#"
for image in nginx:alpine=80 postgres=5432 redis=6379; do
  docker import -c 'ENV PATH=/bin' -c "CMD trap exit TERM; httpd -f -h /www -p ${image#*=} & wait" \
    /root/nginx/image.tar ${image%=*}
done"#;

/// Starts a machine with Docker and warren, but no warren configuration or services. It has the package in
/// `WARREN_PACKAGE`, or else only the binary.
pub fn machine(lab: &Lab, init: Init, name: &str, number: u8) -> Machine {
    process::need(&["dockerd", "docker", "busybox", "iptables"]);
    let prepare = |upper: &Path| {
        let [nginx, curl] = ["root/nginx", "root/curl"].map(|dir| upper.join(dir));
        image_of(&nginx, &[], |root| {
            symlink("busybox", root.join("bin/httpd"))?;
            symlink("busybox", root.join("bin/true"))?;
            fs::create_dir(root.join("www"))?;
            fs::write(root.join("www/index.html"), "<html>\n<h1>Welcome to nginx!</h1>\n</html>\n")
        });
        image_of(&curl, &["/usr/bin/curl"], |_| Ok(()));
    };
    let (file, path, install) = match std::env::var_os("WARREN_PACKAGE") {
        Some(package) => (package.into(), "/srv/warren.deb", "dpkg -i /srv/warren.deb"),
        None => (process::warren(), "/srv/warren", "cp /srv/warren /usr/local/bin"),
    };
    let machine = Machine::start(init, name, prepare, &[(&file, path)]);
    machine.run(install).ok();
    machine.connect(lab, number);
    machine.run(&[WRITABLE_CGROUPS, START_DOCKER].concat()).ok();
    machine
}

/// The README's commands.
fn four_commands() -> Vec<Step> {
    steps(include_str!("../../../../README.md"))
}

/// Runs the README's commands. Without systemd, `warren up` keeps running in the foreground.
fn quick_start(name: &str, init: Init) {
    let lab = Lab::new(name);
    let machines = ["host-a", "host-b"]
        .map(|host| (host, machine(&lab, init, host, if host == "host-a" { 1 } else { 2 })));
    let [(_, a), (_, b)] = &machines;
    b.run("rm -f /usr/local/bin/warren").ok();
    ssh::admit(a, b);
    let (mut region, mut foreground) = (String::new(), Vec::new());
    let started = wait::clock();
    for Step { host, command, output } in four_commands() {
        let (_, machine) = machines.iter().find(|(name, _)| *name == host).unwrap();
        let (printed, took) = wait::timed(|| match command.strip_prefix("warren up") {
            Some(arguments) if init == Init::Nothing => {
                let up = Foreground::up(machine, "warren", arguments);
                let printed = up.output();
                foreground.push(up);
                printed
            }
            _ => machine.run(&command).ok().stdout.clone(),
        });
        eprintln!("{host}# {command}\n{printed}  ({took:.1?})");
        if region.is_empty() {
            let line = printed.lines().find(|line| line.starts_with("Region ")).unwrap();
            region = line.split(' ').nth(1).unwrap().to_owned();
        }
        let printed = printed.replace(&region, REGION);
        // Ignore the round-trip time, which varies.
        let mut lines = printed.lines().map(|line| line.split(" answers in ").next().unwrap());
        for expected in output {
            let expected = expected.split(" answers in ").next().unwrap();
            assert!(lines.any(|line| line == expected), "`{command}` did not print {expected:?}:\n{printed}");
        }
    }
    eprintln!("four commands: {:.1?}", started.elapsed());
}

#[test]
fn four_commands_connect_containers_with_systemd() {
    quick_start("quick-start-systemd", Init::Systemd);
}

#[test]
fn four_commands_connect_containers_without_systemd() {
    quick_start("quick-start", Init::Nothing);
}

#[test]
fn the_guide_has_the_commands_of_the_readme() {
    let guide = steps(include_str!("../../../../docs/quickstart.md"));
    for step in four_commands() {
        assert!(guide.contains(&step), "docs/quickstart.md lacks {step:?}");
    }
}

const COMPOSE: &str = include_str!("../../../../docs/guides/compose.md");
const DEPLOY: &str = include_str!("../../../../docs/guides/deploy.md");
const FORWARD: &str = include_str!("../../../../docs/guides/forward.md");

#[test]
fn the_guides_for_docker_and_compose_work_as_written() {
    follow_guides("guides", &[include_str!("../../../../docs/guides/docker.md"), COMPOSE]);
}

#[test]
fn the_guides_for_deploys_and_rules_work_as_written() {
    follow_guides("guides-tables", &[DEPLOY, include_str!("../../../../docs/guides/rules.md"), FORWARD]);
}

fn follow_guides(name: &str, pages: &[&str]) {
    let lab = Lab::new(name);
    let [a, b, c] =
        [("host-a", 1), ("host-b", 2), ("host-c", 3)].map(|(name, n)| machine(&lab, Init::Systemd, name, n));
    let file = guide::file(COMPOSE, "compose.yaml");
    let unit = "/etc/systemd/system/warren-forward.service";
    a.run(&format!("cat >{unit} <<END\n{}\nEND", guide::file(FORWARD, unit))).ok();
    for machine in [&a, &b, &c] {
        machine.run(GUIDE_IMAGES).ok();
        machine.run(&format!("mkdir /root/shop; cat >/root/shop/compose.yaml <<END\n{file}\nEND")).ok();
    }
    // Host b first creates its own region, with its own network `private`, and then leaves it to join host a.
    b.run("warren up").ok();
    let printed = a.run("warren up").ok().stdout.clone();
    b.run(printed.lines().find(|line| line.contains("wr1.")).unwrap()).ok();
    let printed = a.run("warren invite").ok().stdout.clone();
    c.run(printed.lines().find(|line| line.contains("wr1.")).unwrap()).ok();
    assert!(pages.iter().all(|page| !page.contains("```sh")), "commands without a prompt are not run");
    for Step { host, command, output } in pages.iter().copied().flat_map(steps) {
        let machine = match host.as_str() {
            "host-a" => &a,
            "host-b" => &b,
            _ => &c,
        };
        let line = format!("cd /root/shop; {}", command.replace("docker compose", &compose_program()));
        if output.is_empty() {
            machine.run(&line).ok();
            continue;
        }
        // Retry, because the test runs commands faster than servers start and records propagate.
        eventually(seconds(20), &command, || {
            let printed = machine.run(&line);
            let matches_guide =
                output.iter().all(|expected| printed.stdout.lines().any(|line| line == expected));
            want(printed.code == 0 && matches_guide, (&printed.stdout, &printed.stderr))
        });
    }
    assert_eq!(b.status()["problems"], serde_json::json!([]));
    b.run("warren down --yes").ok();
    assert_eq!(b.run("docker network ls -q --filter driver=warren").ok().stdout, "");
}

#[test]
fn podman_calls_the_hook_that_up_has_installed() {
    process::need(&["podman", "runc", "conmon", "busybox"]);
    let lab = Lab::new("up-hook");
    let prepare = |upper: &Path| _ = tests::programs::docker::image(&upper.join("root"));
    let machine = Machine::boot("host-a", prepare, &[(&process::warren(), "/usr/local/bin/warren")]);
    machine.connect(&lab, 1);
    machine.run(&format!("{WRITABLE_CGROUPS}; warren up")).ok();
    let podman = "podman --root /run/storage --storage-driver vfs --cgroup-manager cgroupfs --runtime runc";
    // With version 2 of control groups, a test machine may get no controllers.
    let options = "--pids-limit 0 --ulimit nofile=1024 --ulimit nproc=4096 --network none --annotation warren.network=private";
    machine.run(&format!("{podman} run --rm {options} --rootfs /root/image /bin/ip link show wg0")).ok();
}
