//! Well-known userspace WireGuard implementations, on the same path as ours.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tests::process;
use tests::wait::{eventually, pause, seconds, want};
use tests::{Attached, Container, Host, Netns};

use super::{TestPath, binding, test_path};

/// The Go implementation, installed from Debian unstable. The version in Debian 12 has no segmentation offloads.
pub const GO: &str = "wireguard-go";
/// Cloudflare's Rust implementation, installed from crates.io.
pub const BORINGTUN: &str = "boringtun-cli";
const BORINGTUN_VERSION: &str = "0.7.1";
/// The daemons' listen port. warren already uses 51820 in the same namespace.
const PORT: u16 = 51821;
const MTU: u32 = 1390;
const INSIDE: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 200, 0, 1), Ipv4Addr::new(10, 200, 0, 2)];

/// Installs both daemons under `target`, unless they are already installed.
pub fn install(target: &Path) -> io::Result<()> {
    let mut extract = Command::new("mmdebstrap");
    // Snapshot mirrors serve an expired index. apt still verifies its signature.
    extract.arg("--aptopt=Acquire::Check-Valid-Until \"false\"");
    extract.args(["--quiet", "--variant=extract", "--include", GO, "unstable"]).arg(tools(target).join(GO));
    let mut cargo = Command::new("cargo");
    cargo.args(["install", "--locked", "--quiet", BORINGTUN, "--version", BORINGTUN_VERSION, "--root"]);
    cargo.arg(tools(target).join(BORINGTUN).join("usr"));
    for (name, mut command) in [(GO, extract), (BORINGTUN, cargo)] {
        if program(target, name).is_file() {
            continue;
        }
        eprintln!("installing {name} (first run only)");
        // An earlier attempt may have left files.
        let _ = fs::remove_dir_all(tools(target).join(name));
        fs::create_dir_all(tools(target))?;
        if !command.status()?.success() {
            return Err(io::Error::other(format!("cannot install {name}: {command:?} failed")));
        }
    }
    Ok(())
}

/// The path of [`GO`], for a benchmark that runs outside of a stage.
pub fn current_wireguard_go() -> io::Result<String> {
    let target = tests::machines::release::target();
    install(&target)?;
    Ok(program(&target, GO).display().to_string())
}

fn program(target: &Path, name: &str) -> PathBuf {
    tools(target).join(name).join("usr/bin").join(name)
}

fn tools(target: &Path) -> PathBuf {
    target.join("bench-tools")
}

/// A daemon on each host, in the binding namespaces of two members.
pub struct Daemons {
    name: &'static str,
    children: [Child; 2],
    containers: [Netns; 2],
}

impl Daemons {
    /// Starts two instances of the daemon `name` as peers, each with its own container.
    pub fn start(
        name: &'static str,
        target: &Path,
        hosts: &[Host; 2],
        members: &[(Container, Attached); 2],
    ) -> io::Result<Daemons> {
        let program = &program(target, name).display().to_string();
        let keys = [key()?, key()?];
        let mut children = Vec::new();
        let containers =
            hosts.each_ref().map(|host| host.bare_container(&format!("{name}-in-{}", host.name())));
        for (n, (container, attached)) in members.iter().enumerate() {
            let binding = binding(hosts, container, attached);
            let device = format!("{}-{n}", &name[..4]);
            children.push(daemon(program, &binding, &device)?);
            let up = || binding.try_run(&format!("ip link show {device}")).status.success();
            eventually(seconds(10), "the daemon's device exists", || want(up(), program));
            // Set the MTU before moving the device, because wireguard-go misses MTU changes in other namespaces.
            // Otherwise it would pad packets beyond the path's MTU, and the kernel would reject its batches.
            binding.run(&format!("ip link set {device} mtu {MTU}"));
            pause(seconds(1));
            let inside = containers[n].netns();
            binding.run(&format!("ip link set {device} netns {}", inside.path().display()));
            let file = hosts[n].dir().join(format!("{device}.key"));
            fs::write(&file, &keys[n].0)?;
            let other = (keys[1 - n].1.as_str(), INSIDE[1 - n], members[1 - n].1.address);
            configure(&device, &file, other)?;
            inside.run(&format!("ip address add {}/24 dev {device}", INSIDE[n]));
            inside.run(&format!("ip link set {device} up"));
        }
        let children = children.try_into().map_err(|_| io::Error::other("expected two daemons"))?;
        let containers = containers.map(|container| container.netns().clone());
        Ok(Daemons { name, children, containers })
    }

    /// The path between the two daemons' containers.
    pub fn test_path(&self) -> TestPath {
        let processes = self.children.iter().map(|child| child.id() as i32).collect();
        test_path(self.name, self.containers.clone(), INSIDE[1], processes)
    }
}

impl Drop for Daemons {
    fn drop(&mut self) {
        for child in &mut self.children {
            // The daemon may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn daemon(program: &str, binding: &Netns, device: &str) -> io::Result<Child> {
    let mut command = binding.command(program);
    command.arg("-f").stdout(Stdio::null()).stderr(Stdio::null()).env("LOG_LEVEL", "error");
    if program.ends_with(BORINGTUN) {
        // Without this flag, the daemon exits when run as root without a login session.
        command.arg("--disable-drop-privileges");
    }
    process::spawn({
        command.arg(device);
        command
    })
}

/// A private and public key pair, in base64.
fn key() -> io::Result<(String, String)> {
    let private = Command::new("wg").arg("genkey").output()?.stdout;
    let mut derive = Command::new("wg").arg("pubkey").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    if let Some(mut input) = derive.stdin.take() {
        io::Write::write_all(&mut input, &private)?;
    }
    let public = derive.wait_with_output()?.stdout;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).trim().to_owned();
    Ok((text(private), text(public)))
}

/// Sets the daemon's key and its peer: public key, inner address, endpoint.
fn configure(
    device: &str,
    key: &Path,
    (public, inside, endpoint): (&str, Ipv4Addr, Ipv4Addr),
) -> io::Result<()> {
    let ended = Command::new("wg")
        .args(["set", device, "listen-port", &PORT.to_string(), "private-key"])
        .arg(key)
        .args(["peer", public, "allowed-ips", &format!("{inside}/32")])
        .args(["endpoint", &format!("{endpoint}:{PORT}")])
        .status()?;
    if ended.success() { Ok(()) } else { Err(io::Error::other(format!("`wg set {device}` failed"))) }
}
