//! `warren expose` beside HAProxy in TCP mode in a container. The client is on another host, and the servers are on theirs.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::process::Stdio;
use std::{fs, thread};

use tests::checks::cost::resident_mb;
use tests::process::{self, Background, postgres_program};
use tests::programs::servers::wait_until_listening;
use tests::wait::{pause, timed};
use tests::{Host, Lab, Netns, lab, seconds};

use crate::report::{Row, Samples};
use crate::turns::{ClientPath, PathMeasure, medians, upload_mbits};

const IDLE_CONNECTIONS: usize = 5000;
const IPERF: u16 = 5201;
const POSTGRES: u16 = 5432;
/// A server that sends one byte, and closes.
const GREETING: u16 = 7000;
/// A server that sends one byte, and keeps the connection.
const HOLDING: u16 = 7001;
const AS_POSTGRES: &str = "--reuid postgres --regid postgres --clear-groups --pdeathsig INT";

struct ProxyPaths<'a> {
    client: &'a Netns,
    expose: IpAddr,
    haproxy: IpAddr,
}

pub fn measure() -> io::Result<Vec<Row>> {
    process::need(&["haproxy", "iperf3", "setpriv"]);
    netplumb::engine::privileges::raise_fd_limit()?;
    let lab = Lab::new("bench-expose");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    for host in &hosts {
        host.set("gossip.interval_ms", "500");
    }
    lab::start(&hosts);
    let [a, b] = &hosts;
    let _servers = start_servers(b)?;

    let client = a.container("client");
    let proxy = b.container("haproxy");
    let haproxy = proxy.join("shop", "haproxy", "web").address.into();
    client.join("shop", "client", "web");
    let mut config = "global\n maxconn 6000\ndefaults\n mode tcp\n timeout connect 5s\n timeout client 1h\n timeout server 1h\n".to_owned();
    for port in [IPERF, POSTGRES, GREETING, HOLDING] {
        config.push_str(&format!("listen p{port}\n bind :{port}\n server s {}:{port}\n", b.address()));
    }
    fs::write(b.dir().join("haproxy.cfg"), config)?;
    let peer =
        Background::start(proxy.netns().command("haproxy"), &format!("-f {}/haproxy.cfg", b.dir().display()));
    b.shell(&format!(
        "warren expose -d --network shop db {}:{IPERF},{POSTGRES},{GREETING},{HOLDING}",
        b.address()
    ))
    .ok();
    pause(seconds(3));

    let paths = ProxyPaths { client: client.netns(), expose: client.addresses("db")[0], haproxy };
    let [stream, peer_stream] = paths.medians(upload_mbits)?;
    let [queries, peer_queries] = paths.medians(queries_per_s)?;
    let [connection, peer_connection] = paths.medians(connection_ms)?;
    let idle_mb = memory_with_idle_connections(paths.client, paths.expose, b.forward_pids()[0])?;
    let peer_idle_mb = memory_with_idle_connections(paths.client, haproxy, peer.pid())?;
    Ok(vec![
        Row::figure("one stream", "Mbit/s", stream)
            .beside("HAProxy", peer_stream)
            .at_least(0.9 * peer_stream),
        Row::figure("pgbench -S, 4 clients", "1/s", queries)
            .beside("HAProxy", peer_queries)
            .at_least(0.9 * peer_queries),
        Row::figure("a new connection until its first byte, p50", "µs", 1000.0 * connection)
            .beside("HAProxy", 1000.0 * peer_connection)
            .at_most(1000.0 * (peer_connection + 1.0)),
        Row::figure("the process with 5,000 idle connections", "MB", idle_mb)
            .beside("HAProxy", peer_idle_mb)
            .at_most(50.0),
    ])
}

fn start_servers(host: &Host) -> io::Result<[Background; 2]> {
    for port in [GREETING, HOLDING] {
        let listener = host.netns().enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))?;
        thread::spawn(move || {
            let mut held = Vec::new();
            for mut stream in listener.incoming().map_while(Result::ok) {
                if stream.write_all(b"x").is_ok() && port == HOLDING {
                    held.push(stream);
                }
            }
        });
    }

    let data = host.dir().join("postgres").display().to_string();
    let initdb = format!("setpriv {AS_POSTGRES} {} -A trust {data}", postgres_program("initdb"));
    host.shell(&format!(
        "cd /; install -d -o postgres {data} && {initdb} && echo host all all all trust >{data}/pg_hba.conf"
    ))
    .ok();
    let mut command = host.netns().command("setpriv");
    command.current_dir("/").stderr(Stdio::null());
    let postgres = Background::start(
        command,
        &format!("{AS_POSTGRES} {} -D {data} -k {data} -h *", postgres_program("postgres")),
    );
    wait_until_listening(host.netns(), (host.address(), POSTGRES).into());
    pause(seconds(1));
    host.shell("pgbench -i -h 127.0.0.1 -U postgres postgres").ok();

    Ok([postgres, Background::start(host.netns().command("iperf3"), "-s --logfile /dev/null")])
}

impl ProxyPaths<'_> {
    /// The medians for `expose` and for HAProxy, which take turns.
    fn medians(&self, measure: PathMeasure) -> io::Result<[f64; 2]> {
        medians(
            &[self.expose, self.haproxy].map(|server| ClientPath { client: self.client, server }),
            measure,
        )
    }
}

fn queries_per_s(client: &Netns, address: IpAddr) -> io::Result<f64> {
    let report = client.run(&format!("pgbench -n -S -c 4 -T 3 -h {address} -U postgres postgres"));
    let rate = report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
    rate.ok_or_else(|| io::Error::other(report))
}

fn greeted(address: IpAddr, port: u16) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect((address, port))?;
    stream.read_exact(&mut [0; 1])?;
    Ok(stream)
}

fn connection_ms(client: &Netns, address: IpAddr) -> io::Result<f64> {
    client.enter(|| {
        let mut times = Vec::new();
        for _ in 0..200 {
            let (stream, took) = timed(|| greeted(address, GREETING));
            stream?;
            times.push(took);
        }
        Ok(Samples::new(times).p50())
    })
}

fn memory_with_idle_connections(client: &Netns, address: IpAddr, pid: i32) -> io::Result<f64> {
    let _held: Vec<TcpStream> = client
        .enter(|| (0..IDLE_CONNECTIONS).map(|_| greeted(address, HOLDING)).collect::<io::Result<_>>())?;
    resident_mb(pid)
}
