//! Traefik on the catalog, beside Traefik on Docker's socket with local containers.

mod listing;

use std::time::Duration;
use std::{env, io};

use tests::Lab;
use tests::programs::catalog::{RoutedApp, Traefik};
use tests::programs::servers::ServerKind;
use tests::wait::{pause, seconds, timed};
use tests::workloads::load::LoadReport;

use crate::report::{Row, Samples};

const STARTS: usize = 9;
const PER_S: u32 = 200;
/// Longer than Traefik delays the changes that follow another one.
const SETTLING: Duration = seconds(5);

pub fn measure() -> io::Result<Vec<Row>> {
    let mut rows = routing();
    rows.extend(listing::measure()?);
    Ok(rows)
}

fn routing() -> Vec<Row> {
    let deploys = env::var("DEPLOYS").ok().and_then(|text| text.parse().ok()).unwrap_or(25);
    let lab = Lab::new("bench-catalog");
    let mut app = RoutedApp::start(&lab, "traefik");
    let mut rows = vec![first_response(&app)];

    let load = app.traefik.load(PER_S);
    for _ in 0..deploys {
        app.deploy();
    }
    rows.push(failures(&format!("{deploys} deploys"), &load.stop()));

    let load = app.traefik.load(PER_S);
    app.restart_agents();
    pause(SETTLING);
    rows.push(failures("a restart and a crash of each agent", &load.stop()));
    rows
}

fn failures(event: &str, report: &LoadReport) -> Row {
    let metric = format!("failed of {} requests through Traefik, in {event}", report.sent);
    Row::figure(metric, "requests", report.failed.len() as f64).at_most(0.0)
}

fn first_response(app: &RoutedApp) -> Row {
    // The control would try to route the containers in `shop` too, so it has the other Docker.
    let control = Traefik::start("traefik", app.hosts[1].netns(), &app.dockers[1].socket());
    control.wait_for("nothing", 404);

    let mut remote = Vec::new();
    let mut local = Vec::new();
    for number in 0..STARTS {
        pause(SETTLING);
        remote.push(time_to_route(app, &app.traefik, "shop", number));
        local.push(time_to_route(app, &control, "bridge", number));
    }

    let control_ms = Samples::new(local).p50();
    Row::millis("from `docker run` to a response through Traefik, p50", Samples::new(remote).p50())
        .beside("docker.sock, same host", control_ms)
        .at_most(control_ms + 1000.0)
}

fn time_to_route(app: &RoutedApp, traefik: &Traefik, network: &str, number: usize) -> Duration {
    let docker = &app.dockers[usize::from(network == "bridge")];
    let site = format!("site{number}");
    let options = format!("--network {network} --expose 3000 {}", Traefik::labels(&site));
    let ((), took) = timed(|| {
        app.files.run(ServerKind::Nginx, docker, &options);
        traefik.wait_for(&site, 200);
    });
    took
}
