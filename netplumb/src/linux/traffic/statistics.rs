//! The TCP statistics of a namespace (proc_net(5)). They are much cheaper to read than its sockets or flow counters.

use std::{fs, io};

/// Counters that grow when connections fail, on any interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TcpStatistics {
    /// Resets that were sent.
    pub resets: u64,
    /// SYNs and SYN-ACKs that were sent again.
    pub repeated_syns: u64,
}

/// The statistics of the calling thread's namespace.
///
/// # Errors
/// `/proc` cannot be read.
pub fn tcp_statistics() -> io::Result<TcpStatistics> {
    let read = |file: &str, name: &str| {
        let text = fs::read_to_string(format!("/proc/thread-self/net/{file}"))?;
        counter(&text, name).ok_or_else(|| io::Error::other(format!("/proc/net/{file} has no {name}")))
    };
    Ok(TcpStatistics { resets: read("snmp", "OutRsts")?, repeated_syns: read("netstat", "TCPSynRetrans")? })
}

/// Each line of names is followed by a line of their values.
fn counter(text: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().filter(|line| line.starts_with("Tcp"));
    let column = lines.next()?.split(' ').position(|word| word == name)?;
    lines.next()?.split(' ').nth(column)?.parse().ok()
}

/// Whether no socket of the calling thread's namespace has ever accepted a connection.
pub(super) fn has_accepted_none() -> bool {
    is_zero("PassiveOpens")
}

/// Whether no socket of the calling thread's namespace is connected.
pub(crate) fn has_no_connections() -> bool {
    is_zero("CurrEstab")
}

fn is_zero(name: &str) -> bool {
    fs::read_to_string("/proc/thread-self/net/snmp").is_ok_and(|text| counter(&text, name) == Some(0))
}
