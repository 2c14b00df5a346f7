//! Parses unusual queries with hickory-server: additional records, other opcodes, malformed messages.
//!
//! hickory-server does not write the replies. Its encoder (0.26.3) produces malformed messages when it truncates, and
//! cannot hold a thousand records.

use crate::message::question::{Edns, QUERY_BYTES_MAX, Question};
use crate::message::rcode;
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::OpCode;
use hickory_server::server::Request;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// hickory-server requires a source address. It does not affect parsing.
const SOURCE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Why a query is rejected, regardless of the queried name.
pub(crate) struct ParseError {
    pub(crate) rcode: u16,
    pub(crate) edns: Option<Edns>,
    /// Whether the reply can echo the question.
    pub(crate) has_question: bool,
}

/// Parses a query that [`Question::parse`] has rejected.
pub(crate) fn parse(query: &[u8]) -> Result<Question<'_>, ParseError> {
    let fits = query.len() <= QUERY_BYTES_MAX;
    let request = fits.then(|| Request::from_bytes(query.to_vec(), SOURCE, Protocol::Udp).ok()).flatten();
    let edns = request.as_ref().and_then(|request| request.edns.as_ref()).map(|edns| Edns {
        payload_bytes: edns.max_payload(),
        version: edns.version(),
        dnssec_ok: edns.flags().dnssec_ok,
    });
    let question = Question::parse_first(query).filter(|_| query[4..6] == [0, 1]);
    let reject = |rcode, has_question| Err(ParseError { rcode, edns, has_question });
    let opcode = OpCode::from_u8(query[2] >> 3 & 0xf);
    match (opcode, question) {
        // UPDATE and NOTIFY are not supported. REFUSED makes clients give up immediately.
        (OpCode::Notify | OpCode::Update, question) => reject(rcode::REFUSED, question.is_some()),
        (OpCode::Query, Some(question)) if request.is_some() => Ok(Question { edns, ..question }),
        (OpCode::Query, question) => reject(rcode::FORMERR, question.is_some()),
        (_, question) => reject(rcode::NOTIMP, question.is_some()),
    }
}
