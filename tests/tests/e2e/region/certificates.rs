//! Invitations, renewal, expiry, issuers and CA rotation, with real agents.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use gossip::invitation::{JoinRefused, JoinRoute, JoiningHost, Token, request_certificate};
use gossip::trust::certificate::to_pem;
use gossip::trust::key::SigningKey;
use tests::host::GOSSIP_PORT;
use tests::workloads::flow::Flow;
use tests::{Host, Lab, eventually, patience, seconds, want};

const PORT: u16 = 8080;

/// Redeems a token as a new machine would: requests a certificate and writes the agent's TLS files.
fn join(lab: &Lab, host: &Host, token: &str) -> Result<(), JoinRefused> {
    let token: Token = token.parse().unwrap();
    let address = SocketAddr::new(host.address(), GOSSIP_PORT);
    let key = SigningKey::generate();
    let admission = host.netns().enter(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(request_certificate(
            &token,
            &JoiningHost { name: host.name().parse().unwrap(), key: key.clone(), former: None },
            &JoinRoute::direct(&token, address),
        ))
    })?;
    let region = lab.dir().join("region");
    set_cas(host, &admission.cas.iter().map(to_pem).collect::<String>());
    let certificate: String = admission.chain.iter().map(to_pem).collect();
    fs::write(region.join(format!("{}.pem", host.name())), certificate).unwrap();
    fs::write(region.join(format!("{}.key", host.name())), key.to_pem()).unwrap();
    Ok(())
}

/// Gives a host its own CA file, as on a real machine.
fn set_cas(host: &Host, text: &str) {
    let path = host.dir().join("ca.pem");
    fs::write(&path, text).unwrap();
    host.set("tls.ca", &path.display().to_string());
}

fn invite(host: &Host, more: &[&str]) -> String {
    let invited = host.warren(&[&["invite", "-o", "json"], more].concat()).json();
    invited["token"].as_str().unwrap().to_owned()
}

#[test]
fn the_third_host_joins_through_the_second_and_their_containers_talk() {
    let lab = Lab::new("invited");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    hosts[0].make_issuer();
    tests::lab::start(&hosts);
    eventually(seconds(15), "b's error names the issuer", || {
        let refusal = hosts[1].warren(&["invite"]);
        want(refusal.code == 6 && refusal.stderr.contains("run `warren invite` on a"), refusal)
    });
    hosts[0].warren(&["invite", "--ttl", "never"]).refused(2, &["90m"]);
    hosts[0].warren(&["invite", "--uses", "0"]).refused(2, &["1 to 1000"]);
    let token = invite(&hosts[0], &["--ttl", "10m"]);

    let third = lab.host("c");
    // The new machine reaches the issuer only through another host.
    third.netns().run("ip route add blackhole 192.0.2.1/32");
    join(&lab, &third, &token).unwrap();
    third.netns().run("ip route del blackhole 192.0.2.1/32");
    third.start_agent();
    third.wait_ready();
    third.wait_hosts(3);
    let ((first, _), (new, attached)) = (hosts[0].web(), third.web());
    let _echo = new.echo(PORT);
    eventually(seconds(10), "the containers can connect", || {
        let reached = first.ask_tcp(attached.address, PORT).map_err(|e| e.to_string())?;
        want(reached == new.name(), reached)
    });

    // The token is used up, even after a restart of the issuer.
    hosts[0].kill_agent();
    hosts[0].restart_agent();
    let thief = lab.host("d");
    let refusal = join(&lab, &thief, &token).unwrap_err();
    assert!(
        refusal.to_string().starts_with("the token was used by c; run `warren invite` on a"),
        "{refusal}"
    );
}

#[test]
fn an_issuer_with_an_old_disk_renews_a_host_that_has_a_new_key() {
    let lab = Lab::new("old-issuer");
    let [a, b] = &["a", "b"].map(|name| lab.host(name));
    a.make_issuer();
    a.set("tls.lifetime_s", "20");
    a.start_agent();
    a.wait_serving();
    join(&lab, b, &invite(a, &[])).unwrap();
    let file = a.dir().join("state/invitations.json");
    let old_names = fs::read(&file).unwrap();

    // Certificates are dated in seconds.
    tests::wait::pause(seconds(2));
    a.warren(&["hosts", "rm", "b"]).ok();
    join(&lab, b, &invite(a, &[])).unwrap();
    let first_expiry = gossip::unix_s() + 20;
    a.kill_agent();
    fs::write(&file, old_names).unwrap();
    a.start_agent();

    b.start_agent();
    b.wait_ready();
    eventually(seconds(20), "b has a new certificate", || {
        let status = b.warren(&["status", "-o", "json"]).json();
        want(status["certificate_expires"].as_i64() > Some(first_expiry), status)
    });
}

#[test]
fn certificates_are_renewed_under_traffic() {
    let lab = Lab::new("renewed");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    hosts[0].make_issuer();
    // The issuer's certificate expires immediately, so it issues itself a new one.
    hosts[0].issue(&lab.dir().join("region"), &["--force", "--days", "0"]).ok();
    hosts[0].set("tls.lifetime_s", "12");
    hosts[0].start_agent();
    hosts[0].wait_serving();
    join(&lab, &hosts[1], &invite(&hosts[0], &[])).unwrap();
    hosts[1].start_agent();
    hosts.iter().for_each(|host| host.wait_hosts(2));

    let expiry = |host: &Host| host.warren(&["status", "-o", "json"]).json()["certificate_expires"].as_i64();
    let before = hosts.each_ref().map(expiry);
    let ((client, _), (server, attached)) = (hosts[0].web(), hosts[1].web());
    let _echo = server.echo(PORT);
    let to = SocketAddr::new(IpAddr::from(attached.address), PORT);
    let flow = Flow::start(client.netns(), to, 1000, Duration::from_millis(50));
    // Wait for three certificate lifetimes.
    tests::wait::pause(seconds(36));
    for (host, before) in hosts.iter().zip(before) {
        assert!(
            expiry(host) >= before.map(|at| at + 24),
            "{}: {:?}, was {before:?}",
            host.name(),
            expiry(host)
        );
        host.wait_hosts(2);
        let events = host.warren(&["events", "-o", "json"]).rows();
        assert!(!events.iter().any(|event| event["kind"] == "host-dead"), "{events:?}");
    }
    let longest = flow.stop().unwrap();
    assert!(longest < patience(seconds(2)), "a block took {longest:?}");
}

#[test]
fn an_expired_host_serves_its_containers_and_returns_without_a_restart() {
    let lab = Lab::new("expired");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let region = lab.dir().join("region");
    hosts[1].issue(&region, &["--force", "--days", "0"]).ok();
    // Wait for the certificate to expire. Its validity has a resolution of one second.
    tests::wait::pause(seconds(2));
    hosts[0].start_agent();
    hosts[1].start_agent();
    hosts.iter().for_each(Host::wait_serving);
    eventually(seconds(10), "status reports the expiry with a hint", || {
        let status = hosts[1].warren(&["status", "--check"]);
        let contains = |words: &str| status.stdout.contains(words);
        want(status.code == 7 && contains("expired") && contains("`warren up` with the token"), status)
    });
    let (one, _) = hosts[1].web();
    let two = hosts[1].container("two");
    let attached = two.join(tests::ids::PN, tests::ids::AP, "web");
    let _echo = two.echo(PORT);
    assert_eq!(one.ask_tcp(attached.address, PORT).unwrap(), two.name());

    hosts[1].issue(&region, &["--force"]).ok();
    hosts.iter().for_each(|host| host.wait_hosts(2));
    hosts.iter().for_each(Host::wait_ready);
    let (other, _) = hosts[0].web();
    eventually(seconds(10), "the other host reaches the rejoined host's container", || {
        let reached = other.ask_tcp(attached.address, PORT).map_err(|e| e.to_string())?;
        want(reached == two.name(), reached)
    });
}

/// Starts three hosts: `a` has the CA key, `b` is an issuer, and `c` was invited by `b`.
fn region_with_two_issuers(lab: &Lab) -> [Host; 3] {
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let ca = fs::read_to_string(lab.dir().join("region/ca.pem")).unwrap();
    hosts.iter().for_each(|host| set_cas(host, &ca));
    hosts[0].make_issuer();
    tests::lab::start(&hosts);
    let [a, b] = hosts;
    wait_for_status(&b, |text| text.contains("warning: only a can issue"));
    b.warren(&["status", "--check"]).ok();
    a.warren(&["region", "issuer", "add", "b"]).ok();
    wait_for_status(&b, |text| !text.contains("warning"));
    let c = admit(lab, &b, "c");
    [&a, &b, &c].iter().for_each(|host| host.wait_hosts(3));
    [a, b, c]
}

fn admit(lab: &Lab, issuer: &Host, name: &str) -> Host {
    let host = lab.host(name);
    join(lab, &host, &invite(issuer, &[])).unwrap();
    host.start_agent();
    host.wait_ready();
    host
}

#[track_caller]
fn wait_for_status(host: &Host, is_expected: impl Fn(&str) -> bool) {
    eventually(seconds(20), "the status is as expected", || {
        let status = host.warren(&["status"]);
        want(status.code == 0 && is_expected(&status.stdout), status)
    });
}

#[test]
fn the_ca_is_rotated_under_traffic() {
    let lab = Lab::new("rotated");
    let hosts = region_with_two_issuers(&lab);
    let [a, b, c] = &hosts;
    let ((client, _), (server, attached)) = (b.web(), c.web());
    let _echo = server.echo(PORT);
    let to = SocketAddr::new(IpAddr::from(attached.address), PORT);
    let flow = Flow::start(client.netns(), to, 1000, Duration::from_millis(50));
    let key = || fs::read(a.dir().join("state/ca.key")).unwrap();
    for _ in 0..2 {
        let old = key();
        a.warren(&["region", "rotate"]).ok();
        assert_ne!(key(), old);
    }
    // This host's certificate is from the first CA.
    let outdated = lab.host("outdated");
    outdated.start_agent();
    tests::wait::pause(seconds(8));
    for host in &hosts {
        assert_eq!(host.warren(&["hosts", "-o", "json"]).rows().len(), 3);
        host.warren(&["status", "--check"]).ok();
        let events = host.warren(&["events", "-o", "json"]).rows();
        assert!(!events.iter().any(|event| event["kind"] == "host-dead"), "{events:?}");
    }
    c.kill_agent();
    c.restart_agent();
    admit(&lab, b, "d").wait_hosts(4);
    let longest = flow.stop().unwrap();
    assert!(longest < patience(seconds(2)), "a block took {longest:?}");
}

#[test]
fn a_rotation_waits_for_an_offline_host_unless_it_is_forced() {
    let lab = Lab::new("rotation-waits");
    let [a, b, c] = region_with_two_issuers(&lab);
    c.kill_agent();
    let unfinished = a.warren(&["region", "rotate", "--wait", "3"]);
    assert!(unfinished.code != 0 && unfinished.stderr.contains("yet on c"), "{unfinished:?}");
    wait_for_status(&b, |text| text.contains("rotation is in progress, with 1 host still to renew"));
    a.warren(&["region", "issuer", "rm", "b"]).refused(6, &["complete the rotation"]);
    let d = admit(&lab, &b, "d");
    // Host c trusts only the old CA, while all other hosts have certificates from the new CA.
    c.restart_agent();
    fs::remove_file(a.dir().join("state/ca-next.key")).unwrap();
    assert!(a.warren(&["region", "rotate"]).stderr.contains("--restart"));
    a.warren(&["region", "rotate", "--restart"]).ok();
    [&a, &b, &c, &d].iter().for_each(|host| host.wait_hosts(4));

    c.kill_agent();
    let forced = a.warren(&["region", "rotate", "--wait", "3", "--force", "-o", "json"]).json();
    assert_eq!(forced["hosts_to_rejoin"], serde_json::json!(["c"]));
    wait_for_status(&d, |text| text.contains("hosts      3 alive\n"));
}

#[test]
fn the_hosts_of_a_removed_issuer_stay_in_the_region() {
    let lab = Lab::new("issuer-removed");
    let [a, b, c] = region_with_two_issuers(&lab);
    assert!(b.warren(&["region", "issuer", "add", "c"]).stderr.contains("does not contain the CA key"));
    assert!(a.warren(&["region", "issuer", "rm", "c"]).stderr.contains("not an issuer"));
    a.warren(&["region", "issuer", "rm", "b"]).ok();
    b.warren(&["invite"]).refused(6, &["run `warren invite` on a"]);
    c.kill_agent();
    c.restart_agent();
    [&a, &b, &c].iter().for_each(|host| host.wait_hosts(3));
}

#[test]
fn replacing_a_lost_issuer_expels_no_other_host() {
    let lab = Lab::new("issuer-replaced");
    let [a, b, c] = region_with_two_issuers(&lab);
    b.kill_agent();
    a.wait_hosts(2);

    a.shell("warren invite --replace b").refused(6, &["renew the certificates that it has issued", "--yes"]);
    a.shell("warren invite --replace nobody --yes").refused(4, &["nobody"]);
    assert_eq!(a.shell("warren invite ls -o name").stdout, "");
    assert!(a.shell("warren invite --replace b --yes").ok().stdout.ends_with(" --host b\n"));
    assert_eq!(a.shell("warren invite ls -o name").stdout.lines().count(), 1);
    assert_eq!(a.shell("warren region show -o json").json()["revocations"][0]["host"], "b");
    c.stop_agent();
    c.restart_agent();
    a.wait_hosts(2);
}

#[test]
fn revoking_an_issuer_expels_the_hosts_that_it_admitted() {
    let lab = Lab::new("issuer-revoked");
    let [a, _b, c] = region_with_two_issuers(&lab);
    let ca = lab.dir().join("region").display().to_string();
    c.warren(&["region", "revoke", "b", "--dir", &ca]).refused(6, &["would expel this host"]);
    let revoked = a.warren(&["region", "revoke", "b", "-o", "json"]).json();
    assert_eq!(revoked["hosts_to_rejoin"], serde_json::json!(["c"]));
    wait_for_status(&a, |text| text.contains("hosts      1 alive\n"));
    wait_for_status(&c, |text| text.contains("revoked b, which issued"));
}

#[test]
fn s42_a_host_that_was_removed_can_still_be_revoked() {
    let lab = Lab::new("removed-revoked");
    let [a, _b, c] = region_with_two_issuers(&lab);
    eventually(seconds(10), "c remembers that the region has an issuer", || {
        want(c.dir().join("state/invitations.json").exists(), ())
    });
    c.kill_agent();
    wait_for_status(&a, |text| text.contains("1 dead"));
    a.warren(&["hosts", "rm", "c"]).ok();
    a.warren(&["region", "revoke", "c"]).ok();
    c.start_agent();
    wait_for_status(&c, |text| text.contains("revoked this host"));
    assert!(!c.warren(&["status"]).stdout.contains("[issuer-missing]"));
}

#[test]
fn two_issuers_admit_and_revoke_hosts_during_a_partition() {
    let lab = Lab::new("two-issuers");
    let [a, b, c] = region_with_two_issuers(&lab);
    let [d, e] = ["d", "e"].map(|name| lab.host(name));
    for (near, far) in [&a, &d].into_iter().flat_map(|near| [&b, &c, &e].map(|far| (near, far))) {
        near.ignore(far);
        far.ignore(near);
    }
    for (issuer, host) in [(&a, &d), (&b, &e)] {
        join(&lab, host, &invite(issuer, &[])).unwrap();
        host.start_agent();
        host.wait_ready();
    }
    // Until b has noticed the partition, it misses the confirmation of a.
    let revoked = b.warren(&["region", "revoke", "c"]);
    assert_eq!(revoked.code, if revoked.stdout.contains("not on a: ") { 7 } else { 0 }, "{revoked:?}");
    [&a, &b, &c, &d, &e].iter().for_each(|host| host.stop_ignoring());
    for host in [&a, &b, &d, &e] {
        wait_for_status(host, |text| text.contains("hosts      4 alive\n"));
    }
}
