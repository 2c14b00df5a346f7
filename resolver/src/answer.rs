//! Answers a query from a scope. Pure: no IO.

mod reply;
mod unusual;

use self::reply::{Reply, Section};
use self::unusual::UnusualQuery;
use crate::message::name::Suffix;
use crate::message::question::Question;
use crate::message::{HEADER_BYTES, Transport, rcode, rtype};
use crate::scope::{Authority, Content, Lookup, Scope};
use hickory_server::proto::op::ResponseCode;
use rand::Rng;

/// What to do with a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Send the reply that was written.
    Reply {
        /// The response code; may be an extended one (RFC 6891 §6.1.3).
        rcode: u16,
        /// The zone that the name belongs to, as an index into [`Scope::zones`].
        zone: Option<usize>,
    },
    /// Forward the query to an upstream.
    Forward,
    /// Send nothing.
    Drop(DropReason),
}

/// Why a query got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropReason {
    /// The query is shorter than a header, so there is no id to reply to.
    Short,
    /// The message is a response: replying could start a loop.
    Response,
    /// The query's source address cannot receive a reply.
    Source,
    /// The socket did not accept the reply.
    Send,
    /// The code that answers the query panicked.
    Panic,
}

/// Answers `query` from the zones of `scope`. Accepts any bytes.
///
/// With [`Outcome::Reply`], `out` holds the complete message, without the TCP length prefix. Otherwise its content
/// is undefined.
pub fn answer(
    query: &[u8],
    scope: &Scope,
    transport: Transport,
    rng: &mut impl Rng,
    out: &mut Vec<u8>,
) -> Outcome {
    match query.get(..HEADER_BYTES) {
        None => return Outcome::Drop(DropReason::Short),
        Some(header) if header[2] & 0x80 != 0 => return Outcome::Drop(DropReason::Response),
        Some(_) => {}
    }
    let question = match Question::parse(query) {
        Some(question) => question,
        None => {
            let unusual = UnusualQuery::read(query);
            match unusual.question() {
                Ok(question) => question,
                Err(code) => {
                    unusual.reject(code, out);
                    return Outcome::Reply { rcode: code.into(), zone: None };
                }
            }
        }
    };
    let reply = Reply::new(question.head, question.edns, transport, out);
    match scope.lookup(&question.name) {
        Lookup::Outside if scope.forwards() => Outcome::Forward,
        // Do not reply with REFUSED: musl would skip the rest of its search list, and glibc would retry and report a
        // temporary failure. These replies have no SOA record, so clients do not cache them (RFC 2308 §5).
        Lookup::Outside if scope.is_above_suffix(&question.name) => finish(reply, rcode::NOERROR),
        Lookup::Outside => finish(reply, rcode::NXDOMAIN),
        Lookup::NotReady => finish(reply, rcode::SERVFAIL),
        Lookup::Inside { authority, zone, content } => {
            let rcode = answer_inside(reply, &question, scope, authority, &content, rng);
            Outcome::Reply { rcode, zone }
        }
    }
}

/// Answers a query for a private name with one of the container's search domains appended, such as
/// `db.shop.internal.svc.cluster.local`. With `ndots:5`, each lookup begins with such queries, and would wait for the upstreams.
/// Returns [`Outcome::Forward`] for any other query.
pub(crate) fn answer_searched(
    query: &[u8],
    scope: &Scope,
    domains: &[String],
    transport: Transport,
    out: &mut Vec<u8>,
) -> Outcome {
    let Some(question) = Question::parse(query) else { return Outcome::Forward };
    for domain in domains {
        let Some(labels) = Suffix::parse(domain).and_then(|domain| question.name.strip(&domain)) else {
            continue;
        };
        if scope.has_private_name(labels) {
            return answer_empty(&question, rcode::NXDOMAIN, transport, out);
        }
    }
    Outcome::Forward
}

/// Writes a reply without records, which clients do not cache.
pub(crate) fn answer_empty(
    question: &Question<'_>,
    rcode: u16,
    transport: Transport,
    out: &mut Vec<u8>,
) -> Outcome {
    finish(Reply::new(question.head, question.edns, transport, out), rcode)
}

/// Writes a SERVFAIL reply to a query that could not be forwarded, or that no upstream answered.
pub(crate) fn servfail(query: &[u8], out: &mut Vec<u8>) {
    UnusualQuery::read(query).reject(ResponseCode::ServFail, out);
}

fn finish(reply: Reply<'_>, rcode: u16) -> Outcome {
    reply.finish(rcode);
    Outcome::Reply { rcode, zone: None }
}

/// Answers a question about a name in one of our zones. Returns the response code.
fn answer_inside(
    mut reply: Reply<'_>,
    question: &Question<'_>,
    scope: &Scope,
    authority: Authority,
    content: &Content<'_>,
    rng: &mut impl Rng,
) -> u16 {
    reply.set_authoritative();
    let mut code = rcode::NOERROR;
    match (content, question.rtype) {
        (Content::Apex, rtype::SOA | rtype::ANY) => reply.soa(Section::Answer, authority, scope),
        (Content::Apex, rtype::NS) => reply.ns(authority, scope),
        (Content::NameServer, rtype::A | rtype::ANY) => reply.name_server(scope.name_server()),
        // ANY gets a single record set (RFC 8482 §4.1).
        (Content::Records(zone, records), rtype::SRV | rtype::ANY) if !records.srv.is_empty() => {
            reply.answer_srv(&records.srv, zone.ttl_s(), rng);
        }
        (Content::Records(_, records), rtype::A | rtype::ANY) if !records.a.is_empty() => {
            reply.answer(&records.a, rng)
        }
        (Content::Stable(zone, address), rtype::A | rtype::ANY) => {
            reply.answer_one(rtype::A, zone.ttl_s(), |out| out.extend_from_slice(&address.octets()));
        }
        (Content::Records(_, records), rtype::AAAA) if scope.has_ipv6() && !records.aaaa.is_empty() => {
            reply.answer(&records.aaaa, rng)
        }
        (Content::Records(zone, records), rtype::TXT) if !records.txt.is_empty() => {
            reply.answer_one(rtype::TXT, zone.ttl_s(), |out| out.extend_from_slice(records.txt.data()));
        }
        (Content::Pointer(zone, labels), rtype::PTR | rtype::ANY) => {
            reply.answer_one(rtype::PTR, zone.ttl_s(), |out| {
                out.extend_from_slice(labels);
                out.extend_from_slice(zone.name().map_or(zone.suffix(), |name| &name.suffix).wire());
            });
        }
        _ => {
            if matches!(content, Content::Missing) {
                code = rcode::NXDOMAIN;
            }
            reply.soa(Section::Authority, negative_authority(question, scope, authority), scope);
        }
    }
    reply.finish(code);
    code
}

/// The authority for a negative answer. DS records belong to the parent zone, which for a network is the scope's suffix
/// (RFC 4035 §3.1.4.1).
fn negative_authority(question: &Question<'_>, scope: &Scope, authority: Authority) -> Authority {
    match (question.rtype, authority.suffix) {
        (rtype::DS, Some(_)) if usize::from(authority.owner) == HEADER_BYTES => {
            scope.authority(&question.name)
        }
        _ => authority,
    }
}

#[cfg(test)]
mod properties;
#[cfg(test)]
mod short_name_tests;
#[cfg(test)]
mod srv_tests;
#[cfg(test)]
mod tests;
