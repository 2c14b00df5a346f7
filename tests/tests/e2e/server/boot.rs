//! Boots and shutdowns.

use std::net::Ipv4Addr;

use tests::machines::breakage::{Breakage, SPARE};
use tests::machines::rack::Server;
use tests::{Lab, eventually, seconds, want};

use super::{assert_cause_is_shown, join, lone_host, promptly, running, status_with, with_binary};

/// k3s 6265, tailscale 5658: no route at boot. k3s 9879: another address after a boot. tailscale 3932: a slow stop without a
/// network.
#[test]
fn members_start_without_a_network_and_the_rest_follows_it() {
    let lab = Lab::new("offline");
    let mut a = lone_host(&lab);
    let mut b = with_binary(&lab, 2, None);
    join(&a, &b, "--address 192.0.2.2");
    b.run(r#"printf '[http]\nlisten = "192.0.2.2:9479"\n' >>/etc/warren/agent.toml"#).ok();
    a.serve("near", "private");
    b.serve("far", "private");

    b.set_plugged(false);
    let status = status_with(&b, "[issuer-dead]");
    assert!(status.contains("this host's network") && !status.contains("--replace"), "{status}");
    // Other network managers keep the address.
    b.run("ip address replace 192.0.2.2/24 dev lan0").ok();
    assert!(!status_with(&b, "[issuer-dead]").contains("--replace"));

    for server in [&mut a, &mut b] {
        server.set_plugged(false);
        server.shut_down();
    }
    a.set_address(Ipv4Addr::new(192, 0, 2, 11));
    for server in [&mut a, &mut b] {
        server.boot();
        status_with(server, "[address-missing]");
        server.run("! journalctl -u warren | grep 'timed out'").ok();
    }
    assert_eq!(running(&a), ["near", "plain", "web"]);
    assert_eq!(running(&b), ["far"]);
    a.reaches("near", "web");

    a.set_plugged(true);
    b.set_plugged(true);
    a.reaches("near", "far");
    b.reaches("far", "web");
    a.run("busybox wget -qO- http://192.0.2.2:9479/healthz").ok();

    b.run("sed -i s/2.2:9479/2.22:9479/ /etc/warren/agent.toml && systemctl restart warren").ok();
    status_with(&b, "[listen-address-missing]");
    b.run("ip address add 192.0.2.22/24 dev lan0 && ! warren status | grep listen-address").ok();
    a.run("busybox wget -qO- http://192.0.2.22:9479/healthz").ok();
}

/// weave 1959, 2222: Docker starts while its plugin does not. weave 2286: commands about volumes wait for the plugin too.
#[test]
fn docker_works_while_the_agent_cannot_start() {
    let lab = Lab::new("broken");
    let mut server = lone_host(&lab);
    for breakage in [
        Breakage::MistypedKey,
        Breakage::MissingBinary,
        Breakage::MissingDisk,
        Breakage::MissingEnvironment,
        Breakage::FailedDependency,
    ] {
        breakage.cause(&server);
        server.shut_down();
        server.boot();

        assert_eq!(running(&server), ["plain"]);
        promptly(&server, "docker volume ls").ok();
        assert_cause_is_shown(&server, breakage);
        let doctor = promptly(&server, &format!("{SPARE} doctor"));
        assert!(doctor.code == 7 && doctor.stdout.contains(breakage.words()), "{doctor:?}");

        // The agent returns without a command.
        breakage.repair(&server);
        wait_until_web_is_back(&server);
        server.reaches("web", "web");
        status_with(&server, "Nothing to do");
    }

    Breakage::MissingEnvironment.cause(&server);
    server.run("systemctl daemon-reload && systemctl restart warren").refused(1, &[]);
    server.run("warren up").refused(1, &[Breakage::MissingEnvironment.words(), "systemctl cat warren"]);
    Breakage::MissingEnvironment.repair(&server);
    server.run("warren up").ok();

    // A command that fails leaves Docker its answers.
    Breakage::MistypedKey.cause(&server);
    server.run("systemctl restart warren").refused(1, &[]);
    server.run("warren up").refused(2, &["ungarded"]);
    promptly(&server, "docker rm -f web").ok();
    assert_cause_is_shown(&server, Breakage::MistypedKey);
}

/// cilium 21059, 16364: no lookup works while the agent restarts.
#[test]
fn names_resolve_in_the_engines_sandbox_while_the_agent_cannot_start() {
    let lab = Lab::new("sandbox");
    let a = lone_host(&lab);
    let mut b = with_binary(&lab, 2, None);
    join(&a, &b, "");
    b.serve("far", "private");
    b.reaches("far", "web");

    Breakage::MistypedKey.cause(&b);
    b.run("systemctl restart warren").refused(1, &[]);
    // Longer than the redirect's lease.
    tests::wait::pause(seconds(11));
    b.run("docker exec far timeout 3 wget -qO- http://web").ok();
    b.run("! journalctl -u warren-engine | grep 'ERROR\\|WARN'").ok();

    // After a reboot, the engine has no names.
    b.shut_down();
    b.boot();
    b.run("! journalctl -b -u warren-engine | grep 'answering DNS'").ok();
}

/// coreos/bugs 1088: a daemon starts before the disk with its state.
#[test]
fn the_agent_waits_for_its_disk_and_docker_does_not() {
    let lab = Lab::new("mount");
    let mut server = lone_host(&lab);
    server.shut_down();
    std::fs::rename(server.file("/var/lib/warren"), server.file("/srv/disk")).unwrap();
    // These servers have no devices, so a service takes the place of one that times out.
    let device = "[Unit]\nDefaultDependencies=no\n[Service]\nType=oneshot\nRemainAfterExit=yes\n\
                  ExecStart=sh -c 'sleep 8; test -e /srv/plugged'\n";
    server.write("/etc/systemd/system/disk.service", device);
    server
        .write("/etc/fstab", "/srv/disk /var/lib/warren none bind,nofail,x-systemd.requires=disk.service\n");

    server.boot();
    assert_eq!(running(&server), ["plain"]);
    server.run("warren status").refused(3, &["it needs var-lib-warren.mount"]);
    // This caller waits during a whole attempt.
    server
        .run("systemctl stop warren-fallback && warren status")
        .refused(3, &["it needs var-lib-warren.mount"]);

    server.write("/srv/plugged", "");
    wait_until_web_is_back(&server);
}

/// Waits for the agent, which then starts the container.
#[track_caller]
fn wait_until_web_is_back(server: &Server) {
    status_with(server, "state      ready");
    eventually(seconds(10), "web runs", || {
        let names = running(server);
        want(names == ["plain", "web"], names)
    });
}

/// ZeroTier 1093: the order at shutdown.
#[test]
fn a_container_reaches_other_hosts_while_it_is_stopped_at_shutdown() {
    let lab = Lab::new("lastwords");
    let a = lone_host(&lab);
    for (number, options) in [(2, ""), (3, "--remote")] {
        let mut server = with_binary(&lab, number, None);
        if options == "--remote" {
            // The agent's link then carries the packets.
            server.run("iptables -I INPUT -p udp --dport 4789 -j DROP").ok();
        }
        join(&a, &server, options);
        let last_words =
            "for i in 1 2 3 4 5; do sleep 0.3; timeout 1 wget -qO- http://web; done >/out/pages; exit";
        let run = "docker run -d --name client --network private -v /srv:/out web";
        server.run(&format!("{run} sh -c 'trap \"{last_words}\" TERM; sleep 999 & wait'")).ok();
        server.reaches("client", "web");

        server.shut_down();
        assert_eq!(
            std::fs::read_to_string(server.file("/srv/pages")).unwrap(),
            "Welcome\n".repeat(5),
            "{options}"
        );
    }

    // Docker logs this if it has waited in vain for a request to end.
    a.run("systemctl stop docker && journalctl --sync && ! journalctl -u docker | grep 'Error shutting down http'").ok();
}

/// nixpkgs 527403: public names stay dead after a start without a network.
#[test]
fn public_names_resolve_when_the_network_comes_after_the_boot() {
    tests::process::need(&["dnsmasq"]);
    let lab = Lab::new("late-dns");
    lab.underlay().run("ip address add 192.0.2.254/24 dev br0");
    let options =
        "--no-daemon --conf-file=/dev/null --no-resolv --no-hosts --host-record=shop.example,192.0.2.99";
    let _name_server = tests::process::Background::start(lab.underlay().command("dnsmasq"), options);
    let mut server = lone_host(&lab);
    server.shut_down();
    server.set_plugged(false);
    server.write("/etc/resolv.conf", "");
    server.boot();

    server.set_plugged(true);
    server.write("/etc/resolv.conf", "nameserver 192.0.2.254\n");
    eventually(seconds(30), "a public name resolves", || {
        let answer = server.run("docker exec web nslookup -type=a shop.example 127.240.0.53");
        want(answer.stdout.contains("192.0.2.99"), answer)
    });
    status_with(&server, "Nothing to do");
}
