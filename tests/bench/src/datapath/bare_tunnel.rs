//! The baseline for the engine: its system calls and its cipher, and nothing else.
//!
//! Each end encrypts a read from its TUN device in place, in pieces of the MTU, and sends them as one batch. The other
//! end decrypts them in place and writes them in one call. There are no headers, checksums, copies or sessions. This
//! works only because the lab's underlay neither splits nor merges batches.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::{AsRawFd as _, OwnedFd};

use netplumb::engine::{Framing, open_tun, open_udp};
use nix::sys::socket::{setsockopt, sockopt};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use rustix::event::{PollFd, PollFlags, poll};
use tests::{Attached, Container, Host};

use super::{TestPath, binding, test_path};

pub const NAME: &str = "cipher and kernel";
const PORT: u16 = 51821;
const INSIDE: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 200, 0, 1), Ipv4Addr::new(10, 200, 0, 2)];
const MTU: usize = 1390;
const TAG_BYTES: usize = 16;
const MESSAGE_BYTES: usize = MTU + TAG_BYTES;
/// Messages per batch, as in the engine.
const MESSAGES_MAX: usize = 45;
/// Reads from one descriptor before the other gets its turn. The engine reads as many full batches.
const READS_MAX: usize = 4;

/// Starts both ends in the binding namespaces of two members. They are threads of this process, and run until it exits.
pub fn start(hosts: &[Host; 2], members: &[(Container, Attached); 2]) -> io::Result<TestPath> {
    let containers = hosts.each_ref().map(|host| host.bare_container(&format!("bare-in-{}", host.name())));
    let containers = containers.map(|container| container.netns().clone());
    for (n, (container, attached)) in members.iter().enumerate() {
        let tun = containers[n].try_enter(|| open_tun("wg0", Framing::VnetHeader))??;
        // SAFETY: TUNSETOFFLOAD takes a number, not a pointer.
        if unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETOFFLOAD, libc::TUN_F_CSUM | libc::TUN_F_TSO4) }
            != 0
        {
            return Err(io::Error::last_os_error());
        }
        containers[n].run(&format!("ip address add {}/24 dev wg0", INSIDE[n]));
        containers[n].run(&format!("ip link set wg0 mtu {MTU} gso_max_size 60000 up"));
        let udp = UdpSocket::from(binding(hosts, container, attached).try_enter(|| open_udp(PORT))??);
        udp.connect((members[1 - n].1.address, PORT))?;
        udp.set_nonblocking(true)?;
        setsockopt(&udp, sockopt::UdpGroSegment, &true)?;
        setsockopt(&udp, sockopt::UdpGsoSegment, &(MESSAGE_BYTES as i32))?;
        let key =
            UnboundKey::new(&CHACHA20_POLY1305, &[7; 32]).map_err(|_| io::Error::other("invalid key"))?;
        let end = TunnelEnd { tun, udp, key: LessSafeKey::new(key) };
        std::thread::spawn(move || end.run());
    }
    Ok(test_path(NAME, containers, INSIDE[1], vec![std::process::id() as i32]))
}

struct TunnelEnd {
    tun: OwnedFd,
    udp: UdpSocket,
    key: LessSafeKey,
}

impl TunnelEnd {
    fn run(&self) {
        let mut buffer = vec![0; MESSAGES_MAX * MESSAGE_BYTES];
        let mut fds = [PollFd::new(&self.tun, PollFlags::IN), PollFd::new(&self.udp, PollFlags::IN)];
        while poll(&mut fds, None).is_ok() && !fds[0].revents().contains(PollFlags::ERR) {
            for (fd, forward) in fds.iter().zip([Self::send, Self::receive]) {
                if !fd.revents().is_empty() {
                    (0..READS_MAX).try_for_each(|_| forward(self, &mut buffer));
                }
            }
        }
    }

    /// Forwards one read from the TUN device. None if there is nothing to read, or the batch is lost.
    fn send(&self, buffer: &mut [u8]) -> Option<()> {
        let pieces = buffer.chunks_mut(MESSAGE_BYTES).map(|message| IoSliceMut::new(&mut message[..MTU]));
        let length = rustix::io::readv(&self.tun, &mut pieces.collect::<Vec<_>>()).ok()?;
        let batch = &mut buffer[..length + length.div_ceil(MTU) * TAG_BYTES];
        for message in batch.chunks_mut(MESSAGE_BYTES) {
            let (piece, tag) = message.split_last_chunk_mut::<TAG_BYTES>()?;
            tag.copy_from_slice(
                self.key.seal_in_place_separate_tag(nonce(), Aad::empty(), piece).ok()?.as_ref(),
            );
        }
        self.udp.send(batch).ok().map(drop)
    }

    /// Forwards one batch to the TUN device. None if there is nothing to read, or the batch is lost.
    fn receive(&self, buffer: &mut [u8]) -> Option<()> {
        let length = self.udp.recv(buffer).ok()?;
        let pieces = buffer[..length].chunks_mut(MESSAGE_BYTES).map(|message| {
            self.key.open_in_place(nonce(), Aad::empty(), message).ok().map(|piece| IoSlice::new(piece))
        });
        rustix::io::writev(&self.tun, &pieces.collect::<Option<Vec<_>>>()?).ok().map(drop)
    }
}

/// A constant nonce. It is insecure, but costs the same.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}
