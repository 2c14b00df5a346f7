//! The DNS wire format (RFC 1035 §4): constants, names, questions and records.

pub(crate) mod name;
pub(crate) mod question;

/// How a query arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// A datagram. The reply has at most 512 bytes, or the size that the client advertises with EDNS.
    Udp,
    /// A stream. The reply has at most 65,535 bytes.
    Tcp,
}

/// Length of a message's header. The question follows it.
pub(crate) const HEADER_BYTES: usize = 12;
/// The Internet class.
pub(crate) const CLASS_IN: u16 = 1;
/// A compression pointer (RFC 1035 §4.1.4) to the question's name.
pub(crate) const QUESTION_NAME: [u8; 2] = [0xc0, HEADER_BYTES as u8];
/// Length of a record before its data: a compression pointer to its owner, type, class, TTL and data length.
pub(crate) const RECORD_HEADER_BYTES: usize = 12;

/// Record types (IANA "Resource Record (RR) TYPEs").
pub(crate) mod rtype {
    pub(crate) const A: u16 = 1;
    pub(crate) const NS: u16 = 2;
    pub(crate) const SOA: u16 = 6;
    pub(crate) const PTR: u16 = 12;
    pub(crate) const TXT: u16 = 16;
    pub(crate) const AAAA: u16 = 28;
    pub(crate) const SRV: u16 = 33;
    pub(crate) const OPT: u16 = 41;
    pub(crate) const DS: u16 = 43;
    pub(crate) const IXFR: u16 = 251;
    pub(crate) const AXFR: u16 = 252;
    pub(crate) const ANY: u16 = 255;
}

/// Response codes (IANA "DNS RCODEs").
pub(crate) mod rcode {
    pub(crate) const NOERROR: u16 = 0;
    pub(crate) const SERVFAIL: u16 = 2;
    pub(crate) const NXDOMAIN: u16 = 3;
}

/// Appends a record.
pub(crate) fn push_record(out: &mut Vec<u8>, owner: [u8; 2], rtype: u16, ttl_s: u32, data: &[u8]) {
    out.extend_from_slice(&owner);
    out.extend_from_slice(&rtype.to_be_bytes());
    out.extend_from_slice(&CLASS_IN.to_be_bytes());
    out.extend_from_slice(&ttl_s.to_be_bytes());
    out.extend_from_slice(&(data.len() as u16).to_be_bytes());
    out.extend_from_slice(data);
}
