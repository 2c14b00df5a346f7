//! Cuts a member off as soon as a program takes its interface from the kernel.
//!
//! gVisor removes the addresses some tens of milliseconds before it starts the container's first process. The reconciler
//! would be too late, so a thread of its own waits for such removals.
//!
//! The cut is in the binding namespace. If the member's own interface were down, gVisor would fail to start with an error
//! that explains nothing.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Arc, Weak};
use std::time::Duration;

use netlink_sys::Socket;
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use tokio::time::Instant;

use super::PacketReaders;
use crate::limits;
use crate::linux::dump::{kind, messages};
use crate::linux::netlink::binding_name;
use crate::linux::netlink::link::ETHERNET;
use crate::linux::netlink::socket::Rtnl;
use crate::linux::netlink::watch::{netns_id, open_socket, receive};
use crate::linux::netns::{self, Namespaces};
use crate::model::state::InterfaceRef;

/// Newer versions of gVisor open their sockets after the removal. So a check is repeated, with pauses that double from
/// the first to the last of these.
const PAUSE_FIRST: Duration = Duration::from_millis(1);
const PAUSE_LAST: Duration = Duration::from_millis(256);
/// The most checks of one member in a [`PERIOD`], in case its container changes addresses in a loop.
const CHECKS_MAX: u32 = 40;
const PERIOD: Duration = Duration::from_secs(1);

/// The interfaces of this host's members, and the thread that watches them. The thread ends when this is dropped.
pub(in crate::linux::netlink) struct BypassWatch {
    members: Arc<Mutex<WatchedMembers>>,
    /// An eventfd that wakes the thread.
    bell: Arc<OwnedFd>,
}

type WatchedMembers = BTreeMap<String, WatchedInterface>;

struct WatchedInterface {
    interface: InterfaceRef,
    nsid: i32,
    next_check: Option<NextCheck>,
    period_end: Instant,
    checks_in_period: u32,
}

#[derive(Clone, Copy)]
struct NextCheck {
    at: Instant,
    /// The time until the check after this one.
    pause: Duration,
}

impl BypassWatch {
    /// Starts the thread. The calling thread must be in the host's namespace.
    pub(in crate::linux::netlink) fn start(namespaces: Namespaces) -> io::Result<BypassWatch> {
        let socket = open_socket(libc::RTMGRP_IPV4_IFADDR as u32)?;
        let bell = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let watch = BypassWatch { members: Arc::default(), bell: bell.clone() };

        let members = Arc::downgrade(&watch.members);
        let thread = std::thread::Builder::new().name("bypass".to_owned());
        thread.spawn(move || run(&socket, &bell, &members, &namespaces)).map_err(limits::of_threads)?;
        Ok(watch)
    }

    /// Watches a member's interface from now on. `host` is a socket in the host's namespace.
    pub(in crate::linux::netlink) fn add(&self, member: &str, interface: &InterfaceRef, host: &Mutex<Rtnl>) {
        if self.members.lock().get(member).is_some_and(|watched| watched.interface == *interface) {
            return;
        }

        match netns_id(&interface.netns.path, host) {
            Ok(nsid) => {
                self.members.lock().insert(member.to_owned(), WatchedInterface::new(interface.clone(), nsid));
            }
            // The container has ended, or the next observation tries again.
            Err(error) => tracing::debug!(member, %error, "cannot watch a container's addresses"),
        }
    }

    /// Checks a member whose interface may have lost its address before it was watched.
    pub(in crate::linux::netlink) fn suspect(&self, member: &str) {
        if let Some(watched) = self.members.lock().get_mut(member) {
            watched.suspect();
        }
        self.ring();
    }

    /// Stops watching a member.
    pub(in crate::linux::netlink) fn remove(&self, member: &str) {
        self.members.lock().remove(member);
    }

    fn ring(&self) {
        // It fails only if it has been rung already.
        _ = rustix::io::write(&self.bell, &1_u64.to_ne_bytes());
    }
}

impl Drop for BypassWatch {
    fn drop(&mut self) {
        self.members = Arc::default();
        self.ring();
    }
}

impl WatchedInterface {
    fn new(interface: InterfaceRef, nsid: i32) -> WatchedInterface {
        WatchedInterface {
            interface,
            nsid,
            next_check: None,
            period_end: Instant::now(),
            checks_in_period: 0,
        }
    }

    fn suspect(&mut self) {
        self.next_check = Some(NextCheck { at: Instant::now(), pause: PAUSE_FIRST });
    }

    /// Whether to check it now. Schedules the next check.
    fn take_turn(&mut self, now: Instant) -> bool {
        let Some(check) = self.next_check.take_if(|check| check.at <= now) else { return false };
        if self.period_end <= now {
            self.period_end = now + PERIOD;
            self.checks_in_period = 0;
        }
        if self.checks_in_period == CHECKS_MAX {
            self.next_check = Some(NextCheck { at: self.period_end, ..check });
            return false;
        }

        self.checks_in_period += 1;
        if check.pause <= PAUSE_LAST {
            self.next_check = Some(NextCheck { at: now + check.pause, pause: 2 * check.pause });
        }
        true
    }
}

fn run(socket: &Socket, bell: &OwnedFd, members: &Weak<Mutex<WatchedMembers>>, namespaces: &Namespaces) {
    // This thread races with a starting container. Where that is not permitted, it keeps its priority.
    _ = rustix::process::setpriority_process(None, -20);

    while let Some(members) = members.upgrade() {
        note_removals(socket, &members);
        let due = take_due(&mut members.lock());
        if !due.is_empty() {
            _ = netns::batch(|| check(&due, namespaces));
        }

        let next = members.lock().values().filter_map(|watched| Some(watched.next_check?.at)).min();
        drop(members);
        wait(socket, bell, next);
    }
}

/// Reads all pending messages, and suspects the containers that have lost an address.
fn note_removals(socket: &Socket, members: &Mutex<WatchedMembers>) {
    let mut buffer = [0; 4096];
    loop {
        match receive(socket.as_fd(), &mut buffer) {
            Ok((length, nsid)) => {
                if !messages(&buffer[..length]).any(|message| kind(message) == libc::RTM_DELADDR) {
                    continue;
                }
                for watched in members.lock().values_mut().filter(|watched| Some(watched.nsid) == nsid) {
                    watched.suspect();
                }
            }
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
                members.lock().values_mut().for_each(WatchedInterface::suspect);
            }
            Err(_) => return,
        }
    }
}

/// The interfaces to check now, by member.
fn take_due(members: &mut WatchedMembers) -> BTreeMap<String, InterfaceRef> {
    let now = Instant::now();
    let mut due = BTreeMap::new();
    for (member, watched) in members {
        if watched.take_turn(now) {
            due.insert(member.clone(), watched.interface.clone());
        }
    }
    due
}

fn wait(socket: &Socket, bell: &OwnedFd, until: Option<Instant>) {
    let left = until.map(|until| until.saturating_duration_since(Instant::now()));
    let timeout = left.and_then(|left| Timespec::try_from(left).ok());

    // An interruption only makes the caller look once more.
    _ = poll(&mut [PollFd::new(socket, PollFlags::IN), PollFd::new(bell, PollFlags::IN)], timeout.as_ref());
    _ = rustix::io::read(bell, &mut [0; 8]);
}

/// After a failure, the reconciler still cuts the member off, or reports why it cannot.
fn check(members: &BTreeMap<String, InterfaceRef>, namespaces: &Namespaces) {
    for (member, interface) in members {
        if let Err(error) = cut_off_if_taken(member, interface, namespaces) {
            tracing::debug!(member, %error, "cannot check whether a container bypasses the kernel");
        }
    }
}

fn cut_off_if_taken(member: &str, interface: &InterfaceRef, namespaces: &Namespaces) -> io::Result<()> {
    if !interface.netns.enter(|| is_bypassed(&interface.ifname)).map_err(io::Error::other)?? {
        return Ok(());
    }
    let Some(binding) = namespaces.open(&binding_name(member)).map_err(io::Error::other)? else {
        return Ok(());
    };

    let mut rtnl = netns::enter(binding.as_fd(), Rtnl::open)??;
    let index = rtnl.index(ETHERNET)?;
    rtnl.set_link_down(index)?;
    tracing::debug!(member, "cut a member off, because its container bypasses the kernel");
    Ok(())
}

/// Runs in the container's namespace.
fn is_bypassed(ifname: &str) -> io::Result<bool> {
    let mut rtnl = Rtnl::open()?;
    let readers = PacketReaders::find(&mut rtnl)?;
    Ok(readers.bypass_kernel(rtnl.index(ifname).ok()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::state::NetnsRef;

    /// The milliseconds at which an interface is checked, if it loses an address in each of the first `busy_ms`.
    async fn checks(busy_ms: u32) -> Vec<u32> {
        let netns = NetnsRef { path: "/run/netns/c".into(), cookie: 1 };
        let mut watched = WatchedInterface::new(InterfaceRef { netns, ifname: "wg0".to_owned() }, 0);

        let mut times = Vec::new();
        for ms in 0..3000 {
            if ms < busy_ms {
                watched.suspect();
            }
            if watched.take_turn(Instant::now()) {
                times.push(ms);
            }
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        times
    }

    #[tokio::test(start_paused = true)]
    async fn checks_start_at_once_and_a_flood_of_removals_only_postpones_them() {
        assert_eq!(checks(1).await, [0, 1, 3, 7, 15, 31, 63, 127, 255, 511]);

        let flooded = checks(900).await;
        assert_eq!(flooded.iter().position(|ms| *ms == 1000), Some(CHECKS_MAX as usize));
    }
}
