//! Apps in the network `shop`.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use tests::clients::traffic::Echo;
use tests::{Attached, Container, Host, Lab, Outcome, eventually, lab, seconds, want};

pub const PORT: u16 = 3000;

/// A member with an echo server.
pub struct App {
    _echo: Echo,
    pub container: Container,
    pub attached: Attached,
}

impl App {
    /// The server listens before the container is attached.
    #[track_caller]
    pub fn start(host: &Host, name: &str, app: &str, options: &str) -> App {
        let container = host.container(name);
        let _echo = container.echo(PORT);
        let options: Vec<&str> = options.split_whitespace().chain(["--wait", "5000"]).collect();
        App { _echo, attached: container.attach("shop", app, &options).json().into(), container }
    }

    pub fn ask(&self, to: &App) -> io::Result<String> {
        self.container.ask_tcp(to.attached.address, PORT)
    }
}

/// Starts hosts with the network `shop`. The first is an issuer.
pub fn region<const N: usize>(lab: &Lab, names: [&str; N], options: &str) -> [Host; N] {
    let hosts = names.map(|name| lab.host(name));
    hosts[0].make_issuer();
    // Shortens the cool-down.
    hosts.iter().for_each(|host| _ = host.set("dns.ttl_s", "1"));
    lab::start(&hosts);
    warren(&hosts[0], &format!("network create shop {options}")).ok();
    for host in &hosts {
        eventually(seconds(10), "the host knows the network", || {
            want(warren(host, "network inspect shop").code == 0, ())
        });
    }
    hosts
}

pub fn warren(host: &Host, line: &str) -> Outcome {
    host.warren(&line.split_whitespace().collect::<Vec<_>>())
}

/// Waits until a name has a stable address.
#[track_caller]
pub fn stable(client: &Container, name: &str) -> Ipv4Addr {
    eventually(seconds(10), &format!("{name} has a stable address"), || match client.addresses(name)[..] {
        [IpAddr::V4(address)] if address.octets()[0] >= 244 => Ok(address),
        ref other => Err(format!("{other:?}")),
    })
}

/// Waits until a command prints this text.
#[track_caller]
pub fn prints(host: &Host, line: &str, text: &str) -> Outcome {
    eventually(seconds(20), &format!("`warren {line}` prints {text:?}"), || {
        let outcome = warren(host, line);
        want(outcome.stdout.contains(text), &outcome).map(|()| outcome)
    })
}

#[track_caller]
pub fn assert_refused(result: io::Result<String>) {
    assert_eq!(result.map_err(|error| error.kind()), Err(io::ErrorKind::ConnectionRefused));
}

pub fn apply(host: &Host, text: impl AsRef<[u8]>) -> Outcome {
    let file = host.dir().join("shop.rules");
    std::fs::write(&file, text).unwrap();
    warren(host, &format!("rules apply --network shop {}", file.display()))
}
