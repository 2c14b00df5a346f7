//! Rules that are valid, but probably not what their author meant.

use tests::checks::findings::{break_and_undo, wait_for_finding, wait_for_no_finding};
use tests::{Lab, seconds};

use super::shop::{App, apply, assert_refused, prints, region, warren};

#[test]
fn slips_at_the_keyboard_are_refused_or_named() {
    let lab = Lab::new("slips");
    let [a] = &region(&lab, ["a"], "--rules enforce");
    warren(a, "network create staging").ok();
    warren(a, "allow --network staging * db:80").ok();
    apply(a, "web db:3000\n").ok();
    let [all, own, staging, suggested] =
        ["", "--network shop", "--network staging", "suggest --network staging"]
            .map(|options| warren(a, &format!("rules {options}")).ok().stdout.clone());
    for several in [all.replace('\n', "\r\n"), all, format!("{own}{suggested}")] {
        apply(a, several).refused(2, &["several networks", "shop", "staging"]);
    }
    for blank in [&b"\n"[..], b" \t\r\n", b"\xef\xbb\xbf", b"\xef\xbb\xbf\n", b"\xff\xfe\r\0\n\0", b"\0\0"] {
        apply(a, blank).refused(2, &["it is empty", "only a comment"]);
    }
    assert_eq!(warren(a, "rules --network shop").stdout, own);
    assert!(!apply(a, own).ok().stderr.contains("written for"));
    assert!(apply(a, staging).ok().stderr.contains("written for the network staging, not for shop"));

    for mixed in
        [warren(a, "allow --network shop web dns:53,5353/udp"), apply(a, "web dns:53,5353/udp # mdns\n")]
    {
        assert!(
            mixed.ok().stderr.contains("`web dns:53/udp,5353/udp`; for TCP, `web dns:53/tcp,5353/udp`"),
            "{mixed:?}"
        );
    }
    assert_eq!(warren(a, "rules --network shop -o name").stdout, "web dns:53\nweb dns:5353/udp\n");
    assert!(apply(a, "# none\n").ok().stdout.contains("0 rules"));
}

#[test]
fn random_ports_get_a_range_and_a_renamed_app_gets_a_finding() {
    let lab = Lab::new("slips-traffic");
    let [a] = &region(&lab, ["a"], "--rules audit");
    let [web, ftp] = ["web", "ftp"].map(|app| App::start(a, app, app, ""));
    let transfer = |port: u16| {
        let _server = ftp.container.echo(port);
        web.ask(&ftp).and_then(|_| web.container.ask_tcp(ftp.attached.address, port)).unwrap();
    };
    [41_234, 57_001].into_iter().for_each(transfer);
    let suggested = prints(a, "rules suggest", "ftp seems to choose random ports (41234, 57001)").stdout;
    apply(a, &suggested).ok();
    warren(a, "network update shop --rules enforce").refused(6, &["`web ftp:32768-60999` would allow it"]);
    apply(a, suggested.replace("# web ftp:32768", "web ftp:32768")).ok();
    warren(a, "network update shop --rules enforce").ok();
    transfer(33_333);

    let [job, successor] = ["job", "web-v2"].map(|app| App::start(a, app, app, ""));
    [&job, &successor].into_iter().for_each(|client| assert_refused(client.ask(&ftp)));
    prints(a, "rules suggest", "web-v2 ftp:3000");

    // An app that is merely stopped is no reason to let another one in.
    web.container.detach("shop").ok();
    let stopped = wait_for_finding(a, ("rules-app-gone", "start web again"), seconds(10));
    assert!(stopped.repair.is_none() && !stopped.message.contains("warren allow"), "{stopped:?}");
    web.container.attach("shop", "web", &[]).ok();
    wait_for_no_finding(a, "rules-app-gone", seconds(10));

    break_and_undo(
        a,
        ("rules-app-gone", "the closest name is web-v2"),
        seconds(10),
        || _ = web.container.detach("shop").ok(),
        |()| _ = warren(a, "allow web-v2 ftp:3000").ok(),
    );
}

#[test]
fn high_ports_that_are_allowed_and_reused_are_fixed_ports() {
    let lab = Lab::new("slips-fixed");
    let [a] = &region(&lab, ["a"], "");
    let [peer, node] = ["peer", "node"].map(|app| App::start(a, app, app, ""));
    let ports = [47_100, 47_500];
    let _servers = ports.map(|port| node.container.echo(port));
    warren(a, "allow peer node:47100,47500").ok();

    for port in ports {
        peer.container.ask_tcp(node.attached.address, port).unwrap();
    }
    prints(a, "rules suggest", "node seems to choose random ports (47100, 47500)");

    for port in ports.repeat(19) {
        peer.container.ask_tcp(node.attached.address, port).unwrap();
    }
    tests::checks::map::edge(a, "shop", ["peer", "node"], |edge| edge.connections == 40);

    warren(a, "network update shop --rules enforce").ok();
}

#[test]
fn a_file_shows_its_difference_and_goes_to_no_guessed_network_but_its_own() {
    let lab = Lab::new("slips-apply");
    let [a] = &region(&lab, ["a"], "--rules enforce");
    let [web, db] = ["web", "db"].map(|app| App::start(a, app, app, ""));
    let dir = a.dir().display();
    warren(a, "network create staging").ok();
    apply(a, "web db:3000\n").ok();
    web.ask(&db).unwrap();
    tests::checks::map::edge(a, "shop", ["web", "db"], |edge| edge.connections == 1);

    a.shell(&format!(
        "cd {dir}; echo 'wbe db:*' | tee staging.rules > new.rules; warren rules > staging.copy"
    ))
    .ok();
    for file in ["staging.rules", "staging.copy"] {
        warren(a, &format!("rules apply --yes {dir}/{file}")).refused(2, &["--network staging"]);
    }
    a.shell("warren rules --network staging | warren rules apply --yes -").refused(2, &["--network staging"]);

    let dry = warren(a, &format!("rules apply --dry-run {dir}/new.rules"));
    assert_eq!(dry.ok().stdout, "shop would have 1 rule; nothing was changed\n- web db:3000\n+ wbe db:*\n");
    assert!(dry.stderr.contains("which is in use") && dry.stderr.contains("wbe"), "{dry:?}");
    assert_eq!(warren(a, "rules -o name").stdout, "web db:3000\n");

    let applied = warren(a, &format!("rules apply --yes {dir}/new.rules"));
    assert!(applied.ok().stdout.ends_with("\n- web db:3000\n+ wbe db:*\n"), "{applied:?}");
    let back = warren(a, &format!("rules apply {dir}/shop.rules -o json")).json();
    assert_eq!([&back["added"][0], &back["removed"][0]], ["web db:3000", "wbe db:*"]);

    warren(a, &format!("doctor --config {} --report {dir}/report.json", a.write_config().display()));
    let report = a.shell(&format!("cat {dir}/report.json")).json();
    assert_eq!(report["rules"][0]["rules"][0], "web db:3000");
}

#[test]
fn every_command_about_one_network_accepts_it_as_an_option() {
    let lab = Lab::new("slips-option");
    let [a] = &region(&lab, ["a"], "");
    let apps = ["web", "db"].map(|app| App::start(a, app, app, ""));
    for command in ["network create", "network update --requests on", "network inspect"] {
        assert_eq!(warren(a, &format!("{command} --network blog -o name")).ok().stdout, "blog\n");
    }
    warren(a, "explain web db --network blog").refused(4, &["web is not in blog"]);
    for app in &apps {
        app.container.join("blog", app.container.name(), "web");
    }

    for network in ["shop", "blog"] {
        let address = apps[0].container.addresses(&format!("db.{network}.internal"))[0].to_string();
        for command in ["explain web db", "ping -c 1 -W 5 web db", "ping -c 1 -W 5 db"] {
            prints(a, &format!("{command} --network {network}"), &address);
        }
        assert_eq!(warren(a, &format!("map --network {network} -o json")).rows()[0]["network_name"], network);
    }
    warren(a, "requests db --network blog").ok();
    warren(a, "requests db --network shop").refused(6, &["--requests on"]);
    warren(a, "network rm --network blog").refused(6, &["blog has 2 members"]);
    for unclear in [
        "network rm",
        "network rm shop --network blog",
        "map shop --network blog",
        "requests shop/db --network blog",
    ] {
        warren(a, unclear).refused(2, &["NETWORK"]);
    }
}
