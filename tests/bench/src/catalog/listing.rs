//! The time and the memory of a long list. Agents and members are real; a stub stands in for the Docker that describes them.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::thread;

use serde_json::{Value, json};
use tests::checks::cost::resident_mb;
use tests::process::Background;
use tests::programs::catalog::CatalogClient;
use tests::wait::{pause, timed};
use tests::{Container, Host, Lab, eventually, lab, seconds, want};

use crate::report::{Row, Samples};

const NETWORKS: usize = 10;
const MEMBERS_PER_NETWORK: usize = 100;

/// The responses of a Docker, by path.
type DockerStub = BTreeMap<String, Value>;

pub fn measure() -> io::Result<Vec<Row>> {
    let lab = Lab::new("bench-listing");
    let hosts = ["a", "b", "c", "d", "e", "f"].map(|name| lab.host(name));
    for host in &hosts {
        host.set("gossip.interval_ms", "500")
            .set("watch.sockets", &host.dir().join("stub.sock").display().to_string());
    }
    lab::start(&hosts);

    let small = hosts[0].bare_container("small");
    let large = hosts[0].bare_container("large");
    small.join("net0", "proxy", "web");
    for network in 0..NETWORKS {
        large.join(&format!("net{network}"), "proxy", "web");
    }
    let mut processes = Vec::new();
    for (index, host) in hosts[1..].iter().enumerate() {
        processes.extend(fill(host, 2 * index * MEMBERS_PER_NETWORK)?);
    }

    // The agents connect to the stubs, and return their free memory.
    pause(seconds(15));
    let agent = hosts[0].agent_pid().cast_signed();
    let before_mb = resident_mb(agent)?;
    let small_ms = list_ms(&hosts[0], &small, MEMBERS_PER_NETWORK);
    let large_ms = list_ms(&hosts[0], &large, NETWORKS * MEMBERS_PER_NETWORK);
    Ok(vec![
        Row::millis("a list of 1,000 containers, p50", large_ms)
            .beside("100 containers", small_ms)
            .at_most(12.0 * small_ms),
        Row::figure("the agent's additional memory for it", "MB", resident_mb(agent)? - before_mb)
            .at_most(10.0),
    ])
}

fn list_ms(host: &Host, reader: &Container, length: usize) -> f64 {
    let catalog = CatalogClient::new(host, reader.netns());
    eventually(seconds(60), "all containers are listed", || {
        let listed = catalog.list().len();
        want(listed == length, listed)
    });
    Samples::new((0..101).map(|_| timed(|| catalog.call("GET /containers/json")).1).collect()).p50()
}

/// Gives a host the members of two networks, each with 1 kB in 12 labels.
fn fill(host: &Host, first: usize) -> io::Result<Vec<Background>> {
    let mut processes = Vec::new();
    let mut stub = DockerStub::from([("/networks".to_owned(), json!([]))]);
    let mut list = Vec::new();
    for number in first..first + 2 * MEMBERS_PER_NETWORK {
        let name = format!("app{number}");
        let container = host.bare_container(&name);
        container.join(&format!("net{}", number / MEMBERS_PER_NETWORK), &name, "web");
        let process = Background::start(container.netns().command("sleep"), "3600");

        let id = format!("{number:064x}");
        let labels = Value::from_iter(
            (0..12).map(|label| (format!("traefik.http.routers.{name}.{label:012}"), "x".repeat(45))),
        );
        let details = json!({ "Id": id, "Name": name, "State": { "Pid": process.pid() }, "Config": { "Labels": labels } });
        stub.insert(format!("/containers/{id}/json"), details);
        list.push(json!({ "Id": id }));
        processes.push(process);
    }
    stub.insert("/containers/json?all=1".to_owned(), list.into());

    let stub = Arc::new(stub);
    let listener = UnixListener::bind(host.dir().join("stub.sock"))?;
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let stub = stub.clone();
            thread::spawn(move || answer(&stream, &stub));
        }
    });
    Ok(processes)
}

/// Never answers the request for events, and refuses networks as an old Podman does.
fn answer(mut stream: &UnixStream, stub: &DockerStub) -> io::Result<()> {
    for line in BufReader::new(stream).lines() {
        let line = line?;
        let Some(path) = line.strip_suffix(" HTTP/1.1").and_then(|start| start.rsplit(' ').next()) else {
            continue;
        };
        if path.starts_with("/events") {
            continue;
        }

        let status = if stub.contains_key(path) { "200 OK" } else { "404 Not Found" };
        let body = stub.get(path).map_or("unsupported driver".to_owned(), Value::to_string);
        write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    }
    Ok(())
}
