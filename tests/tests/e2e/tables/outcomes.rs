//! `warren status` reports connections that keep failing, whatever the cause.

use std::net::{Ipv4Addr, TcpStream};
use std::ops::RangeInclusive;
use std::sync::mpsc::{Sender, TryRecvError, channel};

use tests::checks::findings::{break_and_undo, findings, wait_for_finding, wait_for_no_finding};
use tests::wait::{paced, pause};
use tests::{Host, Lab, eventually, seconds, want};

use super::shop::{App, PORT, region, stable, warren};

/// Connects to each port every 5 s, in step with the agent's rounds, as long as the result is kept.
fn keep_connecting(client: &App, to: Ipv4Addr, ports: RangeInclusive<u16>) -> Sender<()> {
    let (netns, (running, stopped)) = (client.container.netns().clone(), channel());
    std::thread::spawn(move || {
        netns.enter_permanently().unwrap();
        paced(seconds(5), || {
            ports.clone().for_each(|port| _ = TcpStream::connect_timeout(&(to, port).into(), seconds(2)));
            stopped.try_recv() == Err(TryRecvError::Empty)
        });
    });
    running
}

fn failing(host: &Host) -> Vec<String> {
    let all = findings(host).into_iter();
    let mut all: Vec<_> = all
        .filter_map(|of| Some(format!("{} {}", of.code.strip_prefix("connections-")?, of.subject)))
        .collect();
    all.sort();
    all
}

#[test]
fn connections_that_keep_failing_are_reported_on_both_hosts() {
    let lab = Lab::new("outcomes");
    let [a, b] = &region(&lab, ["a", "b"], "--balance on");
    let [web, job, scanner] = &["web", "job", "scanner"].map(|app| App::start(a, app, app, ""));
    let [db, cache] = &["db", "cache"].map(|app| App::start(b, app, app, ""));
    for rule in ["web db:*", "* cache:*"] {
        warren(a, &format!("allow --network shop {rule}")).ok();
    }
    warren(a, "network update shop --rules enforce --yes").ok();
    let (to_db, to_cache) = (db.attached.address, cache.attached.address);
    let firewall = format!("chain in {{ type filter hook input priority 0 ; tcp dport {PORT} drop ; }}");

    let cause = || {
        cache.container.netns().run(&format!("nft table inet wall {{ {firewall} ; }}"));
        let clients = [
            keep_connecting(web, to_db, 5432..=5432),
            keep_connecting(job, to_db, PORT..=PORT),
            keep_connecting(web, to_cache, PORT..=PORT),
            keep_connecting(job, stable(&job.container, "cache"), PORT..=PORT),
            // No findings: a port that works, a slow start, and scans that are refused or denied.
            keep_connecting(web, to_db, PORT..=PORT),
            keep_connecting(web, to_db, 8080..=8080),
            keep_connecting(scanner, to_cache, 1..=30),
            keep_connecting(scanner, to_db, 1..=30),
        ];
        // Nor is a single attempt that hangs.
        let netns = db.container.netns().clone();
        std::thread::spawn(move || netns.enter(|| TcpStream::connect((to_cache, PORT))));
        // The slow start.
        pause(seconds(30));
        assert_eq!(failing(b), [""; 0]);
        (clients, db.container.echo(8080))
    };
    let repair = |clients| {
        let expected = [
            "denied shop/job db:3000",
            "refused shop/web db:5432",
            "unanswered shop/job cache:3000",
            "unanswered shop/web cache:3000",
        ];
        for host in [a, b] {
            eventually(seconds(40), "exactly these fail", || want(failing(host) == expected, failing(host)));
            warren(host, "status --check").ok();
        }
        let (socket, config) = (a.socket(), a.dir().join("agent.toml"));
        let line = format!(
            "--socket {} doctor --config {} --set dns.forward=false",
            socket.display(),
            config.display()
        );
        let doctor = a.run(&tests::process::warren().display().to_string(), &Vec::from_iter(line.split(' ')));
        assert!(doctor.ok().stdout.contains("[connections-refused]"), "{doctor:?}");

        let fix = wait_for_finding(a, ("connections-denied", "from job to db:3000"), seconds(1)).fix;
        let explained = warren(a, fix.split("`warren ").nth(1).unwrap().trim_end_matches('`'));
        assert!(explained.stdout.contains("warren allow"), "{explained:?}");
        warren(a, "allow --network shop job db:3000").ok();
        wait_for_no_finding(b, "connections-denied", seconds(2));
        wait_for_finding(a, ("connections-unanswered", "check the firewall"), seconds(1));
        cache.container.netns().run("nft delete table inet wall");
        (clients, db.container.echo(5432))
    };
    let _clients = break_and_undo(a, ("connections-refused", "web to db:5432"), seconds(60), cause, repair);
    for host in [a, b] {
        eventually(seconds(60), "nothing fails", || want(failing(host).is_empty(), failing(host)));
    }
}
