//! How long a guest's open connection pauses, and how soon it is cut.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use tests::programs::device::DeviceTunnel;
use tests::underlay::internet::HomeSite;
use tests::wait::{clock, pause};
use tests::{Host, Netns, seconds};

use super::{CONTROL, ECHO, TwoDevices, add};
use crate::report::{Row, ms};

const PERIOD: Duration = Duration::from_millis(10);
/// A server that sends a byte in each period.
const FEED: u16 = 3001;

fn connect(device: &Netns, server: IpAddr, port: u16) -> io::Result<TcpStream> {
    let mut stream = device.enter(|| TcpStream::connect((server, port)))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(seconds(90)))?;
    stream.read_exact(&mut [0; "db\n".len()])?;
    Ok(stream)
}

/// Asks the echo server once, or waits for the feed's next bytes.
fn progress(mut stream: &TcpStream) -> io::Result<()> {
    if stream.peer_addr()?.port() == ECHO {
        pause(PERIOD);
        stream.write_all(b"x")?;
    }
    match stream.read(&mut [0; 16_384])? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// Keeps a connection busy during and after each event. Returns its longest pause.
fn longest_pause_ms(stream: &TcpStream, events: u32, event: impl Fn(u32) + Sync) -> io::Result<f64> {
    let mut longest = Duration::ZERO;
    for number in 0..events {
        thread::scope(|scope| {
            let running = scope.spawn(|| event(number));
            let mut steps_after = 0;
            while steps_after < 5 {
                steps_after += u32::from(running.is_finished());
                let started = clock();
                progress(stream)?;
                let took = started.elapsed();
                if took > seconds(1) {
                    eprintln!("a pause of {took:.1?} after event {number} of {events}");
                }
                longest = longest.max(took);
            }
            io::Result::Ok(())
        })?;
    }
    Ok(ms(longest))
}

/// Gives a device the next of ten addresses, for which the router picks another port. It has none for a moment.
fn move_device(device: &Netns, first: u32, number: u32, interfaces: u32) {
    device.run("ip -4 address flush to 192.168.1.0/24");
    device.run(&format!(
        "ip address add 192.168.1.{}/24 dev eth{}",
        first + (number + 1) % 10,
        (number + 1) % interfaces
    ));
    device.run("ip route add default via 192.168.1.1");
}

/// With two `interfaces`, each move is like one between Wi-Fi and a mobile network.
fn pause_in_moves(
    metric: &str,
    devices: &TwoDevices,
    port: u16,
    moves: u32,
    interfaces: u32,
) -> io::Result<Row> {
    let mut pauses = [0.0; 2];
    for (index, device) in [&devices.guest.netns, &devices.control.netns].into_iter().enumerate() {
        let first = 10 + 10 * index as u32;
        let stream = connect(device, devices.server, port)?;
        pauses[index] =
            longest_pause_ms(&stream, moves, |number| move_device(device, first, number, interfaces))?;
    }
    Ok(Row::millis(format!("the longest pause in {moves} {metric}"), pauses[0])
        .beside(CONTROL, pauses[1])
        .at_most(1000.0))
}

pub(super) fn moves(devices: &TwoDevices, site: &HomeSite, server: &Netns) -> io::Result<[Row; 3]> {
    for device in [&devices.guest.netns, &devices.control.netns] {
        site.lan.plug(device, "eth1", &[]);
        device.sysctl("net/ipv4/conf/all/arp_ignore", "1");
    }
    let feed = server.enter(|| TcpListener::bind((devices.server, FEED)))?;
    thread::spawn(move || {
        for mut stream in feed.incoming().take(2).map_while(Result::ok) {
            while stream.write_all(b"x").is_ok() {
                pause(PERIOD);
            }
        }
    });

    Ok([
        pause_in_moves("moves to another interface", devices, ECHO, 200, 2)?,
        pause_in_moves("such moves, if the device only receives", devices, FEED, 2, 2)?,
        pause_in_moves("new address on the same interface", devices, ECHO, 1, 1)?,
    ])
}

pub(super) fn restarts(host: &Host, devices: &TwoDevices, condition: &str) -> io::Result<Row> {
    let longest = longest_pause_ms(&connect(&devices.guest.netns, devices.server, ECHO)?, 5, |_| {
        host.stop_agent();
        host.restart_agent();
    })?;
    Ok(Row::millis(format!("the longest pause in 5 restarts of the agent{condition}"), longest)
        .at_most(3000.0))
}

pub(super) fn cuts(host: &Host, device: &Netns) -> io::Result<[Row; 2]> {
    let mut removal_ms = 0.0_f64;
    let mut expiry_ms = 0.0_f64;
    for _ in 0..3 {
        let tunnel = DeviceTunnel::up(device, &add(host, "brief --for 8s"));
        let rows = host.shell("warren guest ls -o json").rows();
        let expires_s = rows.iter().find_map(|row| row["expires_s"].as_f64()).expect("one guest expires");
        let stream = connect(device, tunnel.reaches("db.shop.internal", ECHO), ECHO)?;
        expiry_ms = expiry_ms.max(last_answer_ms(&stream)? - 1000.0 * expires_s);
        drop(tunnel);

        let tunnel = DeviceTunnel::up(device, &add(host, "brief"));
        let stream = connect(device, tunnel.reaches("db.shop.internal", ECHO), ECHO)?;
        let started_ms = wall_clock_ms();
        let ended_ms = thread::scope(|scope| {
            scope.spawn(|| _ = host.shell("warren guest rm brief").ok());
            last_answer_ms(&stream)
        })?;
        removal_ms = removal_ms.max(ended_ms - started_ms);
    }

    Ok([
        Row::millis("from the start of `guest rm` to the last answer, the worst of 3", removal_ms)
            .at_most(1000.0),
        Row::millis("from an expiry to the last answer, the worst of 3", expiry_ms).at_most(1000.0),
    ])
}

fn wall_clock_ms() -> f64 {
    gossip::unix_ns() as f64 / 1e6
}

/// Asks until the connection is silent, for at most ten seconds.
fn last_answer_ms(stream: &TcpStream) -> io::Result<f64> {
    stream.set_read_timeout(Some(seconds(1)))?;
    let started = clock();
    let mut last_ms = wall_clock_ms();
    while started.elapsed() < seconds(10) && progress(stream).is_ok() {
        last_ms = wall_clock_ms();
    }
    Ok(last_ms)
}
