//! Checks that a panic in any component terminates the process. Each case reruns this test in a child process.

use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use axum::serve::Listener;
use gossip::id::{HostId, NetworkId};
use gossip::record::MemberState;
use gossip::testing::MemoryNetwork;
use gossip::trust::Statements;
use gossip::{View, Wire as _};
use netplumb::state::NetnsRef;
use node_agent::dns::{DnsService, DnsSockets};
use node_agent::store::{DockerNetwork, MemoryStore, Store, StoredState};
use node_features::assembly::fixtures;
use node_features::connections::{Limit, serve};
use node_state::config::Dns;
use node_state::host::Event;
use node_state::host::model::{Item, ItemId};
use node_state::host::projection::fixtures::entry;
use resolver::Sockets;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::{PANIC_EXIT_CODE, exit_on_panic};

const CASE: &str = "WARREN_TEST_PANIC";
const THIS: &str = "service::ending_tests::a_panic_anywhere_ends_the_process";

#[test]
fn a_panic_anywhere_ends_the_process() {
    if let Ok(case) = std::env::var(CASE) {
        return panic_in(&case);
    }
    for case in [
        "a task",
        "a blocking thread",
        "a thread",
        "the reconciler",
        "the journal",
        "the join",
        "the loop",
        "the API",
        "an API request",
        "the name server",
        "the gossip task",
    ] {
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args([THIS, "--exact", "--nocapture"]).env(CASE, case).output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        let last = log.lines().last().unwrap_or_default();
        assert_eq!(output.status.code(), Some(PANIC_EXIT_CODE), "{case}: {log}");
        assert!(last.contains("exiting: panic") && last.ends_with(case), "{case}: {log}");
    }
}

/// Returns only if the process is still running after 10 s.
fn panic_in(case: &str) {
    tracing_subscriber::fmt().with_ansi(false).with_writer(|| Log).init();
    exit_on_panic();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let case = case.to_owned();
    runtime.block_on(async {
        match case.as_str() {
            "a task" => drop(tokio::spawn(async { panic!("a task") })),
            "a blocking thread" => drop(tokio::task::spawn_blocking(|| panic!("a blocking thread"))),
            "a thread" => drop(std::thread::spawn(|| panic!("a thread"))),
            "the API" => drop(tokio::spawn(serve(PanickingListener, Router::new(), Limit::Wait(1)))),
            "an API request" => break_request().await,
            "the name server" => break_name_server().await,
            part => break_agent(part).await,
        }
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    });
}

/// A listener that panics, as a bug in the API server would.
struct PanickingListener;

impl Listener for PanickingListener {
    type Io = TcpStream;
    type Addr = ();

    async fn accept(&mut self) -> (TcpStream, ()) {
        panic!("the API")
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends a request to a handler that panics.
async fn break_request() {
    async fn handler() {
        panic!("an API request")
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, Router::new().route("/", get(handler)), Limit::Wait(1)));
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
    let _ = stream.read(&mut [0; 1]).await;
}

/// A log writer that panics when a name server logs an accept error. This causes a panic outside query handling.
struct Log;

impl io::Write for Log {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let is_name_server = String::from_utf8_lossy(text).contains("failed to accept a DNS connection");
        assert!(!is_name_server, "the name server");
        io::stderr().write(text)
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Starts a name server on a TCP socket that is not listening, so that every `accept` call fails.
async fn break_name_server() {
    let dns = Dns { forward: false, ..Dns::default() };
    let mut service = DnsService::new(&dns, Arc::new(NotAccepting));
    let journal = node_state::host::model::Journal::restore(
        Vec::new(),
        Default::default(),
        tokio::time::Instant::now(),
    );
    service.listen(&entry(1, MemberState::Ready), &journal).unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
}

struct NotAccepting;

impl DnsSockets for NotAccepting {
    fn open(&self, _netns: &NetnsRef, _listener: SocketAddrV4) -> io::Result<Option<Sockets>> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let connected = std::net::TcpStream::connect(listener.local_addr()?)?;
        // Close the other end, so that the socket becomes readable.
        drop(listener.accept()?);
        let tcp = std::net::TcpListener::from(OwnedFd::from(connected));
        Ok(Some(Sockets { udp: std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?, tcp }))
    }

    fn retain(&self, _cookies: &BTreeSet<u64>) {}
}

/// Attaches a container to an agent in which the component named by `part` is set up to panic.
async fn break_agent(part: &str) {
    let kernel = fixtures::kernel(1);
    if part == "the reconciler" {
        kernel.set_fault(|_| panic!("the reconciler"));
    }
    // The clock is read at the start, at the join, and when the event loop records the join.
    let (reads, breaks) = (AtomicUsize::new(0), part.to_owned());
    let frame_sent = Arc::new(AtomicBool::new(false));
    let frame = frame_sent.clone();
    let clock = move || match (reads.fetch_add(1, Ordering::Relaxed), breaks.as_str()) {
        (1, "the join") => panic!("the join"),
        (2, "the loop") => panic!("the loop"),
        // The gossip task compares a frame's generation with the clock.
        _ if frame.swap(false, Ordering::Relaxed) => panic!("the gossip task"),
        _ => gossip::unix_ns(),
    };
    let store = PanickingStore { store: MemoryStore::default(), breaks: part == "the journal" };
    let network = MemoryNetwork::new();
    let agent = fixtures::agent(&network, 1, &kernel, store, clock).await;
    if part == "the gossip task" {
        agent.handle.state.clone().wait_for(|state| state.not_joined.is_none()).await.unwrap();
        let other = network.wire(&"r".parse().unwrap(), &"other".parse().unwrap(), fixtures::address(2));
        frame_sent.store(true, Ordering::Relaxed);
        other.push(fixtures::address(1), vec![0].into());
        return tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    }
    let attached = agent.members.clone().attach(fixtures::call(&kernel, NetworkId::random(), "c")).await;
    eprintln!("the agent is still running: {:?}", attached.map(|_| ()));
}

/// A store that panics when it writes the journal.
#[derive(Clone)]
struct PanickingStore {
    store: MemoryStore,
    breaks: bool,
}

impl Store for PanickingStore {
    fn load(&self) -> io::Result<StoredState> {
        self.store.load()
    }

    async fn put(&self, item: &Item) -> io::Result<()> {
        assert!(!self.breaks, "the journal");
        self.store.put(item).await
    }

    async fn remove(&self, id: &ItemId) -> io::Result<()> {
        self.store.remove(id).await
    }

    async fn put_docker_network(&self, id: &str, network: &DockerNetwork) -> io::Result<()> {
        self.store.put_docker_network(id, network).await
    }

    fn docker_network(&self, id: &str) -> io::Result<Option<DockerNetwork>> {
        self.store.docker_network(id)
    }

    async fn remove_docker_network(&self, id: &str) -> io::Result<()> {
        self.store.remove_docker_network(id).await
    }

    fn set_generation(&self, generation: u64) -> io::Result<()> {
        self.store.set_generation(generation)
    }

    fn set_statements(&self, statements: &Statements) -> io::Result<()> {
        self.store.set_statements(statements)
    }

    fn set_starts(&self, starts: &[u64]) -> io::Result<()> {
        self.store.set_starts(starts)
    }

    async fn set_events(&self, events: Arc<VecDeque<Event>>) -> io::Result<()> {
        self.store.set_events(events).await
    }

    async fn set_known_hosts(&self, own: &HostId, view: Arc<View>) -> io::Result<()> {
        self.store.set_known_hosts(own, view).await
    }
}
