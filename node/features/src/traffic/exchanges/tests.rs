//! Requests and responses as they appear on the wire, well-formed or not.

use proptest::prelude::*;

use super::*;

const GET: &str = "GET /a HTTP/1.1\r\nhost: x\r\n\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

/// One connection. Each segment takes a millisecond.
#[derive(Default)]
struct Conversation {
    exchanges: Exchanges,
    client: u32,
    now_us: u64,
    /// The next sequence numbers of client and server.
    next: [u32; 2],
}

impl Conversation {
    fn segment<'a>(&mut self, is_outgoing: bool, payload: &'a [u8]) -> CapturedSegment<'a> {
        let (sequence, acknowledged) =
            (self.next[usize::from(is_outgoing)], self.next[usize::from(!is_outgoing)]);
        self.next[usize::from(is_outgoing)] = sequence.wrapping_add(payload.len() as u32);
        self.now_us += 1000;
        let (peer, payload) =
            ((self.client.to_be_bytes(), 40_000).into(), &payload[..payload.len().min(2000)]);
        CapturedSegment {
            at_us: self.now_us,
            is_outgoing,
            peer,
            port: 80,
            sequence,
            acknowledged,
            is_last: false,
            payload,
        }
    }

    /// The exchange that the segment completes, as `method path status µs`.
    fn handle(&mut self, segment: CapturedSegment<'_>) -> String {
        let Some(Exchange { line, status, duration_us, .. }) = self.exchanges.handle(&segment) else {
            return String::new();
        };
        let line = line.map(|(method, path)| format!("{method} {path}"));
        [line, status.map(|s| s.to_string()), duration_us.map(|us| us.to_string())]
            .map(|part| part.unwrap_or("-".into()))
            .join(" ")
    }

    fn request(&mut self, payload: impl AsRef<[u8]>) -> &mut Self {
        let segment = self.segment(false, payload.as_ref());
        assert_eq!(self.handle(segment), "");
        self
    }

    fn respond(&mut self, payload: &str) -> String {
        let segment = self.segment(true, payload.as_bytes());
        self.handle(segment)
    }

    fn close(&mut self) -> String {
        let segment = self.segment(true, b"");
        self.handle(CapturedSegment { is_last: true, ..segment })
    }

    fn is_marked(&mut self) -> bool {
        mem::take(&mut self.exchanges.is_approximate)
    }

    fn entries(&self) -> usize {
        self.exchanges.waiting.len() + self.exchanges.recent.len() + self.exchanges.older.len()
    }
}

#[test]
fn keep_alive_for_hours_stays_exact_while_sequence_numbers_wrap() {
    let mut c = Conversation::default();
    for _ in 0..1000 {
        assert_eq!(c.request(GET).respond(OK), "GET /a 200 1000");
        c.next[1] = c.next[1].wrapping_add(100_000_000);
        c.now_us += 3_600_000_000;
    }
    assert_eq!((c.close().as_str(), c.is_marked(), c.entries()), ("", false, 1));
}

#[test]
fn retransmissions_count_once() {
    let mut c = Conversation::default();
    let (request, response) = (c.segment(false, GET.as_bytes()), c.segment(true, OK.as_bytes()));
    let again = CapturedSegment { at_us: 1500, ..request };
    let ended = [request, again, response, again, response].map(|segment| c.handle(segment));
    assert_eq!(ended, ["", "", "GET /a 200 1000", "", ""]);
    assert_eq!((c.close() + &c.handle(response), c.is_marked()), (String::new(), false));
}

#[test]
fn messages_that_are_cut_anywhere_count_once_or_are_marked() {
    for cut in 1..GET.len() {
        let mut c = Conversation::default();
        let expected = match cut {
            ..4 => "- 200 -",
            4 => "GET *… 200 1000",
            5 => "GET /… 200 1000",
            6 => "GET /a… 200 1000",
            _ => "GET /a 200 1000",
        };
        assert_eq!((c.request(&GET[..cut]).respond(OK).as_str(), c.is_marked()), (expected, cut < 4));
        let ended = c.request(GET).respond(&OK[..cut]) + &c.close();
        assert_eq!(
            (ended.as_str(), c.is_marked()),
            if cut < 12 { ("", true) } else { ("GET /a 200 1000", false) }
        );
    }
}

#[test]
fn large_headers_bodies_and_interim_responses_are_exact() {
    let mut c = Conversation::default();
    for rest in [
        format!("cookie: {}", "x".repeat(65_536)),
        "a: b\r\n".repeat(10_000),
        "Content-Length: 3\r\n\r\nGET".into(),
    ] {
        assert_eq!(c.request(format!("PUT /a HTTP/1.1\r\n{rest}")).respond(OK), "PUT /a 200 1000");
    }
    assert_eq!(c.request(GET).respond("HTTP/1.1 100 Continue\r\n\r\n"), "");
    assert_eq!(c.respond("HTTP/1.1 101 Switching Protocols\r\n\r\n"), "GET /a 101 2000");
    assert!(!c.is_marked());
}

#[test]
fn pipelining_is_marked_and_never_pairs_the_wrong_messages() {
    let second = GET.replace("/a", "/b");
    for segments in [vec![GET, &second], vec![&format!("{GET}{second}")]] {
        let mut c = Conversation::default();
        segments.iter().for_each(|segment| _ = c.request(segment));
        assert!(c.is_marked());
        assert!(c.respond(OK).starts_with("GET /a 200"));
        assert_eq!(c.request(GET.replace("/a", "/c")).respond("HTTP/1.1 500 for b\r\n\r\n"), "- 500 -");
        assert_eq!(c.respond(OK) + &c.close(), "- 200 -");
        assert_eq!(c.request(GET).respond(OK), "GET /a 200 1000", "a new connection from the same port");
    }
}

#[test]
fn a_response_before_its_request_counts_once_and_is_marked() {
    let mut c = Conversation::default();
    let request = c.segment(false, GET.as_bytes());
    assert_eq!((c.respond(OK).as_str(), c.is_marked()), ("- 200 -", true));
    assert_eq!(c.handle(request) + &c.close(), "");
}

#[test]
fn other_protocols_are_not_requests() {
    for payload in [&b"GET \0\x01\xff"[..], b"GET secret\r\n", b"GET secret", b"DELETE FROM users;"] {
        let mut c = Conversation::default();
        assert_eq!(c.request(payload).request(payload).close(), "");
        assert_eq!(c.request(payload).respond("HTTP/1.1 999 x"), "");
        assert!(!c.request(payload).is_marked());
        assert_eq!(c.exchanges.finish(0), []);
    }
}

#[test]
fn a_server_that_dies_leaves_requests_without_a_response() {
    let mut c = Conversation::default();
    assert_eq!(c.request(GET).close(), "GET /a - -");
    c.request(GET);
    std::assert_matches!(c.exchanges.finish(0)[..], [Exchange { status: None, .. }]);
}

#[test]
fn a_clock_that_jumps_gives_no_duration() {
    let mut c = Conversation { now_us: 1 << 50, ..Conversation::default() };
    c.request(GET).now_us -= 60_000_000;
    assert_eq!((c.respond(OK).as_str(), c.is_marked()), ("GET /a 200 -", true));
    c.request(GET).now_us += 60_000_000;
    c.exchanges.clock_jumped(&mut []);
    assert_eq!((c.respond(OK).as_str(), c.is_marked()), ("GET /a 200 -", true));
    assert_eq!((c.request(GET).respond(OK).as_str(), c.is_marked()), ("GET /a 200 1000", false));
}

#[test]
fn a_million_connections_take_bounded_memory() {
    let mut c = Conversation::default();
    c.request(GET);
    let slow = c.segment(true, OK.as_bytes());
    for client in 1..10_000 {
        c.client = client;
        assert_eq!(c.request(GET).respond(OK), "GET /a 200 1000");
    }
    assert_eq!((c.handle(slow).as_str(), c.is_marked()), ("GET /a 200 1000", false));
    for client in 10_000..1_000_000 {
        c.client = client;
        let segment =
            if client % 64 == 0 { c.segment(false, GET.as_bytes()) } else { c.segment(true, OK.as_bytes()) };
        c.exchanges.handle(&segment);
    }
    assert!(c.entries() <= 3 * CONNECTIONS_MAX && c.is_marked());
}

#[test]
fn paths_are_escaped_cut_and_without_secrets() {
    for (target, expected) in [
        ("/a?token=secret", "/a"),
        ("/a;jsessionid=secret", "/a"),
        ("http://user:secret@host/a/b#secret", "/a/b"),
        ("user:secret@host:443", "*"),
        ("/\x1b[2J\u{202e}", "/%1B[2J%E2%80%AE"),
        (&"/".repeat(5000), &format!("{}…", "/".repeat(PATH_BYTES_MAX))),
    ] {
        assert_eq!(path_of(target.as_bytes(), true), expected);
    }
}

proptest! {
    #[test]
    fn any_segments_give_printable_requests(
        segments in prop::collection::vec((any::<[bool; 2]>(), 0..48_usize, any::<Vec<u8>>(), 0..3_u32, any::<u64>()), 0..32),
    ) {
        let mut c = Conversation::default();
        for ([is_outgoing, is_last], cut, noise, number, at_us) in segments {
            let payload: Vec<u8> = if is_outgoing { OK } else { GET }.bytes().take(cut).chain(noise).collect();
            c.next = [number; 2];
            let segment = CapturedSegment { at_us, is_last, ..c.segment(is_outgoing, &payload) };
            let ended = c.handle(segment);
            prop_assert!(ended.chars().all(|c| matches!(c, ' '..='~' | '…') && c != '?'), "{ended}");
        }
    }
}

#[test]
fn a_smaller_sample_keeps_its_share_of_the_waiting_requests() {
    let mut exchanges = Exchanges::default();
    for port in 0..1024 {
        exchanges.handle(&CapturedSegment {
            at_us: 0,
            is_outgoing: false,
            peer: ([10, 0, 0, 1], port).into(),
            port: 80,
            sequence: 1,
            acknowledged: u32::from(port) << 22,
            is_last: false,
            payload: b"GET /slow HTTP/1.1\r\n\r\n",
        });
    }
    exchanges.set_sample(RequestSample::new(16, 12_345));
    assert_eq!(exchanges.finish(0).len(), 64);
}
