//! Sets the name servers of a Podman container. Ours comes first, so that the container needs no `--dns`. The host's
//! name servers follow, as fallbacks for when the agent is down.

use std::io::Read as _;
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags, ResolveFlags, inotify};
use serde::Deserialize;

use crate::attach::ResolvConf;

/// Maximum number of fallback name servers. Resolvers use only three name servers, and ours is the first.
const FALLBACKS_MAX: usize = 2;
/// Maximum number of bytes to read from a resolv.conf; more than any real file contains.
const FILE_BYTES_MAX: u64 = 64 * 1024;
/// How long to wait for Podman to write the file.
const WRITE_TIMEOUT: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };
/// The files from which Podman copies name servers.
const HOST_FILES: [&str; 3] =
    ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf", "/run/NetworkManager/no-stub-resolv.conf"];

#[derive(Deserialize)]
struct BundleConfig {
    #[serde(default)]
    mounts: Vec<BundleMount>,
}

#[derive(Deserialize)]
struct BundleMount {
    #[serde(default)]
    source: PathBuf,
}

/// Adds our name server to a container's resolv.conf. Changes only the file that Podman wrote for this container, never
/// one that the user mounted or a pod shares.
pub(super) fn set_name_server(bundle: &Path, container: &str, dns: &ResolvConf) -> io::Result<()> {
    let config: BundleConfig = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
    let own = Path::new(container).join("userdata/resolv.conf");
    let Some(mount) = config.mounts.iter().find(|mount| mount.source.ends_with(&own)) else { return Ok(()) };
    if fs::metadata(&mount.source)?.len() > 0 {
        return add_name_server(&mount.source, dns);
    }
    // Podman 5 fills the file after the hook has ended, and before it calls the runtime again to start the container.
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["hook", "--dns", &serde_json::to_string(dns)?, "--resolv-conf"]).arg(&mount.source);
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    child.stdout.map_or(Ok(()), |mut ready| ready.read_exact(&mut [0]))
}

/// Adds our name server as soon as Podman has written `file`. Prints an empty line once the inotify watch is set up.
pub(super) fn add_when_written(file: &Path, dns: &ResolvConf) -> io::Result<()> {
    let events = inotify::init(inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&events, file, inotify::WatchFlags::CLOSE_WRITE)?;
    // Raise our priority: we must update the file before the container's first process reads it.
    let _ = rustix::process::setpriority_process(None, -20);
    rustix::io::write(io::stdout(), b"\n")?;
    poll(&mut [PollFd::new(&events, PollFlags::IN)], Some(&WRITE_TIMEOUT))?;
    add_name_server(file, dns)
}

fn add_name_server(file: &Path, dns: &ResolvConf) -> io::Result<()> {
    let Some(text) = with_name_server(&read(file)?, &host_files(), dns) else {
        return Ok(());
    };
    // Write in place, because the file is mounted already. Truncate last, so that the file is never empty.
    let file = fs::File::options().write(true).open(file)?;
    file.write_all_at(text.as_bytes(), 0)?;
    file.set_len(text.len() as u64)
}

/// Puts our name server before the host's name servers. None if the container has other name servers, from `--dns` or a
/// Podman network: the names that they serve would stop resolving.
fn with_name_server(container: &str, host: &str, dns: &ResolvConf) -> Option<String> {
    let is_hosts = |address| host.lines().any(|line| name_server(line) == Some(address));
    (!container.is_empty() && container.lines().filter_map(name_server).all(is_hosts)).then(|| {
        // With `rotate`, glibc would ask the host's servers for private names.
        let in_order = |line: &str| {
            line.split_whitespace().filter(|word| *word != "rotate").collect::<Vec<_>>().join(" ")
        };
        let kept = container.lines().filter(|line| dns.fallback || name_server(line).is_none());
        kept.fold(format!("nameserver {}\n", dns.nameserver), |text, line| text + &in_order(line) + "\n")
    })
}

/// The name servers that a network adds to the container in `netns`.
pub(super) fn name_servers(netns: &Path, dns: &ResolvConf) -> Vec<IpAddr> {
    let fallbacks = fallbacks(&host_files(), &of_running_container(netns).unwrap_or_default());
    [dns.nameserver.into()].into_iter().chain(fallbacks.into_iter().filter(|_| dns.fallback)).collect()
}

/// The host's name servers to list after ours. Empty if the container already has name servers, because
/// `podman network disconnect` would remove them with ours, or if the host sets `rotate`, which Podman copies.
fn fallbacks(host: &str, container: &str) -> Vec<IpAddr> {
    let mut servers = Vec::new();
    let rotates = host.lines().any(|line| line.starts_with("options") && line.contains("rotate"));
    if rotates || container.lines().any(|line| name_server(line).is_some()) {
        return servers;
    }
    for server in host.lines().filter_map(|line| name_server(line)?.parse::<IpAddr>().ok()) {
        if !server.is_loopback() && !servers.contains(&server) && servers.len() < FALLBACKS_MAX {
            servers.push(server);
        }
    }
    servers
}

/// The resolv.conf of a process in `netns`. The container controls the file, so it may be a link, a pipe or a device.
fn of_running_container(netns: &Path) -> Option<String> {
    let inode = |path: &Path| fs::metadata(path).ok().map(|namespace| namespace.ino());
    let (netns, own_mounts) = (inode(netns)?, inode(Path::new("/proc/self/ns/mnt")));
    let mut processes = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
    // Podman's own main thread sometimes stays in a namespace that it has created.
    let process = processes.find(|path| {
        inode(&path.join("ns/net")) == Some(netns) && inode(&path.join("ns/mnt")) != own_mounts
    })?;
    let root = fs::File::open(process.join("root")).ok()?;
    let path =
        rustix::fs::openat2(&root, "etc/resolv.conf", OFlags::PATH, Mode::empty(), ResolveFlags::IN_ROOT)
            .ok()?;
    let file = PathBuf::from(format!("/proc/self/fd/{}", path.as_raw_fd()));
    if file.is_file() { read(&file).ok() } else { None }
}

/// Reads a file that a container can write.
fn read(file: &Path) -> io::Result<String> {
    io::read_to_string(fs::File::open(file)?.take(FILE_BYTES_MAX))
}

fn host_files() -> String {
    HOST_FILES.map(|file| fs::read_to_string(file).unwrap_or_default()).join("\n")
}

fn name_server(line: &str) -> Option<&str> {
    line.trim_start().strip_prefix("nameserver")?.split_whitespace().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_name_servers_follow_ours() {
        let host = "nameserver 127.0.0.53\nnameserver 192.0.2.1\nnameserver 192.0.2.1\n";
        let rotating = "nameserver 192.0.2.1\noptions rotate edns0\n";
        assert_eq!(fallbacks(host, ""), [IpAddr::from([192, 0, 2, 1])]);
        assert!(fallbacks(host, "nameserver 192.0.2.1").is_empty() && fallbacks(rotating, "").is_empty());
        let nameserver = [127, 240, 0, 53].into();
        let dns = |fallback| ResolvConf { nameserver, fallback, search: Vec::new(), options: Vec::new() };
        assert!(!with_name_server(rotating, host, &dns(false)).unwrap().contains("192.0.2.1"));
        assert_eq!(
            with_name_server(rotating, host, &dns(true)).unwrap(),
            "nameserver 127.240.0.53\nnameserver 192.0.2.1\noptions edns0\n"
        );
    }
}
