//! A Docker daemon for one host. It runs in the host's namespace and stores its data in the host's directory.
//!
//! Several daemons can run on one machine. Each starts its own containerd, because [`crate::isolation`] hides the machine's.
//!
//! The programs come from `PATH`. `.ci/newest-docker` runs a test with a newer Docker than the machine's.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::cli::Outcome;
use crate::host::Host;
use crate::netns::Netns;
use crate::process;
use crate::rights::Right;
use crate::wait::{eventually, patience, seconds, want};

/// The default test image, which contains only BusyBox.
pub const IMAGE: &str = "busybox:lab";

/// What container runtimes and systemd need.
pub const CGROUPS: Right = Right {
    what: "create control groups (root, with a writable /sys/fs/cgroup; in a container, --privileged)",
    trial: &["sh", "-c", "[ -w /sys/fs/cgroup/cgroup.procs ] || [ -w /sys/fs/cgroup/pids/cgroup.procs ]"],
    programs: &[],
};

/// The major version of the dockerd in `PATH`, such as 20 or 28.
#[track_caller]
pub fn major_version() -> u32 {
    process::need(&["dockerd"]);
    let output = Command::new("dockerd").arg("--version").output().expect("dockerd can be run");
    let text = String::from_utf8_lossy(&output.stdout);
    let major = text.strip_prefix("Docker version ").and_then(|rest| rest.split('.').next()?.parse().ok());
    major.unwrap_or_else(|| panic!("no version in {text:?}"))
}

/// The options that make dockerd use the containerd image store, the default since Docker 29. `None` if the dockerd in
/// `PATH` has no such option.
pub fn containerd_store() -> Option<&'static [&'static str]> {
    (major_version() >= 28).then_some(&["--feature=containerd-snapshotter=true"])
}

/// The path of Compose. Docker's plugin, which also runs by itself, comes first: `docker-compose` may be version 1, which
/// fails with Docker 26.
#[track_caller]
pub fn compose_program() -> String {
    let mut directories = Vec::from_iter(std::env::var("WARREN_DOCKER_PLUGINS"));
    for parent in ["/usr/local/lib", "/usr/local/libexec", "/usr/lib", "/usr/libexec"] {
        directories.push(format!("{parent}/docker/cli-plugins"));
    }

    for directory in directories {
        let plugin = format!("{directory}/docker-compose");
        if Path::new(&plugin).is_file() {
            return plugin;
        }
    }
    process::need(&["docker-compose"]);
    "docker-compose".to_owned()
}

/// A Docker daemon. Dropping it stops the daemon and its containers.
pub struct Docker {
    netns: Netns,
    dir: PathBuf,
    driver: String,
    plugin: PathBuf,
    options: Vec<String>,
    live_restore: AtomicBool,
    daemon: Mutex<Option<Child>>,
}

impl Docker {
    /// Starts a daemon on a host and configures the host's agent to use it. The agent must not be running yet.
    #[track_caller]
    pub fn start(host: &Host) -> Docker {
        Docker::start_with(host, &[])
    }

    /// Like [`Docker::start`], with more options for dockerd.
    #[track_caller]
    pub fn start_with(host: &Host, options: &[&str]) -> Docker {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        CGROUPS.require();
        process::need(&["dockerd", "docker", "busybox", "iptables"]);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let driver = format!("warren-{}-{number}", std::process::id());
        let docker = Docker {
            netns: host.netns().clone(),
            dir: host.dir().join("docker"),
            plugin: Path::new("/run/docker/plugins").join(format!("{driver}.sock")),
            driver,
            options: options.iter().map(|option| (*option).to_owned()).collect(),
            live_restore: AtomicBool::new(false),
            daemon: Mutex::default(),
        };
        fs::create_dir_all(&docker.dir).unwrap_or_else(|e| panic!("{}: {e}", docker.dir.display()));
        host.set("docker.plugin", &docker.plugin.display().to_string());
        host.set("docker.socket", &docker.socket().display().to_string());
        docker.start_daemon();
        docker.import();
        docker
    }

    /// The name of this host's network driver. It is unique, because all agents share `/run/docker/plugins`.
    pub fn driver(&self) -> &str {
        &self.driver
    }

    /// The agent's Docker plugin socket.
    pub fn plugin(&self) -> &Path {
        &self.plugin
    }

    /// The daemon's API socket.
    pub fn socket(&self) -> PathBuf {
        self.dir.join("docker.sock")
    }

    /// The socket of the daemon's containerd, which tests also use directly.
    pub fn containerd(&self) -> PathBuf {
        self.dir.join("exec/containerd/containerd.sock")
    }

    /// Sets whether containers outlive the daemon. Takes effect at the next start.
    pub fn set_live_restore(&self, on: bool) {
        self.live_restore.store(on, Ordering::Relaxed);
    }

    /// Starts the daemon and waits until it responds.
    #[track_caller]
    pub fn start_daemon(&self) {
        let (dir, log) = (self.dir.display(), self.dir.join("dockerd.log"));
        let file = fs::File::options().create(true).append(true).open(&log).expect("a log file");
        let mut command = self.netns.command("dockerd");
        command
            .arg(format!("--host=unix://{dir}/docker.sock"))
            .arg(format!("--data-root={dir}/data"))
            .arg(format!("--exec-root={dir}/exec"))
            .arg(format!("--pidfile={dir}/dockerd.pid"))
            .args(&self.options)
            .args(self.live_restore.load(Ordering::Relaxed).then_some("--live-restore"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(file);
        let mut child = process::spawn(command).unwrap_or_else(|e| panic!("cannot start dockerd: {e}"));
        eventually(seconds(60), "dockerd answers", || {
            if let Ok(Some(status)) = child.try_wait() {
                let text = fs::read_to_string(&log).unwrap_or_default();
                let end: Vec<&str> = text.lines().rev().take(8).collect();
                panic!("dockerd cannot run on this machine; it exited with {status}:\n{}", end.join("\n"));
            }
            let answer = self.get("/version").map_err(|e| e.to_string())?;
            want(answer["Version"].is_string(), answer)
        });
        *self.daemon() = Some(child);
    }

    /// Kills the daemon with SIGKILL. Its containers keep running.
    pub fn kill_daemon(&self) {
        let mut child = self.daemon().take().expect("dockerd is running");
        process::signal(&child, Signal::KILL);
        child.wait().expect("a child can be waited for");
        // containerd exits with the daemon, but may remain a zombie. Remove its pid file, or the next daemon would
        // assume that it is still running.
        let file = self.dir.join("exec/containerd/containerd.pid");
        let pid = fs::read_to_string(&file).unwrap_or_default();
        eventually(seconds(20), "containerd exits with dockerd", || {
            let stat = fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
            want(stat.is_empty() || stat.contains(") Z "), stat)
        });
        let _ = fs::remove_file(file);
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop_daemon(&self) {
        if let Some(mut child) = self.daemon().take() {
            process::signal(&child, Signal::TERM);
            eventually(seconds(60), "dockerd stops", || want(matches!(child.try_wait(), Ok(Some(_))), ""));
        }
    }

    fn daemon(&self) -> MutexGuard<'_, Option<Child>> {
        self.daemon.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn import(&self) {
        let tar = image(&self.dir).display().to_string();
        self.run(&["import", "--change", "ENV PATH=/bin", &tar, IMAGE]).ok();
    }

    /// Runs `docker` against this daemon.
    pub fn run(&self, args: &[&str]) -> Outcome {
        self.client("docker", Path::new("."), args)
    }

    /// Runs Compose against this daemon, in the directory `dir`. Compose 1 puts `_` into the names of containers, where
    /// later versions put `-`.
    #[track_caller]
    pub fn compose(&self, dir: &Path, args: &[&str]) -> Outcome {
        self.client(&compose_program(), dir, args)
    }

    /// Runs another client against this daemon, in the directory `dir`.
    pub fn client(&self, program: &str, dir: &Path, args: &[&str]) -> Outcome {
        let mut command = process::command(program, process::Place::Here);
        command.env("DOCKER_HOST", format!("unix://{}", self.socket().display()));
        command.env("BUILDX_CONFIG", self.dir.join("buildx")).current_dir(dir);
        let output = command.args(args).output().unwrap_or_else(|e| panic!("cannot run {program}: {e}"));
        Outcome::of(format!("{program} {}", args.join(" ")), &output)
    }

    /// Reads a path of the daemon's API, which takes far less CPU than `docker`. Errors are JSON too.
    pub fn get(&self, path: &str) -> io::Result<Value> {
        let mut stream = UnixStream::connect(self.socket())?;
        stream.set_read_timeout(Some(patience(seconds(60))))?;
        // The response to HTTP/1.0 is not split into chunks.
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (_, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(serde_json::from_str(body)?)
    }

    /// Creates a Docker network called `name` for a private network.
    #[track_caller]
    pub fn network(&self, name: &str, network: &str, more: &[&str]) {
        let option = format!("network={network}");
        let args = ["network", "create", "-d", &self.driver, "--ipam-driver", &self.driver];
        let options = ["--opt", &option, "--ipam-opt", &option];
        self.run(&[&args[..], &options, more, &[name]].concat()).ok();
    }

    /// The output of `docker inspect` for a container.
    #[track_caller]
    pub fn inspect(&self, container: &str) -> Value {
        self.run(&["inspect", container]).json()[0].clone()
    }

    /// The network namespace of a running container's first process.
    #[track_caller]
    pub fn container(&self, name: &str) -> Netns {
        let pid = self.inspect(name)["State"]["Pid"].as_u64().filter(|pid| *pid > 0);
        let pid = pid.unwrap_or_else(|| panic!("container {name} is not running"));
        Netns::at(format!("/proc/{pid}/ns/net"))
    }

    /// The daemon's log so far.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.join("dockerd.log")).unwrap_or_default()
    }

    /// Kills the containerd and the shims that a killed daemon leaves behind. Identifies them by this daemon's
    /// directory in their command lines.
    fn kill_leftovers(&self) {
        let mark = self.dir.display().to_string();
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let line = String::from_utf8_lossy(&line).replace('\0', " ");
            let program = line.split([' ', '/']).next().map(|_| line.split(' ').next().unwrap_or_default());
            let ours = program.is_some_and(|p| p.ends_with("containerd") || p.ends_with("shim-runc-v2"));
            if ours
                && line.contains(&mark)
                && let Some(pid) = Pid::from_raw(pid)
            {
                // The process may have exited already.
                let _ = kill_process(pid, Signal::KILL);
            }
        }
    }
}

/// Builds a BusyBox-only image in `dir`, and returns the tar file for `docker import`.
#[track_caller]
pub fn image(dir: &Path) -> PathBuf {
    image_of(dir, &[], |_| Ok(()))
}

/// Like [`image`], but also copies the given local files and directories into the image, along with their shared
/// libraries. `more` can add further files.
#[track_caller]
pub fn image_of(dir: &Path, files: &[&str], more: impl FnOnce(&Path) -> io::Result<()>) -> PathBuf {
    process::need(&["busybox"]);
    let (root, tar) = (dir.join("image"), dir.join("image.tar"));
    let lay_out = || -> io::Result<()> {
        fs::create_dir_all(root.join("bin"))?;
        fs::create_dir_all(root.join("tmp"))?;
        files.iter().try_for_each(|file| copy(Path::new(file), &root))?;
        more(&root)?;
        let paths = ["/bin/busybox", "/usr/bin/busybox", "/usr/sbin/busybox"].map(Path::new);
        let busybox = paths.into_iter().find(|path| path.exists()).ok_or(io::ErrorKind::NotFound)?;
        fs::copy(busybox, root.join("bin/busybox"))?;
        copy_libraries(busybox, &root)?;
        link_applets(busybox, &root)
    };
    lay_out().unwrap_or_else(|e| panic!("cannot lay out an image in {}: {e}", root.display()));
    let packed = Command::new("tar").arg("-C").arg(&root).arg("-cf").arg(&tar).arg(".").status();
    assert!(packed.is_ok_and(|status| status.success()), "tar cannot pack {}", root.display());
    tar
}

/// Only the shell of Debian's static BusyBox finds its applets without links.
fn link_applets(busybox: &Path, root: &Path) -> io::Result<()> {
    let applets = Command::new(busybox).arg("--list").output()?.stdout;
    for applet in String::from_utf8_lossy(&applets).lines() {
        let link = root.join("bin").join(applet);
        if link.symlink_metadata().is_err() {
            symlink("busybox", link)?;
        }
    }
    Ok(())
}

/// Copies a file or directory to the same path under `root`. Follows symlinks and also copies the shared libraries that
/// each file needs.
fn copy(file: &Path, root: &Path) -> io::Result<()> {
    if file.is_dir() {
        return fs::read_dir(file)?.try_for_each(|entry| copy(&entry?.path(), root));
    }
    let to = root.join(file.strip_prefix("/").unwrap_or(file));
    // Skip files that were already copied, and dangling symlinks.
    if to.exists() || !file.exists() {
        return Ok(());
    }
    to.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::copy(file, &to)?;
    copy_libraries(file, root)
}

fn copy_libraries(file: &Path, root: &Path) -> io::Result<()> {
    let needed = Command::new("ldd").arg(file).stderr(Stdio::null()).output()?.stdout;
    let needed = String::from_utf8_lossy(&needed);
    let libraries = needed.split_whitespace().filter(|word| word.starts_with('/') && !word.ends_with(':'));
    libraries.map(Path::new).try_for_each(|library| copy(library, root))
}

impl Drop for Docker {
    fn drop(&mut self) {
        if let Some(mut child) = self.daemon().take() {
            let containers = self.run(&["ps", "-aq"]).stdout;
            let ids: Vec<&str> = containers.split_whitespace().collect();
            if !ids.is_empty() && !std::thread::panicking() {
                self.run(&[&["rm", "-f"], &ids[..]].concat());
            }
            process::signal(&child, Signal::TERM);
            let mut rounds = 0;
            crate::wait::paced(std::time::Duration::from_millis(50), || {
                rounds += 1;
                rounds < 200 && !matches!(child.try_wait(), Ok(Some(_)))
            });
            let _ = child.kill();
            let _ = child.wait();
        }
        self.kill_leftovers();
        let _ = fs::remove_file(&self.plugin);
        for mount in fs::read_to_string("/proc/self/mounts").unwrap_or_default().lines().rev() {
            let at = mount.split(' ').nth(1).unwrap_or_default();
            if at.starts_with(&self.dir.display().to_string()) {
                let _ = rustix::mount::unmount(at, rustix::mount::UnmountFlags::DETACH);
            }
        }
    }
}
