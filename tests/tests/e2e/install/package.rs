//! Tests of installation: `make install`, the Debian package under a real systemd and dpkg, and the static binary.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tests::ids::{AP, PN};
use tests::machines::machine::{Foreground, Init, Machine, WARREN};
use tests::process::{self, Place};
use tests::{Lab, Outcome, eventually, seconds, want};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The relative paths of all files and links under a directory.
fn files(dir: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut left = vec![dir.to_owned()];
    while let Some(next) = left.pop() {
        for entry in fs::read_dir(&next).into_iter().flatten().flatten() {
            if entry.file_type().unwrap().is_dir() {
                left.push(entry.path());
            } else {
                found.insert(entry.path().strip_prefix(dir).unwrap().display().to_string());
            }
        }
    }
    found
}

/// Runs `node/dist/install` with the binary under test.
fn install(dest: &Path, prefix: &str, more: &[&str]) -> Outcome {
    let mut command = process::command(&root().join("node/dist/install").display().to_string(), Place::Here);
    command.env("DESTDIR", dest).env("PREFIX", prefix).env("BINARY", process::warren()).args(more);
    Outcome::of(format!("install {}", more.join(" ")), &command.output().unwrap())
}

#[test]
fn make_install_and_uninstall_are_complete() {
    for (prefix, units, hooks) in [
        ("/usr/local", "etc/systemd/system", "usr/share/containers/oci/hooks.d"),
        ("/usr", "usr/lib/systemd/system", "usr/share/containers/oci/hooks.d"),
    ] {
        let dest = tempfile::tempdir().unwrap();
        install(dest.path(), prefix, &[]).ok();
        let binary = format!("{prefix}/bin/warren");
        let netavark = format!("{}/lib/netavark/warren", &prefix[1..]);
        for link in ["opt/cni/bin/warren", "usr/lib/cni/warren", &netavark] {
            assert_eq!(fs::read_link(dest.path().join(link)).unwrap(), Path::new(&binary), "{link}");
        }
        let text = |path: String| fs::read_to_string(dest.path().join(path)).unwrap();
        assert!(text(format!("{units}/warren.service")).contains(&format!("ExecStart={binary} agent")));
        let hook: Value = serde_json::from_str(&text(format!("{hooks}/warren.json"))).unwrap();
        assert_eq!(hook["hook"]["path"], binary);
        let installed = files(dest.path());
        assert!(installed.contains(&format!("{}/share/man/man1/warren.1", &prefix[1..])), "{installed:?}");

        install(dest.path(), prefix, &["--remove"]).ok();
        assert_eq!(files(dest.path()), BTreeSet::new());
    }
}

/// Runs the first step of `make install` on a machine with this much memory and swap, and this limit on a parent cgroup.
fn check_memory(free_gb: u64, swap_gb: u64, limit: &str, option: &str) -> Outcome {
    let dir = tempfile::tempdir().unwrap();
    let machine = dir.path();
    fs::create_dir_all(machine.join("proc/self")).unwrap();
    fs::create_dir_all(machine.join("sys/fs/cgroup/user")).unwrap();
    let meminfo = format!("MemAvailable: {} kB\nSwapFree: {} kB\n", free_gb << 20, swap_gb << 20);
    fs::write(machine.join("proc/meminfo"), meminfo).unwrap();
    fs::write(machine.join("proc/self/cgroup"), "0::/user/shell\n").unwrap();
    fs::write(machine.join("sys/fs/cgroup/user/memory.max"), limit).unwrap();

    let mut command =
        process::command(&root().join("node/dist/check-memory").display().to_string(), Place::Here);
    let output = command.env("ROOT_DIR", machine).arg(option).output().unwrap();
    Outcome::of("check-memory".to_owned(), &output).ok().clone()
}

#[test]
fn a_small_machine_is_told_how_to_build_elsewhere() {
    for small in [check_memory(1, 0, "max", ""), check_memory(16, 0, "1073741824", "")] {
        assert!(small.stderr.contains("only 1024 MB") && small.stderr.contains("make static"), "{small:?}");
    }
    assert_eq!(check_memory(2, 0, "max", "").stderr, "");
    assert_eq!(check_memory(1, 4, "max", "").stderr, "");
}

#[test]
fn a_small_machine_runs_one_compiler_at_a_time() {
    assert_eq!(check_memory(2, 4, "max", "--jobs").stdout, "1\n");
    assert_eq!(check_memory(16, 0, "2147483648", "--jobs").stdout, "1\n");
    assert_eq!(check_memory(16, 0, "max", "--jobs").stdout, "");
}

#[test]
#[ignore = "needs a package: `make deb-check` builds it and runs this"]
fn the_package_installs_upgrades_and_purges() {
    let packages = files(&root().join("target/debian"));
    let [package] = &packages.iter().collect::<Vec<_>>()[..] else {
        panic!("expected one package, found {packages:?}")
    };
    let package = root().join("target/debian").join(package).canonicalize().unwrap();
    // Override `policy-rc.d`, which container images may use to stop packages from starting services.
    let permit = |upper: &Path| {
        fs::create_dir_all(upper.join("usr/sbin")).unwrap();
        fs::write(upper.join("usr/sbin/policy-rc.d"), "#!/bin/sh\nexit 0\n").unwrap();
        fs::set_permissions(upper.join("usr/sbin/policy-rc.d"), fs::Permissions::from_mode(0o755)).unwrap();
    };
    let machine = Machine::boot("package", permit, &[(&package, "/srv/warren.deb")]);
    machine.run("rm -rf /etc/warren").ok();
    // List warren's files, skipping directories that change independently, such as this project's build tree.
    let ours = format!(
        "find / -xdev -iname '*warren*' -not -path '/proc/*' -not -path '/srv/*' -not -path '{}/*' \
         -not -path '/root/*' -not -path '/tmp/*' -not -path '/var/log/*' | sort",
        root().canonicalize().unwrap().display()
    );
    let before = machine.run(&ours).ok().stdout.clone();
    let install = "DEBIAN_FRONTEND=noninteractive dpkg -i /srv/warren.deb";
    machine.run(install).ok();
    assert_eq!(machine.main_pid("warren"), 0, "the agent does not start before it is configured");
    machine.run("warren up --region units --address 127.0.0.1").ok();
    let attach = format!("warren attach --network {PN} --app {AP} --netns /run/netns/c1 -o json");
    let attached = machine.run(&format!("ip netns add c1 && {attach}")).json();
    assert_eq!(attached["ifname"], "wg0");
    let (agent, engine) = (machine.main_pid("warren"), machine.main_pid("warren-engine"));
    assert!(agent != 0 && engine != 0);

    machine.run(&format!("{install} </dev/null")).ok();
    eventually(seconds(20), "the upgrade restarts the agent", || {
        let next = machine.main_pid("warren");
        want(next != 0 && next != agent, next)
    });
    assert_eq!(machine.main_pid("warren-engine"), engine, "the upgrade does not restart the engine");
    assert!(machine.run("ip netns exec c1 ip link show wg0").code == 0);
    assert!(machine.run("warren ps").ok().stdout.contains("ready"));

    machine.run("dpkg --remove warren").ok();
    let left = machine.run("ip netns exec c1 ip link; ls /run/warren/netns; pgrep -x warren");
    assert!(!left.stdout.contains("wg0") && !left.stdout.contains("pn-"), "{left:?}");
    assert!(
        !left.stdout.lines().any(|line| line.parse::<u32>().is_ok()),
        "no warren process is left: {left:?}"
    );
    machine.run("dpkg --purge warren").ok();
    assert_eq!(machine.run(&ours).ok().stdout, before, "nothing is left");
}

#[test]
#[ignore = "needs the static binary and two Debian roots: `make static-check` builds them and runs this"]
fn the_static_binary_connects_hosts_of_different_distributions() {
    let (lab, binary) = (Lab::new("static"), root().join("target/static/warren"));
    let roots = std::env::var("WARREN_ROOTS").unwrap();
    let start = |(number, lower): (u8, &str)| {
        let name = format!("host-{number}");
        let machine =
            Machine::start_from(Path::new(lower), Init::Nothing, &name, |_| (), &[(&binary, WARREN)]);
        machine.connect(&lab, number);
        machine
    };
    let [a, b] = &(1..).zip(roots.split_whitespace()).map(start).collect::<Vec<_>>()[..] else {
        panic!("{roots}")
    };
    assert_ne!(a.run("getconf GNU_LIBC_VERSION").ok().stdout, b.run("getconf GNU_LIBC_VERSION").ok().stdout);
    let agents = [Foreground::up(a, WARREN, ""), Foreground::up(b, WARREN, &a.warren("invite").token())];
    let (one, other) = (a.attach("one"), b.attach("other"));
    a.reaches("one", &other);
    b.reaches("other", &one);
    b.warren("run --network private --app me getent hosts one").ok();

    // Seeds are the only names that warren asks glibc for. Modules such as `myhostname` must not be loaded.
    for (machine, agent) in [a, b].into_iter().zip(agents) {
        machine.run("pkill -f 'warren up' -o").ok();
        agent.ended();
        machine.run("echo 'hosts: myhostname files dns' >/etc/nsswitch.conf; echo '192.0.2.9 listed' >>/etc/hosts").ok();
        let again = format!("{WARREN} agent --set gossip.seeds=listed:7946,unknown:7946");
        machine
            .run(&format!(": >/etc/resolv.conf; {again} >/root/log 2>&1 </dev/null & echo $! >/root/pid"))
            .ok();
        eventually(seconds(10), "only the second seed is unknown", || {
            let log = machine.run("grep 'cannot resolve seed' /root/log").stdout;
            want(log.contains("unknown") && !log.contains("listed"), machine.run("cat /root/log"))
        });
        let maps = machine.run("cat /proc/$(cat /root/pid)/maps");
        assert!(!maps.ok().stdout.contains(".so"), "{}", maps.stdout);
    }
}
