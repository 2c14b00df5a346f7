//! Reads text files as people save them, on any system.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The size limit for configuration, PEM files and other text from people, in bytes.
pub const BYTES_MAX: u64 = 1 << 20;

/// Reads a file with [`read`].
///
/// # Errors
/// The file cannot be read, or is too large.
pub fn open(path: &Path) -> io::Result<String> {
    read(File::open(path)?)
}

/// Reads UTF-8, UTF-16 with a byte order mark, or else Latin-1. The result has no byte order mark.
///
/// # Errors
/// The source fails, or has more than [`BYTES_MAX`].
pub fn read(source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if source.take(BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "it is larger than the limit of 1 MiB"));
    }
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&rest.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    Ok(match &bytes[..] {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => match std::str::from_utf8(rest) {
            Ok(text) => text.to_owned(),
            Err(_) => rest.iter().copied().map(char::from).collect(),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_gives_the_same_text() {
        let text = "# café\r\n";
        let marked = format!("\u{feff}{text}");
        for bytes in [
            text.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            b"# caf\xe9\r\n".to_vec(),
        ] {
            assert_eq!(read(&bytes[..]).unwrap(), text, "{bytes:?}");
        }
    }

    #[test]
    fn endless_input_is_refused() {
        assert_eq!(read(io::repeat(b'a')).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
