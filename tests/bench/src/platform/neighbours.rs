//! A quiet tenant calls, looks up public names and attaches, beside one busy neighbour after another.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::json;
use tests::clients::http;
use tests::wait::{clock, eventually, pause, timed, want};
use tests::workloads::calls::{CALL_PORT, Caller};
use tests::workloads::neighbours::{BusyLoop, TRACK_CONNECTIONS, query_domain, serve_upstream};
use tests::{Container, Host, seconds};

use super::scene::{PlatformScene, attach, call, project_path};
use crate::report::{Row, ms};

const WINDOW: Duration = seconds(12);
const QUIET: &str = "/v1/networks/quiet";
const BUSY: &str = "/v1/networks/busy";

struct QuietTenant<'h> {
    host: &'h Host,
    client: Container,
    job: Container,
    rows: Vec<Row>,
}

pub fn measure(scene: &mut PlatformScene) -> io::Result<Vec<Row>> {
    let [host, other] = &scene.hosts;
    let _upstream = serve_upstream(host.netns());
    let server = other.bare_container("db");
    let address = server.join("quiet", "db", "web").address.to_string();
    let _echo = server.echo(CALL_PORT);
    let mut quiet = QuietTenant {
        host,
        client: host.bare_container("client"),
        job: host.bare_container("job"),
        rows: Vec::new(),
    };
    attach(host, QUIET, &quiet.client)?;
    quiet.beside("no neighbour", &address, &[])?;

    let busy = Vec::from_iter((0..40).map(|number| host.container(&format!("busy{number}"))));
    std::thread::scope(|scope| {
        for container in &busy {
            scope.spawn(|| attach(host, BUSY, container).expect("the deploy succeeds"));
        }
        quiet.beside("a deploy of 40", &address, &[])
    })?;

    let reads = [&project_path(0), "/v1/networks", "/v1/members", "/v1/status", "/metrics"];
    quiet.beside("five readers of the API", &address, &reads.map(|path| read_again(host, path)))?;

    let dead =
        busy.iter().map(|container| query_domain(container.netns(), "dead", Duration::from_millis(20)));
    quiet.beside("40 ask for a dead domain", &address, &Vec::from_iter(dead))?;
    let flood =
        busy.iter().map(|container| query_domain(container.netns(), "test", Duration::from_millis(1)));
    quiet.beside("40 flood the name server", &address, &Vec::from_iter(flood))?;
    quiet.beside("a bulk transfer", &address, &transfer(&busy[0], other)?)?;

    // The control comes last, because the path between the hosts stays broken for a while after it.
    quiet.beside_full_conntrack(&address, &busy[0], true)?;
    quiet.beside_full_conntrack(&address, &busy[0], false)?;

    for container in busy.iter().chain([&quiet.client, &quiet.job]) {
        container.destroy();
    }
    Ok(quiet.rows)
}

impl QuietTenant<'_> {
    fn beside_full_conntrack(&mut self, server: &str, busy: &Container, notrack: bool) -> io::Result<()> {
        self.host.stop_agent();
        self.host.set("underlay.notrack", &notrack.to_string()).restart_agent();
        self.host.shell(TRACK_CONNECTIONS).ok();

        let what =
            if notrack { "a full conntrack table, with notrack" } else { "a full conntrack table (control)" };
        self.beside(what, server, &fill_conntrack(self.host, busy)?)?;
        self.host.netns().run("nft delete table inet firewall");
        Ok(())
    }

    /// `server` is the address of the tenant's container on the other host.
    fn beside(&mut self, what: &str, server: &str, _load: &[BusyLoop]) -> io::Result<()> {
        let caller = Caller::start(self.client.netns(), vec!["db".to_owned()]);
        let mut ping = self.client.netns().command("ping");
        ping.args(["-nq", "-c", "200", "-i", "0.05", "-W", "2", server]).stdout(std::process::Stdio::piped());
        let ping = tests::process::spawn(ping)?;

        let started = clock();
        let mut failed_lookups = 0;
        let mut failed_attaches = 0;
        let mut slowest_attach = Duration::ZERO;
        while started.elapsed() < WINDOW {
            let (attached, took) = timed(|| attach(self.host, QUIET, &self.job));
            slowest_attach = slowest_attach.max(took);
            failed_attaches += usize::from(
                attached.and(call(self.host, "DELETE", &format!("{QUIET}/members/job"), &json!({}))).is_err(),
            );

            for _ in (0..20).take_while(|_| started.elapsed() < WINDOW) {
                let reply = self.client.lookup("example.test", RecordType::A);
                failed_lookups += usize::from(!reply.is_ok_and(|reply| reply.code == ResponseCode::NoError));
                pause(Duration::from_millis(50));
            }
        }

        let calls = caller.stop();
        let failures = [
            ("lost pings, of 200", lost_pings(&String::from_utf8_lossy(&ping.wait_with_output()?.stdout))?),
            ("failed calls by name", calls.iter().filter(|call| call.server.is_err()).count()),
            ("failed public lookups", failed_lookups),
            ("failed attaches", failed_attaches),
        ];
        eprintln!("{what}: {failures:?}");
        for (kind, count) in failures {
            let row = Row::figure(format!("{what}: {kind}"), "", count as f64);
            self.rows.push(if what.ends_with("(control)") { row } else { row.at_most(0.0) });
        }

        let slowest_call = calls.iter().map(|call| call.took).max().unwrap_or_default();
        self.rows.push(Row::millis(format!("{what}: slowest call"), ms(slowest_call)));
        self.rows.push(Row::millis(format!("{what}: slowest attach"), ms(slowest_attach)));
        Ok(())
    }
}

fn lost_pings(summary: &str) -> io::Result<usize> {
    let received = summary.split(", ").find_map(|part| part.strip_suffix(" received")?.parse::<usize>().ok());
    received
        .map(|received| 200 - received)
        .ok_or_else(|| io::Error::other(format!("ping printed {summary:?}")))
}

fn read_again(host: &Host, path: &str) -> BusyLoop {
    let socket = host.socket();
    let path = path.to_owned();
    BusyLoop::start(host.netns(), move |_| {
        let answer = UnixStream::connect(&socket)
            .and_then(|stream| http::ask(stream, "GET", &path, "text/plain", b""));
        assert_eq!(answer.expect("the agent answers").status, 200);
    })
}

/// Sends as much as possible to another host.
fn transfer(sender: &Container, other: &Host) -> io::Result<[BusyLoop; 2]> {
    let sink = other.bare_container("sink");
    let address = SocketAddr::from((sink.join("busy", "sink", "web").address, CALL_PORT));
    let listener = sink.netns().enter(|| TcpListener::bind(address))?;
    let mut outgoing = sender.netns().enter(|| TcpStream::connect(address))?;
    let (mut incoming, _) = listener.accept()?;

    Ok([
        BusyLoop::start(sender.netns(), move |_| outgoing.write_all(&[0; 1 << 16]).expect("the sink reads")),
        BusyLoop::start(sink.netns(), move |_| _ = incoming.read(&mut [0; 1 << 16])),
    ])
}

/// Opens short connections over the bridge. Returns when the host's table is full.
fn fill_conntrack(host: &Host, client: &Container) -> io::Result<[BusyLoop; 1]> {
    let mut listeners = Vec::new();
    for _ in 0..256 {
        listeners.push(host.netns().enter(|| TcpListener::bind((host.address(), 0)))?);
    }

    let load = BusyLoop::start(client.netns(), move |turn| {
        let listener = &listeners[turn as usize % listeners.len()];
        let address = listener.local_addr().expect("it is bound");
        if let Ok(_connection) = TcpStream::connect_timeout(&address, Duration::from_millis(1)) {
            drop(listener.accept());
        }
    });
    eventually(seconds(120), "the conntrack table is full", || {
        let usage = host.netns().enter(netplumb::netns::tracked_connections);
        want(usage.is_some_and(|(count, limit)| count >= limit), usage)
    });
    Ok([load])
}
