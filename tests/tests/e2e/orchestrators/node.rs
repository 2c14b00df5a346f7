//! A machine that has the orchestrators' programs, and the cases that a test runs on it.

use std::net::Ipv4Addr;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::{env, fs};

use tests::checks::findings::repair_in_shell;
use tests::checks::guide::{self, Step};
use tests::cli::Outcome;
use tests::machines::machine::{Init, Machine};
use tests::netns::Netns;
use tests::programs::docker::image_of;
use tests::workloads::load::Load;
use tests::{Lab, eventually, process, seconds, want};

/// The server answers 503 for its first two seconds, and for good with `BROKEN`, so only a check tells when it is ready.
const START: &str = "[ -n \"$BROKEN\" ] || { sleep 2; echo >/tmp/ready; } &\nexec /usr/sbin/nginx -e stderr \
    -c /nginx.conf -p /tmp";
const NGINX: &str = "daemon off; user root; pid nginx.pid; events {} http { access_log off; client_body_temp_path .; \
    proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .; server { listen 80; \
    if (!-f /tmp/ready) { return 503; } return 200 '<h1>Welcome to nginx!</h1>\\n$hostname\\n'; } }";
/// Stand-ins for the guides' images. Nomad always pulls the tag `latest`.
const IMAGES: &str = r#"import() { docker import -c 'ENV PATH=/bin:/usr/bin' "$@"; }
    import -c 'CMD ["sh", "/start"]' /image.tar nginx:alpine
    import -c 'CMD trap exit TERM; sleep 9999 & wait' /image.tar pause:1"#;

pub struct Node(pub Machine);

impl std::ops::Deref for Node {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.0
    }
}

/// Runs `work` for all items at once.
pub fn each<T: Send, R: Send, const N: usize>(items: [T; N], work: impl Fn(T) -> R + Sync) -> [R; N] {
    std::thread::scope(|scope| {
        items.map(|item| scope.spawn(|| work(item))).map(|thread| thread.join().unwrap())
    })
}

/// Boots `host-a` at 192.0.2.1, `host-b` at 192.0.2.2 and so on. The first creates a region with the network `shop`.
pub fn boot<const N: usize>(lab: &Lab) -> [Node; N] {
    process::need(&["dockerd", "docker", "nginx", "iptables", "openssl", "dig"]);
    let programs = PathBuf::from(env::var_os("WARREN_ORCHESTRATORS").expect("run `make e2e-orchestrators`"));
    let image = image_of(
        lab.dir(),
        &["/usr/sbin/nginx", "/usr/bin/curl", "/usr/bin/dig", "/usr/bin/getent", "/etc/passwd", "/etc/group"],
        |root| {
            ["wget", "rm", "touch"]
                .iter()
                .try_for_each(|applet| symlink("busybox", root.join("bin").join(applet)))?;
            fs::write(root.join("start"), START).and_then(|()| fs::write(root.join("nginx.conf"), NGINX))
        },
    );
    // Kubernetes gets the first containerd in PATH.
    let mut runtimes = env::split_paths(&env::var_os("PATH").unwrap()).collect::<Vec<_>>();
    runtimes.retain(|dir| dir.join("containerd").exists());
    let nodes = each(std::array::from_fn(|at| at as u8), |at| {
        let name = format!("host-{}", char::from(b'a' + at));
        let binds = [
            (&*binary_of(&name), "/usr/local/bin/warren"),
            (&programs, "/lab"),
            (&image, "/image.tar"),
            (&runtimes[0], "/runtime"),
        ];
        let node = Node(Machine::start(Init::Node, &name, |_| (), &binds));
        node.sh("rm -rf /etc/cni/net.d /opt/cni /usr/lib/cni /etc/resolv.conf; ln -s /lab/nomad \
            /lab/kubectl /usr/local/bin/");
        node.put("/etc/resolv.conf", "nameserver 192.0.2.1\n");
        node.plug(lab, at + 1);
        node
    });
    nodes[0].spawn(
        "names",
        "dnsmasq -k -C /dev/null -R -h --bind-dynamic --address=/#/ --host-record=outside.example,192.0.2.1",
    );
    nodes[0].sh("warren up --region lab && warren network create shop --balance on");
    nodes
}

/// The hosts in `OLD_HOSTS` run the release in `WARREN_PREVIOUS_BIN`.
fn binary_of(host: &str) -> PathBuf {
    if env::var("OLD_HOSTS").is_ok_and(|hosts| hosts.contains(host)) {
        return env::var_os("WARREN_PREVIOUS_BIN").expect("run `make e2e-orchestrators`").into();
    }
    process::warren()
}

impl Node {
    pub fn plug(&self, lab: &Lab, number: u8) {
        _ = lab.underlay().try_run(&format!("ip link del p{number}"));
        self.connect(lab, number);
        self.run("for cgroup in /sys/fs/cgroup /sys/fs/cgroup/*; do mount -o remount,bind,rw $cgroup; done");
    }

    fn try_sh(&self, script: &str) -> Outcome {
        self.run(&format!("cd /root; HOME=/root timeout 150 sh -ec '{}'", script.replace('\'', r"'\''")))
    }

    /// Runs a script that must succeed, and returns its output.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        self.try_sh(script).ok().stdout.trim().to_owned()
    }

    /// Waits until a script succeeds and prints these words.
    #[track_caller]
    pub fn until(&self, script: &str, words: &str) -> String {
        eventually(seconds(90), &format!("`{script}` prints {words:?}"), || {
            let outcome = self.try_sh(script);
            want(outcome.code == 0 && outcome.stdout.contains(words), &outcome)
                .map(|()| outcome.stdout.trim().to_owned())
        })
    }

    #[track_caller]
    pub fn reports(&self, code: &str, words: &str) {
        self.until(&format!("warren status | grep -F '[{code}]'"), words);
    }

    /// Runs the command of a finding, and waits until the finding has gone.
    #[track_caller]
    pub fn repair(&self, code: &str) {
        repair_in_shell(code, seconds(90), |line| self.try_sh(line));
    }

    #[track_caller]
    pub fn is_well(&self) {
        eventually(seconds(30), "nothing is wrong", || {
            let findings = self.status()["findings"].as_array().unwrap().clone();
            want(findings.iter().all(|finding| finding["code"] == "issuer-single"), findings)
        });
    }

    /// Waits until `warren status` no longer has a finding.
    #[track_caller]
    pub fn stops_reporting(&self, code: &str) {
        self.until(&format!("warren status >status; ! grep -F '[{code}]' status"), "");
    }

    /// How many of 30 requests from the container `db` to an app fail.
    pub fn failures_of_30(&self, app: &str) -> usize {
        let requests =
            format!("for n in {}; do curl -fsm 2 -o /dev/null {app} || echo failed; done", "n ".repeat(30));
        self.sh(&format!("docker exec db sh -c '{requests}'")).lines().count()
    }

    pub fn put(&self, path: &str, text: &str) {
        let file = self.file(path);
        fs::create_dir_all(file.parent().unwrap()).and_then(|()| fs::write(file, text)).unwrap();
    }

    /// Starts a service. Its children outlive it.
    #[track_caller]
    pub fn spawn(&self, name: &str, command: &str) {
        self.sh(&format!(
            "systemctl start lab-{name} || systemd-run --collect -u lab-{name} -p \
            KillMode=process -p Delegate=yes {command}"
        ));
    }

    pub fn start_docker(&self) {
        self.spawn("docker", "/usr/sbin/dockerd --exec-opt native.cgroupdriver=cgroupfs");
        self.until("journalctl -u lab-docker -n 3", "API listen");
        self.sh(&format!("docker inspect pause:1 || {{ {IMAGES}; }}"));
    }

    /// conda-forge builds them without a version. The wrappers print what the official build of 1.3.0 does.
    pub fn install_cni_plugins(&self, dir: &str) {
        for plugin in ["bridge", "ptp", "host-local", "loopback", "portmap", "firewall"] {
            let path = Path::new(dir).join(plugin).display().to_string();
            self.put(
                &path,
                &format!(
                    "#!/bin/sh\n[ -z \"$CNI_COMMAND\" ] || exec /lab/cni/{plugin}\necho \
                CNI {plugin} plugin v1.3.0\n"
                ),
            );
            fs::set_permissions(self.file(&path), fs::Permissions::from_mode(0o755)).unwrap();
        }
    }

    pub fn token(&self) -> String {
        self.sh("warren invite -o name")
    }

    /// Keeps systemd from starting the agent on demand.
    pub fn stop_agent(&self) {
        self.sh("systemctl stop warren.socket warren");
    }

    /// Attaches the namespace `client`, and sends requests from there to the stable address of `api`.
    pub fn load(&self) -> Load {
        self.sh("[ -e /run/netns/client ] || ip netns add client; warren attach --network shop --netns /run/netns/client");
        let address = self.until(
            "ip netns exec client dig +short @127.240.0.53 api.shop.internal | grep -x '[0-9.]*'",
            ".",
        );
        self.until(&format!("ip netns exec client curl -sm 2 {address}"), "Welcome");
        Load::start(
            &Netns::at(self.file("/run/netns/client")),
            (address.parse::<Ipv4Addr>().unwrap(), 80).into(),
            100,
            false,
        )
    }

    /// Waits until the region has this many members of an app that get connections.
    #[track_caller]
    pub fn serves(&self, app: &str, count: usize) {
        eventually(seconds(120), &format!("{count} members serve {app}"), || {
            let mut rows = self.run("warren ps -a -o json").rows();
            rows.retain(|row| row["app_name"] == app && row["state"] == "ready");
            want(
                rows.iter()
                    .filter(|row| ["unhealthy", "leaving", "starting"].iter().all(|flag| row[flag] != true))
                    .count()
                    == count,
                &rows,
            )
        });
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "{}",
                self.run("warren status; journalctl --no-pager -n 30 -u 'lab-*' | cut -c 1-400").stdout
            );
        }
    }
}

/// Runs a guide's commands, and checks the output that it shows. Only commands with output are repeated, as a reader would.
pub fn follow_guide(page: &str, file: &str, nodes: &[Node]) {
    nodes[0].put(&format!("/root/{file}"), guide::file(page, file));
    for Step { host, command, output } in guide::steps(page) {
        let node = &nodes[usize::from(host.as_bytes()[5] - b'a')];
        let command =
            if command.contains("TOKEN") { command.replace("TOKEN", &nodes[0].token()) } else { command };
        if output.is_empty() {
            node.sh(&command);
        }
        output.iter().for_each(|line| _ = node.until(&command, line));
    }
}

/// Checks that a change loses no request, and prints that beside the control's result.
pub fn loses_nothing(what: &str, (load, control): (Load, Option<Load>), change: impl FnOnce()) {
    change();
    let (report, control) = (load.stop(), control.map(Load::stop));
    let control = control
        .map(|of| format!("; through a Service, {} of {}", of.failed.len(), of.sent))
        .unwrap_or_default();
    eprintln!("{what}: {} of {} requests failed{control}", report.failed.len(), report.sent);
    assert!(report.failed.is_empty() && report.sent > 100, "{what}: {:?}", report.failed);
}
