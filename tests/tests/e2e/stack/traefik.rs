//! Traefik 2 and 3 on the catalog.

use tests::programs::catalog::{RoutedApp, Traefik};
use tests::programs::docker::IMAGE;
use tests::programs::podman::Podman;
use tests::programs::servers::ServerKind;
use tests::{Lab, eventually, seconds, want};

use crate::runtimes::shop::words;

fn deploy_and_restart(program: &str) {
    let lab = Lab::new(program);
    let mut app = RoutedApp::start(&lab, program);
    let load = app.traefik.load(100);
    app.deploy();
    app.restart_agents();
    app.deploy();

    let report = load.stop();
    assert!(report.sent > 300 && report.failed.is_empty(), "{:?} of {}", report.failed, report.sent);
}

#[test]
fn no_request_through_traefik_fails_in_deploys_and_restarts() {
    deploy_and_restart("traefik");
}

/// traefik#12253: it asks for version 1.24 of the API.
#[test]
fn traefik_2_works_too() {
    deploy_and_restart("traefik-2");
}

#[test]
fn routes_follow_docker_podman_and_their_mishaps() {
    let lab = Lab::new("mishaps");
    let app = RoutedApp::start(&lab, "traefik");
    let RoutedApp { traefik, dockers, files, hosts, .. } = &app;

    // caddy-docker-proxy#153
    files.run(
        ServerKind::Nginx,
        &dockers[1],
        "--network shop -l traefik.enable=true -l traefik.http.nonsense=((",
    );
    let options =
        format!("--network shop --expose 3000 --name wiki --restart always {}", Traefik::labels("wiki"));
    let check = "--health-cmd true --health-interval 500ms";
    for docker in dockers {
        files.run(ServerKind::Nginx, docker, &format!("{options} {check}"));
        traefik.wait_for("wiki", 200);
    }

    // traefik-kop#89, and traefik#13250 for the pause.
    dockers[1].run(&words("pause wiki")).ok();
    dockers[0].run(&words("rm -f wiki")).ok();
    dockers[1].run(&words("unpause wiki")).ok();
    eventually(seconds(30), "only the remaining container gets requests", || {
        want((0..10).all(|_| traefik.status("wiki").is_ok_and(|status| status == 200)), ())
    });

    // traefik#3780
    hosts[1].run("kill", &["-9", &dockers[1].inspect("wiki")["State"]["Pid"].to_string()]).ok();
    eventually(seconds(30), "Docker restarts it", || {
        want(dockers[1].inspect("wiki")["RestartCount"] == 1, ())
    });
    traefik.wait_for("wiki", 200);

    hosts[1].kill_all();
    traefik.wait_for("wiki", 404);
    traefik.wait_for("app", 200);

    let podman = Podman::new(&hosts[1]);
    hosts[1].set("watch.sockets", &podman.socket().display().to_string()).restart_agent();
    // Podman 4 reports no exposed port for a container without a network of its own.
    let options = "--name pod --network none --annotation warren.network=shop \
                   -l traefik.http.services.pod.loadbalancer.server.port=80";
    let line = format!("run -d {options} {} {IMAGE} sh -c", Traefik::labels("pod"));
    podman.run(&[words(&line), vec!["date >index.html; exec busybox httpd -f"]].concat()).ok();
    eventually(seconds(20), "the command names the missing API", || {
        let report = hosts[2].shell("warren catalog pod");
        want(report.stdout.contains("podman.socket"), report)
    });
    let _service = podman.serve();
    traefik.wait_for("pod", 200);
}
