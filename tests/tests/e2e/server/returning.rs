//! A host that returns after `warren down`.

use tests::checks::findings::repair_in_shell;
use tests::machines::breakage::Breakage;
use tests::machines::rack::Server;
use tests::{Lab, eventually, seconds, want};

use super::{lone_host, previous_release, running, status_with, wait_until_healthy, with_binary};

const ADD: &str = "warren hosts add root@192.0.2.2";

#[track_caller]
fn networks_of(server: &Server, container: &str) -> String {
    let format = "{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}";
    server.run(&format!("docker inspect -f '{format}' {container}")).ok().stdout.trim().to_owned()
}

#[track_caller]
fn wait_for_published_port(client: &Server) {
    eventually(seconds(20), "the published port answers", || {
        let page = client.run("timeout 3 busybox wget -qO- http://192.0.2.2:8080");
        want(page.stdout == "Welcome\n", page)
    });
}

/// moby 24322, compose 3498: aliases are lost. docker/cli 2909: a random port is not bound again.
#[test]
fn containers_return_with_their_aliases_addresses_and_ports() {
    let lab = Lab::new("return");
    let a = lone_host(&lab);
    let mut b = with_binary(&lab, 2, None);
    a.run("warren network create front --subnet 10.77.0.0/24 && docker network connect front web").ok();
    a.run(ADD).ok();
    b.serve("shop", "front --ip 10.77.0.50 --network-alias store -p 8080:80");
    b.run("docker network create -d warren --ipam-driver warren -o network=private --ipam-opt network=private mine").ok();
    b.run("docker create --name stopped --network mine --network-alias job web").ok();
    b.serve("removed", "private");
    b.serve("renamed", "private -p 80");

    b.run("warren down --yes && docker rm -f removed && docker rename renamed other").ok();
    b.run("warren status").refused(3, &["`warren up TOKEN`"]);
    b.serve("removed", "bridge");
    assert!(a.run(ADD).ok().stderr.contains("reconnected shop to front"));
    wait_for_published_port(&a);
    b.run("busybox wget -qO- http://$(docker port other 80 | head -n 1)").ok();
    b.run("docker restart shop && docker start stopped").ok();
    for name in ["store", "10.77.0.50", "job", "other"] {
        a.reaches("web", name);
    }
    wait_for_published_port(&a);
    assert_eq!(networks_of(&b, "removed"), "bridge");
    wait_until_healthy(&b);
    assert!(!b.file("/var/lib/warren-disconnected").exists());

    // After a reboot, with a limit, and with the address taken.
    b.run("warren down --yes").ok();
    b.shut_down();
    b.boot();
    a.serve("rival", "front --ip 10.77.0.50");
    let notes = a.run(&format!("{ADD} --network front")).ok().stderr.clone();
    assert!(
        notes.contains("cannot reconnect shop") && notes.contains("limited to other networks"),
        "{notes}"
    );
    assert_eq!(networks_of(&b, "other"), "");
    status_with(&b, "disconnected container other from private");

    a.run("docker rm -f rival").ok();
    b.run("docker rm -f other && rm /var/lib/warren-disconnected/*-mine.json && warren up").ok();
    a.reaches("web", "store");
    wait_for_published_port(&a);
    wait_until_healthy(&b);
}

#[test]
fn a_container_that_docker_has_given_up_before_down_runs_after_up() {
    let lab = Lab::new("crash-off");
    let server = lone_host(&lab);
    Breakage::MistypedKey.cause(&server);
    server.run("systemctl restart warren").refused(1, &[]);
    server.run("kill -9 $(docker inspect -f '{{.State.Pid}}' web)").ok();
    eventually(seconds(20), "Docker gives web up", || {
        let state = server.run("docker inspect -f '{{.State.Status}} {{.State.Error}}' web").stdout;
        want(state.starts_with("exited") && state.contains("agent cannot start"), state)
    });
    server.run("systemctl stop warren-fallback").ok();
    Breakage::MistypedKey.repair(&server);
    server.run("warren down --keep-state --yes").ok();

    server.run("warren up").ok();
    eventually(seconds(10), "web runs", || {
        let names = running(&server);
        want(names == ["plain", "web"], names)
    });
    server.reaches("web", "web");
}

#[test]
fn up_does_not_advise_connecting_what_it_has_reconnected() {
    let lab = Lab::new("advice");
    let a = lone_host(&lab);
    let b = with_binary(&lab, 2, None);
    a.run(ADD).ok();
    b.serve("shop", "private");

    for _ in 0..3 {
        let up = b.run(&format!("warren down --yes 2>&1 && warren up {}", a.run("warren invite").token()));
        assert!(
            up.ok().stderr.contains("reconnected shop") && !up.stderr.contains("network connect"),
            "{up:?}"
        );
    }
}

#[test]
fn containers_are_only_named_in_another_region_or_after_an_older_down() {
    let lab = Lab::new("named");
    let server = lone_host(&lab);
    std::fs::copy(previous_release(), server.file("/root/previous")).unwrap();

    // Releases before 0.8.0 have kept no record.
    let without_record = "warren down --yes && rm -r /var/lib/warren-disconnected";
    for down in ["warren down --yes", "/root/previous down --yes", without_record] {
        server.run(&format!("{down} && warren up --region lab")).ok();
        assert_eq!(networks_of(&server, "web"), "");
        repair_in_shell("container-disconnected", seconds(30), |line| server.run(line));
        server.reaches("web", "web.private.internal");
    }
}

#[test]
fn a_container_that_names_its_network_by_id_has_to_be_created_again() {
    const ID: &str = "$(docker network inspect -f '{{.Id}}' private)";
    let lab = Lab::new("by-id");
    let server = lone_host(&lab);
    server.serve("db", ID);

    server.run("warren down --keep-state --yes && warren up").ok();
    let status = status_with(&server, "remove it and create it again");
    assert!(!status.contains("network connect"), "{status}");

    server.run("docker rm -f db").ok();
    server.serve("db", ID);
    server.reaches("web", "db.private.internal");
    wait_until_healthy(&server);
}
