//! Parses ordinary queries: one question, and optionally an OPT record. `answer::unusual` reads all others.

use super::name::QuestionName;
use super::{CLASS_IN, HEADER_BYTES, rtype};

/// Longest accepted query. Real ones are far shorter.
pub(crate) const QUERY_BYTES_MAX: usize = 4096;
/// Length of the type and class that follow the question's name.
const TYPE_AND_CLASS_BYTES: usize = 4;
/// Length of an OPT record without options: root name, type, size, flags, length (RFC 6891 §6.1.2).
pub(crate) const OPT_BYTES: usize = 11;

/// A query with one question.
pub(crate) struct Question<'q> {
    /// Header and question as received. The reply echoes them, because clients may check the name's case (0x20).
    pub(crate) head: &'q [u8],
    pub(crate) name: QuestionName,
    pub(crate) rtype: u16,
    pub(crate) class: u16,
    pub(crate) edns: Option<Edns>,
}

/// The content of an OPT record (RFC 6891 §6.1.3), without its options: they are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Edns {
    /// The client's UDP payload size in bytes.
    pub(crate) payload_bytes: u16,

    pub(crate) dnssec_ok: bool,
}

impl<'q> Question<'q> {
    /// Parses a standard query with one served question and optionally an OPT record. `None` for any other query.
    pub(crate) fn parse(query: &'q [u8]) -> Option<Question<'q>> {
        let opts = match query.get(..HEADER_BYTES)? {
            [_, _, flags, _, 0, 1, 0, 0, 0, 0, 0, opts @ (0 | 1)] if flags & 0xf8 == 0 => *opts,
            _ => return None,
        };
        let mut question = Question::parse_first(query).filter(|_| query.len() <= QUERY_BYTES_MAX)?;
        match (opts, &query[question.head.len()..]) {
            (0, []) => {}
            (1, opt) => question.edns = Some(parse_opt(opt)?),
            _ => return None,
        }
        question.is_served().then_some(question)
    }

    /// Whether this server answers such questions: not those of other classes, and no zone transfers.
    pub(crate) fn is_served(&self) -> bool {
        self.class == CLASS_IN && !matches!(self.rtype, rtype::AXFR | rtype::IXFR)
    }

    /// Parses the first question and ignores the rest.
    pub(crate) fn parse_first(query: &'q [u8]) -> Option<Question<'q>> {
        let name = QuestionName::parse(query.get(HEADER_BYTES..)?)?;
        let name_end = HEADER_BYTES + name.len();
        let end = name_end + TYPE_AND_CLASS_BYTES;
        let [t0, t1, c0, c1] = *query.get(name_end..end)?.first_chunk()?;
        let (rtype, class) = (u16::from_be_bytes([t0, t1]), u16::from_be_bytes([c0, c1]));
        Some(Question { head: &query[..end], name, rtype, class, edns: None })
    }
}

/// Parses an OPT record of version 0 at the end of the message. `None` for anything else.
fn parse_opt(record: &[u8]) -> Option<Edns> {
    let (fixed, options) = record.split_first_chunk::<OPT_BYTES>()?;
    let [root, t0, t1, s0, s1, _, version, flags, _, l0, l1] = *fixed;
    let fits = options.len() == usize::from(u16::from_be_bytes([l0, l1]));
    if root != 0 || version != 0 || u16::from_be_bytes([t0, t1]) != rtype::OPT || !fits {
        return None;
    }
    Some(Edns { payload_bytes: u16::from_be_bytes([s0, s1]), dnssec_ok: flags & 0x80 != 0 })
}
