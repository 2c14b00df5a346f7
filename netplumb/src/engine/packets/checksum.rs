//! The Internet checksum (RFC 1071). Pure.

/// A one's complement sum of 16-bit words. The words are added in native byte order, because the byte order does not
/// affect the checksum.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sum(u64);

impl Sum {
    /// Adds bytes to the sum. The data added so far must have an even length.
    pub(crate) fn bytes(self, bytes: &[u8]) -> Sum {
        let word = |word: &[u8; 8]| u128::from(u64::from_ne_bytes(*word));
        let (words, rest) = bytes.as_chunks::<8>();
        let (blocks, words) = words.as_chunks::<4>();
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        // The CPU adds to two independent sums in parallel.
        let (mut left, mut right) = (words.iter().map(word).sum::<u128>(), word(&last));
        for [a, b, c, d] in blocks {
            left += word(a) + word(b);
            right += word(c) + word(d);
        }
        let sum = left + right;
        // Folding at a multiple of 16 bits preserves the checksum, and leaves room for further additions.
        Sum(self.0 + (sum >> 48) as u64 + (sum as u64 & 0xffff_ffff_ffff))
    }

    /// Adds a number.
    pub(crate) fn number(self, number: u16) -> Sum {
        Sum(self.0 + u64::from(number.to_be()))
    }

    /// The pseudo-header sum of a TCP or UDP packet, given its source and destination addresses.
    pub(crate) fn pseudo(addresses: &[u8], protocol: u8, length: usize) -> Sum {
        Sum::default().bytes(addresses).number(protocol.into()).number(length as u16)
    }

    /// The sum in network byte order.
    pub(crate) fn folded(self) -> [u8; 2] {
        let mut sum = self.0;
        while sum > 0xffff {
            sum = (sum >> 16) + (sum & 0xffff);
        }
        (sum as u16).to_ne_bytes()
    }

    /// The checksum in network byte order.
    pub(crate) fn checksum(self) -> [u8; 2] {
        self.folded().map(|byte| !byte)
    }

    /// Like [`Sum::checksum`], but returns the equivalent value 0xffff instead of zero, because zero means "no
    /// checksum" in UDP.
    pub(crate) fn nonzero_checksum(self) -> [u8; 2] {
        match self.checksum() {
            [0, 0] => [0xff, 0xff],
            checksum => checksum,
        }
    }

    /// Whether the summed bytes contain their correct checksum.
    #[cfg(test)]
    pub(crate) fn verifies(self) -> bool {
        self.folded() == [0xff, 0xff]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_sum_matches_the_example_of_rfc_1071() {
        let sum = Sum::default().bytes(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]);
        assert_eq!(sum.folded(), [0xdd, 0xf2]);
        assert_eq!(sum.checksum(), [0x22, 0x0d]);
        assert_eq!(Sum::default().number(0xffff).checksum(), [0, 0]);
        assert_eq!(Sum::default().number(0xffff).nonzero_checksum(), [0xff, 0xff]);
    }

    proptest! {
        #[test]
        fn the_sum_matches_a_word_by_word_calculation(bytes in proptest::collection::vec(any::<u8>(), 0..3000), number: u16) {
            let words = bytes.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)])));
            let mut expected = words.sum::<u32>() + u32::from(number);
            while expected > 0xffff {
                expected = (expected >> 16) + (expected & 0xffff);
            }
            prop_assert_eq!(Sum::default().number(number).bytes(&bytes).folded(), (expected as u16).to_be_bytes());
        }
    }
}
