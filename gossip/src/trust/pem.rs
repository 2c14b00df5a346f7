//! Reads PEM (RFC 7468) as it arrives from editors, secret stores and chats. No error quotes the text: it may be a key.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::text_file;

/// The contents of all blocks with this label. Line breaks do not matter, and may be written as `\n`.
pub(super) fn blocks(text: &str, label: &str) -> Result<Vec<Vec<u8>>, String> {
    let (begin, end) = (format!("-----BEGIN {label}-----"), format!("-----END {label}-----"));
    let read = |rest: &str| {
        let (body, _) =
            rest.split_once(&end).ok_or_else(|| format!("it is cut short: `{end}` is missing"))?;
        let body: String = body.replace("\\r", "").replace("\\n", "").split_whitespace().collect();
        BASE64.decode(body).map_err(|_| format!("its {label} block is damaged"))
    };
    text.split(&begin).skip(1).map(read).collect()
}

/// The first block with this label.
pub(super) fn first(text: &str, label: &str) -> Result<Vec<u8>, String> {
    blocks(text, label)?.into_iter().next().ok_or_else(|| format!("it has no {label} block"))
}

/// The text of a file.
pub(super) fn open(path: &Path) -> Result<String, String> {
    text_file::open(path).map_err(|error| error.to_string())
}
