//! Compression of frames and snapshot pages.

use std::borrow::Cow;
use std::cell::RefCell;
use std::io;

use zstd::bulk::{Compressor, Decompressor};

/// Minimum size of a body that is worth compressing.
const PACK_BYTES_MIN: usize = 512;
/// The compression level. This is zstd's fastest regular level, because time spent compressing delays the message.
const LEVEL: i32 = 1;
/// Size of the prefix, which holds the uncompressed length (little-endian), or 0 if the body is not compressed.
const PREFIX: usize = 4;

thread_local! {
    /// Reused because creating a compressor costs more than compressing most bodies: it allocates, and runs the CPUID
    /// instruction, which traps in a virtual machine.
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = const { RefCell::new(None) };
    static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
}

/// Calls `then` with this thread's compressor or decompressor.
fn with<T, U>(
    kept: &RefCell<Option<T>>,
    make: impl FnOnce() -> io::Result<T>,
    then: impl FnOnce(&mut T) -> io::Result<U>,
) -> io::Result<U> {
    let mut kept = kept.borrow_mut();
    match &mut *kept {
        Some(made) => then(made),
        none => then(none.insert(make()?)),
    }
}

/// Compresses with zstd.
pub(crate) fn compressed(body: &[u8]) -> io::Result<Vec<u8>> {
    COMPRESSOR.with(|kept| with(kept, || Compressor::new(LEVEL), |compressor| compressor.compress(body)))
}

/// Decompresses zstd data to at most `length` bytes.
pub(crate) fn decompressed(bytes: &[u8], length: usize) -> io::Result<Vec<u8>> {
    DECOMPRESSOR
        .with(|kept| with(kept, Decompressor::new, |decompressor| decompressor.decompress(bytes, length)))
}

/// Appends the body, compressed if that is shorter.
pub(crate) fn pack(body: &[u8], to: &mut Vec<u8>) {
    let packed = (body.len() >= PACK_BYTES_MIN).then(|| compressed(body).ok()).flatten();
    let packed = packed.filter(|packed| packed.len() < body.len());
    match (packed, u32::try_from(body.len())) {
        (Some(packed), Ok(length)) => {
            to.extend_from_slice(&length.to_le_bytes());
            to.extend_from_slice(&packed);
        }
        _ => {
            to.extend_from_slice(&[0; PREFIX]);
            to.extend_from_slice(body);
        }
    }
}

/// Reverses [`pack`]. `None` if the data is invalid or longer than `bytes_max`.
pub(crate) fn unpack(bytes: &[u8], bytes_max: usize) -> Option<Cow<'_, [u8]>> {
    let (length, body) = bytes.split_first_chunk::<PREFIX>()?;
    match u32::from_le_bytes(*length) as usize {
        0 => (body.len() <= bytes_max).then_some(Cow::Borrowed(body)),
        length if length > bytes_max => None,
        length => {
            let plain = decompressed(body, length).ok()?;
            (plain.len() == length).then_some(Cow::Owned(plain))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packed(body: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        pack(body, &mut bytes);
        bytes
    }

    #[test]
    fn a_packed_body_unpacks_unless_it_exceeds_the_limit() {
        for body in [&b""[..], b"short", &[7; 600], &[7; 100_000]] {
            assert_eq!(unpack(&packed(body), body.len()).as_deref(), Some(body));
            if !body.is_empty() {
                assert_eq!(unpack(&packed(body), body.len() - 1), None);
            }
        }
        assert!(packed(&[7; 100_000]).len() < 100);
    }

    #[test]
    fn a_wrong_length_is_rejected() {
        let mut bytes = packed(&[7; 600]);
        assert_eq!(unpack(&bytes[..2], 1000), None);
        assert_eq!(unpack(&bytes[..bytes.len() - 1], 1000), None);
        bytes[0] = bytes[0].wrapping_add(1);
        assert_eq!(unpack(&bytes, 1000), None);
    }
}
