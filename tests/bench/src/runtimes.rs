//! Compares a warren network with a Swarm overlay: the time from `docker run` until a client on another host resolves
//! the container's name and receives its first byte. Each side has three Docker daemons, and the sides take turns.
//!
//! The overlay is unencrypted, because encryption needs kernel ESP support, which not every machine has.

mod plot;

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;
use tests::clients::dns;
use tests::ids::{AP, PN, name};
use tests::programs::docker::{Docker, IMAGE};
use tests::wait::{clock, pause};
use tests::{Host, Lab, Netns, lab};

use crate::report::{Row, Samples, ms};

/// Number of measured containers per side.
const ROUNDS: usize = 30;
const PORT: u16 = 3000;
/// Timeout for each container.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between the client's attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// Docker's own name server in a container.
const EMBEDDED: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);
/// The HTTP server that each container runs.
const SERVE: &str = "mkdir /www; echo here > /www/index.html; exec busybox httpd -f -p 3000 -h /www";

/// Runs the benchmark and writes the chart to `picture`.
pub fn measure(picture: &Path) -> io::Result<Vec<Row>> {
    let sides = [Side::private()?, Side::swarm()?];
    let mut reached: [Vec<Duration>; 2] = Default::default();
    let mut returned: [Vec<Duration>; 2] = Default::default();
    // Round 0 is not counted, because it creates the network on the host.
    for round in 0..=ROUNDS {
        eprint!("\rround {round} of {ROUNDS}");
        for (n, side) in sides.iter().enumerate() {
            let (first_byte, run) = side.round(round)?;
            if round > 0 {
                reached[n].push(first_byte);
                returned[n].push(run);
            }
        }
    }
    eprintln!();
    fs::write(picture, plot::distributions(&sides.each_ref().map(|side| side.title), &reached))?;
    println!("plot: {}", picture.display());
    let ([ours, swarm], [ours_run, swarm_run]) = (reached.map(Samples::new), returned.map(Samples::new));
    let beside = "Swarm overlay, not encrypted";
    Ok(vec![
        Row::millis("`docker run` to first byte by name on another host, p50", ours.p50())
            .beside(beside, swarm.p50()),
        Row::millis("`docker run` to first byte by name on another host, p99 of 30", ours.p99())
            .beside(beside, swarm.p99()),
        Row::millis("until `docker run -d` returns, p50", ours_run.p50()).beside(beside, swarm_run.p50()),
    ])
}

/// Three Docker hosts that share a network. A client on the first polls the containers started on the second.
struct Side {
    title: &'static str,
    /// Whether containers join a warren network instead of the overlay.
    private: bool,
    waiting: Netns,
    dockers: Vec<Docker>,
    // Dropped after their Docker daemons.
    _hosts: Vec<Host>,
    _lab: Lab,
}

impl Side {
    fn private() -> io::Result<Side> {
        let lab = Lab::new("bench-private");
        let hosts = ["a", "b", "c"].map(|name| lab.host(name));
        // Use the production gossip interval.
        hosts.iter().for_each(|host| _ = host.set("gossip.interval_ms", "500"));
        let dockers: Vec<Docker> = hosts.iter().map(Docker::start).collect();
        lab::start(&hosts);
        dockers.iter().for_each(|docker| docker.network("net", PN, &[]));
        Side::of("private network (WireGuard)", true, lab, hosts.into(), dockers)
    }

    fn swarm() -> io::Result<Side> {
        let lab = Lab::new("bench-swarm");
        let hosts = ["a", "b", "c"].map(|name| lab.host(name));
        let dockers: Vec<Docker> = hosts.iter().map(Docker::start).collect();
        let manager = hosts[0].address().to_string();
        run_docker(&dockers[0], &["swarm", "init", "--advertise-addr", &manager])?;
        let token = run_docker(&dockers[0], &["swarm", "join-token", "-q", "worker"])?;
        for docker in &dockers[1..] {
            run_docker(docker, &["swarm", "join", "--token", token.trim(), &format!("{manager}:2377")])?;
        }
        run_docker(&dockers[0], &["network", "create", "-d", "overlay", "--attachable", "net"])?;
        Side::of("Swarm overlay (unencrypted)", false, lab, hosts.into(), dockers)
    }

    fn of(
        title: &'static str,
        private: bool,
        lab: Lab,
        hosts: Vec<Host>,
        dockers: Vec<Docker>,
    ) -> io::Result<Side> {
        let waiting = Netns::at("/nowhere");
        let mut side = Side { title, private, waiting, dockers, _hosts: hosts, _lab: lab };
        // Give the third host a member too, so that new names and addresses must also be sent to it.
        for docker in [&side.dockers[0], &side.dockers[2]] {
            side.run(docker, "waiting", "sleep 1000000")?;
        }
        side.waiting = side.dockers[0].container("waiting");
        Ok(side)
    }

    fn run(&self, docker: &Docker, container: &str, command: &str) -> io::Result<()> {
        let labels = [format!("warren.app={AP}"), format!("warren.type={container}")];
        let labels =
            if self.private { vec!["--label", &labels[0], "--label", &labels[1]] } else { Vec::new() };
        // Unknown names must fail at once, instead of going to an unreachable upstream.
        let run = ["run", "-d", "--name", container, "--network", "net", "--dns", "127.0.0.2"];
        run_docker(docker, &[&run[..], &labels, &[IMAGE, "sh", "-c", command]].concat()).map(|_| ())
    }

    /// Runs a container on the second host. Returns how long the client waited for the first byte, and how long `docker
    /// run` took.
    fn round(&self, round: usize) -> io::Result<(Duration, Duration)> {
        let container = format!("server{round}");
        let (server, name) = match self.private {
            true => (dns::SERVER, name(&format!("{container}.{AP}"), PN)),
            false => (EMBEDDED, container.clone()),
        };
        let (netns, started) = (self.waiting.clone(), clock());
        let waiting = thread::spawn(move || netns.enter(|| first_byte(server, &name)));
        let returned = self.run(&self.dockers[1], &container, SERVE).map(|()| started.elapsed());
        let panicked = |_| io::Error::other("the client thread panicked");
        let reached = waiting.join().map_err(panicked)??;
        run_docker(&self.dockers[1], &["rm", "-f", &container])?;
        Ok((reached - started, returned?))
    }
}

/// Retries the lookup and the connection until a byte arrives. Returns its arrival time.
fn first_byte(server: SocketAddrV4, name: &str) -> io::Result<Instant> {
    let until = clock() + TIMEOUT;
    loop {
        match attempt(server, name) {
            Ok(()) => return Ok(clock()),
            Err(error) if clock() > until => {
                return Err(io::Error::other(format!(
                    "no response from {name} within {} ms: {error}",
                    ms(TIMEOUT)
                )));
            }
            Err(_) => pause(RETRY_INTERVAL),
        }
    }
}

fn attempt(server: SocketAddrV4, name: &str) -> io::Result<()> {
    let answer = dns::lookup_at(server, name, RecordType::A, Duration::from_millis(100))?;
    let address: IpAddr = *answer.addresses.first().ok_or(io::ErrorKind::NotFound)?;
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address, PORT), Duration::from_millis(100))?;
    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    stream.read_exact(&mut [0])
}

/// The output of `docker`, or its error message.
fn run_docker(docker: &Docker, args: &[&str]) -> io::Result<String> {
    let outcome = docker.run(args);
    match outcome.code {
        0 => Ok(outcome.stdout),
        _ => Err(io::Error::other(format!("{}: {}", outcome.command, outcome.stderr.trim()))),
    }
}
