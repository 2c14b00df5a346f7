//! Reads arbitrary bytes as a stream at a relay's TCP port. A panic would end the agent.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    gossip::quic::fuzzing::read_stream(bytes);
});
