//! The table `bridge warren-tiebreak` in a network's namespace: it keeps two handshake initiations from crossing.
//!
//! An initiation that follows one in the opposite direction goes to a queue, where the agent delays it. See
//! docs/design/datapath.md#handshakes-that-cross. The table belongs to the queue's socket, and ends with it.
//!
//! The numbers of attributes are from include/uapi/linux/netfilter/nfnetlink_queue.h.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::time::Duration;

use etherparse::Ipv4HeaderSlice;
use netlink_packet_core::DefaultNla;
use netlink_packet_netfilter::nftables::{
    InetHookNumber, NfTablesMessage, Operator, Register, SetAttribute, SetFlags,
};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep_until};

use super::messages::{append, create, create_owned_table};
use super::rule::fallback::update_set;
use super::rule::nat::{number, other};
use super::rule::{
    DESTINATION4, NETWORK_HEADER, Rule, SOURCE4, TRANSPORT_HEADER, base_chain, compare, load, load_into,
};
use super::socket::{BatchEnd, NFGENMSG_BYTES, NftSocket};
use super::tables::expressions::{IPV4_ADDR, is_in, set};
use crate::linux::dump::{encode, messages, nested, payload, receive};
use crate::linux::nft::protocol::UDP;

const TABLE: &str = "warren-tiebreak";
const CHAIN: &str = "initiations";
/// The source and destination of each initiation that may still be answered.
const RECENT: &str = "recent";
const QUEUE: u16 = 0;

/// On longer paths, initiations can still cross.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(100);
/// The time that a busy kernel gets to answer an initiation that has reached it.
const ANSWER_TIME: Duration = Duration::from_millis(100);
/// How often the kernel frees expired elements.
const COLLECTION_INTERVAL_MS: u32 = 30_000;

/// A network's table and its queue. It keeps the namespace alive, and dropping it blocks for a few milliseconds.
pub(crate) struct Tiebreak(NftSocket);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DelayedPacket {
    until: Instant,
    id: [u8; 4],
}

impl Tiebreak {
    /// Installs the table in the calling thread's namespace.
    pub(crate) fn install() -> io::Result<Tiebreak> {
        let mut socket = NftSocket::open_for(NetfilterProtoFamily::Bridge)?;
        socket.batch(installation(), BatchEnd::Commit)?;

        let tiebreak = Tiebreak(socket);
        tiebreak.bind_queue()?;
        tiebreak.check_refusal()?;
        Ok(tiebreak)
    }

    /// Delays the queued initiations, except while `is_paused`. Returns only after an error.
    pub(crate) async fn serve(&self, is_paused: impl Fn() -> bool) -> io::Result<()> {
        // SAFETY: the socket stays open for as long as `self` is borrowed.
        let ready =
            unsafe { AsyncFd::register_with_interest(self.0.as_fd().as_raw_fd(), Interest::READABLE) }?;
        let mut delayed = BTreeSet::<DelayedPacket>::new();

        loop {
            let next = delayed.first().map(|packet| packet.until);
            tokio::select! {
                datagram = ready.async_io(Interest::READABLE, |_| receive(self.0.inner())) => {
                    for packet in queued_packets(&datagram?)? {
                        if is_paused() {
                            self.release(&packet)?;
                        } else {
                            delayed.insert(packet);
                        }
                    }
                }
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                    if let Some(packet) = delayed.pop_first() {
                        self.release(&packet)?;
                    }
                }
            }
        }
    }

    /// Asks for the IP header of each packet. If the queue is full, packets pass.
    fn bind_queue(&self) -> io::Result<()> {
        const IP_HEADER_BYTES: u8 = 60;
        let fail_open = libc::NFQA_CFG_F_FAIL_OPEN as u32;
        let command = vec![libc::NFQNL_CFG_CMD_BIND as u8, 0, 0, 0];
        let copied = vec![0, 0, 0, IP_HEADER_BYTES, libc::NFQNL_COPY_PACKET as u8];
        let attributes = vec![
            DefaultNla::new(libc::NFQA_CFG_CMD as u16, command),
            DefaultNla::new(libc::NFQA_CFG_PARAMS as u16, copied),
            number(libc::NFQA_CFG_MASK as u16, fail_open),
            number(libc::NFQA_CFG_FLAGS as u16, fail_open),
        ];

        self.0.inner().set_no_enobufs(true)?;
        self.send(libc::NFQNL_MSG_CONFIG, attributes)
    }

    /// Fails if the kernel has refused the last request. Leaves a queued packet in the socket.
    fn check_refusal(&self) -> io::Result<()> {
        const REFUSAL_BYTES_MAX: usize = 1024;
        let mut datagram = [0; REFUSAL_BYTES_MAX];
        let length = match self.0.inner().recv(&mut datagram, libc::MSG_DONTWAIT | libc::MSG_PEEK) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            received => received?,
        };

        for message in messages(&datagram[..length]) {
            payload(message)?;
        }
        Ok(())
    }

    fn release(&self, packet: &DelayedPacket) -> io::Result<()> {
        let verdict = [libc::NF_ACCEPT.to_be_bytes(), packet.id].concat();
        self.send(libc::NFQNL_MSG_VERDICT, vec![DefaultNla::new(libc::NFQA_VERDICT_HDR as u16, verdict)])
    }

    /// The kernel replies only with errors, which arrive among the packets.
    fn send(&self, kind: libc::c_int, attributes: Vec<DefaultNla>) -> io::Result<()> {
        let subsys = (libc::NFNL_SUBSYS_QUEUE as u8).into();
        let request = NetfilterMessageInner::Other { subsys, message_type: kind as u8, attributes };
        let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, QUEUE);
        self.0.inner().send(&encode(NetfilterMessage::new(header, request), 0, 0), 0)?;
        Ok(())
    }
}

fn queued_packets(datagram: &[u8]) -> io::Result<Vec<DelayedPacket>> {
    let mut packets = Vec::new();
    for message in messages(datagram) {
        match payload(message) {
            // The kernel has dropped a delayed packet, because its member has left.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            reply => packets.extend(reply?.and_then(delayed_packet)),
        }
    }
    Ok(packets)
}

/// Both hosts may delay an initiation. They agree that the one from the lower address goes first.
fn delayed_packet(reply: &[u8]) -> Option<DelayedPacket> {
    let attributes = reply.get(NFGENMSG_BYTES..)?;
    let id = *nested(attributes, &[libc::NFQA_PACKET_HDR as u16])?.first_chunk()?;
    let packet = nested(attributes, &[libc::NFQA_PAYLOAD as u16]).unwrap_or_default();

    let mut delay = ANSWER_TIME;
    if let Ok(header) = Ipv4HeaderSlice::from_slice(packet) {
        if header.source() > header.destination() {
            delay += ROUND_TRIP_MAX;
        }
        tracing::debug!(from = %header.source_addr(), to = %header.destination_addr(), ?delay, "two handshakes meet");
    }
    Some(DelayedPacket { until: Instant::now() + delay, id })
}

fn installation() -> Vec<NfTablesMessage> {
    let expiry = vec![
        SetAttribute::Flags(SetFlags::Timeout | SetFlags::Eval),
        SetAttribute::Timeout((ROUND_TRIP_MAX + ANSWER_TIME).as_millis() as u64),
        SetAttribute::GarbageCollectionInterval(COLLECTION_INTERVAL_MS),
    ];
    vec![
        create_owned_table(TABLE),
        set(TABLE, RECENT, (IPV4_ADDR << 6 | IPV4_ADDR, 8), expiry),
        create(TABLE, CHAIN, base_chain(InetHookNumber::Forward)),
        append(TABLE, CHAIN, rule()),
    ]
}

/// `<initiation> update @recent { ip saddr . ip daddr } ip daddr . ip saddr @recent queue flags bypass to 0`
fn rule() -> Rule {
    const NFTA_QUEUE_NUM: u16 = 1;
    const NFTA_QUEUE_FLAGS: u16 = 3;
    let queue = vec![
        DefaultNla::new(NFTA_QUEUE_NUM, QUEUE.to_be_bytes().to_vec()),
        DefaultNla::new(NFTA_QUEUE_FLAGS, (libc::NFT_QUEUE_FLAG_BYPASS as u16).to_be_bytes().to_vec()),
    ];

    let mut rule = is_initiation();
    // The update comes first, so that two CPUs cannot miss each other's packet.
    rule.extend(addresses(SOURCE4, DESTINATION4));
    rule.push(update_set(RECENT));
    rule.extend(addresses(DESTINATION4, SOURCE4));
    rule.push(is_in(RECENT, true));
    rule.push(other("queue", queue));
    rule
}

/// `meta l4proto` would need one more kernel module in this family.
fn is_initiation() -> Rule {
    const IP_PROTOCOL: u32 = 9;
    const UDP_HEADER_BYTES: u32 = 8;
    const INITIATION: u32 = 1;
    vec![
        load(TRANSPORT_HEADER, UDP_HEADER_BYTES, 4),
        compare(Operator::Equal, INITIATION.to_le_bytes().to_vec()),
        load(NETWORK_HEADER, IP_PROTOCOL, 1),
        compare(Operator::Equal, vec![UDP]),
    ]
}

/// Loads the addresses at these offsets as a key.
fn addresses(first: u32, second: u32) -> Rule {
    vec![load(NETWORK_HEADER, first, 4), load_into(Register::Reg32_01, NETWORK_HEADER, second, 4)]
}
