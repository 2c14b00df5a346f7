//! Matches an upstream's reply with its query.

use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::message::HEADER_BYTES;
use crate::message::question::Question;

/// Sends a query on a new connection, and reads its reply.
pub(super) async fn ask_on_stream(mut stream: TcpStream, query: &[u8]) -> io::Result<Vec<u8>> {
    let length = u16::try_from(query.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;

    let mut reply = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut reply).await?;
    if is_reply_to(&reply, query) { Ok(reply) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Whether `reply` is a response with the id, opcode and question of `query`. Error replies may omit the question.
pub(super) fn is_reply_to(reply: &[u8], query: &[u8]) -> bool {
    let (Some(header), Some(question)) = (reply.get(..HEADER_BYTES), Question::parse_first(query)) else {
        return false;
    };
    let same_exchange = header[..2] == query[..2] && header[2] & 0xf8 == 0x80 | query[2] & 0x78;
    let same_question = match header[4..6] {
        [0, 1] => reply.get(HEADER_BYTES..question.head.len()) == Some(&question.head[HEADER_BYTES..]),
        [0, 0] => reply.len() == HEADER_BYTES && !matches!(header[3] & 0xf, 0 | 3),
        _ => false,
    };
    same_exchange && same_question
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x01A\0\0\x01\0\x01";

    #[test]
    fn only_replies_to_this_query_are_accepted() {
        let check = |change: &[(usize, u8)], cut: usize, expected: bool| {
            let mut reply = QUERY[..QUERY.len() - cut].to_vec();
            reply[2] |= 0x80;
            change.iter().for_each(|(index, byte)| reply[*index] = *byte);
            assert_eq!(is_reply_to(&reply, QUERY), expected, "{reply:?}");
        };
        check(&[], 0, true);
        check(&[(3, 0x83)], 0, true);
        check(&[(0, 0x13)], 0, false);
        check(&[(2, 0x01)], 0, false);
        check(&[(2, 0x91)], 0, false);
        check(&[(13, b'a')], 0, false);
        check(&[(16, 28)], 0, false);
        check(&[], 1, false);
        check(&[(5, 2)], 0, false);
        check(&[(5, 0), (3, 0x81)], 7, true);
        check(&[(5, 0), (3, 0x80)], 7, false);
        check(&[(5, 0), (3, 0x81)], 6, false);
        check(&[], 8, false);
    }
}
