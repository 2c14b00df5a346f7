//! HTTP requests at a steady rate, and a backend that stops as a well-behaved server does.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, ScopedJoinHandle};
use std::time::{Duration, SystemTime};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, SockRef, Socket, Type};

use crate::host::lock;
use crate::netns::Netns;
use crate::wait::{clock, paced, patience, pause, seconds, timed};

/// Longer than any connection waits for a backend.
const TIMEOUT: Duration = seconds(45);

/// What a load has seen.
#[derive(Debug, Default)]
pub struct LoadReport {
    /// The number of requests.
    pub sent: usize,
    /// When each failed request ended, and its error.
    pub failed: Vec<String>,
    /// When each of those ended whose server had accepted the connection, and then closed or reset it.
    pub broken: Vec<SystemTime>,
    /// How long each request took.
    pub took: Vec<Duration>,
}

/// A client that sends requests until it is stopped.
pub struct Load {
    stop: Arc<AtomicBool>,
    client: Option<JoinHandle<LoadReport>>,
}

impl Load {
    /// Starts requests at this rate, also while those of three seconds wait. The rate is lower with [`patience`]. With
    /// `keep_alive`, they share a pool of connections. No request is repeated.
    pub fn start(netns: &Netns, to: SocketAddr, per_s: u32, keep_alive: bool) -> Load {
        let (netns, stop) = (netns.clone(), Arc::<AtomicBool>::default());
        let stopped = stop.clone();
        let client = std::thread::spawn(move || {
            netns.enter_permanently().expect("the namespace exists");
            let (report, pool) = (Mutex::<LoadReport>::default(), Mutex::<Vec<TcpStream>>::default());
            let started = clock();
            let send = || {
                let mut kept = lock(&pool).pop();
                let (result, took) = timed(|| request(to, &mut kept, keep_alive));
                lock(&pool).extend(kept);
                lock(&report).add(result, clock() - started, took);
            };
            std::thread::scope(|scope| {
                let mut open = Vec::new();
                paced(patience(seconds(1)) / per_s, || {
                    // Without a limit, a machine that falls behind would run out of descriptors.
                    open.retain(|request: &ScopedJoinHandle<()>| !request.is_finished());
                    open.extend((open.len() < 3 * per_s as usize).then(|| scope.spawn(send)));
                    !stopped.load(Relaxed)
                })
            });
            std::mem::take(&mut *lock(&report))
        });
        Load { client: Some(client), stop }
    }

    /// Waits for the open requests.
    pub fn stop(mut self) -> LoadReport {
        self.stop.store(true, Relaxed);
        self.client.take().map(|client| client.join().expect("the client does not panic")).unwrap_or_default()
    }
}

impl LoadReport {
    fn add(&mut self, result: io::Result<()>, ended: Duration, took: Duration) {
        self.sent += 1;
        if let Err(error) = result {
            self.failed.push(format!("after {ended:.1?}: {error}"));
            if matches!(
                error.kind(),
                io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe
            ) {
                self.broken.push(SystemTime::now());
            }
        }
        self.took.push(took);
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
    }
}

fn request(to: SocketAddr, kept: &mut Option<TcpStream>, keep_alive: bool) -> io::Result<()> {
    // Like a pool, notice that the server has closed an idle connection.
    let is_open = |stream: &TcpStream| {
        let flags = rustix::net::RecvFlags::PEEK | rustix::net::RecvFlags::DONTWAIT;
        rustix::net::recv(stream, &mut [0; 1], flags).is_err_and(|error| error == rustix::io::Errno::AGAIN)
    };
    let stream = kept.take().filter(is_open).map_or_else(|| TcpStream::connect_timeout(&to, TIMEOUT), Ok)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let connection = if keep_alive { "keep-alive" } else { "close" };
    (&stream)
        .write_all(format!("GET / HTTP/1.1\r\nHost: app\r\nConnection: {connection}\r\n\r\n").as_bytes())?;
    let mut reader = BufReader::new(&stream);
    let head = read_head(&mut reader)?;
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    io::copy(&mut reader.take(length.unwrap_or(u64::MAX)), &mut io::sink())?;
    if head.split(' ').nth(1) != Some("200") {
        return Err(io::Error::other(head.lines().next().unwrap_or_default()));
    }
    *kept = (keep_alive && !head.contains("connection: close")).then_some(stream);
    Ok(())
}

/// The head of a message, in lower case.
fn read_head(reader: &mut BufReader<&TcpStream>) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head.to_ascii_lowercase())
}

/// An HTTP server. Dropping it empties and closes the listener, and waits until it has answered what it has accepted.
pub struct Backend {
    listener: Arc<TcpListener>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Backend {
    /// Listens on a port of all addresses.
    #[track_caller]
    pub fn start(netns: &Netns, port: u16) -> Backend {
        let listen = || {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.bind(&SocketAddr::from(([0; 4], port)).into())?;
            // Connections that have waited arrive together.
            socket.listen(4096).map(|()| TcpListener::from(socket))
        };
        let (listener, stop) =
            (Arc::new(netns.enter(listen).expect("the port is free")), Arc::<AtomicBool>::default());
        let (accepting, stopped) = (listener.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            std::thread::scope(|scope| {
                for stream in accepting.incoming().map_while(Result::ok) {
                    let stopped = &*stopped;
                    scope.spawn(move || answer(&stream, stopped));
                }
            })
        });
        Backend { listener, stop, thread: Some(thread) }
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
        // Closing the listener would reset the connections in its queue.
        let (mut queue, until) =
            ([PollFd::new(&*self.listener, PollFlags::IN)], clock() + patience(seconds(5)));
        while poll(&mut queue, Some(&Timespec::default())).is_ok_and(|ready| ready > 0) && clock() < until {
            pause(Duration::from_millis(1));
        }
        let _ = SockRef::from(&*self.listener).shutdown(std::net::Shutdown::Read);
        self.thread.take().map(JoinHandle::join);
    }
}

fn answer(mut stream: &TcpStream, stop: &AtomicBool) -> io::Result<()> {
    stream.set_read_timeout(Some(seconds(10)))?;
    loop {
        let head = read_head(&mut BufReader::new(stream))?;
        let is_last = stop.load(Relaxed) || !head.contains("keep-alive");
        let connection = if is_last { "close" } else { "keep-alive" };
        stream.write_all(
            format!("HTTP/1.1 200 OK\r\nContent-Length: 3\r\nConnection: {connection}\r\n\r\nok\n")
                .as_bytes(),
        )?;
        if is_last {
            return Ok(());
        }
    }
}
