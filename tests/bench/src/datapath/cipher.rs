//! The cost of the cipher alone, which no implementation of WireGuard can avoid.

use std::io;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use tests::wait::timed;

/// A full packet at the default MTU, and its TCP payload, in bytes.
const PACKET: usize = 1390;
const PAYLOAD: usize = PACKET - 52;

/// The CPU seconds that it takes to encrypt and decrypt a gigabit of TCP payload.
pub fn seconds_per_gbit() -> io::Result<f64> {
    let (done, took) = timed(|| {
        let key = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &[7; 32])?);
        let (mut packet, nonce) = ([0; PACKET], || Nonce::assume_unique_for_key([0; 12]));
        (0..1_000_000_000 / 8 / PAYLOAD).try_for_each(|_| {
            let tag = key.seal_in_place_separate_tag(nonce(), Aad::empty(), &mut packet)?;
            key.open_in_place_separate_tag(nonce(), Aad::empty(), tag, &mut packet, 0..).map(drop)
        })
    });
    done.map(|()| took.as_secs_f64()).map_err(|_| io::Error::other("the cipher rejected its own packet"))
}
