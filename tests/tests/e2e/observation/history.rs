//! Who has changed what. Comments name the public reports about other products that a check repeats.

use serde_json::{Value, json};
use tests::process::{self, Background};
use tests::{Host, Lab, eventually, seconds};

use crate::tables::shop::{App, apply, region, warren};

fn events(host: &Host) -> Vec<Value> {
    warren(host, "events -o json").rows()
}

#[track_caller]
pub fn wait_for_event(host: &Host, kind: &str, words: &str) -> Value {
    eventually(seconds(10), &format!("{} has {kind} with {words:?}", host.name()), || {
        let all = events(host);
        let found = all
            .iter()
            .rfind(|event| event["kind"] == kind && event["detail"].as_str().unwrap().contains(words));
        found.cloned().ok_or(json!(all).to_string())
    })
}

/// Runs a command as sudo would for the user `daemon` (falcosecurity/falco#318), and checks its event and the log.
#[track_caller]
fn assert_recorded(host: &Host, command: &str, kind: &str, words: &str) -> String {
    let output = host.shell(&format!("export SUDO_UID=1; warren {command}")).ok().stdout.clone();

    let event = wait_for_event(host, kind, words);
    let user = expected_user();
    assert_eq!(event["by"], json!({ "host": host.name(), "user": user }), "{event}");

    let line = format!("{} (by {user} on {})", event["detail"].as_str().unwrap(), host.name());
    eventually(seconds(10), &line, || tests::want(host.log().contains(&line), host.log()));
    output
}

/// If somebody has logged in to run the tests, that counts more than sudo's variable.
fn expected_user() -> String {
    let login = std::fs::read_to_string("/proc/self/loginuid").unwrap_or_default();
    let uid = if ["", "0", "4294967295"].contains(&login.as_str()) { "1" } else { &login };
    let users = std::fs::read_to_string("/etc/passwd").unwrap();
    let line = users.lines().find(|line| line.split(':').nth(2) == Some(uid));
    line.and_then(|line| line.split(':').next()).unwrap_or(uid).to_owned()
}

#[test]
fn changes_of_rules_networks_and_trust_name_their_difference_and_their_user() {
    let lab = Lab::new("history");
    let [a, b] = &region(&lab, ["a", "b"], "--internal");
    let _db = App::start(b, "db", "db", "");

    apply(a, "web db:80\n").ok();
    let difference = "added `* db:*`; removed `web db:80`";
    assert_recorded(a, "rules apply - <<END\n* db:*\nEND", "rules-changed", difference);
    assert!(wait_for_event(b, "rules-changed", difference)["by"].is_null());
    assert_recorded(a, "network update shop --rules audit", "rules-changed", "audit; the mode was off");
    apply(a, String::from_iter((101..=150).map(|port| format!("web db:{port}\n")))).ok();
    wait_for_event(a, "rules-changed", "and 30 more");

    assert_recorded(
        b,
        "network update shop --internal off",
        "network-changed",
        "internal changed from on to off",
    );
    wait_for_event(a, "network-changed", "internal changed from on to off");
    let told = wait_for_event(a, "remote-change", "shop: internal changed from on to off");
    assert_eq!(told["by"], json!({ "host": "b", "user": expected_user() }));
    assert!(a.log().contains("`web db:150`"));

    // One request with several changes loses none (supabase/auth#2086).
    let several =
        "network update shop --balance on --domain x.lan --ifname-prefix eth --forward off --requests on";
    let changes = "balance changed from off to on; domains changed from none to x.lan; ifname-prefix changed from wg to eth";
    assert_recorded(a, several, "network-changed", changes);
    assert_eq!(wait_for_event(a, "forwarding-changed", "not forwarded")["by"]["host"], "a");
    assert_eq!(wait_for_event(a, "requests-changed", "are observed")["by"]["host"], "a");
    assert_recorded(a, "network create shop --ipv6", "network-changed", "ipv6 changed from off to on");

    // What changes nothing is no event.
    let before = events(a);
    warren(a, several).ok();
    warren(a, "network create shop").ok();
    warren(a, "network rm shop").refused(6, &["1 member"]);
    assert!(events(a)[before.len()..].iter().all(|event| event["by"].is_null()));

    assert_recorded(
        a,
        "network create lab --internal --subnet 10.9.0.0/24",
        "network-created",
        "10.9.0.0/24, internal",
    );
    assert_recorded(a, "network rm lab", "network-removed", "network lab removed");
    assert_recorded(b, "drain", "draining", "drain");
    assert_recorded(a, "region issuer add b", "trust-changed", "from [CA] to [CA, issuer b]");

    let before = events(a);
    a.stop_agent();
    a.restart_agent();
    assert!(events(a).starts_with(&before));

    assert_recorded(a, "region revoke b", "trust-changed", "host b revoked");
}

#[test]
fn guests_forwards_and_invitations_are_recorded_without_their_secrets() {
    let lab = Lab::new("history-doors");
    let [a] = &region(&lab, ["a"], "");

    let file = assert_recorded(a, "guest add alice --network shop", "guest-added", "alice added to shop");
    assert_recorded(a, "guest rm alice", "guest-removed", "alice");

    let ports = "db:5432 to 127.0.0.1:5432 in shop";
    assert_recorded(a, "expose -d --network shop db 127.0.0.1:5432", "forward-added", ports);
    let mut forward = a.netns().command(process::warren().to_str().unwrap());
    forward.env("WARREN_SOCKET", a.socket());
    let _forward = Background::start(forward, "forward --network shop 15432=db:5432");
    wait_for_event(a, "forward-added", "in the foreground, as forward in shop");
    assert_recorded(a, "expose rm db", "forward-removed", ports);

    let invited =
        assert_recorded(a, "invite --uses 2 -o json", "invitation-created", "2 hosts to all networks");
    let invited: Value = serde_json::from_str(&invited).unwrap();
    let token = invited["token"].as_str().unwrap();
    let id = invited["id"].as_str().unwrap();
    assert_recorded(a, &format!("invite rm {token}"), "invitation-withdrawn", id);

    // rainway-ai-gateway/ai-gateway-api#162
    let key = file.lines().find_map(|line| line.strip_prefix("PrivateKey = ")).unwrap();
    let history = json!(events(a)).to_string() + &a.log();
    assert!(!history.contains(token) && !history.contains(key));
    let page = a.get("/").unwrap().body;
    assert!(page.contains("alice added") && !page.contains(id) && !page.contains("(by "));
}
