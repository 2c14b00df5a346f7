//! Writes replies from the zones. Pure.
//!
//! hickory's encoder (0.26.4) compresses only 120 names, so a thousand records do not fit into its messages.

use crate::message::question::{Edns, OPT_BYTES};
use crate::message::{HEADER_BYTES, Transport, push_record, rtype};
use crate::scope::{Authority, NAME_SERVER_LABEL, Scope};
use crate::zone::records::RecordSet;
use crate::zone::srv::SrvRecordSet;
use rand::Rng;
use std::net::Ipv4Addr;

/// TTL of negative answers (RFC 2308 §5) and of SOA and NS records. With 30 s, a client that asks too early would miss
/// a new container for too long. With 0, dual-stack clients would ask for AAAA before every connection.
const NEGATIVE_TTL_S: u32 = 5;
/// The SOA record's timers: refresh, retry, expire and negative TTL. Only secondary servers use the first three.
const SOA_TIMERS_S: [u32; 4] = [3600, 600, 86_400, NEGATIVE_TTL_S];
/// First label of the SOA record's mailbox. The scope's suffix follows.
const MAILBOX_LABEL: &[u8] = b"\x0ahostmaster";

/// Largest UDP payload in IPv4. Replies only cross loopback, which does not fragment them.
const UDP_BYTES_MAX: u16 = 65_507;
/// The maximum query size advertised in replies. A query may be forwarded, so it has to fit every path (RFC 9715).
pub(super) const ADVERTISED_BYTES: u16 = 1232;
/// UDP payload without EDNS (RFC 1035 §4.2.1). Smaller EDNS sizes are treated as 512 (RFC 6891 §6.2.3).
const UDP_BYTES_MIN: u16 = 512;

/// The first offset that a 14-bit compression pointer cannot address.
const POINTER_END: usize = 1 << 14;

/// A section of a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    Answer,
    Authority,
    Additional,
}

/// A reply under construction: add the sections in order, then call [`Reply::finish`].
pub(crate) struct Reply<'o> {
    out: &'o mut Vec<u8>,
    edns: Option<Edns>,
    /// Where the records must end: the size limit minus the OPT record.
    end: usize,
    authoritative: bool,
    truncated: bool,
    /// Number of records in each section.
    counts: [u16; 3],
}

impl<'o> Reply<'o> {
    /// Starts a reply in `out`. `head` is the query's header and question.
    pub(crate) fn new(
        head: &[u8],
        edns: Option<Edns>,
        transport: Transport,
        out: &'o mut Vec<u8>,
    ) -> Reply<'o> {
        out.clear();
        out.extend_from_slice(head);
        let limit = match (transport, edns) {
            (Transport::Tcp, _) => u16::MAX,
            (Transport::Udp, None) => UDP_BYTES_MIN,
            (Transport::Udp, Some(edns)) => edns.payload_bytes.clamp(UDP_BYTES_MIN, UDP_BYTES_MAX),
        };
        let end = usize::from(limit) - edns.map_or(0, |_| OPT_BYTES);
        Reply { out, edns, end, authoritative: false, truncated: false, counts: [0; 3] }
    }

    /// Marks the reply as authoritative.
    pub(crate) fn set_authoritative(&mut self) {
        self.authoritative = true;
    }

    /// Answers with as many of `records` as fit. Clients that ignore the TC flag can use the partial answer.
    pub(crate) fn answer(&mut self, records: &RecordSet, rng: &mut impl Rng) {
        let room = self.end.saturating_sub(self.out.len());
        let appended = records.append(self.out, room, rng);
        self.counts[Section::Answer as usize] += appended as u16;
        self.truncated |= appended < records.len();
    }

    /// Answers with SRV records, and with as many of their targets' addresses as fit (RFC 2782). `ttl_s` is the TTL of
    /// the addresses.
    pub(crate) fn answer_srv(&mut self, records: &SrvRecordSet, ttl_s: u32, rng: &mut impl Rng) {
        let (appended, glue) = records.append(self.out, self.end, rng);
        self.counts[Section::Answer as usize] += appended as u16;
        self.truncated |= appended < records.len();
        for (target, address) in glue {
            // Skip targets that a compression pointer cannot address (RFC 1035 §4.1.4).
            if target < POINTER_END {
                self.push(Section::Additional, |out| {
                    let owner = pointer(target as u16);
                    push_record(out, owner, rtype::A, ttl_s, &address.octets());
                });
            }
        }
    }

    /// Answers with the name server's own address.
    pub(crate) fn name_server(&mut self, address: Ipv4Addr) {
        self.answer_one(rtype::A, NEGATIVE_TTL_S, |out| out.extend_from_slice(&address.octets()));
    }

    /// Answers with one record. `data` writes its data.
    pub(crate) fn answer_one(&mut self, rtype: u16, ttl_s: u32, data: impl FnOnce(&mut Vec<u8>)) {
        self.record(Section::Answer, HEADER_BYTES as u16, rtype, ttl_s, data);
    }

    /// Adds the authority's SOA record.
    pub(crate) fn soa(&mut self, section: Section, authority: Authority, scope: &Scope) {
        self.record(section, authority.owner, rtype::SOA, NEGATIVE_TTL_S, |out| {
            let suffix = push_name_server(out, authority, scope);
            out.extend_from_slice(MAILBOX_LABEL);
            out.extend_from_slice(&pointer(suffix));
            out.extend_from_slice(&authority.serial.to_be_bytes());
            out.extend(SOA_TIMERS_S.iter().flat_map(|timer| timer.to_be_bytes()));
        });
    }

    /// Answers with the authority's NS record.
    pub(crate) fn ns(&mut self, authority: Authority, scope: &Scope) {
        self.record(Section::Answer, authority.owner, rtype::NS, NEGATIVE_TTL_S, |out| {
            push_name_server(out, authority, scope);
        });
    }

    /// Writes the OPT record and completes the header.
    pub(crate) fn finish(self, rcode: u16) {
        let [answers, authorities, additional] = self.counts;
        let counts = [1, answers, authorities, additional + u16::from(self.edns.is_some())];
        if let Some(edns) = self.edns {
            // Version 0, and the query's DO flag (RFC 3225 §3).
            let ttl = u32::from(edns.dnssec_ok) << 15;
            self.out.push(0);
            self.out.extend_from_slice(&rtype::OPT.to_be_bytes());
            self.out.extend_from_slice(&ADVERTISED_BYTES.to_be_bytes());
            self.out.extend_from_slice(&ttl.to_be_bytes());
            self.out.extend_from_slice(&[0, 0]);
        }
        let [_, _, flags, more, tail @ ..] = &mut self.out[..HEADER_BYTES] else {
            unreachable!("a reply starts with the query's header");
        };
        // Sets QR, AA and TC; keeps the opcode and RD.
        *flags = 0x80 | *flags & 0x79 | u8::from(self.authoritative) << 2 | u8::from(self.truncated) << 1;
        // Always sets RA: Go's resolver rejects servers that neither answer nor recurse. Keeps CD.
        *more = 0x80 | *more & 0x10 | (rcode & 0xf) as u8;
        for (field, count) in tail.as_chunks_mut().0.iter_mut().zip(counts) {
            *field = count.to_be_bytes();
        }
    }

    /// Adds a record. `owner` is the offset of its owner's name in the message; `data` writes its data.
    fn record(
        &mut self,
        section: Section,
        owner: u16,
        rtype: u16,
        ttl_s: u32,
        data: impl FnOnce(&mut Vec<u8>),
    ) {
        self.push(section, |out| {
            push_record(out, pointer(owner), rtype, ttl_s, &[]);
            let start = out.len();
            data(out);
            let length = (out.len() - start) as u16;
            out[start - 2..start].copy_from_slice(&length.to_be_bytes());
        });
    }

    /// Adds a record, or nothing if it does not fit.
    fn push(&mut self, section: Section, record: impl FnOnce(&mut Vec<u8>)) {
        let start = self.out.len();
        record(self.out);
        if self.out.len() > self.end {
            self.out.truncate(start);
            // Omitting additional records does not set the TC flag (RFC 2181 §9).
            self.truncated |= section != Section::Additional;
        } else {
            self.counts[section as usize] += 1;
        }
    }
}

/// A compression pointer to an offset in the message (RFC 1035 §4.1.4).
fn pointer(offset: u16) -> [u8; 2] {
    (0xc000 | offset).to_be_bytes()
}

/// Appends the name server's name. Returns the offset of the scope's suffix in the message.
fn push_name_server(out: &mut Vec<u8>, authority: Authority, scope: &Scope) -> u16 {
    out.extend_from_slice(NAME_SERVER_LABEL);
    match authority.suffix {
        Some(suffix) => {
            out.extend_from_slice(&pointer(suffix));
            suffix
        }
        None => {
            let suffix = out.len() as u16;
            out.extend_from_slice(scope.suffix().wire());
            suffix
        }
    }
}
