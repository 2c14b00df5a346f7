//! `warren expose`, and what it shares with `warren forward`: UDP, several ports and `-d`. Comments name the public reports
//! about other products that a check repeats.

mod expose;
mod ssh;
mod stored;
mod traffic;

use std::fs;
use std::net::IpAddr;

use tests::{Container, Host, eventually, seconds, want};

fn client(host: &Host) -> Container {
    let container = host.container("client");
    container.join("shop", "client", "web");
    container
}

/// Waits until an echo server answers at a name. Returns the name's address.
#[track_caller]
fn reaches(client: &Container, name: &str, port: u16, server: &str) -> IpAddr {
    eventually(seconds(30), &format!("{name}:{port} leads to {server}"), || {
        let address = *client.addresses(name).first().ok_or("no address")?;
        let greeting = client.ask_tcp(address, port).map_err(|error| error.to_string())?;
        want(greeting == server, greeting).map(|()| address)
    })
}

fn open_files(pid: i32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count()
}
