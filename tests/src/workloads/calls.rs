//! A client that looks a name up for each call, and tries only the first address.

use std::io;
use std::net::IpAddr;
use std::sync::mpsc::{self, Sender, TryRecvError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;

use crate::clients::{dns, traffic};
use crate::netns::Netns;
use crate::wait::{self, patience, seconds};

/// The port of the [`Echo`](traffic::Echo) servers.
pub const CALL_PORT: u16 = 3000;

/// One call.
#[derive(Debug)]
pub struct Call {
    /// The name or address.
    pub to: String,
    /// When it began, counted from the first call.
    pub at: Duration,
    /// How long it took.
    pub took: Duration,
    /// The name of the server that answered.
    pub server: io::Result<String>,
}

/// Calls until it is stopped or dropped. No call waits for an earlier one.
pub struct Caller {
    running: Sender<()>,
    thread: JoinHandle<Vec<Call>>,
}

impl Caller {
    /// Calls these names or addresses in turn, 20 calls a second in all.
    pub fn start(netns: &Netns, targets: Vec<String>) -> Caller {
        let netns = netns.clone();
        let (running, stopped) = mpsc::channel();

        let thread = std::thread::spawn(move || {
            netns.enter_permanently().expect("the container exists");
            let started = wait::clock();
            let (results, finished) = mpsc::channel();
            let mut targets = targets.into_iter().cycle();

            wait::paced(patience(Duration::from_millis(50)), move || {
                let to = targets.next().expect("there is a target");
                let results = results.clone();
                std::thread::spawn(move || results.send(call(to, started)));
                stopped.try_recv() == Err(TryRecvError::Empty)
            });
            finished.iter().collect()
        });
        Caller { running, thread }
    }

    /// Waits for the open calls, and returns all.
    pub fn stop(self) -> Vec<Call> {
        drop(self.running);
        self.thread.join().expect("calls do not panic")
    }
}

fn call(to: String, started: Instant) -> Call {
    let at = started.elapsed();
    let server = resolve(&to).and_then(|address| traffic::ask_tcp((address, CALL_PORT).into(), b"call"));
    Call { to, at, took: started.elapsed() - at, server }
}

fn resolve(name: &str) -> io::Result<IpAddr> {
    if let Ok(address) = name.parse() {
        return Ok(address);
    }

    // The timeout of glibc's first attempt.
    let reply = dns::lookup(name, RecordType::A, patience(seconds(5)))?;
    reply.addresses.first().copied().ok_or_else(|| io::Error::other(format!("no address: {}", reply.code)))
}
