//! What a busy tenant does to the limits of its host.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::{self, Sender, TryRecvError};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::clients::dns;
use crate::netns::Netns;
use crate::wait::pause;

/// Where [`serve_upstream`] listens.
pub const UPSTREAM: &str = "127.0.0.1:5353";
/// Makes a namespace track its connections, as Docker's NAT does.
pub const TRACK_CONNECTIONS: &str = "nft 'table inet firewall { chain input { type filter hook input priority 0; ct state established accept; }; }'";

/// Repeats some work in a namespace until it is dropped.
pub struct BusyLoop {
    running: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl BusyLoop {
    /// `work` gets the number of its turn.
    pub fn start(netns: &Netns, mut work: impl FnMut(u32) + Send + 'static) -> BusyLoop {
        let netns = netns.clone();
        let (running, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            netns.enter_permanently().expect("the namespace exists");
            for turn in (0..u32::MAX).take_while(|_| stopped.try_recv() == Err(TryRecvError::Empty)) {
                work(turn);
            }
        });
        BusyLoop { running: Some(running), thread: Some(thread) }
    }
}

impl Drop for BusyLoop {
    fn drop(&mut self) {
        self.running = None;
        let has_panicked = self.thread.take().is_some_and(|thread| thread.join().is_err());
        assert!(!has_panicked || std::thread::panicking(), "the load has failed");
    }
}

/// A name server that ignores the domain `dead`, and answers NOERROR for all other names.
pub fn serve_upstream(host: &Netns) -> BusyLoop {
    let socket = host.enter(|| UdpSocket::bind(UPSTREAM)).expect("the port is free");
    socket.set_read_timeout(Some(Duration::from_millis(100))).expect("a valid timeout");
    rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, 16 << 20).expect("we are root");

    BusyLoop::start(host, move |_| {
        let mut buffer = [0; 512];
        let Ok((length, client)) = socket.recv_from(&mut buffer) else { return };
        if !buffer.windows(6).any(|label| label == b"\x04dead\0") {
            buffer[2] |= 0x80;
            _ = socket.send_to(&buffer[..length], client);
        }
    })
}

/// Asks for a new name in a domain after each pause, without waiting for answers.
pub fn query_domain(container: &Netns, domain: &'static str, each: Duration) -> BusyLoop {
    let socket = container.enter(|| UdpSocket::bind("0.0.0.0:0")).expect("a socket");
    BusyLoop::start(container, move |turn| {
        let name = format!("\x08{turn:08x}{}{domain}\0", char::from(domain.len() as u8));
        let query = [b"\0\0\x01\0\0\x01\0\0\0\0\0\0", name.as_bytes(), b"\0\x01\0\x01"].concat();
        _ = socket.send_to(&query, SocketAddr::V4(dns::SERVER));
        pause(each);
    })
}
