//! A minimal HTTP/1.1 client for the agent: one request per connection.

use std::io::{self, Read, Write};

use serde_json::Value;

/// An HTTP response.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The header lines, in lower case.
    pub head: Vec<String>,
    /// The body.
    pub body: String,
}

impl Response {
    /// The body as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("not JSON ({e}): {self:?}"))
    }

    /// Whether the response has this lower-case header line.
    pub fn has_header(&self, line: &str) -> bool {
        self.head.iter().any(|l| l == line)
    }
}

/// Sends one request and reads the whole response. `kind` is the body's content type.
pub fn ask(
    mut on: impl Read + Write,
    method: &str,
    path: &str,
    kind: &str,
    body: &[u8],
) -> io::Result<Response> {
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: {kind}\r\n\
         content-length: {}\r\n\r\n",
        body.len()
    );
    on.write_all(head.as_bytes())?;
    // Ignore write errors, because the server may reject the body without reading it.
    let _ = on.write_all(body);
    read_response(on)
}

/// Reads a response that ends with its connection.
pub fn read_response(mut on: impl Read) -> io::Result<Response> {
    let mut bytes = Vec::new();
    match on.read_to_end(&mut bytes) {
        // A server that leaves the body unread resets the connection after responding.
        Err(e) if e.kind() == io::ErrorKind::ConnectionReset && !bytes.is_empty() => {}
        read => drop(read?),
    }
    let text = String::from_utf8_lossy(&bytes);
    let (head, body) = text.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    let status =
        head.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or(io::ErrorKind::InvalidData)?;
    Ok(Response {
        status,
        head: head.lines().skip(1).map(str::to_lowercase).collect(),
        body: body.to_owned(),
    })
}
