//! A command that refuses a part of its input changes nothing.

use std::fs;

use tests::{Host, Lab, Outcome, eventually, lab, seconds, want};

fn warren(host: &Host, line: &str) -> Outcome {
    host.warren(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn a_refused_command_leaves_networks_and_rules_as_they_were() {
    let lab = Lab::new("refused-commands");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let [issuer, other] = &hosts;
    issuer.make_issuer();
    lab::start(&hosts);
    warren(issuer, "network create shop --subnet 10.9.0.0/24").ok();
    warren(other, "network create blog").ok();
    eventually(seconds(10), "both hosts know both networks", || {
        want(hosts.iter().all(|host| warren(host, "networks -o json").rows().len() == 2), ())
    });
    let many = (0..50).map(|n| format!("site-{n}.example.lan")).collect::<Vec<_>>().join(",");
    let mut changed = Vec::new();
    for (host, line, code, says) in [
        (issuer, "network update shop --rules enforce --ifname-prefix eth0", 2, "use eth"),
        (issuer, "network update shop --rules audit --domain a..b", 2, "a..b"),
        (issuer, "network update shop --rules enforce --remove-domain typo.lan", 4, "no domain"),
        (issuer, &format!("network update shop --rules audit --domain {many}"), 2, "limited"),
        (issuer, "network update blog --rules enforce --remove-domain typo.lan", 4, "no domain"),
        (issuer, &format!("network create long --domain {many}"), 2, "limited"),
        (issuer, "network create shop --rules enforce --subnet 10.8.0.0/24", 6, "already has the subnet"),
        (other, "network update blog --rules audit --balance on", 5, "only issuers"),
        (other, "network create open --rules enforce", 5, "only issuers"),
        (other, "network create blog --balance on --rules audit", 5, "only issuers"),
        (issuer, "run --network shop --forward off no-such-program", 127, "cannot run"),
        (issuer, "allow --network shop web db:5432,x", 2, "x"),
        (issuer, "invite --to 0.0.0.0", 2, "public address"),
    ] {
        let state = || ["networks -o json", "rules -o json"].map(|line| warren(host, line).json());
        let before = state();
        warren(host, line).refused(code, &[says]);
        if state() != before {
            changed.push(line.to_owned());
        }
    }
    assert!(changed.is_empty(), "{changed:#?}");

    let shop = warren(issuer, "network update shop --rules enforce --ifname-prefix eth -o json").json();
    assert_eq!([&shop["rules"], &shop["ifname_prefix"]], ["enforce", "eth"]);
}

#[test]
fn a_refused_certificate_leaves_no_key_behind() {
    let lab = Lab::new("refused-issue");
    let (host, region) = (lab.host("a"), lab.dir().join("region"));
    // The operator has moved the key to its host.
    fs::remove_file(region.join("a.key")).unwrap();
    host.issue(&region, &[]).refused(6, &["a.pem already exists", "--force"]);
    assert!(!region.join("a.key").exists());
}
