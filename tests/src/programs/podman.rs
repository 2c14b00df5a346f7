//! Podman for one host, with all its data in the host's directory.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use crate::cli::Outcome;
use crate::host::Host;
use crate::netns::Netns;
use crate::process;
use crate::programs::docker::{IMAGE, image};
use crate::wait::{eventually, seconds, want};

/// Podman on a host. Dropping it removes its containers.
pub struct Podman {
    netns: Netns,
    dir: PathBuf,
    agent: PathBuf,
    devices: PathBuf,
}

/// Podman's API service. Stops on drop.
pub struct Service(Child);

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Podman {
    /// Sets up Podman with warren's OCI hook and the test image.
    #[track_caller]
    pub fn new(host: &Host) -> Podman {
        crate::programs::docker::CGROUPS.require();
        process::need(&["podman", "runc", "conmon"]);
        let (dir, devices) = (host.dir().join("podman"), host.dir().join("cdi"));
        let podman = Podman { netns: host.netns().clone(), dir, agent: host.socket(), devices };
        podman.lay_out(host).unwrap_or_else(|e| panic!("{}: {e}", podman.dir.display()));
        let tar = image(&podman.dir).display().to_string();
        podman.run(&["import", "-q", "--change", "ENV PATH=/bin", &tar, IMAGE]).ok();
        podman
    }

    fn lay_out(&self, host: &Host) -> std::io::Result<()> {
        crate::isolation::hide_podman_cache()?;
        fs::create_dir_all(self.dir.join("hooks.d"))?;
        // Podman's defaults need privileges that some machines deny.
        let limits = "[containers]\ndefault_ulimits=[\"nofile=1024:4096\",\"nproc=4096:4096\"]\n";
        let plugins = self.dir.join("netavark");
        let network = format!("[network]\nnetavark_plugin_dirs=[\"{}\"]\n", plugins.display());
        // By default, all Podmans of a machine share their locks.
        let locks = "[engine]\nlock_type=\"file\"\n";
        // Podman 4 does not pass `--hooks-dir` on to the process that applies a restart policy.
        let hooks = format!("hooks_dir=[\"{}\"]\n", self.dir.join("hooks.d").display());
        fs::write(self.dir.join("containers.conf"), format!("{limits}{network}{locks}{hooks}"))?;
        fs::create_dir_all(&plugins)?;
        symlink(process::warren(), plugins.join("warren"))?;
        let mut hook: Value = serde_json::from_str(include_str!("../../../node/dist/hooks.d/warren.json"))?;
        let socket = host.socket().display().to_string();
        hook["hook"] = json!({ "path": process::warren(), "args": ["warren", "--socket", socket, "hook"] });
        fs::write(self.dir.join("hooks.d/warren.json"), hook.to_string())
    }

    /// Checks that Podman supports network plugins, which need netavark 1.6.
    ///
    /// # Errors
    /// Plugins are not supported. The message names the installed version.
    pub fn has_plugins(&self) -> Result<(), String> {
        let backend = &self.run(&["info", "--format", "json"]).json()["host"]["networkBackendInfo"];
        let version = backend["version"].as_str().unwrap_or_default();
        let version = version.trim_start_matches("netavark ").to_owned();
        let mut parts = version.split('.').map_while(|part| part.parse::<u32>().ok());
        let found = (parts.next().unwrap_or(0), parts.next().unwrap_or(0));
        if found >= (1, 6) {
            return Ok(());
        }
        let podman = self.run(&["--version"]).stdout;
        Err(format!("{} does not support network plugins: they need netavark 1.6 (Debian 13)", podman.trim()))
    }

    /// Podman's data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The API socket. It exists only after [`Podman::serve`].
    pub fn socket(&self) -> PathBuf {
        self.dir.join("podman.sock")
    }

    /// Starts the API service.
    #[track_caller]
    pub fn serve(&self) -> Service {
        let log = fs::File::create(self.dir.join("service.log")).expect("a log file");
        let mut command = self.command();
        command.args(["system", "service", "--time=0"]).arg(format!("unix://{}", self.socket().display()));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let service = Service(process::spawn(command).unwrap_or_else(|e| panic!("cannot start podman: {e}")));
        eventually(seconds(30), "podman serves its API", || {
            let log = || fs::read_to_string(self.dir.join("service.log"));
            want(UnixStream::connect(self.socket()).is_ok(), log())
        });
        service
    }

    fn command(&self) -> Command {
        self.with_arguments(self.netns.command("podman"))
    }

    fn with_arguments(&self, mut command: Command) -> Command {
        let at = |name: &str| self.dir.join(name).display().to_string();
        command.env("CONTAINERS_CONF", at("containers.conf")).env("WARREN_SOCKET", &self.agent);
        for (option, place) in [
            ("--root", "root"),
            ("--runroot", "run"),
            ("--tmpdir", "tmp"),
            ("--hooks-dir", "hooks.d"),
            ("--network-config-dir", "networks"),
        ] {
            command.args([option, &at(place)]);
        }
        command.args(["--cgroup-manager=cgroupfs", "--runtime=runc", "--events-backend=file"]);
        command
    }

    /// Runs `podman`.
    pub fn run(&self, args: &[&str]) -> Outcome {
        let output = self.command().args(args).output().unwrap_or_else(|e| panic!("cannot run podman: {e}"));
        Outcome::of(format!("podman {}", args.join(" ")), &output)
    }

    /// Runs `podman` with this host's CDI devices mounted at `/run/cdi`. All hosts on the machine would otherwise share
    /// that directory.
    pub fn run_with_devices(&self, args: &[&str]) -> Outcome {
        let own = "mkdir -p /run/cdi $0; mount --bind $0 /run/cdi && exec podman \"$@\"";
        let mut command = self.netns.command("unshare");
        command.args(["--mount", "sh", "-c", own]).arg(&self.devices);
        let output = self.with_arguments(command).args(args).output();
        let output = output.unwrap_or_else(|e| panic!("cannot run podman: {e}"));
        Outcome::of(format!("podman {}", args.join(" ")), &output)
    }

    /// Runs `warren` with a `podman` in its PATH that uses this host's containers.
    #[track_caller]
    pub fn warren(&self, args: &[&str]) -> Outcome {
        let (bin, path) = (self.dir.join("bin"), std::env::var("PATH").expect("PATH is set"));
        let options = self.with_arguments(Command::new("podman"));
        let options: Vec<_> = options.get_args().map(|option| option.to_string_lossy()).collect();
        let script = format!("#!/bin/sh\nPATH='{path}'\nexec podman {} \"$@\"\n", options.join(" "));
        let written = fs::create_dir_all(&bin).and_then(|()| fs::write(bin.join("podman"), script));
        let mode = fs::Permissions::from_mode(0o755);
        written.and_then(|()| fs::set_permissions(bin.join("podman"), mode)).expect("a writable directory");
        let mut warren = process::command(&process::warren().display().to_string(), process::Place::Here);
        warren.env("PATH", format!("{}:{path}", bin.display())).env("WARREN_SOCKET", &self.agent);
        Outcome::of(format!("warren {}", args.join(" ")), &warren.args(args).output().expect("warren runs"))
    }

    /// Runs `podman` with the words of `line`.
    pub fn line(&self, line: &str) -> Outcome {
        self.run(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// The network namespace of a running container's first process.
    #[track_caller]
    pub fn netns(&self, container: &str) -> Netns {
        let found = self.run(&["container", "inspect", "--format", "json", container]).json();
        Netns::at(format!("/proc/{}/ns/net", found[0]["State"]["Pid"]))
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        self.run(&["rm", "-af", "-t", "0"]);
    }
}
