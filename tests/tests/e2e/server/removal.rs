//! Upgrades of the units, `warren down`, and the removal of the program.

use std::process::Command;

use serde_json::json;
use tests::machines::breakage::Breakage;
use tests::machines::rack::{Firewall, Server};
use tests::{Lab, Outcome, eventually, seconds, want};

use super::{
    assert_cause_is_shown, follow, footprint, join, lone_host, previous_release, promptly, running,
    with_binary,
};

const NETWORKS: &str = "docker network ls --format '{{.Name}}' | xargs";

/// weave 2292: a reset while the plugin is dead. weave 2469: a new start after a stop. moby 23302: active endpoints.
#[test]
fn down_leaves_docker_as_it_was_with_and_without_an_agent() {
    let lab = Lab::new("removal");
    let mut server = with_binary(&lab, 1, None);
    server.serve("both", "bridge");
    let before = footprint(&server);

    for stop in [
        "true",
        "systemctl stop warren warren.socket",
        "systemctl stop docker",
        "systemctl stop docker docker.socket",
    ] {
        server.run("warren up && docker network connect private both").ok();
        server.run("docker network create -d warren --ipam-driver warren -o network=own --ipam-opt network=own mine").ok();
        server.serve("web", "private");
        server.run("docker create --name stopped web && docker network connect mine stopped").ok();
        server.run(stop).ok();

        let down = server.run("warren down --yes");
        if stop.contains("docker.socket") {
            follow(&server, &down.ok().stderr, "Docker may still have");
        } else {
            for container in ["both", "stopped", "web"] {
                assert!(down.ok().stderr.contains(&format!("disconnected {container}")), "{stop}: {down:?}");
            }
        }
        server.run("rm -r /var/lib/warren-disconnected").ok();
        assert_eq!(footprint(&server), before, "{stop}");
        promptly(&server, "docker start stopped both").ok();
        promptly(&server, "docker rm -f web stopped").ok();
    }

    server.shut_down();
    server.boot();
    assert_eq!(running(&server), ["both"]);

    // The operator's own gateway bridge stays.
    server.run("docker network create --subnet 172.30.0.0/24 docker_gwbridge && warren up && systemctl restart docker").ok();
    server.run("warren down --only-networks").refused(6, &["--yes"]);
    eventually(seconds(30), "a container joins", || {
        let connect = server.run("docker network connect private both");
        want(connect.code == 0, connect)
    });
    follow(&server, &server.run("warren down --uninstall").refused(6, &[]).stderr, "hint:");
    assert!(!server.file("/usr/local/bin/warren").exists());
    assert_eq!(server.run(NETWORKS).stdout, "bridge docker_gwbridge host none\n");
}

#[test]
fn down_after_a_power_cut_says_that_nobody_was_told() {
    let lab = Lab::new("untold");
    let mut a = lone_host(&lab);
    let mut b = with_binary(&lab, 2, None);
    join(&a, &b, "");

    for server in [&mut a, &mut b] {
        server.cut_power();
        // The cut comes before the agent has saved the other host.
        _ = std::fs::remove_file(server.file("/var/lib/warren/view.json"));
    }
    for server in [&mut b, &mut a] {
        server.boot();
        let down = server.run("warren down --yes");
        assert!(down.ok().stdout.contains(&format!("`warren hosts rm {}`", server.name())), "{down:?}");
    }
}

/// Runs the script of `make install` for the binary at /root/built, from the sources of a revision.
fn make_install(server: &Server, revision: &str, option: &str) {
    let copy = format!("git archive {revision} node/dist | tar -x -C {}", server.file("/root").display());
    let output = Command::new("sh")
        .args(["-c", &copy])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output();
    Outcome::of(copy, &output.unwrap()).ok();
    server.run(&format!("BINARY=/root/built node/dist/install {option}")).ok();
}

#[test]
fn new_units_reach_a_host_of_make_install_and_make_uninstall_frees_docker() {
    let lab = Lab::new("units");
    let a = lone_host(&lab);
    let b = Server::rent(&lab, 2, None);
    std::fs::copy(previous_release(), b.file("/root/built")).unwrap();
    make_install(&b, "7405e6e0", "");
    b.run("echo '# mine' >>/etc/systemd/system/warren-engine.socket").ok();
    join(&a, &b, "");
    b.serve("far", "private");

    let upgrade = a.run("warren hosts add root@192.0.2.2");
    assert!(upgrade.ok().stderr.contains("warren-engine.socket was edited"), "{upgrade:?}");
    b.run("cd /etc/systemd/system && grep mine warren-engine.socket && rm warren-engine.socket && warren up")
        .ok();
    b.run("systemctl show -P Before warren-engine | grep warren.service").ok();
    b.reaches("far", "web");
    b.run("warren down --uninstall").refused(6, &["make uninstall"]);

    b.run("cp /usr/local/bin/warren /root/built").ok();
    make_install(&b, "HEAD", "");
    Breakage::MistypedKey.cause(&b);
    b.run("systemctl restart warren").refused(1, &[]);
    assert_cause_is_shown(&b, Breakage::MistypedKey);

    make_install(&b, "HEAD", "--remove");
    assert_eq!(b.run(NETWORKS).stdout, "bridge host none\n");
    assert_eq!(b.run("find /etc/systemd -name 'warren*'").stdout, "");
}

/// cilium 13152: the plugin stays in the CNI configuration.
#[test]
fn every_way_to_remove_warren_frees_the_runtimes_and_the_firewall() {
    const LIST: &str = "/etc/cni/net.d/10-cluster.conflist";
    let lab = Lab::new("ways");
    let server = Server::rent(&lab, 1, Some(Firewall::Ufw));
    std::fs::copy(tests::process::warren(), server.file("/root/built")).unwrap();
    let rules = server.run("ufw status").stdout;

    for remove in ["node/dist/install --remove", "sh node/dist/debian/prerm remove", "warren down --yes"] {
        make_install(&server, "HEAD", "");
        let is_new = !server.file("/var/lib/warren").exists();
        server.run("warren up --open-firewall").ok();
        if is_new {
            server
                .run("warren network create shop && warren expose -d --network shop login 127.0.0.1:22")
                .ok();
            server.serve("web", "shop");
        }
        eventually(seconds(60), "the network and its forward are kept", || {
            let greeting = server.run("docker exec web sh -c 'sleep 1 | timeout 2 nc login 22'");
            want(greeting.stdout.contains("SSH-2"), greeting)
        });
        let own = json!({ "type": "warren", "writtenBy": "the warren agent, which undoes changes" });
        let list =
            json!({ "cniVersion": "1.0.0", "name": "cluster", "plugins": [{ "type": "bridge" }, own] });
        server.write(LIST, &list.to_string());

        server.run(remove).ok();
        server.run(&format!("grep bridge {LIST} && ! grep warren {LIST} && ! ls /run/warren/netns")).ok();
        assert_eq!(server.run(NETWORKS).stdout, "bridge host none\n", "{remove}");
        assert_eq!(server.run("ufw status").stdout, rules, "{remove}");
    }
}
