//! A host: a network namespace on the underlay, with its own agent and engine.

pub(crate) mod cable;

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::cli::{Attached, Outcome};
use crate::clients::http::{self, Response};
use crate::container::Container;
use crate::ids::{AP, PN};
use crate::netns::Netns;
use crate::process;
use crate::site::{REGION, Site, run_binary};
use crate::wait::{eventually, patience, seconds, want};

/// The agents' gossip port.
pub const GOSSIP_PORT: u16 = 7946;
/// The address that serves the status page, metrics and health checks, in the host's namespace.
pub const HTTP: &str = "127.0.0.1:9479";
/// Gossip interval of the lab's regions.
const INTERVAL: Duration = Duration::from_millis(200);

/// A host of the region.
pub struct Host {
    site: Arc<Site>,
    name: String,
    number: u8,
    address: IpAddr,
    has_default_route: bool,
    dir: PathBuf,
    netns: Netns,
    settings: Mutex<Vec<(String, String)>>,
    log_filter: Mutex<Option<String>>,
    binary: Mutex<PathBuf>,
    agent: Mutex<Option<Child>>,
    containers: Mutex<u8>,
}

impl Host {
    pub(crate) fn new(site: Arc<Site>, name: &str, number: u8, mtu: u32) -> Host {
        let dir = site.dir.join(name);
        fs::create_dir_all(dir.join("containers")).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
        let netns = Netns::make(&dir.join("netns"));
        let address = site.address(number);
        netns.run("ip link set lo up");
        cable::connect(&site.underlay, number, mtu, (&netns, address));
        netns.run("ip link add docker0 type bridge mcast_snooping 0");
        netns.run(&format!("ip address add {}/24 dev docker0", docker_address(number, 1)));
        netns.run("ip link set docker0 up");
        let host = Host {
            name: name.to_owned(),
            number,
            address,
            has_default_route: false,
            netns,
            settings: Mutex::default(),
            log_filter: Mutex::default(),
            binary: Mutex::new(process::warren()),
            agent: Mutex::default(),
            containers: Mutex::default(),
            dir,
            site,
        };
        host.issue(&host.site.dir.join("region"), &[]).ok();
        host
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its address on the underlay.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Its network namespace.
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// Its directory: `state`, `run`, `agent.toml`, `agent.log`, `containers`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Its agent's API socket.
    pub fn socket(&self) -> PathBuf {
        self.dir.join("run/warren.sock")
    }

    /// A namespace created by the agent: `net-<network>` or `bind-<member>`.
    pub fn inner(&self, name: &str) -> Netns {
        Netns::at(self.dir.join("run/netns").join(name))
    }

    /// Overrides a configuration key with `--set`. Takes effect at the next start.
    pub fn set(&self, key: &str, value: &str) -> &Host {
        lock(&self.settings).push((key.to_owned(), value.to_owned()));
        self
    }

    /// Removes all overrides made with [`Host::set`].
    pub fn unset(&self) {
        lock(&self.settings).clear();
    }

    /// Sets the agent's `--log` for its next start.
    pub fn set_log_filter(&self, filter: &str) {
        *lock(&self.log_filter) = Some(filter.to_owned());
    }

    /// Switches this host to another `warren` binary: immediately for commands, and at the next start for the agent.
    pub fn install(&self, binary: &Path) {
        binary.clone_into(&mut lock(&self.binary));
    }

    pub(crate) fn binary(&self) -> PathBuf {
        lock(&self.binary).clone()
    }

    /// Issues this host's certificate from the CA in `region`, with further arguments.
    pub fn issue(&self, region: &Path, more: &[&str]) -> Outcome {
        let dir = region.display().to_string();
        let mut args = vec!["region", "issue", "--dir", &dir, "--host", &self.name];
        args.extend(more);
        run_binary(&self.binary(), &args)
    }

    /// Gives this host the key of the region's CA, so that it can issue certificates.
    pub fn make_issuer(&self) {
        let (from, state) = (self.site.dir.join("region/ca.key"), self.dir.join("state"));
        let copied = fs::create_dir_all(&state).and_then(|()| fs::copy(from, state.join("ca.key")));
        copied.unwrap_or_else(|e| panic!("cannot copy the CA key to {}: {e}", self.name));
    }

    /// Starts the agent without waiting for it to become ready.
    pub fn start_agent(&self) {
        let mut agent = lock(&self.agent);
        assert!(agent.is_none(), "the agent on {} is already running", self.name);
        *agent = Some(self.spawn_agent(self.netns.command(&self.binary().display().to_string())));
    }

    /// Like [`Host::start_agent`], without a capability such as `sys_ptrace`.
    pub fn start_agent_without(&self, capability: &str) {
        process::need(&["setpriv"]);
        let mut command = self.netns.command("setpriv");
        command.args([format!("--bounding-set=-{capability}"), format!("--inh-caps=-{capability}")]);
        command.arg(self.binary());

        let mut agent = lock(&self.agent);
        assert!(agent.is_none(), "the agent on {} is already running", self.name);
        *agent = Some(self.spawn_agent(command));
    }

    /// Starts the agent and waits until it is ready. Resets the start count first, because repeated starts delay the
    /// join.
    pub fn restart_agent(&self) {
        let _ = fs::remove_file(self.dir().join("state/starts"));
        self.start_agent();
        self.wait_ready();
    }

    /// Runs an agent that is expected to exit within 20 s, and returns its outcome.
    pub fn try_agent(&self) -> Outcome {
        let started = fs::metadata(self.log_path()).map_or(0, |m| m.len()) as usize;
        self.start_agent();
        let mut child = lock(&self.agent).take().expect("the agent was started");
        let ended = wait_for_exit(&mut child);
        let Some(status) = ended else {
            let _ = child.kill();
            let _ = child.wait();
            panic!("the agent on {} should not have started:\n{}", self.name, &self.log()[started..]);
        };
        let stderr = self.log()[started..].to_owned();
        Outcome { command: "warren agent".into(), code: status, stdout: String::new(), stderr }
    }

    /// Runs a program to completion in the host's namespace.
    pub fn run(&self, program: &str, args: &[&str]) -> Outcome {
        let output = self.netns.command(program).args(args).output();
        let output = output.unwrap_or_else(|e| panic!("cannot run {program}: {e}"));
        Outcome::of(format!("{program} {}", args.join(" ")), &output)
    }

    /// Writes the `agent.toml` for the agent's next start, and returns its path. Omits `gossip.listen` if the host has
    /// a default route.
    pub fn write_config(&self) -> PathBuf {
        let path = self.dir.join("agent.toml");
        let hosts = lock(&self.site.hosts).len().min(2) as u8;
        let seeds = (1..=hosts)
            .filter(|n| *n != self.number)
            .map(|n| format!("\"{}\"", SocketAddr::new(self.site.address(n), GOSSIP_PORT)));
        let (dir, region) = (self.dir.display(), self.site.dir.join("region"));
        let listen = format!("listen = \"{}\"\n", SocketAddr::new(self.address(), GOSSIP_PORT));
        let text = format!(
            "region = \"{REGION}\"\nhost = \"{name}\"\nstate_dir = \"{dir}/state\"\nrun_dir = \"{dir}/run\"\n\
             [gossip]\n{listen}seeds = [{seeds}]\ninterval_ms = {interval}\n\
             [tls]\nca = \"{region}/ca.pem\"\ncert = \"{region}/{name}.pem\"\nkey = \"{region}/{name}.key\"\n\
             [http]\nlisten = \"{HTTP}\"\n[docker]\nplugin = \"{dir}/run/docker.sock\"\n\
             socket = \"{dir}/docker/docker.sock\"\n\
             [watch]\nsockets = []\n[cdi]\nfile = \"{dir}/cdi/warren.json\"\n",
            interval = patience(INTERVAL).as_millis(),
            name = self.name,
            listen = if self.has_default_route { "" } else { &listen },
            seeds = seeds.collect::<Vec<_>>().join(", "),
            region = region.display(),
        );
        fs::write(&path, text).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        path
    }

    fn spawn_agent(&self, mut command: std::process::Command) -> Child {
        let config = self.write_config();
        let log = File::options().create(true).append(true).open(self.log_path()).expect("a log file");
        command.arg("agent").arg("--config").arg(config);
        for (key, value) in lock(&self.settings).iter() {
            command.arg("--set").arg(format!("{key}={value}"));
        }
        if let Some(filter) = &*lock(&self.log_filter) {
            command.arg("--log").arg(filter);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        process::spawn(command).unwrap_or_else(|e| panic!("cannot start the agent on {}: {e}", self.name))
    }

    /// Kills the agent with SIGKILL. It cannot clean up, so its kernel objects remain.
    pub fn kill_agent(&self) {
        let mut child = lock(&self.agent).take().unwrap_or_else(|| panic!("no agent on {}", self.name));
        process::signal(&child, Signal::KILL);
        child.wait().expect("a child can be waited for");
    }

    /// The pid of the engine, if it is running.
    pub fn engine_pid(&self) -> Option<i32> {
        let connection = UnixStream::connect(self.dir.join("run/engine.sock")).ok()?;
        let credentials = rustix::net::sockopt::socket_peercred(&connection).ok()?;
        Some(credentials.pid.as_raw_nonzero().get())
    }

    /// Kills the engine, waits for it to exit, and returns its pid.
    #[track_caller]
    pub fn kill_engine(&self) -> i32 {
        let raw = self.engine_pid().unwrap_or_else(|| panic!("no engine on {}", self.name));
        let pid = Pid::from_raw(raw).expect("a process has a pid");
        kill_process(pid, Signal::KILL).unwrap_or_else(|e| panic!("kill the engine on {}: {e}", self.name));
        wait_for_engine_exit(raw, seconds(10));
        raw
    }

    /// Kills the agent and its engine, as a power cut would.
    #[track_caller]
    pub fn kill_all(&self) {
        self.kill_all_within(seconds(10));
    }

    /// Like [`Host::kill_all`], with the time that the engine may take to exit.
    #[track_caller]
    pub fn kill_all_within(&self, timeout: std::time::Duration) {
        let engine = self.engine_pid().and_then(Pid::from_raw);
        self.kill_agent();

        if let Some(engine) = engine {
            // This fails if the engine has no interfaces, and has exited with its agent.
            _ = kill_process(engine, Signal::KILL);
            wait_for_engine_exit(engine.as_raw_nonzero().get(), timeout);
        }
    }

    /// Destroys the namespaces that the agent has created, as a reboot would.
    pub fn drop_namespaces(&self) {
        for file in fs::read_dir(self.dir.join("run/netns")).into_iter().flatten().flatten() {
            Netns::at(file.path()).unmount();
            fs::remove_file(file.path()).expect("the file is ours");
        }
    }

    /// Sends SIGTERM and returns the exit code.
    pub fn stop_agent(&self) -> i32 {
        self.signal_agent(Signal::TERM);
        self.wait_end()
    }

    /// Waits for the agent to exit and returns its exit code.
    pub fn wait_end(&self) -> i32 {
        let mut child = lock(&self.agent).take().unwrap_or_else(|| panic!("no agent on {}", self.name));
        wait_for_exit(&mut child).unwrap_or_else(|| panic!("the agent on {} did not exit", self.name))
    }

    /// Sends the running agent a signal, such as SIGSTOP.
    pub fn signal_agent(&self, signal: Signal) {
        let agent = lock(&self.agent);
        process::signal(agent.as_ref().unwrap_or_else(|| panic!("no agent on {}", self.name)), signal);
    }

    /// Waits until the agent is ready.
    #[track_caller]
    pub fn wait_ready(&self) {
        eventually(seconds(30), &format!("the agent on {} is ready", self.name), || {
            if let Some(status) = self.agent_ended() {
                let log = self.log();
                // The log ends with the error. Put it first, because the demo shows only one line.
                let error = log.lines().last().unwrap_or("the log is empty");
                panic!("the agent on {} exited with {status}: {error}\n{log}", self.name);
            }
            let answer = self.get("/readyz").map_err(|e| e.to_string())?;
            want(answer.status == 200, &answer.body)
        });
    }

    /// Waits until the agent passes its health check. It may not have joined yet.
    #[track_caller]
    pub fn wait_serving(&self) {
        eventually(seconds(20), &format!("the agent on {} passes its health check", self.name), || {
            self.get("/healthz").map_err(|e| e.to_string()).and_then(|a| want(a.status == 200, &a.body))
        });
    }

    /// Waits until the agent sees exactly `n` live hosts, including its own, and no suspect host.
    #[track_caller]
    pub fn wait_hosts(&self, n: usize) {
        eventually(seconds(20), &format!("{} sees {n} live hosts", self.name), || {
            let hosts = self.api("GET", "/v1/hosts", "application/json", b"").map_err(|e| e.to_string())?;
            want(hosts.status == 200, &hosts)?;
            let rows: Vec<Value> = serde_json::from_str(&hosts.body).map_err(|e| e.to_string())?;
            let count = |liveness: &str| rows.iter().filter(|row| row["liveness"] == liveness).count();
            want(count("alive") == n && count("suspect") == 0, &rows)
        });
    }

    fn agent_ended(&self) -> Option<std::process::ExitStatus> {
        lock(&self.agent).as_mut().and_then(|child| child.try_wait().ok().flatten())
    }

    /// The pid of the running agent.
    pub fn agent_pid(&self) -> u32 {
        lock(&self.agent).as_ref().unwrap_or_else(|| panic!("no agent on {}", self.name)).id()
    }

    /// Runs `warren` against this host's agent.
    pub fn warren(&self, args: &[&str]) -> Outcome {
        let socket = self.socket().display().to_string();
        run_binary(&self.binary(), &[&["--socket", &socket], args].concat())
    }

    /// Runs a line as if it was typed on this host: `warren` and `docker` reach this host's agent and its Docker.
    pub fn shell(&self, line: &str) -> Outcome {
        let mut command = self.netns.command("sh");
        command.arg("-c").arg(format!("warren() {{ '{}' \"$@\"; }}; {line}", self.binary().display()));
        command.env("WARREN_SOCKET", self.socket());
        command.env("DOCKER_HOST", format!("unix://{}/docker/docker.sock", self.dir.display()));

        Outcome::of(line.to_owned(), &command.stdin(Stdio::null()).output().expect("sh runs"))
    }

    /// The processes of this host's stored forwards.
    pub fn forward_pids(&self) -> Vec<i32> {
        let found =
            self.run("pgrep", &["-f", &format!("^warren serve-forward .* {}", self.socket().display())]);
        found.stdout.lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Sends a GET request to the agent's TCP listener.
    pub fn get(&self, path: &str) -> io::Result<Response> {
        let address: SocketAddr = HTTP.parse().expect("an address");
        self.netns.try_enter(|| {
            let stream = TcpStream::connect_timeout(&address, patience(seconds(2)))?;
            stream.set_read_timeout(Some(patience(seconds(5))))?;
            http::ask(stream, "GET", path, "text/plain", b"")
        })?
    }

    /// Sends a request to the agent's API. `body` may be malformed.
    pub fn api(&self, method: &str, path: &str, kind: &str, body: &[u8]) -> io::Result<Response> {
        let stream = UnixStream::connect(self.socket())?;
        stream.set_read_timeout(Some(patience(seconds(30))))?;
        http::ask(stream, method, path, kind, body)
    }

    /// The sum of a metric's samples that match all `labels`, or 0 if none match.
    #[track_caller]
    pub fn metric(&self, name: &str, labels: &[&str]) -> f64 {
        let text = self.get("/metrics").unwrap_or_else(|e| panic!("metrics of {}: {e}", self.name)).body;
        let of_name = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
        let lines =
            text.lines().filter(of_name).filter(|line| labels.iter().all(|label| line.contains(label)));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    }

    /// Asserts that the agent has not changed the kernel since it started.
    #[track_caller]
    pub fn assert_nothing_written(&self) {
        let written = self.metric("warren_reconcile_ops_total", &["outcome=\"done\""]);
        assert_eq!(written, 0.0, "{}: the agent changed the kernel", self.name());
    }

    /// The agent's log so far, including earlier runs.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    fn log_path(&self) -> PathBuf {
        self.dir.join("agent.log")
    }

    /// Creates a container with an `eth0` on the host's bridge and a default route through that bridge. `lo` is down.
    pub fn container(&self, name: &str) -> Container {
        let container = self.bare_container(name);
        self.plug(&container);
        container
    }

    /// Creates the container `c-<host>` and attaches it to [`PN`], with app [`AP`] and process type `web`.
    #[track_caller]
    pub fn web(&self) -> (Container, Attached) {
        let container = self.container(&format!("c-{}", self.name()));
        let attached = container.join(PN, AP, "web");
        (container, attached)
    }

    /// Creates a container whose only link is `lo`, which is down.
    pub fn bare_container(&self, name: &str) -> Container {
        let netns = Netns::make(&self.dir.join("containers").join(name));
        lock(&self.site.containers).push((self.name.clone(), netns.clone()));
        Container::mounted(self.site.clone(), self.socket(), name, netns)
    }

    /// Like [`Host::container`], with IPv6 disabled as in Docker.
    pub fn container_without_ipv6(&self, name: &str) -> Container {
        let container = self.bare_container(name);
        container.netns().sysctl("net/ipv6/conf/all/disable_ipv6", "1");
        container.netns().sysctl("net/ipv6/conf/default/disable_ipv6", "1");
        self.plug(&container);
        container
    }

    /// Like [`Host::container`], but a process keeps the namespace alive instead of a mount.
    pub fn container_of_process(&self, name: &str) -> Container {
        let container = Container::of_process(self.site.clone(), self.socket(), name);
        self.plug(&container);
        container
    }

    /// Gives a container an `eth0` whose other end, `to-<container>`, is a port of the host's bridge.
    fn plug(&self, container: &Container) {
        let last = {
            let mut containers = lock(&self.containers);
            *containers += 1;
            *containers + 1
        };
        let (netns, port) = (container.netns(), container.port());
        self.netns
            .run(&format!("ip link add {port} type veth peer name eth0 netns {}", netns.path().display()));
        self.netns.run(&format!("ip link set {port} master docker0 up"));
        netns.run("ip link set eth0 up");
        netns.run(&format!("ip address add {}/24 dev eth0", docker_address(self.number, last)));
        netns.run(&format!("ip route add default via {}", docker_address(self.number, 1)));
        container.set_docker_address(docker_address(self.number, last));
    }

    /// The members of all hosts, from `warren ps --all`.
    #[track_caller]
    pub fn members(&self) -> Vec<Value> {
        self.warren(&["ps", "--all", "-o", "json"]).rows()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some(mut child) = lock(&self.agent).take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if let Some(pid) = self.engine_pid().and_then(Pid::from_raw) {
            // The engine may have exited already.
            let _ = kill_process(pid, Signal::KILL);
        }
        let members = fs::read_dir(self.dir.join("state/members")).into_iter().flatten().flatten();
        for member in members {
            let _ = fs::remove_file(wg_socket(&member.file_name().to_string_lossy()));
        }
    }
}

/// The path of the control socket that `wg show` uses for a member's interface.
pub fn wg_socket(member: &str) -> PathBuf {
    Path::new("/run/wireguard").join(format!("wr{}.sock", &member[..12.min(member.len())]))
}

/// An address on the bridge of the host with this number.
fn docker_address(host: u8, last: u8) -> Ipv4Addr {
    Ipv4Addr::new(172, 18, host, last)
}

/// Waits up to 20 s for a child to exit and returns its exit code.
fn wait_for_exit(child: &mut Child) -> Option<i32> {
    use std::os::unix::process::ExitStatusExt as _;
    let mut ended = None;
    let deadline = crate::wait::clock() + patience(seconds(20));
    crate::wait::paced(std::time::Duration::from_millis(20), || {
        ended = child.try_wait().ok().flatten();
        ended.is_none() && crate::wait::clock() < deadline
    });
    ended.map(|status| status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[track_caller]
fn wait_for_engine_exit(engine_pid: i32, timeout: std::time::Duration) {
    eventually(timeout, "the engine has exited", || {
        // The engine may still be a zombie if its parent has not reaped it yet.
        let stat = fs::read_to_string(format!("/proc/{engine_pid}/stat")).unwrap_or_default();
        // Its other threads keep its sockets open for a moment longer.
        let threads = fs::read_dir(format!("/proc/{engine_pid}/task")).map_or(0, Iterator::count);
        want(stat.is_empty() || (stat.contains(") Z ") && threads <= 1), stat)
    });
}
