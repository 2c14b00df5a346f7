//! The image and its Compose file, as on a NAS.

use std::fs;

use tests::checks::guide;
use tests::machines::release::{ReleaseSite, empty_server, target};
use tests::machines::stock::StockServer;
use tests::programs::device::{DeviceTunnel, public_device};
use tests::{Lab, Outcome, eventually, seconds, want};

use super::{first_host, reboot};

const GUIDE: &str = include_str!("../../../../docs/guides/install.md");
const GET_FILE: &str = "wget -qO compose.yaml http://192.0.2.254/dist/compose.yaml";
const STATUS: &str = "docker exec warren warren status -o json";

/// Starts the guide's app, with a stand-in for nginx.
fn start_app() -> String {
    let file = guide::file(GUIDE, "app/compose.yaml");
    format!(
        "docker tag web nginx && mkdir app && cd app && cat >compose.yaml <<END && docker compose up -d\n{file}\nEND"
    )
}

#[track_caller]
fn wait_for_network(run: impl Fn(&str) -> Outcome) {
    eventually(seconds(120), "the app reaches the other host", || {
        let page = run(
            "docker exec app-web-1 timeout 10 wget -qO- http://far || { docker logs -n 20 warren; false; }",
        );
        want(page.code == 0, page)
    });
    eventually(seconds(60), "the agent has no problem", || {
        let status = run(STATUS).json();
        want(status["problems"] == serde_json::json!([]), status)
    });
}

#[test]
fn a_host_with_only_compose_joins_reboots_upgrades_and_leaves() {
    let lab = Lab::new("image");
    let site = ReleaseSite::start(&lab);
    site.push_image("dist");
    site.push_image("dist-next");
    let a = first_host(&lab);
    let mut b = empty_server(&lab, 2, "");

    b.run(&format!("{GET_FILE} && TOKEN={} docker compose up -d", a.run("warren invite").token())).ok();
    b.run(&start_app()).ok();
    wait_for_network(|line| b.run(line));
    a.reaches("far", "web");
    b.run("docker logs warren 2>&1 | grep 'Joined lab' && ! ls /run/docker/plugins/* && ! docker network ls | grep warren").ok();

    let guest = b.run("docker exec warren warren guest add alice --network private");

    let backup = GUIDE.split('`').find(|code| code.contains("warren backup")).unwrap();
    b.run(&format!("{backup} && test -s nas.backup")).ok();

    // tsidp 149: a restart with a spent token. This one has no network either.
    b.cut_power();
    b.set_plugged(false);
    b.boot();
    eventually(seconds(60), "the agent runs", || {
        want(b.run(STATUS).stdout.contains("host-b"), b.run("docker logs warren"))
    });
    b.set_plugged(true);
    wait_for_network(|line| b.run(line));
    reboot(&mut b);
    wait_for_network(|line| b.run(line));

    // tailscale 7119: a new container becomes a new host.
    b.run(&format!("{} && docker compose up -d", GET_FILE.replace("dist", "dist-next"))).ok();
    wait_for_network(|line| b.run(line));
    b.run("docker exec warren warren version | grep 'warren 9'").ok();
    assert_eq!(a.run("warren hosts -o json").rows().len(), 2);
    let tunnel = DeviceTunnel::up(&public_device(&lab, 100), &guest.ok().stdout);
    assert_eq!(tunnel.page("far.private.internal"), "Welcome\n");

    let refusal = b.run("docker exec warren warren down --yes");
    let down = b.run(refusal.refused(6, &[]).stderr.split('`').nth(1).unwrap());
    assert!(down.ok().stdout.contains("has left region"), "{down:?}");
    b.run("! ls /var/lib/docker/volumes/*/_data/* && docker compose down -v && ! docker exec app-web-1 ip link show wg0").ok();
}

#[test]
fn an_incomplete_compose_file_starts_no_region() {
    let lab = Lab::new("compose");
    let site = ReleaseSite::start(&lab);
    site.push_image("dist");
    let server = empty_server(&lab, 1, "");
    let file = fs::read_to_string(target().join("dist/compose.yaml")).unwrap();

    // sidestore-vpn 14: the state has no volume.
    for setting in ["privileged: true", "pid: host", "network_mode: host", "/var/lib/warren", "docker.sock"] {
        let lines: Vec<&str> = file.lines().filter(|line| !line.contains(setting)).collect();
        server.write("/root/compose.yaml", &lines.join("\n"));
        server.run("docker compose run --rm warren up --region lab").refused(2, &[setting]);
    }

    server.write("/root/compose.yaml", &file);
    server
        .run("TOKEN=' ' docker compose run --rm warren")
        .refused(2, &["TOKEN is empty", "command: up --region NAME"]);
    server.run("TOKEN=wr1.short docker compose run --rm warren").refused(2, &["token"]);
    server.run("! ls /var/lib/docker/volumes/*/_data/*").ok();

    server.run("sed -i 's/command: up/& --region lab/' compose.yaml && docker compose up -d").ok();
    server.run("until docker logs warren | grep 'Region lab is up'; do sleep 1; done; ! docker logs warren 2>&1 | grep wr1").ok();
    server.run("docker exec warren warren invite").token();
}

#[test]
fn it_runs_on_kernel_wireguard() {
    let lab = Lab::new("kernel");
    let b = StockServer::power_on(&lab);
    let site = ReleaseSite::start(&lab);
    site.push_image("dist");
    let a = first_host(&lab);

    b.wait_for_boot();
    b.run_with_input(
        "cat >/etc/docker/daemon.json && systemctl reload docker",
        &a.file("/etc/docker/daemon.json"),
    )
    .ok();
    b.run("docker import -c 'CMD httpd -f -h /www' /image.tar web").ok();
    b.run(&format!("{GET_FILE} && TOKEN={} docker compose up -d", a.run("warren invite").token())).ok();
    b.run(&start_app()).ok();
    wait_for_network(|line| b.run(line));
    assert_eq!(b.run(STATUS).json()["wireguard"], "kernel");

    // The namespaces that the agent has mounted end with its container.
    b.run("docker restart warren").ok();
    wait_for_network(|line| b.run(line));
    a.reaches("far", "web");
}
