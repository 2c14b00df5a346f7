//! Runs the demo in Docker containers, with and without privileges, and keeps its hosts running.

use std::fs;

use tests::process::Background;
use tests::programs::docker::{Docker, image_of};
use tests::{Lab, eventually, process, seconds, want};

/// Finds a program in `PATH`.
fn program(name: &str) -> String {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|dir| dir.join(name)).find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("no {name} in PATH")).display().to_string()
}

#[test]
fn the_demo_runs_with_and_without_privileges() {
    let lab = Lab::new("demo-docker");
    let host = lab.host("a");
    let docker = Docker::start(&host);
    let demo = process::warren().with_file_name("warren-demo").display().to_string();
    let warren = process::warren().display().to_string();
    let programs = ["ip", "bridge", "ss", "ping", "nft", "unshare", "nsenter", "curl", "wg", "wireguard-go"]
        .map(program);
    let files: Vec<&str> = [&demo, &warren].into_iter().chain(&programs).map(String::as_str).collect();
    let tar = image_of(&host.dir().join("demo"), &files, |root| {
        ["run", "var/lib"].iter().try_for_each(|dir| fs::create_dir_all(root.join(dir)))
    });
    let path = "ENV PATH=/usr/sbin:/usr/bin:/sbin:/bin";
    docker.run(&["import", "--change", path, &tar.display().to_string(), "demo"]).ok();

    let run = |rights: &[&str]| {
        docker.run(&[&["run", "--rm", "--network", "none"], rights, &["demo", &demo]].concat())
    };
    let plain = run(&[]);
    plain.ok();
    assert!(plain.stdout.contains("simulated: "), "simulated steps are marked: {}", plain.stdout);
    assert!(!plain.stdout.contains("cross hosts"), "the demo does not claim real traffic: {}", plain.stdout);

    let rights = ["--cap-add", "NET_ADMIN", "--cap-add", "SYS_ADMIN", "--device", "/dev/net/tun"];
    let without_ptrace = run(&rights);
    assert!(without_ptrace.ok().stdout.contains("add `--cap-add SYS_PTRACE`"), "{}", without_ptrace.stdout);

    let whole = run(&[&rights[..], &["--cap-add", "SYS_PTRACE"]].concat());
    whole.ok();
    assert!(!whole.stdout.contains("SKIPPED"), "no step is skipped: {}", whole.stdout);
    assert!(!whole.stdout.contains("simulated"), "nothing is simulated: {}", whole.stdout);
    assert!(whole.stdout.contains("WireGuard inside"), "{}", whole.stdout);
}

#[test]
fn kept_hosts_have_a_shell_and_a_map_until_the_demo_is_stopped() {
    let lab = Lab::new("kept");
    let (machine, log) = (lab.host("a"), lab.dir().join("demo.log"));
    let demo = process::warren().with_file_name("warren-demo").display().to_string();
    let mut command = machine.netns().command(&demo);
    command.stdout(fs::File::create(&log).unwrap());
    let running = Background::start(command, "--keep");
    eventually(seconds(120), "the demo says how to get a shell", || {
        let printed = fs::read_to_string(&log).unwrap();
        assert!(!printed.contains("FAILED"), "{printed}");
        want(printed.contains("warren-demo shell host-c"), printed)
    });
    let shell = |line: &str| machine.run(&demo, &["shell", "host-c", "sh", "-c", line]);
    let answer = shell("warren run --network private --app me curl -sS http://web");
    assert!(answer.ok().stdout.starts_with("Hello from host-"), "{answer:?}");
    shell("touch /usr/warren-demo").refused(1, &["Read-only"]);
    assert!(machine.get("/").unwrap().body.contains("shop"));
    drop(running);
    eventually(seconds(10), "the hosts are gone", || {
        let answer = shell("true");
        want(answer.stderr.contains("no demo is running"), answer)
    });
}
