//! How long conntrack keeps a connection to a stable address. The connection breaks if its entry ends too early.

use std::io;
use std::sync::OnceLock;

use netlink_packet_core::{DefaultNla, Emitable as _, NLA_F_NESTED};
use netlink_packet_netfilter::nftables::NfTablesMessage;

use crate::linux::netns::write_sysctl;
use crate::linux::nft::messages::create_table;
use crate::linux::nft::protocol::TCP;
use crate::linux::nft::rule::NFPROTO_IPV4;
use crate::linux::nft::rule::nat::{number, other};
use crate::linux::nft::socket::{BatchEnd, NftSocket};
use crate::linux::nft::tables::expressions::Expression;

/// The name of the policy. The kernel cannot change one that exists, so other values need another name.
const POLICY: &str = "timeouts";
const NFT_OBJECT_CT_TIMEOUT: u32 = 7;
/// A state's name and attribute, and its timeout in seconds.
const TIMEOUTS: [(&str, u16, u32); 2] = [
    // The retry of an unanswered SYN chooses again.
    ("syn_sent", 1, 1),
    // By default, a server has only a minute to answer a client that has shut down its side.
    ("close_wait", 5, 3600),
];

/// Whether the kernel has timeout policies. That of Raspberry Pi OS has none.
pub(crate) fn has_timeouts(socket: &mut NftSocket) -> bool {
    static KNOWN: OnceLock<bool> = OnceLock::new();
    const TABLE: &str = "warren-probe";
    KNOWN.get().copied().unwrap_or_else(|| {
        match socket
            .batch(vec![create_table(TABLE), object(TABLE)], BatchEnd::DryRun)
            .map_err(|e| e.raw_os_error())
        {
            Ok(()) => *KNOWN.get_or_init(|| true),
            Err(Some(libc::ENOENT | libc::EOPNOTSUPP)) => *KNOWN.get_or_init(|| false),
            Err(_) => true,
        }
    })
}

/// `ct timeout timeouts { protocol tcp; l3proto ip; policy = { … } }`.
pub(super) fn object(table: &str) -> NfTablesMessage {
    let nest = |kind: u16, attributes: &[DefaultNla]| {
        let mut bytes = vec![0; attributes.buffer_len()];
        attributes.emit(&mut bytes);
        DefaultNla::new(kind | NLA_F_NESTED, bytes)
    };
    let policy = nest(3, &TIMEOUTS.map(|(_, state, seconds)| number(state, seconds)));
    let data = nest(4, &[DefaultNla::new(1, vec![0, NFPROTO_IPV4]), DefaultNla::new(2, vec![TCP]), policy]);
    NfTablesMessage::NewObject(vec![text(1, table), text(2, POLICY), number(3, NFT_OBJECT_CT_TIMEOUT), data])
}

/// Gives the packet's new connection the policy.
pub(super) fn reference() -> Expression {
    other("objref", vec![number(1, NFT_OBJECT_CT_TIMEOUT), text(2, POLICY)])
}

/// Sets up the calling thread's namespace. Without a policy, the timeouts apply to all of its connections.
pub(super) fn set_sysctls(has_timeouts: bool) -> io::Result<()> {
    // A segment outside the window would be INVALID and escape NAT. The client would answer it with a reset.
    write_sysctl("netfilter/nf_conntrack_tcp_be_liberal", "1")?;
    TIMEOUTS.iter().filter(|_| !has_timeouts).try_for_each(|(state, _, seconds)| {
        write_sysctl(&format!("netfilter/nf_conntrack_tcp_timeout_{state}"), &seconds.to_string())
    })
}

fn text(kind: u16, text: &str) -> DefaultNla {
    DefaultNla::new(kind, [text.as_bytes(), b"\0"].concat())
}
