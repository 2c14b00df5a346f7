//! Traffic that never leaves the CPU idle. Each load returns its nanoseconds for one unit of work.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};

use tests::Container;
use tests::wait::{clock, seconds};

use crate::datapath::median;

/// The port that the benchmarks' rules allow.
pub const PORT: u16 = 5201;
const BLOCK_BYTES: usize = 128 << 10;
/// The blocks of a stream that open its window, and those that count.
const FIRST_BLOCKS: usize = 32;
const BLOCKS: usize = 160;
const DATAGRAM_BYTES: usize = 160;
/// A burst fits into the receiver's buffer, so no datagram is lost.
const BURST: usize = 32;
const BURSTS: usize = 20;
const CONNECTIONS: usize = 50;

pub const LOADS: [CountedLoad; 4] = [
    CountedLoad { name: "a byte of a stream", run: stream, target: Some(1.05) },
    CountedLoad { name: "a ping", run: pings, target: Some(1.10) },
    CountedLoad { name: "a small datagram", run: datagrams, target: None },
    CountedLoad { name: "a connection", run: connections, target: None },
];

pub struct CountedLoad {
    pub name: &'static str,
    pub run: fn(&Ends) -> io::Result<f64>,
    /// For a plain network on kernel WireGuard, as a multiple of the control.
    pub target: Option<f64>,
}

pub struct Ends {
    pub client: Container,
    pub server: Container,
    /// Where the client reaches the server.
    pub address: IpAddr,
}

impl Ends {
    fn listen(&self) -> io::Result<TcpListener> {
        self.server.netns().enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))
    }
}

fn stream(ends: &Ends) -> io::Result<f64> {
    let listener = ends.listen()?;
    let sender = ends.client.netns().enter(|| TcpStream::connect((ends.address, PORT)))?;
    let receiver = listener.accept()?.0;
    transfer(&sender, &receiver, FIRST_BLOCKS)?;

    let start = clock();
    transfer(&sender, &receiver, BLOCKS)?;
    Ok(start.elapsed().as_nanos() as f64 / (BLOCKS * BLOCK_BYTES) as f64)
}

fn transfer(mut sender: &TcpStream, mut receiver: &TcpStream, blocks: usize) -> io::Result<()> {
    let sent = vec![0; BLOCK_BYTES];
    let mut received = vec![0; BLOCK_BYTES];
    sender.set_nodelay(true)?;
    sender.set_write_timeout(Some(seconds(10)))?;
    receiver.set_read_timeout(Some(seconds(10)))?;

    std::thread::scope(|scope| {
        // If the sender fails, so does the receiver.
        scope.spawn(move || (0..blocks).try_for_each(|_| sender.write_all(&sent)));
        (0..blocks).try_for_each(|_| receiver.read_exact(&mut received))
    })
}

fn pings(ends: &Ends) -> io::Result<f64> {
    let report = ends.client.netns().run(&format!("ping -n -c 21 -i 0.01 {}", ends.address));
    let times_ms = report.split(' ').filter_map(|word| word.strip_prefix("time=")?.parse().ok());
    Ok(median(times_ms) * 1e6)
}

fn datagrams(ends: &Ends) -> io::Result<f64> {
    let receiver = ends.server.netns().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)))?;
    let sender = ends.client.netns().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    receiver.set_read_timeout(Some(seconds(10)))?;
    sender.connect((ends.address, PORT))?;

    let mut datagram = [0; DATAGRAM_BYTES];
    let start = clock();
    for _ in 0..BURSTS {
        for _ in 0..BURST {
            sender.send(&datagram)?;
        }
        for _ in 0..BURST {
            receiver.recv(&mut datagram)?;
        }
    }
    Ok(start.elapsed().as_nanos() as f64 / (BURSTS * BURST) as f64)
}

/// Each connection is opened, carries one byte from the server, and is closed.
fn connections(ends: &Ends) -> io::Result<f64> {
    let listener = ends.listen()?;
    ends.client.netns().enter(|| {
        let start = clock();
        for _ in 0..CONNECTIONS {
            let mut client = TcpStream::connect((ends.address, PORT))?;
            listener.accept()?.0.write_all(b"x")?;
            client.read_to_end(&mut Vec::new())?;
        }
        Ok(start.elapsed().as_nanos() as f64 / CONNECTIONS as f64)
    })
}
