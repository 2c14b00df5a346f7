//! Traffic over a path: an iperf3 stream, small datagrams, pings.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::process::Stdio;
use std::time::Duration;

use rustix::net::sockopt;
use serde_json::Value;
use tests::Netns;
use tests::checks::cost;
use tests::process;
use tests::wait::{clock, pause};

use super::TestPath;

/// Receive timeout. After this long without a packet, the receiver assumes that no more are in flight.
const QUIET: Duration = Duration::from_millis(500);

/// The result of one round.
#[derive(Debug, Clone, Copy)]
pub struct Flow {
    pub mbits: f64,
    pub seconds: f64,
    /// CPU time of the engines on both hosts.
    pub cpu_s: f64,
}

/// Runs one TCP stream for the given number of seconds.
pub fn stream(test_path: &TestPath, seconds: u64) -> io::Result<Flow> {
    iperf(test_path, 5201, &format!("-t {seconds}"))
}

/// Runs iperf3 with these options of its client.
pub fn iperf(test_path: &TestPath, port: u16, options: &str) -> io::Result<Flow> {
    let mut server = test_path.to.command("iperf3");
    server.args(["-s", "-1", "-p", &port.to_string()]).stdout(Stdio::null()).stderr(Stdio::null());
    let mut server = process::spawn(server)?;
    pause(Duration::from_millis(300));
    let before = cpu_s(test_path)?;
    let mut client = test_path.from.command("iperf3");
    client
        .args(["-J", "-c", &test_path.address.to_string(), "-p", &port.to_string()])
        .args(options.split(' '));
    let output = client.output()?;
    let cpu_s = cpu_s(test_path)? - before;
    // The server normally exits after one client. Kill it in case the client never connected.
    let _ = server.kill();
    server.wait()?;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let received = &report["end"]["sum_received"];
    match (received["bits_per_second"].as_f64(), received["seconds"].as_f64()) {
        (Some(bits), Some(seconds)) => Ok(Flow { mbits: bits / 1e6, seconds, cpu_s }),
        _ => {
            let report = String::from_utf8_lossy(&output.stdout);
            Err(io::Error::other(format!("{}: iperf3 measured nothing: {}", test_path.name, report.trim())))
        }
    }
}

/// Sends datagrams of this size as fast as possible. Returns the receive rate in thousands per second.
///
/// `buffer_bytes` sets the receiver's socket buffer. Without root, `net.core.rmem_max` limits it.
pub fn datagrams(
    test_path: &TestPath,
    time: Duration,
    bytes: usize,
    buffer_bytes: Option<usize>,
) -> io::Result<f64> {
    let receiver = test_path.to.try_enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    if let Some(size) = buffer_bytes {
        sockopt::set_socket_recv_buffer_size_force(&receiver, size)
            .or_else(|_| sockopt::set_socket_recv_buffer_size(&receiver, size))?;
    }
    receiver.set_read_timeout(Some(QUIET))?;
    let to = (test_path.address, receiver.local_addr()?.port());
    let sender = test_path.from.try_enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    sender.connect(to)?;
    let counting = std::thread::spawn(move || {
        let (mut buffer, mut count) = ([0; 2048], 0_u64);
        while receiver.recv(&mut buffer).is_ok() {
            count += 1;
        }
        count
    });
    let (datagram, start) = (vec![0; bytes], clock());
    while start.elapsed() < time {
        // A failed send counts as packet loss.
        let _ = sender.send(&datagram);
    }
    let count = counting.join().map_err(|_| io::Error::other("the receiver panicked"))?;
    Ok(count as f64 / time.as_secs_f64() / 1e3)
}

fn cpu_s(test_path: &TestPath) -> io::Result<f64> {
    test_path.processes.iter().map(|pid| cost::cpu_s(*pid)).sum()
}

/// The mean round-trip time, in milliseconds.
pub fn ping_ms(from: &Netns, to: IpAddr) -> io::Result<f64> {
    mean_ping_ms(from, to, "-c 100 -i 0.01")
}

/// The same, with ping's options for the count and the interval.
pub fn mean_ping_ms(from: &Netns, to: IpAddr, options: &str) -> io::Result<f64> {
    let output = from.try_run(&format!("ping -n -q {options} -W 2 {to}"));
    let report = String::from_utf8_lossy(&output.stdout);
    let mean = report.lines().find_map(|line| line.strip_prefix("rtt ")?.split('/').nth(4)?.parse().ok());
    mean.ok_or_else(|| io::Error::other(format!("ping to {to}: {report}")))
}
