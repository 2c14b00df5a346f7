//! Dead hosts: replacement containers take over their members' names, and an operator removes the hosts from the
//! region.

use std::net::IpAddr;

use tests::ids::{AP, PN};
use tests::{Host, Lab, eventually, seconds, want};

const PORT: u16 = 5432;
const ADDRESS: &str = "10.240.0.77";

/// The liveness of each host that `observer` lists.
fn liveness(observer: &Host) -> Vec<(String, String)> {
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let rows = observer.warren(&["hosts", "-o", "json"]).rows();
    rows.iter().map(|row| (text(&row["host"]), text(&row["liveness"]))).collect()
}

#[track_caller]
fn lists(observer: &Host, expected: &[(&str, &str)]) {
    eventually(seconds(20), &format!("{} lists {expected:?}", observer.name()), || {
        let found = liveness(observer);
        let pairs: Vec<(&str, &str)> = found.iter().map(|(host, is)| (host.as_str(), is.as_str())).collect();
        want(pairs == expected, &pairs)
    });
}

fn events(host: &Host, kind: &str) -> Vec<String> {
    let events = host.warren(&["events", "-o", "json"]).rows();
    let ours = events.iter().filter(|event| event["kind"] == kind);
    ours.map(|event| event["detail"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_replacement_takes_over_from_a_dead_host_and_the_region_forgets_it() {
    let lab = Lab::new("hosts");
    let hosts = lab.region(&["a", "b", "c", "d"]);
    let [a, b, c, _d] = &hosts[..] else { unreachable!() };
    let by_name = ["--type", "db", "--ordinal", "1", "--address", ADDRESS];
    let (client, old, new) = (a.container("client"), c.container("old"), b.container("new"));
    client.join(PN, AP, "web");
    let name = format!("1.db.{AP}.{PN}.private-network.internal");
    old.attach(PN, AP, &by_name).ok();
    let _echoes = [old.echo(PORT), new.echo(PORT)];
    let serves = |who: &str| {
        eventually(seconds(20), &format!("{name} resolves to the {who} container"), || {
            let found = client.addresses(&name);
            let answer =
                client.ask_tcp(ADDRESS.parse::<IpAddr>().unwrap(), PORT).map_err(|e| e.to_string())?;
            want(found == [ADDRESS.parse::<IpAddr>().unwrap()] && answer == who, (found, answer))
        });
    };
    serves("old");
    new.attach(PN, AP, &by_name).refused(6, &["held by", "host c"]);
    a.warren(&["hosts", "rm", "c"]).refused(6, &["host c is alive"]);
    a.warren(&["hosts", "rm", "x"]).refused(4, &["no host x", "warren hosts"]);

    // Other hosts cannot tell a power failure from a network failure.
    c.cut();
    lists(b, &[("a", "alive"), ("b", "alive"), ("c", "dead"), ("d", "alive")]);
    eventually(seconds(20), "the replacement starts", || {
        let attached = new.attach(PN, AP, &by_name);
        want(attached.code == 0, attached.stderr)
    });
    serves("new");
    // A restarted agent treats hosts loaded from disk as possibly alive, but must not yield its claims to them.
    b.kill_agent();
    b.restart_agent();
    serves("new");

    // The host returns and its container loses the conflict: it gets a new address and no ordinal.
    c.heal();
    eventually(seconds(20), "events report that the old member lost its address and ordinal", || {
        let (lost, moved) = (events(c, "ordinal-lost"), events(c, "address-changed"));
        want(lost.len() == 1 && lost[0].contains("lost ordinal 1 of db") && moved.len() == 1, (lost, moved))
    });
    serves("new");
    assert_eq!((events(b, "address-changed").len(), events(b, "ordinal-lost").len()), (0, 0));
    new.detach(PN).ok();
    eventually(seconds(10), "the old member gets its ordinal back", || {
        let restored = events(c, "ordinal-restored");
        want(restored.len() == 1, restored)
    });

    // Remove the host while another host is cut off.
    c.kill_agent();
    b.cut();
    lists(a, &[("a", "alive"), ("b", "dead"), ("c", "dead"), ("d", "alive")]);
    eventually(seconds(20), "b detects its isolation", || {
        want(events(b, "cut-off").len() == 1, events(b, "cut-off"))
    });
    b.warren(&["hosts", "rm", "c"]).refused(6, &["no other host is responding"]);
    assert_eq!(a.warren(&["hosts", "rm", "c"]).ok().stdout, "removed c\n");
    a.warren(&["hosts", "rm", "c"]).ok();
    b.heal();
    for observer in [a, b] {
        lists(observer, &[("a", "alive"), ("b", "alive"), ("d", "alive")]);
    }
    // The dead host's automatically allocated resources are free as well.
    assert_eq!(new.join(PN, AP, "db").ordinal, Some(1));

    c.restart_agent();
    for observer in [a, b] {
        lists(observer, &[("a", "alive"), ("b", "alive"), ("c", "alive"), ("d", "alive")]);
    }
    for container in [&client, &old, &new] {
        container.detach(PN).ok();
    }
    lab.assert_clean();
}

#[test]
fn a_host_that_leaves_is_forgotten_at_once() {
    let lab = Lab::new("leave");
    let hosts = lab.region(&["a", "b"]);
    let [a, b] = &hosts[..] else { unreachable!() };
    let (_container, _) = b.web();
    let leave = br#"{"host":"b","leave":true}"#;
    let answer = b.api("POST", "/v1/reset", "application/json", leave).unwrap();
    assert_eq!((answer.status, answer.body.trim()), (200, r#"{"members":1}"#));
    assert_eq!(b.stop_agent(), 0);
    lists(a, &[("a", "alive")]);
    assert_eq!(a.warren(&["status", "-o", "json"]).json()["problems"], serde_json::json!([]));

    // The host can rejoin.
    b.restart_agent();
    hosts.iter().for_each(|host| host.wait_hosts(2));
    lab.assert_clean();
}
