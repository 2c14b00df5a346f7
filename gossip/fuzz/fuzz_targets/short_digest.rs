//! Reads arbitrary bytes as another host's short digest. A panic would restart gossip.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    gossip::testing::short::fuzzing::read_short_digest(bytes);
});
