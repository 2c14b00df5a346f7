//! The time from two empty servers to the first response between their containers, and the size of the download.

use std::{fs, io};

use tests::Lab;
use tests::machines::rack::Server;
use tests::machines::release::{INSTALL, ReleaseSite, empty_server, target};
use tests::wait::timed;

use crate::report::Row;

pub fn measure() -> io::Result<Vec<Row>> {
    let lab = Lab::new("install");
    let _site = ReleaseSite::start(&lab);
    let a = empty_server(&lab, 1, "");
    let b = empty_server(&lab, 2, "");

    let ((), ours) = timed(|| {
        a.run(&format!("{INSTALL} && warren up && warren hosts add root@192.0.2.2")).ok();
        first_response(&a, &b, "private");
    });
    let ((), control) = timed(|| {
        a.run("docker network create control").ok();
        first_response(&a, &a, "control");
    });

    let time = Row::figure("from the first command to the first response", "s", ours.as_secs_f64());
    let mut rows = vec![time.beside("a bridge on one server", control.as_secs_f64()).at_most(60.0)];
    for architecture in ["x86_64", "aarch64"] {
        let bytes = fs::metadata(target().join(format!("dist/warren-{architecture}.gz")))?.len();
        rows.push(
            Row::figure(format!("the download for {architecture}"), "MB", bytes as f64 / 1e6).at_most(15.0),
        );
    }
    Ok(rows)
}

fn first_response(server: &Server, client: &Server, network: &str) {
    server.serve(&format!("web-{network}"), network);
    client.run(&format!("docker run --rm --network {network} web wget -qO- http://web-{network}")).ok();
}
