//! Servers as people rent them: Debian 13, booted by systemd to `multi-user.target`, with sshd, sudo and Docker's own units.
//!
//! Each is a systemd-nspawn container on a lab's switch, and gets its address from systemd-networkd. None has warren until
//! a test installs it. Root, `admin` (sudo without a password) and `dev` (only in the group `docker`) have a key that all
//! servers accept. The servers share this machine's kernel, so a power cut loses no cached write.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use crate::cli::Outcome;
use crate::lab::Lab;
use crate::machines::nspawn::{self, Nspawn};
use crate::netns::Netns;
use crate::process::{self, Place};
use crate::underlay::internet::HomeSite;
use crate::wait::{clock, eventually, patience, seconds, want};

/// Where [`Server::install`] puts the binary.
pub const INSTALLED: &str = "/usr/local/bin/warren";
/// Creates the image `web`: busybox, which serves "Welcome" on port 80 and ends at SIGTERM.
const IMPORT_IMAGE: &str =
    r#"docker import --change 'CMD ["sh","-c","trap exit TERM; httpd -f -h /www & wait"]' /image.tar web"#;
/// Without a cable, Docker's unit waits 120 s for the network, with or without warren.
const SHORT_WAIT_ONLINE: &str =
    "[Service]\nExecStart=\nExecStart=/usr/lib/systemd/systemd-networkd-wait-online --timeout=5\n";

/// A host firewall with its distribution's defaults, which admit only SSH.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firewall {
    /// As on Ubuntu.
    Ufw,
    /// As on Fedora and RHEL.
    Firewalld,
}

impl Firewall {
    /// Its systemd unit.
    pub fn unit(self) -> &'static str {
        match self {
            Firewall::Ufw => "ufw",
            Firewall::Firewalld => "firewalld",
        }
    }
}

/// A server. Number 1 is host-a at 192.0.2.1, and so on. Loses its power and its disk on drop.
pub struct Server {
    number: u8,
    dir: PathBuf,
    /// The root file system that its disk started from.
    root: PathBuf,
    switch: Netns,
    is_plugged: bool,
    power: Option<Power>,
}

/// What exists only while a server runs.
struct Power {
    nspawn: Nspawn,
    netns: Netns,
}

impl Server {
    /// Boots a new server, whose Docker has the image `web`.
    #[track_caller]
    pub fn rent(lab: &Lab, number: u8, firewall: Option<Firewall>) -> Server {
        Server::rent_with(lab, number, firewall, shared_root(), |_| ())
    }

    /// Like [`Server::rent`], from another root file system, which `prepare` may change before the first boot.
    #[track_caller]
    pub(super) fn rent_with(
        lab: &Lab,
        number: u8,
        firewall: Option<Firewall>,
        root: &str,
        prepare: impl FnOnce(&Server),
    ) -> Server {
        let mut server = Server::unpack(lab, number, root);
        prepare(&server);
        if let Some(firewall) = firewall {
            let mut enable = Command::new("chroot");
            enable.arg(server.file("/")).args(["systemctl", "--root=/", "enable", firewall.unit()]);
            Outcome::of("systemctl enable".to_owned(), &enable.output().expect("chroot runs")).ok();
        }

        server.boot();
        if firewall == Some(Firewall::Ufw) {
            server.run("ufw allow OpenSSH && ufw --force enable").ok();
        }
        server.run(IMPORT_IMAGE).ok();
        server
    }

    /// A machine that has not booted yet.
    #[track_caller]
    pub(super) fn unpack(lab: &Lab, number: u8, root: &str) -> Server {
        crate::programs::docker::CGROUPS.require();
        process::need(&["systemd-nspawn", "nsenter"]);
        let dir = PathBuf::from(format!("{}-server-{number}", lab.dir().display()));
        nspawn::mount_root(&[Path::new(root)], &dir);

        let server = Server {
            number,
            dir,
            root: root.into(),
            switch: lab.underlay().clone(),
            is_plugged: true,
            power: None,
        };
        server.configure();
        server
    }

    fn configure(&self) {
        let name = self.name();
        self.write("/etc/hostname", &format!("{name}\n"));
        self.write("/etc/hosts", &format!("127.0.0.1 localhost\n127.0.1.1 {name}\n"));
        self.write("/etc/machine-id", &format!("{:032x}\n", self.number));
        self.write("/etc/resolv.conf", "nameserver 192.0.2.254\n");
        self.write("/etc/systemd/system/systemd-networkd-wait-online.service.d/lab.conf", SHORT_WAIT_ONLINE);
        self.set_address(self.address());
    }

    /// Sets the address that the server gets from its next boot on.
    pub fn set_address(&self, address: Ipv4Addr) {
        self.write_network(address, Ipv4Addr::new(192, 0, 2, 254));
    }

    /// Moves the server behind a site's NAT, and boots it there.
    #[track_caller]
    pub fn move_to(&mut self, site: &HomeSite) {
        self.shut_down();
        self.connect_to(site);
        self.boot();
    }

    pub(super) fn connect_to(&mut self, site: &HomeSite) {
        self.switch = site.lan.netns().clone();
        self.write_network(Ipv4Addr::new(192, 168, 1, 100 + self.number), Ipv4Addr::new(192, 168, 1, 1));
    }

    fn write_network(&self, address: Ipv4Addr, gateway: Ipv4Addr) {
        let network = format!(
            "[Match]\nName=lan0\n[Network]\nAddress={address}/24\nGateway={gateway}\nLinkLocalAddressing=no\n\
             IPv6AcceptRA=no\nKeepConfiguration=no\n"
        );
        self.write("/etc/systemd/network/10-lan.network", &network);
    }

    /// Its host name.
    pub fn name(&self) -> String {
        format!("host-{}", char::from(b'a' + self.number - 1))
    }

    /// The address that it was rented with.
    pub fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, self.number)
    }

    /// A path on the server's disk, as this process reaches it, also while the server is off.
    pub fn file(&self, path: &str) -> PathBuf {
        self.dir.join("root").join(path.trim_start_matches('/'))
    }

    /// Writes a file on the server's disk, and creates its directory.
    #[track_caller]
    pub fn write(&self, path: &str, text: &str) {
        let file = self.file(path);
        fs::create_dir_all(file.with_file_name("")).expect("the disk is writable");
        fs::write(&file, text).unwrap_or_else(|error| panic!("{path}: {error}"));
    }

    /// Makes the engine take this long to start, as on a slow machine. With 0, it starts at once again.
    #[track_caller]
    pub fn delay_engine(&self, delay_s: u32) {
        let directory = "/etc/systemd/system/warren-engine.service.d";
        if delay_s == 0 {
            _ = fs::remove_dir_all(self.file(directory));
        } else {
            self.write(
                &format!("{directory}/slow.conf"),
                &format!("[Service]\nExecStartPre=sleep {delay_s}\n"),
            );
        }
        self.run("systemctl daemon-reload").ok();
    }

    /// Copies a binary to [`INSTALLED`], also over one that is running.
    #[track_caller]
    pub fn install(&self, binary: &Path) {
        let new = self.file(&format!("{INSTALLED}.new"));
        fs::copy(binary, &new).unwrap_or_else(|error| panic!("{}: {error}", binary.display()));
        fs::rename(new, self.file(INSTALLED)).expect("the disk is writable");
    }

    /// Plugs the cable in or pulls it. The cable stays so across boots.
    pub fn set_plugged(&mut self, is_plugged: bool) {
        self.is_plugged = is_plugged;
        if self.power.is_some() {
            let state = if is_plugged { "up" } else { "down" };
            self.switch.run(&format!("ip link set p{} {state}", self.number));
        }
    }

    /// Boots the server. Returns the time until systemd has reached `multi-user.target`, which includes Docker.
    #[track_caller]
    pub fn boot(&mut self) -> Duration {
        let started = clock();
        self.power_on();
        eventually(seconds(120), "the server has booted", || {
            let state = if self.has_openrc() {
                self.run("ls /run/booted && docker version")
            } else {
                self.run("systemctl is-active multi-user.target || { systemctl list-jobs; false; }")
            };
            want(state.code == 0, state)
        });
        started.elapsed()
    }

    /// Starts a boot, and returns as soon as commands can run.
    #[track_caller]
    pub fn power_on(&mut self) {
        assert!(self.power.is_none(), "{} is running", self.name());
        let number = self.number;
        let netns = Netns::make(&self.dir.join("netns"));
        let card = format!("lan0 address 02:00:00:00:00:{number:02x} netns {}", netns.path().display());
        self.switch.run(&format!("ip link add p{number} master br0 type veth peer name {card}"));

        let nspawn = Nspawn::start(&self.dir, false, |command| self.add_options(command, &netns));
        self.power = Some(Power { nspawn, netns });
        self.set_plugged(self.is_plugged);

        eventually(seconds(60), "init runs", || {
            let program = fs::read_to_string(format!("/proc/{}/comm", self.init_pid())).unwrap_or_default();
            want(
                ["systemd\n", "busybox\n"].contains(&program.as_str()),
                fs::read_to_string(self.dir.join("nspawn.log")),
            )
        });
    }

    /// OpenRC runs under busybox's init, as on Alpine.
    fn has_openrc(&self) -> bool {
        self.file("/etc/inittab").exists()
    }

    fn add_options(&self, command: &mut Command, netns: &Netns) {
        command
            .env("SYSTEMD_NSPAWN_UNIFIED_HIERARCHY", "1")
            // /sys, and all of /proc/sys but the server's own net/, stay read-only.
            .env("SYSTEMD_NSPAWN_API_VFS_WRITABLE", "network")
            .args([
                "--boot",
                "--resolv-conf=off",
                "--timezone=off",
                "--capability=CAP_NET_ADMIN,CAP_BPF,CAP_IPC_LOCK",
            ])
            .arg(format!("--machine=server-{}-{}", std::process::id(), self.number))
            .arg(format!("--network-namespace-path={}", netns.path().display()))
            .arg(format!("--bind={}/docker:/var/lib/docker", self.dir.display()));
    }

    /// Runs `systemctl poweroff`. Returns the time until the server is off.
    #[track_caller]
    pub fn shut_down(&mut self) -> Duration {
        let started = clock();
        self.run(if self.has_openrc() { "kill -USR2 1" } else { "systemctl poweroff" });
        let power = self.power.as_mut().expect("the server is running");
        eventually(seconds(120), "the server is off", || want(power.nspawn.has_ended(), "it is running"));

        let took = started.elapsed();
        self.cut_power();
        took
    }

    /// Ends all processes at once. The other servers hear nothing of it.
    pub fn cut_power(&mut self) {
        let Some(mut power) = self.power.take() else { return };
        self.switch.try_run(&format!("ip link del p{}", self.number));
        power.nspawn.kill();
        power.netns.unmount();
        _ = fs::remove_file(power.netns.path());
    }

    /// Cuts the power, and copies the whole disk, as a snapshot of a running machine would.
    #[track_caller]
    pub fn take_snapshot(&mut self) {
        self.cut_power();
        self.copy_disk("rm -rf snapshot && mkdir snapshot && cp -a upper docker snapshot");
    }

    /// Cuts the power, and puts the disk of the last snapshot back.
    #[track_caller]
    pub fn roll_back(&mut self) {
        self.cut_power();
        self.copy_disk("umount root && rm -rf upper work docker && cp -a snapshot/upper snapshot/docker .");
        nspawn::mount_root(&[&self.root], &self.dir);
    }

    #[track_caller]
    fn copy_disk(&self, script: &str) {
        let output = Command::new("sh").args(["-c", script]).current_dir(&self.dir).output();
        Outcome::of(script.to_owned(), &output.expect("sh runs")).ok();
    }

    /// The server's network namespace during this boot.
    #[track_caller]
    pub fn netns(&self) -> &Netns {
        &self.power.as_ref().expect("the server is running").netns
    }

    #[track_caller]
    fn init_pid(&self) -> String {
        let power = self.power.as_ref().expect("the server is running");
        power.nspawn.init_pid()
    }

    /// Runs a shell command as root. One that hangs ends with code 124.
    #[track_caller]
    pub fn run(&self, line: &str) -> Outcome {
        self.run_as("root", line)
    }

    /// Like [`Server::run`], as another user.
    #[track_caller]
    pub fn run_as(&self, user: &str, line: &str) -> Outcome {
        let home = if user == "root" { "/root".to_owned() } else { format!("/home/{user}") };
        let timeout_s = patience(seconds(120)).as_secs().to_string();
        let mut command = process::command("nsenter", Place::Here);
        command
            .args([
                "-t",
                &self.init_pid(),
                "-a",
                "--",
                "setpriv",
                "--init-groups",
                "--reuid",
                user,
                "--regid",
                user,
            ])
            .args(["env", "-i", "-C", &home, &format!("HOME={home}"), "LANG=C.UTF-8"])
            .arg("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin")
            .args(["timeout", &timeout_s, "bash", "-c", line]);
        Outcome::of(format!("{}: {line}", self.name()), &command.output().expect("nsenter runs"))
    }

    /// Starts a container of the image `web`, which Docker starts again at each boot.
    #[track_caller]
    pub fn serve(&self, container: &str, network: &str) {
        self.run(&format!("docker run -d --restart always --network {network} --name {container} web")).ok();
    }

    /// Waits until a container here gets the page of the container with this name.
    #[track_caller]
    pub fn reaches(&self, container: &str, name: &str) {
        eventually(seconds(60), &format!("{container} reaches {name}"), || {
            let page = self.run(&format!("docker exec {container} timeout 3 wget -qO- http://{name}"));
            want(page.stdout.contains("Welcome"), page)
        });
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() && self.power.is_some() {
            eprintln!(
                "{}",
                self.run(
                    "journalctl -u 'warren*' -u docker | grep -v 'level=info\\|WARNING: No' | tail -n 50"
                )
                .stdout
            );
        }
        self.cut_power();
        nspawn::remove_root(&self.dir);
    }
}

/// The root file system that all servers start from. Its first use builds it.
fn shared_root() -> &'static str {
    static ROOT: OnceLock<String> = OnceLock::new();
    ROOT.get_or_init(|| {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/roots/server");
        let output = Command::new(script).output().expect("the script runs");
        Outcome::of(script.to_owned(), &output).ok().stdout.trim().to_owned()
    })
}
