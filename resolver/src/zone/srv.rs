//! SRV records (RFC 2782): the published ports of the containers behind a name.

use crate::message::{QUESTION_NAME, RECORD_HEADER_BYTES, push_record, rtype};
use rand::{Rng, RngExt};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::net::Ipv4Addr;

/// A port a container publishes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The service, such as `http`. Prefixed with an underscore, it forms the first label of the SRV record's name.
    pub service: String,
    /// `tcp` or `udp`. Prefixed with an underscore, it forms the second label.
    pub protocol: Cow<'static, str>,
    /// The port number.
    pub number: u16,
}

/// The target of an SRV record.
pub(crate) struct SrvTarget {
    /// Whether the target's host is suspect. If so, clients should try the other targets first.
    pub(crate) suspect: bool,
    /// The target's complete name in wire format.
    pub(crate) name: Vec<u8>,
    pub(crate) port: u16,
    /// The name's address. `None` if the name has several.
    pub(crate) address: Option<Ipv4Addr>,
}

/// All targets have the same weight, so clients choose each with the same probability.
const WEIGHT: u16 = 1;
/// Length of an SRV record's data before the target's name: priority, weight, port.
const BEFORE_TARGET_BYTES: usize = 6;

/// The SRV records of one name.
#[derive(Debug, Default)]
pub(crate) struct SrvRecordSet {
    records: Box<[SrvRecord]>,
}

#[derive(Debug)]
struct SrvRecord {
    wire: Box<[u8]>,
    address: Option<Ipv4Addr>,
}

/// Offset of a target's name in the message, and its address.
pub(crate) type Glue = (usize, Ipv4Addr);

impl SrvRecordSet {
    pub(crate) fn new(ttl_s: u32, targets: impl Iterator<Item = SrvTarget>) -> SrvRecordSet {
        let encode = |target: SrvTarget| {
            let mut data = Vec::with_capacity(BEFORE_TARGET_BYTES + target.name.len());
            data.extend_from_slice(&u16::from(target.suspect).to_be_bytes());
            data.extend_from_slice(&WEIGHT.to_be_bytes());
            data.extend_from_slice(&target.port.to_be_bytes());
            // RFC 2782 forbids name compression here.
            data.extend_from_slice(&target.name);
            let mut wire = Vec::with_capacity(RECORD_HEADER_BYTES + data.len());
            push_record(&mut wire, QUESTION_NAME, rtype::SRV, ttl_s, &data);
            SrvRecord { wire: wire.into(), address: target.address }
        };
        SrvRecordSet { records: targets.map(encode).collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Appends as many records as fit before the offset `end`, starting with a random one. Returns how many were
    /// appended, and the glue for each target that has a single address.
    pub(crate) fn append<'s, R: Rng>(
        &'s self,
        out: &mut Vec<u8>,
        end: usize,
        rng: &mut R,
    ) -> (usize, impl Iterator<Item = Glue> + use<'s, R>) {
        let (before, from) = self.records.split_at(rng.random_range(0..self.len().max(1)));
        let records = from.iter().chain(before);
        let (mut at, mut appended) = (out.len(), 0);
        for record in records.clone() {
            if out.len() + record.wire.len() > end {
                break;
            }
            out.extend_from_slice(&record.wire);
            appended += 1;
        }
        let glue = records.take(appended).filter_map(move |record| {
            let target = at + RECORD_HEADER_BYTES + BEFORE_TARGET_BYTES;
            at += record.wire.len();
            record.address.map(|address| (target, address))
        });
        (appended, glue)
    }
}
