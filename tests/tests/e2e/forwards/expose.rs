//! Which services become reachable, and what happens when they fail.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::net::UnixListener;

use tests::checks::findings::{run_repair, wait_for_finding, wait_for_no_finding};
use tests::clients::traffic::Echo;
use tests::process::{self, Background};
use tests::wait::pause;
use tests::{Host, Lab, eventually, seconds, want};

use super::{client, reaches};
use crate::tables::shop::{assert_refused, prints, region, stable};

fn footprint(host: &Host) -> [String; 3] {
    ["ip -o link", "ip -4 route show table all", "nft list ruleset"].map(|line| host.netns().run(line))
}

#[test]
fn only_the_exposed_ports_are_reachable_and_the_host_is_unchanged() {
    let lab = Lab::new("expose");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let client = client(a);
    let _servers = [Echo::serve(b.netns(), "db", 5432), Echo::serve(b.netns(), "ssh", 22)];
    let before = footprint(b);

    let command = b.netns().command(&process::warren().display().to_string());
    let line = format!(
        "--socket {} expose --network shop db localhost:5432 53=5432/udp --alias pg",
        b.socket().display()
    );
    let mut expose = Background::start(command, &line);
    let address = reaches(&client, "pg", 5432, "db");
    assert_eq!(client.ask_udp(address, 53, 1000).unwrap(), "db");
    let own_address = reaches(&client, "1.web.db.shop.internal", 5432, "db");
    assert_refused(client.ask_tcp(own_address, 22));
    assert_refused(client.ask_udp(own_address, 5432, 100));
    assert_eq!(footprint(b), before);

    let status = fs::read_to_string(format!("/proc/{}/status", expose.pid())).unwrap();
    assert!(!status.contains("Uid:\t0") && status.contains("CapPrm:\t0000000000000000"), "{status}");
    prints(a, "explain client db:5432", "all steps are ok");
    prints(a, "map", "5432");

    a.shell("warren network update shop --rules enforce --yes").ok();
    assert_refused(client.ask_tcp(own_address, 5432));
    a.shell("warren allow --network shop client db:5432").ok();
    reaches(&client, "db", 5432, "db");

    b.shell("warren expose rm db").ok();
    expose.wait();
}

#[test]
fn what_must_not_be_exposed_is_refused_and_creates_nothing() {
    let lab = Lab::new("expose-input");
    let [a] = &region(&lab, ["a"], "");
    let member = a.container("api");
    let inside = member.join("shop", "api", "web").address;

    for (options, code, words) in [
        (&*format!("db {inside}:80"), 2, "inside the private network shop"),
        (&format!("db 80={}", a.socket().display()), 2, "belongs to warren"),
        ("db 169.254.0.1:80", 2, "link-local"),
        ("db 80 80=81", 2, "listed twice"),
        ("db nas:445,161/udp", 2, "which ports are UDP"),
        ("db 53/udp=/run/dns.sock", 2, "only for TCP"),
        ("db 80 --group root", 2, "only to Unix sockets"),
        ("db 80=/run/db.sock --group nonesuch", 2, "no group"),
        ("127.0.0.1:5432 127.0.0.1:5433", 2, "short name before"),
        ("api 80", 6, "--beside-containers"),
        ("db 80 --alias api", 6, "--beside-containers"),
        ("db 80 --alias db.example.com", 6, "--domain db.example.com"),
    ] {
        a.shell(&format!("warren expose -d --network shop {options}")).refused(code, &[words]);
    }
    a.shell("warren expose -d --network shpo db 80").refused(4, &["shpo not found"]);
    a.shell("warren expose rm db").refused(4, &["warren expose ls"]);
    assert!(a.members().len() == 1 && a.shell("warren expose ls -o json").rows().is_empty());

    let notes = a.shell("warren expose -d --network shop api 80 --beside-containers").ok().stderr.clone();
    assert!(
        notes.contains("warren allow --network shop APP api:80") && notes.contains("not accepting"),
        "{notes}"
    );
}

#[test]
fn two_hosts_that_expose_a_service_stand_in_for_each_other() {
    let lab = Lab::new("expose-failover");
    let [a, b, c] = &region(&lab, ["a", "b", "c"], "");
    let client = client(a);
    let _server = Echo::serve(a.netns(), "db", 5432);
    c.netns().run("ip rule add ipproto tcp dport 5432 unreachable");
    for host in [b, c] {
        host.shell(&format!("warren expose -d --network shop db {}:5432", a.address())).ok();
    }

    // One host has no way to the target.
    let address = stable(&client, "db");
    wait_for_finding(c, ("target-down", "db:5432 of shop leads nowhere"), seconds(10));
    prints(a, "ps -a", "unhealthy");
    for _ in 0..40 {
        assert_eq!(client.ask_tcp(address, 5432).unwrap(), "db");
    }
    c.netns().run("ip rule del ipproto tcp dport 5432 unreachable");
    wait_for_no_finding(c, "target-down", seconds(10));

    wait_for_no_finding(c, "expose-split", seconds(1));

    b.cut();
    a.wait_hosts(2);
    for _ in 0..40 {
        assert_eq!(client.ask_tcp(address, 5432).unwrap(), "db");
    }
}

#[test]
fn a_port_is_closed_while_its_target_is_down_and_a_working_target_is_not_probed() {
    let lab = Lab::new("expose-down");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let client = client(b);
    // kubernetes#99850
    let server = a.netns().enter(|| TcpListener::bind("[::1]:3306")).unwrap();
    a.shell("warren expose -d --network shop --balance off db [::1]:3306 161/udp").ok();
    pause(seconds(3));
    server.set_nonblocking(true).unwrap();
    assert_eq!(server.incoming().map_while(Result::ok).count(), 1);

    prints(b, "explain client db:3306", "all steps are ok");
    prints(b, "explain client db:161/udp", "could not be checked");
    drop(server);
    let unnoticed = b.shell("warren explain client db:3306");
    assert!(unnoticed.code == 7 && unnoticed.stdout.contains("[::1]:3306 is not accepting"), "{unnoticed:?}");

    let address = client.addresses("db")[0];
    assert!(client.ask_tcp(address, 3306).is_err() && client.ask_udp(address, 161, 100).is_err());
    wait_for_finding(a, ("target-down", "db:3306"), seconds(10));
    wait_for_finding(a, ("target-down", "db:161/udp"), seconds(10));
    assert!(a.log().contains("expose-db.shop: reset a connection, because [::1]:3306 is not accepting"));
    assert_refused(client.ask_tcp(address, 3306));
    wait_for_finding(b, ("target-down", "exposed service db"), seconds(10));
    assert!(!a.shell("warren status --all").stdout.contains("app-unready"));
    let explanation = b.shell("warren explain client db:3306");
    assert!(
        explanation.code == 7 && explanation.stdout.contains("`warren expose ls` on a"),
        "{explanation:?}"
    );

    let _servers = [3306, 161].map(|port| Echo::serve(a.netns(), "db", port));
    reaches(&client, "db", 3306, "db");
    assert_eq!(client.ask_udp(address, 161, 100).unwrap(), "db");
    wait_for_no_finding(a, "target-down", seconds(10));
}

#[test]
fn unix_sockets_are_used_by_a_group_and_never_as_root() {
    let lab = Lab::new("expose-unix");
    let [a] = &region(&lab, ["a"], "");
    let client = client(a);
    let path = lab.dir().join("cache.sock");
    let server = UnixListener::bind(&path).unwrap();
    chown(&path, None, Some(4242)).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o660)).unwrap();

    let expose = format!("warren expose -d --network shop --balance off cache 6379={}", path.display());
    a.shell(&expose).ok();
    wait_for_finding(a, ("target-down", "--group"), seconds(10));
    a.shell(&format!("warren expose rm cache && {expose} --group 4242")).ok();
    let probe = server.accept().unwrap().0;
    assert!(!rustix::net::sockopt::socket_peercred(&probe).unwrap().uid.is_root());
    std::thread::spawn(move || {
        for mut stream in server.incoming().map_while(Result::ok) {
            _ = stream.read(&mut [0; 1000]).and_then(|_| stream.write_all(b"HTTP/1.0 200 OK\r\n\r\npong"));
        }
    });
    eventually(seconds(10), "the socket answers", || {
        let address = *client.addresses("cache").first().ok_or("no address")?;
        let stream = client
            .netns()
            .enter(|| TcpStream::connect((address, 6379)))
            .map_err(|error| error.to_string())?;
        let response =
            tests::clients::http::ask(stream, "GET", "/", "", b"").map_err(|error| error.to_string())?;
        want(response.body == "pong", response)
    });

    let front = lab.dir().join("new/front.sock");
    a.shell(&format!("warren forward -d --network shop --listen {} --group 33 cache:6379", front.display()))
        .ok();
    for (id, page) in [(33, "pong"), (34, "")] {
        let user = format!("setpriv --clear-groups --reuid {id} --regid {id}");
        assert_eq!(
            a.shell(&format!("{user} curl -s -m 20 --unix-socket {} localhost", front.display())).stdout,
            page
        );
    }
    a.shell("warren forward rm cache").ok();
    assert!(!front.exists());
}

#[test]
fn a_name_that_leads_to_two_servers_is_reported_until_that_is_declared() {
    const EXPOSE: &str = "warren expose -d --network shop db 127.0.0.1:6379";
    let lab = Lab::new("expose-split");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let _servers = [a, b].map(|host| Echo::serve(host.netns(), host.name(), 6379));
    assert!(!a.shell(EXPOSE).ok().stderr.contains("already"));
    prints(b, "ps -a", "db.web");
    b.netns().run("ip address add 198.51.100.1/32 dev lo");
    assert!(
        b.shell(&EXPOSE.replace("127.0.0.1", "198.51.100.1"))
            .ok()
            .stderr
            .contains("db is already exposed on a")
    );

    wait_for_finding(a, ("expose-split", "with --per-host"), seconds(10));
    let pids = a.forward_pids();
    a.shell(&format!("{EXPOSE} --per-host")).ok();
    wait_for_no_finding(a, "expose-split", seconds(10));
    run_repair(&wait_for_finding(b, ("expose-split", "that a exposes"), seconds(10)), &[b]).ok();
    wait_for_no_finding(b, "expose-split", seconds(10));

    let old = b.container("old");
    old.join("shop", "db", "web");
    wait_for_finding(a, ("expose-split", "with --beside-containers"), seconds(10));
    a.shell(&format!("{EXPOSE} --beside-containers")).ok();
    wait_for_no_finding(a, "expose-split", seconds(10));
    assert_eq!(a.forward_pids(), pids);
}
