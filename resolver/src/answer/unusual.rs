//! Everything except ordinary questions, with hickory-server: it reads the query, and writes the reply unless the query
//! turns out to be a question that the zones can answer. Pure.

use super::reply::ADVERTISED_BYTES;
use crate::message::HEADER_BYTES;
use crate::message::question::{self, QUERY_BYTES_MAX, Question};
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{Edns, Header, Metadata, OpCode, ResponseCode};
use hickory_server::proto::serialize::binary::{BinDecodable as _, BinDecoder, BinEncoder};
use hickory_server::server::Request;
use hickory_server::zone_handler::{MessageResponseBuilder, Queries};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// hickory-server requires a source address. It does not affect parsing.
const SOURCE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// A query of any form that has at least a header.
pub(super) struct UnusualQuery<'q> {
    bytes: &'q [u8],
    /// None if the query is malformed or too long.
    request: Option<Request>,
}

impl<'q> UnusualQuery<'q> {
    pub(super) fn read(bytes: &'q [u8]) -> Self {
        let fits = bytes.len() <= QUERY_BYTES_MAX;
        let request = fits.then(|| Request::from_bytes(bytes.to_vec(), SOURCE, Protocol::Udp).ok()).flatten();
        Self { bytes, request }
    }

    /// The question for the zones, or the reason why the query is rejected whatever name it asks for.
    pub(super) fn question(&self) -> Result<Question<'q>, ResponseCode> {
        match OpCode::from_u8(self.bytes[2] >> 3 & 0xf) {
            OpCode::Query => {}
            // REFUSED makes clients give up immediately.
            OpCode::Notify | OpCode::Update => return Err(ResponseCode::Refused),
            _ => return Err(ResponseCode::NotImp),
        }
        let (request, question) =
            self.request.as_ref().zip(self.only_question()).ok_or(ResponseCode::FormErr)?;
        let edns = match &request.edns {
            Some(edns) if edns.version() != 0 => return Err(ResponseCode::BADVERS),
            Some(edns) => {
                Some(question::Edns { payload_bytes: edns.max_payload(), dnssec_ok: edns.flags().dnssec_ok })
            }
            None => None,
        };
        Some(Question { edns, ..question }).filter(Question::is_served).ok_or(ResponseCode::Refused)
    }

    /// Writes a reply without records. It echoes the question if there is exactly one, and that one is valid.
    pub(super) fn reject(&self, code: ResponseCode, out: &mut Vec<u8>) {
        let mut decoder =
            BinDecoder::new(self.only_question().map_or(&self.bytes[..HEADER_BYTES], |only| only.head));
        let header = Header::read(&mut decoder).expect("any twelve bytes are a header");
        let queries = Queries::read(&mut decoder, 1).unwrap_or_else(|_| no_queries());
        let edns = self.request.as_ref().and_then(|request| request.edns.as_ref()).map(|asked| {
            let mut edns = Edns::new();
            edns.set_max_payload(ADVERTISED_BYTES).set_dnssec_ok(asked.flags().dnssec_ok);
            edns
        });
        let mut metadata = Metadata::response_from_request(&header.metadata);
        // Go's resolver rejects servers that neither answer nor recurse.
        (metadata.response_code, metadata.recursion_available) = (code, true);
        let response = MessageResponseBuilder::new(&queries, edns.as_ref()).build_no_records(metadata);
        out.clear();
        response.destructive_emit(&mut BinEncoder::new(out)).expect("a header and a question always fit");
    }

    fn only_question(&self) -> Option<Question<'q>> {
        Question::parse_first(self.bytes).filter(|_| self.bytes[4..6] == [0, 1])
    }
}

fn no_queries() -> Queries {
    Queries::read(&mut BinDecoder::new(&[]), 0).expect("there is nothing to read")
}
