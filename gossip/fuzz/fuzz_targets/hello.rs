//! Reads arbitrary bytes as another host's hello. A panic would end the agent.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    gossip::quic::fuzzing::read_hello(bytes);
});
