//! Wire format of a frame: one byte for the version, a header, and the compressed keys. Most frames are duplicates, so
//! the header is separate and can be parsed without decompressing the keys.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::records::delta::{Delta, KeyValue, STATE_BYTES_MAX, VersionRange};
use crate::records::shared::shared;
use crate::transport::compression::{pack, unpack};

/// The only supported frame format.
const FORMAT: u8 = 1;

/// The part of a frame before its keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header<'a> {
    pub(crate) node_id: &'a str,
    pub(crate) generation: u64,
    pub(crate) address: SocketAddr,
    pub(crate) range: VersionRange,
    /// True for a new change, which receivers forward. False for a repair meant for one host.
    pub(crate) is_news: bool,
}

/// A frame with a parsed header.
#[derive(Debug)]
pub(crate) struct Frame<'a> {
    pub(crate) header: Header<'a>,
    rest: &'a [u8],
}

/// The bytes are not a frame of this format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a frame in format {FORMAT}")]
pub(crate) struct MalformedFrame;

/// Encodes a delta.
pub(crate) fn encode(delta: &Delta<'_>, is_news: bool) -> Bytes {
    let header = Header {
        node_id: &delta.owner.node_id,
        generation: delta.owner.generation,
        address: delta.owner.address,
        range: delta.range,
        is_news,
    };
    let mut frame = vec![FORMAT];
    postcard::to_extend(&header, &mut frame).expect("serializing to a vector cannot fail");
    let body = postcard::to_vec(&delta.key_values).expect("text and numbers are serializable");
    pack(&body, &mut frame);
    frame.into()
}

impl<'a> Frame<'a> {
    /// Parses the header.
    pub(crate) fn of(bytes: &'a [u8]) -> Result<Self, MalformedFrame> {
        let bytes = bytes.strip_prefix(&[FORMAT]).ok_or(MalformedFrame)?;
        let (header, rest) = postcard::take_from_bytes(bytes).map_err(|_| MalformedFrame)?;
        Ok(Self { header, rest })
    }

    /// Decompresses the keys, for [`key_values`].
    pub(crate) fn body(&self) -> Result<Arc<[u8]>, MalformedFrame> {
        shared([self.rest], || unpack(self.rest, STATE_BYTES_MAX).map(Arc::from).ok_or(MalformedFrame))
    }
}

/// Parses the keys in a frame's body.
pub(crate) fn key_values(body: &[u8]) -> Result<Vec<KeyValue<'_>>, MalformedFrame> {
    match postcard::take_from_bytes(body) {
        Ok((key_values, [])) => Ok(key_values),
        _ => Err(MalformedFrame),
    }
}

#[cfg(test)]
mod tests {
    use crate::records::owner::Owner;
    use proptest::prelude::*;

    use super::*;
    use crate::records::delta::Status;

    fn delta<'a>(keys: &'a [String], value: &'a str) -> Delta<'a> {
        let status = |version| [Status::Set, Status::Deleted][version as usize % 2];
        let kv = |(version, key)| KeyValue { key, value, version, status: status(version) };
        Delta {
            owner: Owner::new("0123456789ab", 7, "[fd00::1]:7946".parse().unwrap()),
            range: VersionRange { from: 0, to: keys.len() as u64, gc: 3 },
            key_values: (1..).zip(keys.iter().map(String::as_str)).map(kv).collect(),
        }
    }

    #[test]
    fn a_frame_decodes_to_its_delta() {
        let keys: Vec<String> = (0..20).map(|n| format!("mem/pn-0/{n:016x}")).collect();
        for keys in [&keys[..], &keys[..1], &[]] {
            let delta = delta(keys, r#"{"v":1,"c":5,"state":"ready"}"#);
            let bytes = encode(&delta, true);
            let frame = Frame::of(&bytes).unwrap();
            let Header { node_id, generation, address, range, is_news } = frame.header;
            assert!(is_news);
            let owner = Owner::new(node_id, generation, address);
            assert_eq!((&owner, range), (&delta.owner, delta.range));
            assert_eq!(key_values(&frame.body().unwrap()).unwrap(), delta.key_values);
        }
    }

    #[test]
    fn the_wire_format_is_stable() {
        let keys = ["host".to_owned()];
        let bytes = encode(&delta(&keys, "{}"), true);
        let expected = b"\x01\x0c0123456789ab\x07\x01\xfd\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\x8a\x3e\0\x01\x03\x01\0\0\0\0\x01\x04host\x02{}\x01\x01";
        assert_eq!(&bytes[..], &expected[..]);
    }

    #[test]
    fn another_format_is_rejected() {
        let mut bytes = encode(&delta(&["host".to_owned()], "{}"), true).to_vec();
        bytes[0] = 2;
        assert_eq!(Frame::of(&bytes).unwrap_err(), MalformedFrame);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            for bytes in [bytes.clone(), [vec![FORMAT], bytes].concat()] {
                if let Ok(frame) = Frame::of(&bytes) && let Ok(body) = frame.body() {
                    _ = key_values(&body);
                }
            }
        }
    }
}
