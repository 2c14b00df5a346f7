//! Pairs the HTTP/1.x requests to one member with its responses. Pure.
//!
//! Only the first segment of each message is captured. A request acknowledges all that the server has sent so far, so
//! its response is the segment whose sequence number equals the request's acknowledgement number.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::mem;
use std::net::{IpAddr, SocketAddr};

use httparse::Status;
use netplumb::traffic::{CapturedSegment, RequestSample};

/// Maximum number of requests awaiting a response, and of connections in each of the two history maps.
const CONNECTIONS_MAX: usize = 2048;
/// Maximum length of a logged path. Longer paths are truncated.
pub(super) const PATH_BYTES_MAX: usize = 200;
const METHOD_BYTES_MAX: usize = 16;
const HEADERS_MAX: usize = 48;

/// The client's address and port, and the member's port.
type ConnectionKey = (SocketAddr, u16);

/// A request that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Exchange {
    /// When it ended, in microseconds since 1970.
    pub at_us: u64,
    pub client: IpAddr,
    /// Method and path. None if only the response was recognized.
    pub line: Option<(String, String)>,
    /// The HTTP status, from 101 to 599. None if the connection ended without a response.
    pub status: Option<u16>,
    /// The time to the first byte of the response.
    pub duration_us: Option<u64>,
}

#[derive(Debug)]
struct WaitingRequest {
    /// When the request arrived, in microseconds since 1970. None if the clock has jumped since then.
    at_us: Option<u64>,
    response_sequence: u32,
    line: (String, String),
    /// Whether the request line was complete. Otherwise only a response shows that this is HTTP.
    is_http: bool,
    /// Whether the server has sent only the HTTP version of its status line so far. BusyBox does that for CGI.
    awaits_status: bool,
}

/// The latest sequence numbers of a connection, which identify retransmissions.
#[derive(Debug, Clone, Copy, Default)]
struct ConnectionHistory {
    request: Option<u32>,
    response: Option<u32>,
    /// Whether the client pipelines its requests. If so, they cannot be paired with responses by sequence number.
    is_pipelined: bool,
}

/// The connections to one member.
#[derive(Debug, Default)]
pub(super) struct Exchanges {
    waiting: BTreeMap<ConnectionKey, WaitingRequest>,
    recent: BTreeMap<ConnectionKey, ConnectionHistory>,
    older: BTreeMap<ConnectionKey, ConnectionHistory>,
    sample: RequestSample,
    /// Set when a request may be missing or lacks its duration. The caller resets it.
    pub is_approximate: bool,
}

impl Exchanges {
    /// Processes a segment. Returns the exchange that it completes, if any.
    pub fn handle(&mut self, segment: &CapturedSegment<'_>) -> Option<Exchange> {
        let key = (segment.peer, segment.port);
        let answered = if segment.is_outgoing {
            self.response(key, segment)
        } else {
            self.request(key, segment);
            None
        };
        // After an interim response or a split status line, the rest of the response may be outside the sample.
        if self.waiting.get(&key).is_some_and(|request| !self.sample.contains(request.response_sequence)) {
            self.waiting.remove(&key);
            self.is_approximate = true;
        }
        if !segment.is_last {
            return answered;
        }
        if let Some(history) = self.recent.get_mut(&key).or(self.older.get_mut(&key)) {
            history.is_pipelined = false;
        }
        answered.or(self.waiting.remove(&key).and_then(|request| request.unanswered(key, segment.at_us)))
    }

    /// Discards timings that a clock jump may have distorted: the start times of waiting requests, and the durations in
    /// `ended`.
    pub fn clock_jumped(&mut self, ended: &mut [Exchange]) {
        self.is_approximate |= !ended.is_empty();
        ended.iter_mut().for_each(|exchange| exchange.duration_us = None);
        self.waiting.values_mut().for_each(|request| request.at_us = None);
    }

    /// Drops the waiting requests whose responses will no longer be captured.
    pub fn set_sample(&mut self, sample: RequestSample) {
        self.sample = sample;
        self.waiting.retain(|_, request| sample.contains(request.response_sequence));
    }

    /// Returns the waiting requests as unanswered. Called when the capture ends, for example because the member left.
    pub fn finish(self, at_us: u64) -> Vec<Exchange> {
        self.waiting.into_iter().filter_map(|(key, request)| request.unanswered(key, at_us)).collect()
    }

    fn request(&mut self, key: ConnectionKey, segment: &CapturedSegment<'_>) {
        let Some((request, is_followed)) = parse_request(segment) else { return };
        let overtakes = self
            .waiting
            .get(&key)
            .is_some_and(|earlier| earlier.is_http && earlier.response_sequence == segment.acknowledged);
        let history = self.history(key);
        if history.request.replace(segment.sequence) == Some(segment.sequence) {
            return;
        }
        // Whether the client sent this request before it received the latest response.
        let crosses = history.response == Some(segment.acknowledged);
        let can_pair = !(history.is_pipelined || overtakes || crosses);
        history.is_pipelined = !can_pair || is_followed;
        self.is_approximate |= !can_pair || is_followed;
        if can_pair {
            let lost = self.waiting.insert(key, request);
            let lost = if self.waiting.len() > CONNECTIONS_MAX {
                self.waiting.pop_first().map(|(_, first)| first)
            } else {
                lost
            };
            self.is_approximate |= lost.is_some_and(|lost| lost.is_http);
        }
    }

    fn response(&mut self, key: ConnectionKey, segment: &CapturedSegment<'_>) -> Option<Exchange> {
        let request =
            self.waiting.get_mut(&key).filter(|request| request.response_sequence == segment.sequence);
        let next_sequence = segment.sequence.wrapping_add(segment.payload.len() as u32);
        if matches!(segment.payload, b"HTTP/1.0 " | b"HTTP/1.1 ") {
            self.is_approximate |= request.is_none();
            let request = request?;
            (request.response_sequence, request.awaits_status) = (next_sequence, true);
            return None;
        }
        let awaits_status = request.as_ref().is_some_and(|request| request.awaits_status);
        let Some(status) = parse_status(segment.payload, awaits_status) else {
            // Either the server is just closing the connection, or it has sent a status that cannot be parsed.
            if request.is_none() || awaits_status || !segment.payload.is_empty() {
                self.is_approximate |= self.waiting.remove(&key)?.is_http;
            }
            return None;
        };
        if status < 200 && status != 101 {
            // This is an interim (1xx) response. The final response follows it.
            request?.response_sequence = next_sequence;
            return None;
        }
        let is_paired = request.is_some();
        if self.history(key).response.replace(segment.sequence) == Some(segment.sequence) {
            return None;
        }
        let request = self.waiting.remove(&key).filter(|_| is_paired);
        let duration_us = request.as_ref().and_then(|request| segment.at_us.checked_sub(request.at_us?));
        self.is_approximate |= duration_us.is_none();
        let line = request.map(|request| request.line);
        Some(Exchange { at_us: segment.at_us, client: key.0.ip(), line, status: Some(status), duration_us })
    }

    /// Returns a connection's history. When `recent` is full, it replaces `older`. This discards the connections that
    /// have been idle since the previous replacement.
    fn history(&mut self, key: ConnectionKey) -> &mut ConnectionHistory {
        if self.recent.len() >= CONNECTIONS_MAX {
            self.older = mem::take(&mut self.recent);
        }
        self.recent.entry(key).or_insert_with(|| self.older.remove(&key).unwrap_or_default())
    }
}

impl WaitingRequest {
    fn unanswered(self, (client, _): ConnectionKey, at_us: u64) -> Option<Exchange> {
        let line = Some(self.line);
        self.is_http.then(|| Exchange { at_us, client: client.ip(), line, status: None, duration_us: None })
    }
}

/// Parses the request at the start of a segment. Also returns whether another request follows in the same segment.
fn parse_request(segment: &CapturedSegment<'_>) -> Option<(WaitingRequest, bool)> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let is_followed = match request.parse(segment.payload) {
        Ok(Status::Complete(head)) => {
            body_bytes(request.headers).is_some_and(|body| segment.payload.len() - head > body)
        }
        Err(_) if request.version.is_none() => return None,
        _ => false,
    };
    let method = request.method.filter(|method| method.len() <= METHOD_BYTES_MAX)?;
    let path = match request.path {
        Some(target) => path_of(target.as_bytes(), true),
        None => path_of(segment.payload.get(method.len() + 1..)?, false),
    };
    let request = WaitingRequest {
        at_us: Some(segment.at_us),
        response_sequence: segment.acknowledged,
        line: (method.to_owned(), path),
        is_http: request.version.is_some(),
        awaits_status: false,
    };
    Some((request, is_followed))
}

fn parse_status(payload: &[u8], follows_version: bool) -> Option<u16> {
    let status = if follows_version {
        str::from_utf8(payload.get(..3)?).ok()?.parse().ok()
    } else {
        let mut response = httparse::Response::new(&mut []);
        // Ignore the result: the parser sets the status code even though it has no room to store the headers.
        let _ = response.parse(payload);
        response.code
    };
    status.filter(|status| (100..600).contains(status))
}

/// The length of the body. None if the headers do not specify it.
fn body_bytes(headers: &[httparse::Header<'_>]) -> Option<usize> {
    let find = |name| headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
    match (find("transfer-encoding"), find("content-length")) {
        (Some(_), _) => None,
        (None, Some(length)) => str::from_utf8(length.value).ok()?.parse().ok(),
        (None, None) => Some(0),
    }
}

/// The path of a request target in printable ASCII, followed by `…` if it was truncated. Leaves out the parts that
/// often hold secrets: query, parameters, and the authority of a URL.
fn path_of(target: &[u8], is_complete: bool) -> String {
    let end = target.iter().position(|byte| b"?#;".contains(byte));
    let mut bytes = &target[..end.unwrap_or(target.len())];
    if !bytes.starts_with(b"/") {
        let third_slash = bytes.iter().enumerate().filter(|(_, byte)| **byte == b'/').nth(2);
        bytes = third_slash.map_or(b"*", |(start, _)| &bytes[start..]);
    }
    let mut path = String::with_capacity(bytes.len().min(PATH_BYTES_MAX));
    for byte in bytes {
        match byte {
            _ if path.len() >= PATH_BYTES_MAX => return path + "…",
            b'!'..=b'~' => path.push(char::from(*byte)),
            _ => _ = write!(path, "%{byte:02X}"),
        }
    }
    if is_complete || end.is_some() { path } else { path + "…" }
}
