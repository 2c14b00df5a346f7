//! `make demo KEEP=1`: shells on the demo's hosts, and their live map on this machine's loopback address.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::fd::{FromRawFd as _, IntoRawFd as _};
use std::os::unix::process::CommandExt as _;
use std::process::ExitCode;

use rustix::io::{FdFlags, fcntl_setfd};
use tests::host::HTTP;

use crate::host::{self, DemoHost};
use crate::story::{CURL, HOSTS};

/// Opens the listener before the demo leaves this machine's network. Returns the descriptor for [`inherit`].
pub fn listen() -> io::Result<String> {
    let listener = TcpListener::bind(HTTP).or_else(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
    fcntl_setfd(&listener, FdFlags::empty())?;
    Ok(listener.into_raw_fd().to_string())
}

/// Takes over the listener that [`listen`] has opened in the parent process.
pub fn inherit(descriptor: &str) -> io::Result<TcpListener> {
    // SAFETY: the parent left this descriptor open for this process, which takes it once.
    let listener = unsafe { TcpListener::from_raw_fd(descriptor.parse().map_err(io::Error::other)?) };
    fcntl_setfd(&listener, FdFlags::CLOEXEC)?;
    Ok(listener)
}

/// Says how to reach the hosts, and forwards connections to the first one's status page until the demo is stopped.
pub fn serve(hosts: &[DemoHost], listener: &TcpListener) -> io::Result<()> {
    let own = std::env::current_exe()?;
    let own = own.strip_prefix(std::env::current_dir()?).unwrap_or(&own).display();
    println!("\nThe hosts run until you press Ctrl-C. The live map: http://{}", listener.local_addr()?);
    println!(
        "For a shell on a host, run one of these in another terminal, as the same user. A command may follow."
    );
    let sudo = if std::env::var_os("SUDO_USER").is_some() { "sudo " } else { "" };
    for host in hosts {
        println!("  {sudo}{own} shell {}", host.name);
    }
    println!("There, try `warren ps --all`, `warren map`, or\n  {CURL}");
    println!(
        "The hosts have no Docker and no internet, so `warren doctor` warns that public names do not resolve."
    );
    for browser in listener.incoming().flatten() {
        let Ok(page) = hosts[0].netns().enter(|| TcpStream::connect(HTTP)) else {
            continue;
        };
        for (mut from, mut to) in [(browser.try_clone()?, page.try_clone()?), (page, browser)] {
            std::thread::spawn(move || {
                // Either end may close at any time.
                let _ = io::copy(&mut from, &mut to);
                to.shutdown(Shutdown::Write)
            });
        }
    }
    Ok(())
}

/// Replaces this process with a command on a host of the running demo, or with a shell.
pub fn shell(name: &str, command: &[&str]) -> io::Result<ExitCode> {
    if !HOSTS.contains(&name) {
        return Err(io::Error::other(format!(
            "the demo has no host {name:?}: choose one of {}",
            HOSTS.join(", ")
        )));
    }
    let arguments = format!("\0{}\0{name}\0{}\0", host::BOOT, host::KEPT);
    let is_host = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.ends_with(&arguments))
    };
    let pids = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let pid = match pids.filter(is_host).collect::<Vec<i32>>()[..] {
        [pid] => pid,
        [] => Err(io::Error::other("no demo is running: start one with `make demo KEEP=1`"))?,
        _ => Err(io::Error::other("several demos are running: stop all but one"))?,
    };
    let is_root = rustix::process::geteuid().is_root();
    let options: &[&str] = if is_root { &["--pid"] } else { &["--pid", "--user", "--preserve-credentials"] };
    let mut nsenter = host::enter(pid, options);
    nsenter.envs(std::env::vars().filter(|(name, _)| name == "TERM" || name == "LANG"));
    let shell = ["sh", "-c", "command -v bash >/dev/null && exec bash --norc; exec sh"];
    Err(nsenter
        .env("PS1", format!("{name}# "))
        .args(if command.is_empty() { &shell } else { command })
        .exec())
}
