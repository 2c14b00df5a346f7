//! What users see of a line that loses packets.

use serde_json::json;
use tests::{Host, Lab, eventually, seconds, want};

/// Waits until a command succeeds and prints all these texts. On a bad line, one attempt may lose its requests.
#[track_caller]
fn prints(host: &Host, command: &str, texts: &[&str]) {
    eventually(seconds(60), &format!("`{command}` prints {texts:?}"), || {
        let outcome = host.shell(command);
        let is_complete = texts.iter().all(|text| outcome.stdout.contains(text));
        want(outcome.code == 0 && is_complete, &outcome)
    });
}

/// Waits until all hosts answer, and the region's only finding is a warning that begins with this text.
#[track_caller]
fn reports_once(host: &Host, start: &str) {
    eventually(seconds(90), &format!("the only finding is {start:?}"), || {
        let outcome = host.warren(&["status", "--all", "--check"]);
        let is_only_item =
            outcome.stdout.contains(&format!(" 1. warning on {start}")) && !outcome.stdout.contains(" 2. ");
        want(outcome.code == 0 && is_only_item, &outcome)
    });
}

#[test]
fn a_bad_host_and_a_bad_pair_are_told_apart_and_shown_everywhere() {
    let lab = Lab::new("bad-lines");
    let hosts = lab.region(&["host-a", "host-b", "host-c"]);
    let [a, b, c] = &hosts[..] else { unreachable!() };
    a.shell("warren network create shop").ok();
    let client = a.container("client");
    client.join("shop", "client", "web");
    let healthy = b.container("web");
    let healthy_address = healthy.join("shop", "web", "web").address;
    let sick = c.container("web");
    let sick_address = sick.join("shop", "web", "web").address;
    let _server = sick.echo(80);
    let explain = format!("warren explain client {sick_address}");

    for host in &hosts {
        eventually(seconds(30), "both lines are measured", || {
            want(host.metric("warren_lines", &["state=\"good\""]) == 2.0, host.name())
        });
    }
    prints(a, &explain, &["all steps are ok"]);

    c.lose_packets(30);
    reports_once(a, "host-a, host-b, host-c: the line of host-c is bad: towards host-a, host-b, it loses");
    the_loss_is_listed(a);
    prints(a, &explain, &["warning: the line between host-a and host-c loses", "no step has failed, but"]);
    let members = a.warren(&["ps", "--all", "-o", "json"]).rows();
    assert!(members.iter().all(|row| row["bad_line"] == (row["host"] == "host-c")), "{members:?}");
    assert_eq!(
        a.shell("warren dns lookup web.shop.internal -o json").json()["addresses"],
        json!([healthy_address])
    );

    // The page asks the other hosts for their traffic, which may take longer than one attempt waits.
    eventually(seconds(60), "the page marks the host and its members", || {
        let page = a.get("/?network=shop&app=web").map_err(|error| error.to_string())?.body;
        let texts = ["</span> bad line", " % loss", "1 of 2 on bad line", "</span> bad-line"];
        want(texts.iter().all(|text| page.contains(text)), page)
    });
    eventually(seconds(60), "the sick host's page marks only its own tile", || {
        let page = c.get("/").map_err(|error| error.to_string())?.body;
        let marked = page.matches("<li class=warn><div><b>host-").count();
        want(marked == 1 && page.contains("<li class=warn><div><b>host-c"), page)
    });

    let checks = a.warren(&["doctor", "--config", &a.dir().join("agent.toml").display().to_string()]);
    assert!(checks.stdout.contains("[line-bad]"), "{checks:?}");

    c.repair_cable();
    prints(a, "warren status --all", &["Nothing to do."]);
    assert_eq!(a.metric("warren_line_bad", &[]), 0.0);

    let pair = format!("{{ {}, {} }}", a.address(), b.address());
    b.drop_on_cable(&format!("ip saddr {pair} ip daddr {pair} numgen random mod 100 < 30"));
    reports_once(c, "host-a, host-b: the path between host-a and host-b loses");
}

#[test]
fn a_blocked_network_is_reported_once_and_explained() {
    let lab = Lab::new("blocked-net");
    let hosts = lab.region(&["host-a", "host-b"]);
    let [a, b] = &hosts[..] else { unreachable!() };
    let vni = a.shell("warren network create shop -o json").json()["vni"].as_u64().unwrap();
    let client = a.container("client");
    client.join("shop", "client", "web");
    let server = b.container("db");
    server.join("shop", "db", "web");
    let _others = [a.web(), b.web()];

    b.drop_on_cable(&format!("udp dport 4789 @th,96,24 {vni}"));
    reports_once(a, "host-a, host-b: no packets pass between host-a and host-b in shop, although");

    let explained = a.shell("warren explain client db");
    assert_eq!(explained.code, 7, "{explained:?}");
    for text in
        ["→ look for a firewall rule that matches the network's VNI", "warning: no packets pass between"]
    {
        assert!(explained.stdout.contains(text), "{explained:?}");
    }
}

/// Checks the table, its JSON and the metrics while only the line to host-c is bad.
fn the_loss_is_listed(host: &Host) {
    prints(host, "warren hosts -o wide", &["ISSUER  LOSS", "%,bad"]);
    assert!(!host.shell("warren hosts").ok().stdout.contains("LOSS"));

    let rows = host.shell("warren hosts -o json").rows();
    let [own, good, bad] = &rows[..] else { panic!("{rows:?}") };
    assert!(own["line"].is_null(), "{own}");
    assert!(good["line"].is_object() && good["line"]["fault"].is_null(), "{good}");
    assert!(bad["line"]["loss"].as_f64().unwrap() > 0.2 && bad["line"]["avoided"] == true, "{bad}");

    let peer = ["peer=\"host-c\""];
    assert_eq!(host.metric("warren_lines", &["state=\"bad\""]), 1.0);
    assert_eq!(host.metric("warren_line_bad", &peer), 1.0);
    assert!(host.metric("warren_line_loss_ratio", &peer) > 0.2);
    assert!(host.metric("warren_line_rtt_seconds", &["peer=\"host-b\""]) > 0.0);
}
