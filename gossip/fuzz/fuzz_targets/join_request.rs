//! Reads arbitrary bytes as a join request. A panic would end the agent.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    gossip::quic::fuzzing::read_join_request(bytes);
});
