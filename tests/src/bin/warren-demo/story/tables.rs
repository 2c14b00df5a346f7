//! The demo's steps for stable addresses, rules and `expose`. They have networks of their own.

use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CapabilitySet, capabilities};
use tests::wait::{eventually, pause, seconds, want};
use tests::workloads::load::{Backend, Load};

use super::{Region, Workload, connects, lookup, start_container, typed};
use crate::host::DemoHost;

/// Runs a command, and returns it with the last line of its output.
fn shown(host: &DemoHost, line: &str) -> String {
    typed(host, line, host.run(line).ok().stdout.lines().last().unwrap_or_default())
}

fn create(region: &Region, network: &str, options: &str) -> String {
    let line = format!("warren network create {network} {options}");
    region.hosts[0].run(&line).ok();
    for host in &region.hosts[1..] {
        eventually(seconds(5), "the network is known", || {
            want(host.run(&format!("warren network inspect {network}")).code == 0, ())
        });
    }
    typed(&region.hosts[0], &line, "")
}

fn stop(container: &Workload) {
    kill_process(Pid::from_raw(container.job.pid()).expect("a pid"), Signal::TERM)
        .expect("the container runs");
}

fn remove(region: &Region, network: &str, containers: &[Workload]) {
    containers.iter().for_each(stop);
    eventually(seconds(10), "the network is removed", || {
        let removed = region.hosts[0].run(&format!("warren network rm {network}"));
        want(removed.code == 0, removed)
    });
}

pub fn deploy(region: &Region) -> ((), String) {
    let ([a, b, c], created) = (&region.hosts, create(region, "live", "--balance on"));
    let [(old, _), (client, _)] =
        [(a, "api"), (c, "client")].map(|(host, app)| start_container(host, "live", app, "hello"));
    let address = eventually(seconds(5), "api resolves", || {
        lookup(&client, "api")?.addresses.pop().ok_or(String::new())
    });
    let load = Load::start(&client.job.netns(), (address, 80).into(), 100, false);
    let (new, started) = start_container(b, "live", "api", "hello");
    let drained = shown(a, &format!("warren drain run-{}", old.job.pid()));
    pause(seconds(1));
    stop(&old);
    pause(seconds(1));
    let report = load.stop();
    assert!(report.sent > 0 && report.failed.is_empty(), "{report:?}");
    remove(region, "live", &[new, client]);
    (
        (),
        format!(
            "{} of {} requests to {address} failed{created}{started}{drained}",
            report.failed.len(),
            report.sent
        ),
    )
}

pub fn rules(region: &Region) -> ((), String) {
    let (created, apps) = (create(region, "safe", "--rules enforce"), ["db", "api", "job"]);
    let containers = [0, 1, 2].map(|at| start_container(&region.hosts[at], "safe", apps[at], "hello").0);
    let ([db, api, job], allowed) =
        (&containers, shown(&region.hosts[0], "warren allow --network safe api db:80"));
    super::reaches(api, db);
    assert!(!connects(&job.job.netns(), db.address), "job got through");
    remove(region, "safe", &containers);
    ((), format!("api reaches db, job is refused{created}{allowed}"))
}

/// `warren expose` needs a capability that a container lacks by default.
pub fn may_expose() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_PTRACE))
}

pub fn expose(region: &Region) -> ((), String) {
    let [a, b, _] = &region.hosts;
    let created = create(region, "office", "");
    let _server = Backend::start(&b.netns(), 8080);
    let exposed = shown(b, "warren expose -d --network office wiki 80=127.0.0.1:8080");

    let line = "warren run --network office curl -sS http://wiki";
    let page = eventually(seconds(10), "the server answers", || {
        let outcome = a.run(line);
        want(outcome.stdout == "ok\n", &outcome).map(|()| outcome.stdout)
    });
    b.run("warren expose rm wiki").ok();
    remove(region, "office", &[]);
    (
        (),
        format!(
            "a container on host-a reaches port 8080 of host-b{created}{exposed}{}",
            typed(a, line, &page)
        ),
    )
}
