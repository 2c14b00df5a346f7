//! What a server has before warren comes: a firewall, Ansible, and users without sudo.

use tests::Lab;
use tests::checks::guide;
use tests::machines::rack::{Firewall, Server};

use super::{follow, footprint, join, lone_host, status_with, wait_until_healthy, with_binary};

const AUTOMATION: &str = include_str!("../../../../docs/guides/automation.md");

#[test]
fn a_blocking_firewall_is_named_on_each_side_with_its_command() {
    let lab = Lab::new("blocked");
    let a = with_binary(&lab, 1, Some(Firewall::Ufw));
    let b = Server::rent(&lab, 2, Some(Firewall::Firewalld));
    b.run("firewall-cmd --zone=work --add-interface=lan0").ok();
    let rules = a.run("ufw status").stdout;
    assert!(a.run("warren up").ok().stderr.contains("`ufw allow 7946/udp && ufw allow 4789/udp`"));
    assert!(a.run("warren doctor").stdout.contains("firewall: run `ufw allow 7946/udp"));

    let failed = a.run("warren hosts add admin@192.0.2.2");
    let (_, hint) = failed.refused(7, &[]).stderr.split_once("hint: ").unwrap();
    assert_eq!(a.run("ufw status").stdout, rules, "nobody has asked for a change");
    follow(&a, hint, "ufw blocks");
    follow(&b, hint, "firewalld blocks");

    let added = a.run("warren hosts add admin@192.0.2.2");
    assert!(!added.ok().stderr.contains("blocks"), "{added:?}");
    a.serve("web", "private");
    b.serve("far", "private");
    b.reaches("far", "web");
    for server in [&a, &b] {
        wait_until_healthy(server);
        assert!(!server.run("warren doctor").stdout.contains("firewall"));
    }
}

#[test]
fn rules_for_one_interface_or_source_are_read_as_the_firewall_applies_them() {
    let lab = Lab::new("zones");
    let a = with_binary(&lab, 1, Some(Firewall::Ufw));
    let b = with_binary(&lab, 2, Some(Firewall::Firewalld));
    a.run("ufw allow in on lo && warren up").ok();
    assert!(a.run("warren doctor").stdout.contains("ufw blocks 7946/udp and 4789/udp"));

    a.run("ufw deny in on lan0 && ufw allow 7946/udp && ufw deny 4789/udp").ok();
    a.run("warren up --open-firewall").refused(6, &["denies 7946/udp"]);
    follow(&a, &a.run("warren doctor").stdout, "firewall: run");

    b.run("firewall-cmd --zone=internal --add-source=192.0.2.1 && firewall-cmd --runtime-to-permanent").ok();
    join(&a, &b, "--open-firewall");
    b.run("firewall-cmd --zone=internal --query-port=4789/udp").ok();
    a.serve("web", "private");
    b.serve("far", "private");
    a.reaches("web", "far");
    for server in [&a, &b] {
        wait_until_healthy(server);
        assert!(!server.run("warren doctor").stdout.contains("firewall"));
    }

    b.run("firewall-cmd --zone=internal --add-rich-rule='rule port port=4789 protocol=udp drop'").ok();
    follow(&b, &b.run("warren up").stderr, "firewalld blocks 4789/udp");
    assert!(!b.run("warren doctor").stdout.contains("firewalld"));

    for (port, listen) in [
        (9479, r#"printf '[http]\nlisten = "0.0.0.0:9479"\n' >>/etc/warren/agent.toml && warren up"#),
        (8443, "warren up --tcp-port 8443"),
        (8080, "warren forward -d --public --network private 192.0.2.1:8080=far:80"),
    ] {
        let connect = format!("timeout 2 bash -c ': </dev/tcp/192.0.2.1/{port}'");
        a.run(listen).ok();
        b.run(&connect).refused(124, &[]);
        follow(&a, &a.run("warren doctor").stdout, "admit its clients");
        b.run(&connect).ok();
    }
}

/// pi-ap 8: an installer drops the user's rules. warewulf 1046: firewalld keeps a rule after an uninstall.
#[test]
fn down_closes_only_the_ports_that_warren_has_opened() {
    let lab = Lab::new("opened");
    let a = with_binary(&lab, 1, Some(Firewall::Ufw));
    let b = Server::rent(&lab, 2, Some(Firewall::Firewalld));
    a.run("ufw deny 7946/udp").ok();
    a.run("warren up --open-firewall").refused(6, &["denies 7946/udp"]);
    a.run("ufw delete deny 7946/udp && ufw allow 4789/udp").ok();
    b.run("firewall-cmd --add-port=8080/tcp --add-port=4789/udp").ok();
    let before = [footprint(&a), footprint(&b)];

    a.run("warren up").ok();
    let add = "warren hosts add root@192.0.2.2 --open-firewall -o json";
    assert_eq!(a.run(add).json()["changed"], true);
    assert_eq!(a.run(add).json()["changed"], false);
    wait_until_healthy(&b);

    b.run("warren down --uninstall").ok();
    a.run("warren down --yes").ok();
    assert_eq!([footprint(&a), footprint(&b)], before);

    b.install(&tests::process::warren());
    b.run("warren up --open-firewall && systemctl stop firewalld && warren down --uninstall").ok();
    assert_eq!(b.run("firewall-offline-cmd --list-ports").ok().stdout.trim(), "");
}

#[test]
fn the_playbook_of_the_guide_changes_nothing_in_its_second_run() {
    let lab = Lab::new("ansible");
    let a = Server::rent(&lab, 1, None);
    let b = Server::rent(&lab, 2, Some(Firewall::Ufw));
    for file in ["inventory.ini", "warren.yml"] {
        a.write(&format!("/root/{file}"), guide::file(AUTOMATION, file));
    }
    std::fs::copy(tests::process::warren(), a.file("/root/warren")).unwrap();

    for unchanged_hosts in [0, 2] {
        let run = a.run("ansible-playbook -v -i inventory.ini warren.yml");
        assert_eq!(run.ok().stdout.matches("changed=0").count(), unchanged_hosts, "{}", run.stdout);
        let logs = run.stdout + &a.run("journalctl").stdout + &b.run("journalctl").stdout;
        assert!(!logs.contains("wr1.") && !logs.contains("wr2."), "a token is in the logs");
    }
    status_with(&b, "2 alive");

    b.run("systemctl disable warren").ok();
    assert_eq!(b.run("warren up -o json").json()["changed"], true);

    a.run("warren down --yes").ok();
    let run = a.run("ansible-playbook -i inventory.ini warren.yml");
    assert!(run.code != 0 && run.stdout.contains("host-a has lost its region"), "{run:?}");
    assert!(!a.file("/var/lib/warren").exists());
}

#[test]
fn one_group_uses_the_commands_without_sudo() {
    let lab = Lab::new("group");
    let mut server = lone_host(&lab);
    server.run_as("dev", "warren ps").refused(5, &["--group"]);
    server.run("warren up --group dokcer").refused(2, &["no group \"dokcer\""]);

    // pavois 134: ufw's unit is active, but ufw is not. sudo's path is that of RHEL.
    server
        .run("systemctl start ufw && echo 'Defaults secure_path=/usr/sbin:/usr/bin' >/etc/sudoers.d/path")
        .ok();
    server.run_as("admin", "warren up").refused(5, &["type /usr/local/bin/warren"]);
    let up = server.run_as("admin", "sudo /usr/local/bin/warren up --group docker");
    assert!(!up.ok().stderr.contains("ufw"), "{up:?}");

    server.shut_down();
    server.boot();
    server.run_as("dev", "warren network create shop && warren status && warren ps | grep web").ok();
    server.run_as("admin", "sudo /usr/local/bin/warren network update shop --internal on").ok();
    server.run("warren events | grep 'network shop created.*(by dev on host-a)'").ok();
    server.run("journalctl -u warren | grep 'internal changed from off to on (by admin on host-a)'").ok();
    assert!(server.run_as("dev", "warren doctor").stdout.contains("run `warren doctor` as root"));
    server.run_as("dev", "warren down").refused(5, &["only root"]);
    server.run_as("admin", "warren ps").refused(5, &[]);

    server.run("sed -i s/docker/ops/ /etc/warren/agent.toml && systemctl restart warren").ok();
    server.run_as("dev", "warren ps").refused(5, &[]);
    let status = status_with(&server, "[group-unusable]");
    server.run("groupadd -U dev ops").ok();
    follow(&server, &status, "create the group");
    server.run_as("dev", "warren ps").ok();
}
