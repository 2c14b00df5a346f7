//! Rules between apps: from an open network to least privilege, and through restarts and new authorities.

use std::fs;
use std::net::{TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use tests::wait::{clock, pause};
use tests::workloads::flow::Flow;
use tests::{Host, Lab, eventually, seconds, want};

use super::shop::{App, PORT, apply, assert_refused, prints, region, stable, warren};

/// Leaves no trace of the rules on a host's disk.
fn delete_rules(host: &Host) {
    for file in node::host::model::ItemFile::OF_RULES {
        fs::remove_file(host.dir().join("state").join(file.name)).unwrap();
    }
}

#[test]
fn a_network_goes_from_open_to_enforced() {
    let lab = Lab::new("rules");
    let [a, b] = &region(&lab, ["a", "b"], "--balance on");
    let apps =
        [App::start(a, "web", "web", ""), App::start(b, "db", "db", ""), App::start(a, "job", "job", "")];
    let [web, db, job] = &apps;
    assert!(!db.container.netns().run("nft list tables").contains("rules"));
    let flow =
        Flow::start(web.container.netns(), (db.attached.address, PORT).into(), 64, Duration::from_millis(20));
    warren(b, "network update shop --rules audit").refused(5, &["only issuers", "run the command on a"]);
    warren(a, "network update shop --rules audit").ok();
    job.ask(db).unwrap();
    prints(a, "map", "would be denied: job → db");
    b.kill_agent();
    b.restart_agent();
    a.wait_hosts(2);
    let suggested = prints(a, "rules suggest", "web db:3000").stdout;
    assert!(suggested.contains("job db:3000  # 1 attempt"), "{suggested}");
    warren(a, "network update shop --rules enforce").refused(6, &["no rule allows web db:3000", "--yes"]);
    apply(a, suggested.replace("job db", "# job db")).ok();
    assert!(
        warren(a, "network update shop --rules enforce --yes")
            .ok()
            .stdout
            .ends_with("shop: 1 rule, enforced on 2 of 2 hosts\n")
    );

    for to in [
        db.attached.address.into(),
        db.attached.address6.unwrap().into(),
        std::net::IpAddr::from(stable(&web.container, "db")),
    ] {
        assert_eq!(web.container.ask_tcp(to, PORT).unwrap(), "db");
        assert!(job.container.ask_tcp(to, PORT).is_err() && web.container.ask_udp(to, PORT, 64).is_err());
    }
    assert_refused(job.ask(db));
    assert_refused(db.ask(web));
    prints(a, "explain web db:3000", "allowed by: web db:3000").ok();
    assert_eq!(prints(b, "explain job db:3000", "warren allow --network shop job db:3000").code, 7);
    prints(a, "map", "\ndenied: job → db: no rule allows port 3000");
    assert!(b.metric("warren_rules_denied_total", &["network=\"shop\"", "app=\"db\"", "enforce"]) >= 3.0);
    eventually(seconds(20), "the map has counted the refusals", || {
        assert_refused(job.ask(db));
        let edges = warren(a, "map -o json").json()[0]["edges"].clone();
        want(edges.as_array().unwrap().iter().any(|edge| edge["refused"] != 0), edges)
    });
    assert!(!warren(a, "map").stdout.contains("refused: job"));
    eventually(seconds(10), "the page blames the rules", || {
        let page = a.get("/?network=shop").unwrap().body;
        want(page.contains("✕ denied") && !page.contains("✕ refused"), page)
    });
    apply(a, "wbe db:3000\n").refused(6, &["allows web.web web.db:3000, which is in use", "--yes"]);
    assert!(!flow.has_failed());
    warren(a, "rules rm web db:3000").ok();
    eventually(seconds(5), "the open connection is cut", || want(flow.has_failed(), ()));
    warren(a, "network update shop --rules off").ok();
    assert!(job.ask(db).is_ok() && !db.container.netns().run("nft list tables").contains("rules"));
    warren(a, "network update shop --rules audit").ok();
    for app in apps {
        app.container.detach("shop").ok();
    }
    lab.assert_clean();
}

/// Has no background traffic, so that an emulated machine can run it on kernel WireGuard.
#[test]
fn rules_hold_between_hosts_while_an_agent_restarts() {
    let lab = Lab::new("rules-restart");
    let [a, b] = &region(&lab, ["a", "b"], "--rules enforce");
    apply(a, "web db:3000\n").ok();
    let (web, job) = (App::start(a, "web", "web", ""), App::start(a, "job", "job", ""));
    let db = App::start(b, "db", "db", "");
    let check = || {
        assert_eq!(web.ask(&db).unwrap(), "db");
        assert_refused(job.ask(&db));
        assert_refused(db.ask(&web));
    };
    check();
    b.kill_agent();
    check();
    b.restart_agent();
    check();
}

#[test]
fn a_wide_rule_in_the_other_direction_keeps_no_connection_open() {
    let lab = Lab::new("rules-reverse");
    let [a] = &region(&lab, ["a"], "--rules enforce");
    apply(a, "web db:*\ndb web:3000\n").ok();
    let (web, db) = (App::start(a, "web", "web", ""), App::start(a, "db", "db", ""));
    let [kept, cut] = [(&web, &db), (&db, &web)].map(|(from, to)| {
        Flow::start(from.container.netns(), (to.attached.address, PORT).into(), 64, Duration::from_millis(20))
    });
    eventually(seconds(10), "both connections work", || want(kept.rounds().min(cut.rounds()) > 2, ()));
    // Firewall tools in a container save and restore all its rules.
    let saved = a.dir().join("saved.nft");
    fs::write(&saved, format!("flush ruleset\n{}", db.container.netns().run("nft list ruleset"))).unwrap();
    db.container.netns().run(&format!("nft --check -f {}", saved.display()));
    warren(a, "rules rm db web:3000").ok();
    eventually(seconds(5), "the connection without a rule is cut", || want(cut.has_failed(), ()));
    kept.stop().unwrap();
}

#[test]
fn denials_are_suggested_after_their_server_has_left_its_host() {
    let lab = Lab::new("rules-moved");
    let [a, b] = &region(&lab, ["a", "b"], "--rules audit");
    let (job, db) = (App::start(a, "job", "job", ""), App::start(b, "db", "db", ""));
    job.ask(&db).unwrap();
    prints(a, "rules suggest", "job db:3000  # 1 attempt");
    db.container.detach("shop").ok();
    eventually(seconds(10), "a knows that db has left", || {
        want(job.container.addresses("db").is_empty(), ())
    });
    assert!(warren(a, "rules suggest").ok().stdout.contains("job db:3000  # 1 attempt"));
}

#[test]
fn suggestions_say_that_a_filter_had_no_room_for_more_counts() {
    let lab = Lab::new("rules-full");
    let [a] = &region(&lab, ["a"], "--rules audit");
    let db = App::start(a, "db", "db", "");
    let jobs = Vec::from_iter((0..7).map(|n| App::start(a, &format!("job{n}"), "job", "")));
    jobs.iter().for_each(|job| _ = job.ask(&db).unwrap());
    assert!(!prints(a, "rules suggest", "job db:3000").stderr.contains("incomplete"));
    // 420 pairs of client and port fill the filter, but their 60 rules fit into the journal.
    a.kill_agent();
    for job in &jobs {
        let socket = job.container.netns().enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        (1..=60).for_each(|port| _ = socket.send_to(b"scan", (db.attached.address, port)).unwrap());
        job.ask(&db).unwrap();
    }
    a.restart_agent();
    let notes = prints(a, "rules suggest", "job db:60/udp").stderr;
    assert!(notes.contains("incomplete: host a"), "{notes}");
}

#[test]
fn bad_rules_change_nothing() {
    let lab = Lab::new("rules-input");
    let [a] = &region(&lab, ["a"], "--rules enforce");
    let (web, db) = (App::start(a, "web", "web", ""), App::start(a, "db", "database", ""));
    let rules = || warren(a, "rules -o name").ok().stdout.clone();
    apply(a, "\u{feff}# ours\r\n\r\nweb\tdatabase:3000 # why\r\n").ok();
    apply(a, "web db:1\nweb db\n").refused(2, &["line 2", "nothing was changed"]);
    apply(a, "").refused(2, &["empty"]);
    warren(a, "rules rm web database:1").refused(4, &["no rule `web database:1`"]);
    warren(a, "allow web database:http").refused(2, &["not a port"]);
    warren(a, "allow --network shpo web db:1").refused(4, &["shpo not found"]);
    assert_eq!(rules(), "web database:3000\n");
    assert!(warren(a, "allow web databse:1").ok().stderr.contains("the closest name is database"));

    let many = |count: u16| (0..count).map(|n| format!("web database:{}\n", PORT - n)).collect::<String>();
    apply(a, many(2001)).refused(2, &["the limit is 2000"]);
    let utf16 =
        Vec::from_iter("\u{feff}".encode_utf16().chain(many(2000).encode_utf16()).flat_map(u16::to_le_bytes));
    // On a busy machine, a debug build needs longer for so many rules than the command waits.
    eventually(seconds(30), "the rules are in force", || {
        let applied = apply(a, &utf16);
        want(applied.code == 0, applied)
    });
    warren(a, "allow web database:1").refused(2, &["the limit is 2000"]);
    assert_eq!((rules().lines().count(), web.ask(&db).unwrap()), (2000, "db".into()));
}

#[test]
fn nothing_opens_by_accident() {
    let lab = Lab::new("rules-closed");
    let [a, b] = &region(&lab, ["a", "b"], "--subnet 10.9.0.0/24 --rules enforce");
    warren(a, "allow --network shop web db:*").ok();
    // A random address could be one that the other containers ask for.
    let job = App::start(a, "job", "job", "--address 10.9.0.76");

    let (address, is_done) = (std::net::Ipv4Addr::new(10, 9, 0, 77), AtomicBool::new(false));
    let server = b.container("db");
    let (tcp, udp) = server
        .netns()
        .enter(|| (std::net::TcpListener::bind("0.0.0.0:1").unwrap(), UdpSocket::bind("0.0.0.0:1").unwrap()));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            job.container.netns().enter(|| {
                let (socket, until) = (UdpSocket::bind("0.0.0.0:0").unwrap(), clock() + seconds(180));
                while !is_done.load(Relaxed) && clock() < until {
                    let _ = TcpStream::connect_timeout(&(address, 1).into(), Duration::from_millis(10));
                    // The longer datagram is sent in fragments.
                    [10, 4000]
                        .into_iter()
                        .for_each(|bytes| _ = socket.send_to(&vec![0; bytes], (address, 1)));
                    pause(Duration::from_millis(5));
                }
            })
        });
        server.attach("shop", "db", &["--address", "10.9.0.77"]).ok();
        prints(a, "rules suggest", "job db:1/udp");
        // The client's own tables do not matter.
        job.container.netns().run("nft flush ruleset");
        b.kill_agent();
        b.restart_agent();
        // Without its rules and without the other host, the agent keeps the filter.
        a.kill_agent();
        b.kill_agent();
        delete_rules(b);
        b.start_agent();
        b.wait_serving();
        prints(b, "status", "rules");
        // An edit starts from no rules, which are off. It is refused if the stored view has the digest of host a.
        b.make_issuer();
        eventually(seconds(20), "the edit reports the lost rules", || {
            let edit = warren(b, "allow --network shop job db:2");
            assert_ne!(edit.code, 0, "{edit:?}");
            want(
                edit.stdout.contains("keeps its filter") || edit.stderr.contains("not received the rules"),
                edit,
            )
        });
        a.restart_agent();
        prints(b, "rules", "web db:*");
        is_done.store(true, Relaxed);
    });
    tcp.set_nonblocking(true).and_then(|()| udp.set_nonblocking(true)).unwrap();
    assert!(tcp.accept().is_err() && udp.recv(&mut [0; 1]).is_err(), "a denied packet arrived");

    let web = App::start(a, "web", "web", "--address 10.9.0.78");
    web.container.netns().enter(|| UdpSocket::bind("0.0.0.0:0")?.send_to(&[0; 4000], (address, 1))).unwrap();
    eventually(seconds(10), "allowed fragments arrive", || udp.recv(&mut [0; 1]).map_err(|e| e.to_string()));
    web.container.detach("shop").ok();
    let heir = a.container("heir");
    eventually(seconds(20), "the address is free", || {
        want(heir.attach("shop", "job", &["--address", "10.9.0.78", "--wait", "5000"]).code == 0, ())
    });
    assert_refused(heir.ask_tcp(address, 1));
}

#[test]
fn rules_outlive_members_hosts_and_authorities() {
    let lab = Lab::new("rules-lasting");
    let [a, b, c] = &region(&lab, ["a", "b", "c"], "--rules enforce");
    fs::copy(lab.dir().join("region/ca.pem"), a.dir().join("state/ca.pem")).unwrap();
    warren(a, "region issuer add b").ok();
    eventually(seconds(20), "b is an issuer", || {
        want(warren(b, "allow --network shop web db:3000,1").code == 0, ())
    });
    let (web, db) = (App::start(a, "web", "web", ""), App::start(b, "db", "db", ""));
    prints(a, "rules", "web db:1");
    b.cut();
    let unconfirmed = warren(a, "rules rm web db:1");
    assert!(
        unconfirmed.code == 7 && unconfirmed.stdout.contains("on 1 of 2 hosts\nnot on b: "),
        "{unconfirmed:?}"
    );
    assert_eq!(warren(b, "allow job db:2").code, 7);
    b.heal();
    for host in [a, b, c] {
        prints(host, "rules", "2 rules, mode enforce\njob db:2\nweb db:3000\n");
        host.wait_hosts(3);
    }
    warren(b, "allow job db:3").ok();
    warren(a, "region issuer rm b").ok();
    warren(a, "region rotate").ok();
    // A host without the rules has to verify them with the new CA.
    c.kill_agent();
    delete_rules(c);
    c.restart_agent();
    let new = App::start(c, "new", "db", "");
    assert_eq!(web.ask(&new).unwrap(), "new");
    assert_refused(db.ask(&new));
    for host in [a, b, c] {
        eventually(seconds(10), "the host has no problem", || {
            let status = warren(host, "status");
            want(status.code == 0, status.stdout)
        });
    }
}

#[test]
fn the_rules_of_a_thousand_networks_reach_a_new_host() {
    let lab = Lab::new("rules-many");
    let [a, b] = &region(&lab, ["a", "b"], "");
    [a, b].into_iter().for_each(Host::kill_agent);
    let key = gossip::trust::key::SigningKey::from_pem_file(&lab.dir().join("region/ca.key")).unwrap();

    let rules: String =
        (1..=80).map(|port| format!("a-long-name-of-a-client a-long-name-of-a-server:{port}\n")).collect();
    let edit = node::host::policy::PolicyEdit {
        allow: node::host::policy::parse_rules(&rules).unwrap(),
        ..Default::default()
    };
    let region = tests::lab::REGION.parse().unwrap();
    let signed = (0..1000).map(|n| {
        let policy = node::host::policy::Policy::new(&region, &format!("net{n}").parse().unwrap());
        gossip::trust::statement::Signed::new(&policy.edited(&edit, 1, 1_800_000_000_000).0, &key)
    });
    let stored = serde_json::to_vec(&signed.collect::<Vec<_>>()).unwrap();
    assert!(stored.len() > gossip::wire::RESPONSE_BYTES_MAX);
    fs::write(a.dir().join("state/rules.json"), stored).unwrap();
    [a, b].into_iter().for_each(Host::start_agent);
    b.wait_serving();
    eventually(seconds(60), "b has all rules", || want(warren(b, "rules -o json").rows().len() == 1000, ()));
}

#[test]
fn an_agent_in_a_user_namespace_takes_all_rules_and_notices_drift() {
    if fs::read_to_string("/proc/self/uid_map").unwrap().contains(&u32::MAX.to_string()) {
        let mut again = std::process::Command::new("unshare");
        again.args(["--map-root-user", "--net"]);
        again.arg(std::env::current_exe().unwrap());
        let output = again.args(["--exact", std::thread::current().name().unwrap()]).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        return assert!(output.status.success() && printed.contains(" 1 passed"), "{printed}{output:?}");
    }
    let lab = Lab::new("rules-userns");
    let [a] = &region(&lab, ["a"], "--rules enforce");
    let [web, db] = ["web", "db"].map(|app| App::start(a, app, app, ""));
    // Well before the first audit.
    web.container.netns().run("ip link set wg0 down");
    eventually(seconds(5), "the interface is up again", || {
        want(web.container.netns().run("ip link show wg0").contains(",UP"), ())
    });
    let applied = apply(a, (0..2000).map(|n| format!("web db:{}\n", PORT - n)).collect::<String>());
    // A debug build may need longer than the command waits.
    assert!(applied.code == 0 || applied.stdout.contains("in time"), "{applied:?}");
    eventually(seconds(30), "the rules are in force", || web.ask(&db).map_err(|error| error.to_string()));
    assert_refused(db.ask(&web));
    assert!(!a.log().contains("cannot watch") && !a.log().contains("operation failed"), "{}", a.log());
}
