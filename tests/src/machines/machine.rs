//! A test machine: a systemd-nspawn container on an overlay of the local root filesystem.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use serde_json::Value;

use crate::cli::{Attached, Outcome};
use crate::host::cable;
use crate::lab::Lab;
use crate::machines::nspawn::{self, Nspawn};
use crate::netns::Netns;
use crate::process::{self, Place};
use crate::wait::{eventually, seconds, want};

const CONFIG: &str = r#"
region = "units"
host = "host-a"
[gossip]
listen = "127.0.0.1:7946"
[tls]
ca = "ca.pem"
cert = "host-a.pem"
key = "host-a.key"
"#;

/// Where a user might put the binary.
pub const WARREN: &str = "/root/bin/warren";

/// A machine's init system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Init {
    /// systemd and its basic target.
    Systemd,
    /// The same, for an orchestrator: with all cgroup controllers of its own, and images that survive a reboot.
    Node,
    /// No service manager, as in a container.
    Nothing,
}

/// A test machine. Its only link is `lo` until it is [connected](Machine::connect). Stops on drop.
pub struct Machine {
    dir: PathBuf,
    nspawn: Nspawn,
    init: Init,
    /// The arguments of systemd-nspawn that differ between machines.
    arguments: Vec<String>,
}

impl Machine {
    /// Boots a machine with systemd. `prepare` edits the overlay's upper directory first. `binds` lists local files
    /// and their mount points in the new machine.
    #[track_caller]
    pub fn boot(name: &str, prepare: impl FnOnce(&Path), binds: &[(&Path, &str)]) -> Machine {
        Machine::start(Init::Systemd, name, prepare, binds)
    }

    /// Like [`Machine::boot`], with a choice of init system.
    #[track_caller]
    pub fn start(init: Init, name: &str, prepare: impl FnOnce(&Path), binds: &[(&Path, &str)]) -> Machine {
        Machine::start_from(Path::new("/"), init, name, prepare, binds)
    }

    /// Like [`Machine::start`], on an overlay of another root filesystem.
    #[track_caller]
    pub fn start_from(
        lower: &Path,
        init: Init,
        name: &str,
        prepare: impl FnOnce(&Path),
        binds: &[(&Path, &str)],
    ) -> Machine {
        crate::rights::NAMESPACES.require();
        crate::programs::docker::CGROUPS.require();
        process::need(&["systemd-nspawn", "nsenter", "ip", "curl"]);
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let dir = PathBuf::from(format!("/run/warren-{name}-{}-{number}", std::process::id()));
        let upper = dir.join("upper");
        fs::create_dir_all(upper.join("etc"))
            .unwrap_or_else(|e| panic!("{}: {e}; run as root", upper.display()));
        // Give the machine its own identity. systemd reads the host name from this file.
        fs::write(upper.join("etc/hostname"), format!("{name}\n")).expect("the overlay is writable");
        fs::write(upper.join("etc/machine-id"), "").expect("the overlay is writable");

        let mask = dir.join("mask");
        fs::create_dir(&mask).expect("the overlay is writable");
        if lower == Path::new("/") {
            crate::isolation::mask_root(&mask, &upper).expect("the overlay is writable");
        }
        prepare(&upper);
        nspawn::mount_root(&[&mask, lower], &dir);

        let mut arguments = vec![format!("--machine={name}"), "--tmpfs=/var/lib/docker".to_owned()];
        if init == Init::Node {
            arguments[1] = format!("--bind={}/docker:/var/lib/docker", dir.display());
        }
        arguments.extend(binds.iter().map(|(from, to)| format!("--bind-ro={}:{to}", from.display())));
        let nspawn = power_on(&dir, init, &arguments);
        let machine = Machine { dir, nspawn, init, arguments };
        machine.wait_until_started();
        machine
    }

    /// Kills all processes at once, and boots again. The machine is not connected afterwards.
    #[track_caller]
    pub fn cut_power(&mut self) {
        self.nspawn.kill();
        self.nspawn = power_on(&self.dir, self.init, &self.arguments);
        self.wait_until_started();
    }

    #[track_caller]
    fn wait_until_started(&self) {
        let (line, ready): (_, &[&str]) = match self.init {
            Init::Systemd | Init::Node => ("systemctl is-system-running", &["running", "degraded"]),
            Init::Nothing => ("ps -C sleep -o comm=", &["sleep"]),
        };
        eventually(seconds(60), "the machine has started", || {
            let state = self.run(line);
            let log = || fs::read_to_string(self.dir.join("nspawn.log")).unwrap_or_default();
            want(ready.contains(&state.stdout.trim()), (&state, log()))
        });
    }

    /// Starts a machine that has only the binary, at [`WARREN`].
    #[track_caller]
    pub fn with_binary(init: Init, name: &str) -> Machine {
        Machine::start(init, name, |_| (), &[(&process::warren(), WARREN)])
    }

    /// Runs that binary with these arguments.
    pub fn warren(&self, arguments: &str) -> Outcome {
        self.run(&format!("{WARREN} {arguments}"))
    }

    /// Attaches a new namespace with this name to the network `private`.
    #[track_caller]
    pub fn attach(&self, name: &str) -> Attached {
        let attach = format!("{WARREN} attach --network private --netns /run/netns/{name} -o json");
        self.run(&format!("ip netns add {name} && {attach}")).json().into()
    }

    /// Waits until packets of the full size pass between such a namespace and another member.
    #[track_caller]
    pub fn reaches(&self, name: &str, other: &Attached) {
        eventually(seconds(30), "the containers talk", || {
            let mtu = format!("$(cat /sys/class/net/{}/mtu)", other.ifname);
            let ping = format!("ping -c 1 -W 1 -M do -s $(({mtu} - 28)) {}", other.address);
            let outcome = self.run(&format!("ip netns exec {name} sh -c '{ping}'"));
            want(outcome.code == 0, outcome)
        });
    }

    /// Gives the machine an `eth0` on a lab's switch, with the address 192.0.2.`number` and a default route.
    #[track_caller]
    pub fn connect(&self, lab: &Lab, number: u8) {
        let netns = self.netns();
        cable::connect(lab.underlay(), number, 1500, (&netns, Ipv4Addr::new(192, 0, 2, number).into()));
        netns.run("ip route add default via 192.0.2.254");
    }

    /// The machine's network namespace.
    pub fn netns(&self) -> Netns {
        Netns::at(format!("/proc/{}/ns/net", self.nspawn.init_pid()))
    }

    /// A path on the machine, as this process reaches it.
    pub fn file(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.nspawn.init_pid()).into()
    }

    /// The test machine's directory on the local filesystem.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Runs a shell command on the machine.
    pub fn run(&self, line: &str) -> Outcome {
        Outcome::of(line.to_owned(), &self.command(line).output().expect("nsenter runs"))
    }

    /// Builds a shell command that runs on the machine.
    pub fn command(&self, line: &str) -> Command {
        let mut command = process::command("nsenter", Place::Here);
        command.args(["-t", &self.nspawn.init_pid(), "-a", "--", "sh", "-c", line]);
        command.env("HOME", "/root").env_remove("DOCKER_CONFIG");
        command
    }

    /// The main pid of a unit, or 0 if it is not running.
    #[track_caller]
    pub fn main_pid(&self, unit: &str) -> u32 {
        let outcome = self.run(&format!("systemctl show -P MainPID {unit}"));
        outcome.ok().stdout.trim().parse().expect("a process id")
    }

    /// The status of the agent on this machine.
    #[track_caller]
    pub fn status(&self) -> Value {
        self.run("warren status -o json").json()
    }
}

fn power_on(dir: &Path, init: Init, arguments: &[String]) -> Nspawn {
    Nspawn::start(dir, init == Init::Node, |command| {
        command.args(["--private-network", "--capability=all"]).args(arguments).args(match init {
            Init::Systemd | Init::Node => ["--boot", "--", "systemd.unit=basic.target"],
            Init::Nothing => ["--as-pid2", "sleep", "infinity"],
        });
    })
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.run("journalctl --no-pager -n 60 -u 'warren*'").stdout);
        }
        self.nspawn.kill();
        nspawn::remove_root(&self.dir);
    }
}

/// A `warren up` process that runs the agent in the foreground. Killed on drop.
pub struct Foreground {
    child: Mutex<Child>,
    log: PathBuf,
}

impl Foreground {
    /// Runs `warren up` and waits until the agent is up.
    #[track_caller]
    pub fn up(machine: &Machine, warren: &str, arguments: &str) -> Foreground {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let log = machine.dir.join(format!("up-{}.log", COUNT.fetch_add(1, Ordering::Relaxed)));
        let file = fs::File::options().create(true).append(true).open(&log).expect("a log file");
        let mut command = machine.command(&format!("exec {warren} up {arguments}"));
        command.stdin(Stdio::null()).stderr(file.try_clone().expect("a descriptor")).stdout(file);
        let child = Mutex::new(process::spawn(command).unwrap_or_else(|e| panic!("nsenter: {e}")));
        let up = Foreground { child, log };
        eventually(seconds(60), "the agent is up", || {
            want(up.output().contains("Ctrl-C stops it"), up.output())
        });
        up
    }

    /// The output so far.
    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits for the process to exit.
    #[track_caller]
    pub fn ended(&self) {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        eventually(seconds(20), "`warren up` exits", || {
            want(matches!(child.try_wait(), Ok(Some(_))), self.output())
        });
    }
}

impl Drop for Foreground {
    fn drop(&mut self) {
        let child = self.child.get_mut().unwrap_or_else(PoisonError::into_inner);
        let _ = child.kill();
        let _ = child.wait();
    }
}

/// Writes the configuration and certificates of a single-host region under `etc`.
#[track_caller]
pub fn configure(etc: &Path) {
    let warren = etc.join("warren");
    fs::create_dir_all(&warren).unwrap_or_else(|e| panic!("{}: {e}", warren.display()));
    let dir = warren.display().to_string();
    crate::site::warren(&["region", "init", "--region", "units", "--dir", &dir]).ok();
    let issue = ["region", "issue", "--dir", &dir, "--host", "host-a"];
    crate::site::warren(&issue).ok();
    fs::write(warren.join("agent.toml"), CONFIG).expect("the overlay is writable");
}
