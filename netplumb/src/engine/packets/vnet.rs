//! The header before each packet of a TUN device with offloads. It says how to complete the packet's checksum or split
//! the packet (struct virtio_net_hdr, linux/virtio_net.h; native byte order). Pure.

/// Length of the header in bytes (the kernel's default).
pub(crate) const HEADER_BYTES: usize = 10;

const NEEDS_CHECKSUM: u8 = 1;
/// The packet has ECN set. Only its first segment keeps CWR.
const ECN: u8 = 0x80;

/// The protocol of a packet larger than the MTU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GsoKind {
    Tcp4,
    Tcp6,
    Udp,
}

/// The parsed header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct VnetHeader {
    /// Set if the packet has only a pseudo header sum instead of a checksum.
    pub(crate) partial: Option<PartialChecksum>,
    /// Set if the packet has to be split.
    pub(crate) gso: Option<Gso>,
}

/// Where to compute and store a checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PartialChecksum {
    /// Offset of the first byte that the checksum covers. It covers the rest of the packet.
    pub(crate) start: usize,
    /// Offset of the checksum from `start`.
    pub(crate) offset: usize,
}

/// How to split a packet that is larger than the MTU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Gso {
    pub(crate) kind: GsoKind,
    /// Payload bytes per segment. The last one may be shorter.
    pub(crate) segment_bytes: usize,
    /// Total length of the packet's headers. When the kernel sets this field, it is only a hint.
    pub(crate) headers: usize,
}

impl VnetHeader {
    /// None if the header requests an offload that we did not enable.
    pub(crate) fn parse(bytes: [u8; HEADER_BYTES]) -> Option<VnetHeader> {
        let number = |at: usize| usize::from(u16::from_ne_bytes([bytes[at], bytes[at + 1]]));
        let partial = PartialChecksum { start: number(6), offset: number(8) };
        let kind = match bytes[1] & !ECN {
            0 => None,
            1 => Some(GsoKind::Tcp4),
            4 => Some(GsoKind::Tcp6),
            5 => Some(GsoKind::Udp),
            _ => return None,
        };
        Some(VnetHeader {
            partial: (bytes[0] & NEEDS_CHECKSUM != 0).then_some(partial),
            gso: kind.map(|kind| Gso { kind, segment_bytes: number(4), headers: number(2) }),
        })
    }

    /// The header in the kernel's format.
    pub(crate) fn bytes(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let mut put = |at: usize, number: usize| {
            bytes[at..at + 2].copy_from_slice(&(number as u16).to_ne_bytes());
        };
        if let Some(Gso { segment_bytes, headers, .. }) = self.gso {
            put(2, headers);
            put(4, segment_bytes);
        }
        if let Some(PartialChecksum { start, offset }) = self.partial {
            put(6, start);
            put(8, offset);
        }
        bytes[0] = if self.partial.is_some() { NEEDS_CHECKSUM } else { 0 };
        bytes[1] = self.gso.map_or(0, |gso| match gso.kind {
            GsoKind::Tcp4 => 1,
            GsoKind::Tcp6 => 4,
            GsoKind::Udp => 5,
        });
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_can_be_written_and_parsed() {
        let partial = Some(PartialChecksum { start: 40, offset: 16 });
        let gso = |kind| Some(Gso { kind, segment_bytes: 1330, headers: 72 });
        let cases = [
            (VnetHeader::default(), 0),
            (VnetHeader { partial, gso: None }, 0),
            (VnetHeader { partial, gso: gso(GsoKind::Tcp4) }, 1),
            (VnetHeader { partial, gso: gso(GsoKind::Tcp6) }, 4),
            (VnetHeader { partial, gso: gso(GsoKind::Udp) }, 5),
        ];
        for (header, kind) in cases {
            let bytes = header.bytes();
            assert_eq!((VnetHeader::parse(bytes), bytes[1]), (Some(header), kind));
        }
        let mut with_ecn = cases[2].0.bytes();
        with_ecn[1] |= ECN;
        assert_eq!(VnetHeader::parse(with_ecn), Some(cases[2].0));
        let mut fragments = cases[2].0.bytes();
        fragments[1] = 3;
        assert_eq!(VnetHeader::parse(fragments), None, "UDP fragmentation offload is off");
    }
}
