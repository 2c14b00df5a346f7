//! Runs the demo in Docker containers, with and without privileges.

use tests::docker::{Docker, image_of};
use tests::{Lab, process};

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
    let programs = ["ip", "bridge", "ss", "ping", "nft", "unshare"].map(program);
    let files: Vec<&str> = [&demo, &warren].into_iter().chain(&programs).map(String::as_str).collect();
    let tar = image_of(&host.dir().join("demo"), &files, |root| std::fs::create_dir_all(root.join("run")));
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
    let whole = run(&rights);
    whole.ok();
    assert!(!whole.stdout.contains("simulated"), "nothing is simulated: {}", whole.stdout);
    assert!(whole.stdout.contains("WireGuard inside"), "{}", whole.stdout);
}
