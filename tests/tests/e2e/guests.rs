//! `warren guest`. Comments name the public reports about other products that a check repeats. `server::laptops` and
//! `stack::guests` run the guide.

mod attackers;
mod input;
mod life;
mod reach;
mod rollback;

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;
use tests::process::{self, Background};
use tests::programs::device::DeviceTunnel;
use tests::{Host, Netns, eventually, patience, seconds, want};

use crate::tables::shop::PORT;

pub const GUIDE: &str = include_str!("../../../docs/guides/guests.md");

const DB: &str = "db.shop.internal";

/// Adds a guest to `shop`, and returns its file.
#[track_caller]
pub fn add(host: &Host, arguments: &str) -> String {
    host.shell(&format!("warren guest add --network shop {arguments}")).ok().stdout.clone()
}

/// Waits until `guest ls` shows a state. Returns the guest's row.
#[track_caller]
fn wait_for_state(host: &Host, name: &str, state: &str) -> Value {
    eventually(seconds(30), &format!("{name} is {state}"), || {
        let rows = host.shell("warren guest ls -o json").rows();
        rows.iter()
            .find(|row| row["name"] == name && row["state"] == state)
            .cloned()
            .ok_or(format!("{rows:?}"))
    })
}

/// Gives a host's next agent a name server that knows `example.org`, with a TXT record that needs TCP, and has a wildcard
/// for `example.com`.
pub fn start_upstream(host: &Host) -> Background {
    process::need(&["dnsmasq"]);
    host.set("dns.upstreams", "127.0.0.1:5300");
    let long_text = vec!["x".repeat(200); 4].join(",");
    let options =
        "-d -8 /dev/null -C /dev/null -R -h -p 5300 --local=/#/ --host-record=example.org,198.51.100.7";
    Background::start(
        host.netns().command("dnsmasq"),
        &format!("{options} --address=/example.com/198.51.100.8 --txt-record=example.org,{long_text}"),
    )
}

/// Does to the guests' part of `/run` what a boot does.
pub fn clear_run(host: &Host) {
    let directory = host.dir().join("run/guests");
    for entry in fs::read_dir(directory.join("netns")).into_iter().flatten() {
        Netns::at(entry.unwrap().path()).unmount();
    }
    _ = fs::remove_dir_all(directory);
}

#[track_caller]
fn wait_until_nothing_is_left(host: &Host) {
    eventually(seconds(10), "the host has nothing of guests", || {
        let sockets = host.netns().run("ss -Huln sport = 51900");
        let files = ["run/guests", "state/guests.json"].map(|path| host.dir().join(path).exists());
        let members = host.members();
        let has_member = members
            .iter()
            .any(|row| row["guest"] == true && row["host"] == host.name() && row["state"] != "released");
        want(sockets.is_empty() && files == [false; 2] && !has_member, (sockets, files, members))
    });
}

/// An open connection to the echo server `db`.
struct Connection(TcpStream);

impl Connection {
    #[track_caller]
    fn open(tunnel: &DeviceTunnel) -> Connection {
        let address = tunnel.reaches(DB, PORT);
        let mut stream = tunnel.netns.enter(|| TcpStream::connect((address, PORT))).unwrap();
        stream.set_read_timeout(Some(patience(seconds(10)))).unwrap();
        stream.read_exact(&mut [0; "db\n".len()]).unwrap();
        Connection(stream)
    }

    fn echo(&mut self, timeout: Duration) -> io::Result<()> {
        self.0.set_read_timeout(Some(timeout))?;
        self.0.write_all(b"x")?;
        self.0.read_exact(&mut [0])
    }

    /// Full packets pass intact in both directions.
    #[track_caller]
    fn echo_megabyte(&mut self) {
        let sent = Vec::from_iter((0..1 << 15).map(|at: u32| (at % 251) as u8));
        let mut received = vec![0; sent.len()];
        for _ in 0..32 {
            self.0.write_all(&sent).unwrap();
            self.0.read_exact(&mut received).unwrap();
            assert!(received == sent);
        }
    }

    /// The device would replace a lost session by itself only after 15 s.
    #[track_caller]
    fn assert_works(&mut self) {
        self.echo(seconds(12)).unwrap();
    }

    #[track_caller]
    fn assert_is_cut(&mut self) {
        assert!(self.echo(seconds(1)).is_err());
    }
}

fn pings(netns: &Netns, address: impl Into<IpAddr>) -> bool {
    netns.try_run(&format!("ping -n -c 1 -W 1 {}", address.into())).status.success()
}
