//! Sends and receives messages with file descriptors over a Unix socket. Each frame consists of a length in bytes (u32,
//! little-endian) and a postcard value. The descriptors are sent with the length prefix (unix(7), SCM_RIGHTS).

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_passcred, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
};
use rustix::process::Pid;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum frame size: enough for an interface with 65,000 peers.
const FRAME_BYTES_MAX: u32 = 8 << 20;
/// Maximum number of descriptors per frame.
pub(super) const DESCRIPTORS_MAX: usize = 8;

const LENGTH_BYTES: usize = size_of::<u32>();
const ANCILLARY_BYTES: usize = rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX));

/// A blocking connection.
#[derive(Debug)]
pub(super) struct Channel(OwnedFd);

impl Channel {
    /// Wraps a connected stream socket. Sending or receiving fails after `timeout` without progress.
    pub(super) fn new(socket: OwnedFd, timeout: Duration) -> io::Result<Channel> {
        set_socket_timeout(&socket, Timeout::Recv, Some(timeout))?;
        set_socket_timeout(&socket, Timeout::Send, Some(timeout))?;
        Ok(Channel(socket))
    }

    /// Sends a frame. The receiver gets copies of the descriptors.
    pub(super) fn send(&self, frame: &impl Serialize, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let payload = postcard::to_vec(frame).map_err(io::Error::other)?;
        let length = length_prefix(&payload)?;
        let mut room = [MaybeUninit::uninit(); ANCILLARY_BYTES];
        let mut ancillary = SendAncillaryBuffer::new(&mut room);
        let rights = SendAncillaryMessage::ScmRights(descriptors);
        if descriptors.len() > DESCRIPTORS_MAX || !(descriptors.is_empty() || ancillary.push(rights)) {
            return Err(invalid_data("too many descriptors for one frame"));
        }
        let sent = retry_interrupted(|| {
            rustix::net::sendmsg(&self.0, &[IoSlice::new(&length)], &mut ancillary, SendFlags::NOSIGNAL)
        })?;
        self.send_bytes(&length[sent..])?;
        self.send_bytes(&payload)
    }

    /// Sends frames without descriptors, in one write.
    pub(super) fn send_all(&self, frames: &[impl Serialize]) -> io::Result<()> {
        let mut bytes = Vec::new();
        for frame in frames {
            let payload = postcard::to_vec(frame).map_err(io::Error::other)?;
            bytes.extend(length_prefix(&payload)?);
            bytes.extend(payload);
        }
        self.send_bytes(&bytes)
    }

    /// Receives a frame with its descriptors. Fails with [`io::ErrorKind::UnexpectedEof`] when the other side
    /// has closed the connection.
    pub(super) fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Vec<OwnedFd>)> {
        let mut length = [0; LENGTH_BYTES];
        let mut room = [MaybeUninit::uninit(); ANCILLARY_BYTES];
        let mut ancillary = RecvAncillaryBuffer::new(&mut room);
        let message = retry_interrupted(|| {
            let mut slices = [IoSliceMut::new(&mut length)];
            rustix::net::recvmsg(&self.0, &mut slices, &mut ancillary, RecvFlags::CMSG_CLOEXEC)
        })?;
        let rights = ancillary.drain().filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
            _ => None,
        });
        let descriptors = rights.flatten().collect();
        if message.bytes == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.receive_bytes(&mut length[message.bytes..])?;
        let length = u32::from_le_bytes(length);
        if length > FRAME_BYTES_MAX {
            return Err(invalid_data("frame too long"));
        }
        let mut payload = vec![0; length as usize];
        self.receive_bytes(&mut payload)?;
        let frame = postcard::from_bytes(&payload).map_err(|error| invalid_data(&error.to_string()))?;
        Ok((frame, descriptors))
    }

    /// Waits for the next bytes, and returns the process that has sent them. The socket must have had SO_PASSCRED by
    /// then, which this turns off. None if that process is in another PID namespace.
    pub(super) fn next_sender(&self) -> io::Result<Option<Pid>> {
        // rustix cannot represent the process id 0, which the kernel gives in that case.
        #[repr(C)]
        struct Credentials {
            header: libc::cmsghdr,
            sender: libc::ucred,
        }

        let mut byte = [0];
        let mut data = IoSliceMut::new(&mut byte);
        // SAFETY: this structure has only integers.
        let mut credentials: Credentials = unsafe { std::mem::zeroed() };
        // SAFETY: this one has integers and raw pointers.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        message.msg_iov = (&raw mut data).cast();
        message.msg_iovlen = 1;
        message.msg_control = (&raw mut credentials).cast();
        message.msg_controllen = size_of::<Credentials>() as _;

        // SAFETY: both buffers have the given lengths, and outlive the call. `IoSliceMut` is an `iovec`.
        if unsafe { libc::recvmsg(self.0.as_raw_fd(), &raw mut message, libc::MSG_PEEK) } < 0 {
            return Err(io::Error::last_os_error());
        }
        set_socket_passcred(&self.0, false)?;

        let has_credentials = credentials.header.cmsg_type == libc::SCM_CREDENTIALS;
        Ok(if has_credentials { Pid::from_raw(credentials.sender.pid) } else { None })
    }

    /// Sends raw bytes.
    pub(super) fn send_bytes(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let sent = retry_interrupted(|| rustix::net::send(&self.0, bytes, SendFlags::NOSIGNAL))?;
            bytes = &bytes[sent..];
        }
        Ok(())
    }

    /// Receives exactly as many bytes as `bytes` holds.
    pub(super) fn receive_bytes(&self, bytes: &mut [u8]) -> io::Result<()> {
        let mut filled = 0;
        while filled < bytes.len() {
            let (received, _) =
                retry_interrupted(|| rustix::net::recv(&self.0, &mut bytes[filled..], RecvFlags::empty()))?;
            if received == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            filled += received;
        }
        Ok(())
    }
}

/// Opens a Unix stream socket that child processes do not inherit.
pub(super) fn unix_socket() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC;
    Ok(rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?)
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn length_prefix(payload: &[u8]) -> io::Result<[u8; LENGTH_BYTES]> {
    let length = u32::try_from(payload.len()).ok().filter(|length| *length <= FRAME_BYTES_MAX);
    Ok(length.ok_or_else(|| invalid_data("frame too long"))?.to_le_bytes())
}

fn retry_interrupted<T>(mut call: impl FnMut() -> Result<T, Errno>) -> io::Result<T> {
    loop {
        match call() {
            Err(Errno::INTR) => {}
            result => return Ok(result?),
        }
    }
}

fn invalid_data(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read as _, Seek as _, Write as _};

    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    fn pair() -> (Channel, Channel) {
        let flags = SocketFlags::CLOEXEC;
        let (a, b) = socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None).unwrap();
        let timeout = Duration::from_secs(5);
        (Channel::new(a, timeout).unwrap(), Channel::new(b, timeout).unwrap())
    }

    #[test]
    fn frames_arrive_in_order_with_their_descriptors() {
        let (a, b) = pair();
        let mut files: Vec<File> = (0..3).map(|_| tempfile::tempfile().unwrap()).collect();
        for (number, file) in files.iter_mut().enumerate() {
            write!(file, "file {number}").unwrap();
        }
        let long = vec![7_u8; 300_000];
        std::thread::scope(|scope| {
            scope.spawn(|| {
                a.send(&"one", &[files[0].as_fd()]).unwrap();
                a.send(&"none", &[]).unwrap();
                a.send(&("two", &long), &[files[1].as_fd(), files[2].as_fd()]).unwrap();
            });
            let (one, descriptors) = b.receive::<String>().unwrap();
            assert_eq!((one.as_str(), read(descriptors)), ("one", vec!["file 0".to_owned()]));
            let (none, descriptors) = b.receive::<String>().unwrap();
            assert_eq!((none.as_str(), descriptors.len()), ("none", 0));
            let ((two, bytes), descriptors) = b.receive::<(String, Vec<u8>)>().unwrap();
            assert_eq!(read(descriptors), ["file 1", "file 2"]);
            assert!(two == "two" && bytes == long);
        });
    }

    fn read(descriptors: Vec<OwnedFd>) -> Vec<String> {
        let read = |descriptor: OwnedFd| {
            let mut file = File::from(descriptor);
            let mut text = String::new();
            file.rewind().unwrap();
            file.read_to_string(&mut text).unwrap();
            text
        };
        descriptors.into_iter().map(read).collect()
    }

    #[test]
    fn invalid_frames_are_errors() {
        let (a, b) = pair();
        a.send_bytes(&u32::MAX.to_le_bytes()).unwrap();
        assert_eq!(b.receive::<String>().unwrap_err().kind(), io::ErrorKind::InvalidData);
        let (a, b) = pair();
        a.send_bytes(&[2, 0, 0, 0, 0xff, 0xff]).unwrap();
        assert_eq!(b.receive::<String>().unwrap_err().kind(), io::ErrorKind::InvalidData);
        drop(a);
        assert_eq!(b.receive::<String>().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        let (a, b) = pair();
        a.send_bytes(&[9, 0]).unwrap();
        drop(a);
        assert_eq!(b.receive::<String>().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        let (a, _b) = pair();
        let file = tempfile::tempfile().unwrap();
        let many = vec![file.as_fd(); DESCRIPTORS_MAX + 1];
        assert_eq!(a.send(&"", &many).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn receiving_times_out() {
        let (a, _b) = pair();
        let quiet = Channel::new(a.0, Duration::from_millis(10)).unwrap();
        assert_eq!(quiet.receive::<String>().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
