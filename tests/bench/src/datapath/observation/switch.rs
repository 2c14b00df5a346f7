//! Switches the observation of two members on and off under load.

use std::os::fd::AsFd as _;
use std::time::Duration;
use std::{fs, io};

use netplumb::traffic::Capture;
use socket2::{SockFilter, Socket};
use tests::checks::map::wait_observed;
use tests::ids::PN;
use tests::wait::pause;
use tests::{Attached, Container, Host, eventually, seconds, want};

/// Time for the load to recover after the observation level changes.
const SETTLE: Duration = Duration::from_millis(5);
/// Time for the sampling rate to settle after an agent opens a capture.
const SETTLE_SAMPLING: Duration = Duration::from_millis(800);

#[derive(Clone, Copy, PartialEq)]
pub enum Level {
    Off,
    Counters,
    Requests,
    /// Counters, and a packet socket that rejects every packet: the lower bound for the cost of `Requests`.
    EmptyCapture,
}

pub struct Switch<'a> {
    host: &'a Host,
    members: &'a [(Container, Attached); 2],
    level: Level,
    /// An nftables socket in each member. Running `nft` would take longer than a slice.
    sockets: Vec<netlink_sys::Socket>,
    captures: Vec<Capture>,
    empty_captures: Vec<Socket>,
}

impl<'a> Switch<'a> {
    pub fn new(host: &'a Host, members: &'a [(Container, Attached); 2]) -> io::Result<Switch<'a>> {
        let mut switch = Switch {
            host,
            members,
            level: Level::Counters,
            sockets: Vec::new(),
            captures: Vec::new(),
            empty_captures: Vec::new(),
        };
        for (container, _) in members {
            wait_observed(container.netns(), 1, 0);
            let open = || netlink_sys::Socket::new(libc::NETLINK_NETFILTER);
            switch.sockets.push(container.netns().try_enter(open)??);
        }
        switch.set(Level::Off, false)?;
        assert!(
            members[1].0.netns().run("nft list ruleset").contains("dormant"),
            "the counters are still on"
        );
        Ok(switch)
    }

    /// Sets the observation level. The capture's filter passes only HTTP packets, so other loads leave the agents
    /// nothing to read. For those loads, this process opens the capture itself, which is much faster than reconfiguring
    /// the agents.
    pub fn set(&mut self, level: Level, is_http: bool) -> io::Result<()> {
        for ((_, attached), socket) in self.members.iter().zip(&self.sockets) {
            set_dormant(socket, &format!("warren-flows-{}", attached.member), level == Level::Off)?;
        }
        self.empty_captures.clear();
        let captures = level == Level::Requests;
        match (captures != (self.level == Level::Requests), is_http) {
            (false, _) => {}
            (true, true) => self.update_network(captures),
            (true, false) => {
                let members = self.members.iter().filter(|_| captures);
                let opened =
                    members.map(|(container, _)| container.netns().try_enter(|| Capture::open("wg0"))?);
                self.captures = opened.collect::<io::Result<_>>()?;
            }
        }
        for (container, _) in self.members.iter().filter(|_| level == Level::EmptyCapture) {
            self.empty_captures.push(container.netns().try_enter(open_empty_capture)??);
        }
        self.level = level;
        pause(SETTLE);
        Ok(())
    }

    fn update_network(&self, captures: bool) {
        self.host.warren(&["network", "update", PN, "--requests", if captures { "on" } else { "off" }]).ok();
        for (container, _) in self.members {
            eventually(seconds(10), "the capture matches the setting", || {
                let sockets = container.netns().enter(|| fs::read_to_string("/proc/thread-self/net/packet"));
                want(sockets.is_ok_and(|sockets| sockets.lines().count() == 1 + usize::from(captures)), ())
            });
        }
        pause(if captures { SETTLE_SAMPLING } else { 10 * SETTLE });
    }
}

fn open_empty_capture() -> io::Result<Socket> {
    let socket = Socket::from(Capture::open("wg0")?.as_fd().try_clone_to_owned()?);
    socket.attach_filter(&[SockFilter::new(libc::BPF_RET as u16, 0, 0, 0)])?;
    Ok(socket)
}

/// Sets a table's dormant flag. A dormant table adds no overhead, because its chains are unregistered from their hooks.
fn set_dormant(socket: &netlink_sys::Socket, table: &str, is_dormant: bool) -> io::Result<()> {
    use libc::{NFNL_MSG_BATCH_BEGIN, NFNL_MSG_BATCH_END, NFNL_SUBSYS_NFTABLES, NFT_MSG_NEWTABLE, NLM_F_ACK};
    use netlink_packet_core::{DefaultNla, Emitable as _};
    const NFTA_TABLE_NAME: u16 = 1;
    const NFTA_TABLE_FLAGS: u16 = 2;

    let message = |kind: i32, flags: i32, attributes: &[DefaultNla]| {
        let mut body = vec![0; attributes.buffer_len()];
        attributes.emit(&mut body);
        let length = (20 + body.len() as u32).to_ne_bytes();
        let [kind, flags] = [kind, flags | libc::NLM_F_REQUEST].map(|field| (field as u16).to_ne_bytes());
        let family = [libc::NFPROTO_INET as u8, 0, 0, NFNL_SUBSYS_NFTABLES as u8];
        [&length[..], &kind, &flags, &[0; 8], &family, &body].concat()
    };
    let attributes = [
        DefaultNla::new(NFTA_TABLE_NAME, format!("{table}\0").into_bytes()),
        DefaultNla::new(NFTA_TABLE_FLAGS, u32::from(is_dormant).to_be_bytes().to_vec()),
    ];
    let update = message((NFNL_SUBSYS_NFTABLES << 8) | NFT_MSG_NEWTABLE, NLM_F_ACK, &attributes);
    socket.send(
        &[message(NFNL_MSG_BATCH_BEGIN, 0, &[]), update, message(NFNL_MSG_BATCH_END, 0, &[])].concat(),
        0,
    )?;
    let (reply, _) = socket.recv_from_full()?;
    match reply.get(16..).and_then(<[u8]>::first_chunk).map(|code| i32::from_ne_bytes(*code)) {
        Some(0) => Ok(()),
        code => Err(io::Error::other(format!("cannot switch the table {table}: error {code:?}"))),
    }
}
