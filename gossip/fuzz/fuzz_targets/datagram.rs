//! Passes arbitrary datagrams to the receiving end of a link, and checks its bounds.

#![no_main]

use gossip::datagram::{PACKET_BYTES_MAX, Piece, Reassembly};

libfuzzer_sys::fuzz_target!(|datagrams: Vec<&[u8]>| {
    let mut reassembly = Reassembly::default();
    for piece in datagrams.into_iter().filter_map(|datagram| Piece::parse(datagram).ok()) {
        let packet = reassembly.add(&piece, drop);
        assert!(packet.is_none_or(|packet| (1..=PACKET_BYTES_MAX).contains(&packet.len())));
        assert!(reassembly.bytes() <= Reassembly::BYTES_MAX);
    }
});
