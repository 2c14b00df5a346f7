//! A stock server: Debian 13 with its own kernel, systemd, AppArmor, Docker and Podman, in an emulator on a lab's switch.
//!
//! It is host-b at 192.0.2.2. Commands go over SSH, and take many times as long as on this machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::cli::Outcome;
use crate::lab::Lab;
use crate::netns::Netns;
use crate::process::{self, Background};
use crate::wait::{eventually, seconds, want};

/// With random addresses, QEMU would translate a program again for each of its processes.
const KERNEL_OPTIONS: &str =
    "root=/dev/vda rw console=ttyS0 quiet mitigations=off norandmaps no_timer_check cryptomgr.notests";
const SSH_OPTIONS: &str = "-F none -oBatchMode=yes -oLogLevel=error -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null \
                           -oKexAlgorithms=curve25519-sha256 -oConnectTimeout=30 -oServerAliveInterval=20 \
                           -oControlMaster=auto -oControlPersist=60";

/// The server. It loses its power and all changes to its disk on drop.
pub struct StockServer {
    /// What `tests/roots/stock-disk` has built.
    image_dir: PathBuf,
    lab_dir: PathBuf,
    switch: Netns,
    _emulator: Background,
}

impl StockServer {
    /// Starts a boot, without waiting for it.
    #[track_caller]
    pub fn power_on(lab: &Lab) -> StockServer {
        process::need(&["qemu-system-x86_64", "ssh"]);
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/roots/stock-disk");
        let built = Outcome::of(script.to_owned(), &Command::new(script).output().expect("the script runs"));
        let image_dir = PathBuf::from(built.ok().stdout.trim());

        let switch = lab.underlay().clone();
        switch.run("ip address replace 192.0.2.254/24 dev br0");
        switch.run("ip tuntap add stock mode tap");
        switch.run("ip link set stock master br0 up");

        let mut qemu = switch.command("qemu-system-x86_64");
        qemu.current_dir(&image_dir).stdin(Stdio::null()).args(["-append", KERNEL_OPTIONS]);
        qemu.arg("-serial").arg(format!("file:{}/console", lab.dir().display()));
        let options = "-accel tcg -cpu Nehalem -m 1536 -nodefaults -display none -kernel kernel -initrd initrd \
                       -drive file=disk,format=raw,if=virtio,snapshot=on -device virtio-rng-pci \
                       -netdev tap,id=lan,ifname=stock,script=no,downscript=no -device virtio-net-pci,netdev=lan,romfile=";
        StockServer {
            image_dir,
            lab_dir: lab.dir().to_owned(),
            switch,
            _emulator: Background::start(qemu, options),
        }
    }

    /// Waits until systemd has started everything.
    #[track_caller]
    pub fn wait_for_boot(&self) {
        eventually(seconds(500), "the stock server has booted", || {
            let state = self.run("[ ! -e /run/rebooting ] && systemctl is-system-running --wait");
            let console = fs::read_to_string(self.lab_dir.join("console"));
            want(["running\n", "degraded\n"].contains(&state.stdout.as_str()), (state, console))
        });
    }

    /// Returns when it has booted again.
    #[track_caller]
    pub fn reboot(&self) {
        self.run("touch /run/rebooting").ok();
        self.run("systemctl reboot");
        self.close_connection();
        self.wait_for_boot();
    }

    /// A private key with which root can log in.
    pub fn key(&self) -> PathBuf {
        self.image_dir.join("key")
    }

    /// Runs a shell command as root.
    pub fn run(&self, line: &str) -> Outcome {
        self.run_with_input(line, Path::new("/dev/null"))
    }

    /// Like [`StockServer::run`], with a file of this machine as its standard input.
    pub fn run_with_input(&self, line: &str, input: &Path) -> Outcome {
        let input = fs::File::open(input).expect("the input exists");
        Outcome::of(format!("host-b: {line}"), &self.ssh().arg(line).stdin(input).output().expect("ssh runs"))
    }

    fn ssh(&self) -> Command {
        let mut ssh = self.switch.command("ssh");
        ssh.args(SSH_OPTIONS.split_whitespace())
            .arg("-i")
            .arg(self.key())
            .arg("-S")
            .arg(self.lab_dir.join("ssh"));
        ssh.arg("root@192.0.2.2");
        ssh
    }

    /// Ends the connection that all commands share.
    fn close_connection(&self) {
        _ = self.ssh().args(["-O", "exit"]).output();
    }
}

impl Drop for StockServer {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "{}",
                self.run("warren status; journalctl -n 60 -u 'warren*' -u podman-restart").stdout
            );
        }
        self.close_connection();
    }
}
