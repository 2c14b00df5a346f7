//! A region goes on without an issuer, and whom it keeps out meanwhile.

use std::fs;

use serde_json::json;
use tests::checks::findings::{findings, run_repair, wait_for_finding, wait_for_no_finding};
use tests::faults::calendar::{Calendar, DAY};
use tests::{Host, Lab, eventually, lab, seconds, want};

use super::faults::STILL_OURS;
use super::machines::{hosts_on, issue_anew, pass_two_days, wait_for_listing};
use super::region::{HOME, Region, checked_findings, get};
use super::year::Visitor;

/// The places of the machines that remain when the first host is lost.
pub const OTHERS: [usize; 3] = [1, 2, HOME];

impl Region<'_> {
    /// Cuts its power, and lets the first two days pass, in which the view forgets it.
    pub fn lose_first_host(&mut self) {
        self.cut_power(0);
        self.wait_until_noticed();

        let others = OTHERS.map(|place| self.host(place));
        pass_two_days(&self.calendar, &others);
        for host in others {
            wait_for_listing(host, "hosts", "host", &["home4", "vps2", "vps3"]);
            eventually(seconds(30), "the host has stored that", || {
                let known = fs::read_to_string(host.dir().join("state/view.json")).unwrap();
                let known: Vec<gossip::KnownHost> = serde_json::from_str(&known).unwrap();
                want(known.iter().all(|known| known.host.as_str() != "vps1"), known.len())
            });
        }
    }

    pub fn reboot(&mut self, places: &[usize], days_off: i64) {
        for place in places {
            self.cut_power(*place);
        }
        if days_off > 0 {
            self.wait_until_noticed();
            self.pass_days(days_off);
        }
        for place in places {
            self.power_on(*place);
        }
    }

    /// Waits until the hosts that remain are connected, and their containers talk.
    #[track_caller]
    pub fn wait_until_going_on(&mut self) {
        eprintln!("day {}", self.calendar.day());
        for place in OTHERS {
            eventually(seconds(60), "the hosts that remain are connected", || {
                let status = get(self.host(place), "status");
                want(status["hosts"]["alive"] == OTHERS.len() && status["ready"] == true, status)
            });
        }

        for place in OTHERS {
            self.start_container(place);
        }
        eventually(seconds(60), "the containers talk as the rules allow", || self.check_containers());
    }
}

/// Waits until a host has noted the present time for an issuer's last answer.
#[track_caller]
fn wait_until_issuer_is_heard(host: &Host, calendar: &Calendar) {
    eventually(seconds(30), "the host has heard an issuer today", || {
        let contact = stored_contact(host);
        want(
            contact["heard_s"].as_i64() > Some(calendar.now_s() - DAY) && contact["grace"].is_null(),
            contact,
        )
    });
}

fn stored_contact(host: &Host) -> serde_json::Value {
    let bytes = fs::read(host.dir().join("state/issuer-contact.json")).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

fn start(host: &Host) {
    _ = fs::remove_file(host.dir().join("state/starts"));
    host.start_agent();
    host.wait_serving();
}

/// Waits until `host` itself has refused `other` for its expired certificate, after this many bytes of its log.
#[track_caller]
fn wait_for_refusal(host: &Host, other: &Host, logged: usize) {
    let address = format!("address={}:", other.address());
    eventually(seconds(40), &format!("{} refuses {}", host.name(), other.name()), || {
        let log = host.log().split_off(logged);
        let mut refusals = log.lines().filter(|line| line.contains("refused by this host"));
        want(refusals.any(|line| line.contains(&address) && line.contains("certificate expired")), &log)
    });
}

/// moby/moby 42660 and moby/swarmkit 2933: a swarm that was off until its certificates had expired never came back.
#[test]
fn a_region_runs_400_days_without_its_first_host() {
    let lab = Lab::new("grace");
    let mut region = Region::new(&lab);
    let mut visitor = Visitor::allowed(&lab, &region);
    visitor.visit(&region);
    region.lose_first_host();

    region.pass_days(93);
    for place in OTHERS {
        region.reboot(&[place], 0);
        region.wait_until_going_on();
    }
    region.reboot(&[HOME], 155);
    region.wait_until_going_on();
    region.reboot(&OTHERS, 150);
    region.wait_until_going_on();
    assert_eq!(region.calendar.day(), 400);
    visitor.visit(&region);

    for place in OTHERS {
        let host = region.host(place);
        wait_for_finding(host, ("issuer-missing", "no host can join, and no rule can change"), seconds(30));
        wait_for_finding(host, ("certificate-unusable", "only hosts that hear no issuer"), seconds(30));
        assert!(checked_findings(host).iter().all(|finding| finding.code != "certificates-expired"));
    }
    region.host(1).shell("warren invite").refused(6, &["cannot issue"]);
    region.host(1).shell("warren allow --network shop web web:1").refused(5, &["only issuers"]);

    // The CA has expired by then, and an absent host would long be forgotten.
    region.reboot(&[2], 2);
    region.wait_until_going_on();
    region.calendar.pass(4000 * DAY);
    region.wait_until_going_on();
    region.cut_power(1);
    fs::remove_file(region.host(1).dir().join("state/view.json")).unwrap();
    region.power_on(1);
    region.reboot(&[2, HOME], 0);
    region.wait_until_going_on();
    visitor.visit(&region);
}

#[test]
fn an_issuer_that_returns_after_400_days_readmits_the_region() {
    let lab = Lab::new("grace-return");
    let mut region = Region::new(&lab);
    region.lose_first_host();
    region.pass_days(398);
    region.reboot(&OTHERS, 0);
    region.wait_until_going_on();

    region.power_on(0);
    wait_for_finding(region.host(0), ("certificates-expired", "warren hosts readmit"), seconds(30));
    region.wait_until_going_on();
    region.wait_until_whole(&[STILL_OURS]);
}

#[test]
fn a_copy_of_the_cas_key_renews_the_hosts_that_have_gone_on() {
    let lab = Lab::new("grace-key");
    let mut region = Region::new(&lab);
    region.lose_first_host();
    region.pass_days(398);
    region.reboot(&OTHERS, 0);
    region.wait_until_going_on();

    wait_for_finding(region.host(1), ("issuer-missing", "copy that to"), seconds(30));
    // An interrupted copy shows when the agent has read its files. The key then arrives long before the next reading.
    fs::write(region.host(1).dir().join("state/ca.key"), "").unwrap();
    eventually(seconds(30), "the agent has read the empty key", || {
        let log = region.host(1).log();
        want(log.contains("node_state::host: cannot issue certificates"), log)
    });
    region.host(1).make_issuer();
    for place in OTHERS {
        wait_for_no_finding(region.host(place), "certificate-unusable", seconds(60));
        wait_for_no_finding(region.host(place), "issuer-missing", seconds(20));
    }
    region.wait_until_going_on();
}

#[test]
fn without_an_issuer_no_removed_revoked_expired_or_unknown_host_gets_in() {
    let lab = Lab::new("grace-out");
    let calendar = Calendar::new(&lab);
    let hosts = hosts_on(&calendar, &lab, ["first", "a", "b", "early", "removed", "revoked", "stranger"]);
    let [first, a, b, early, removed, revoked, stranger] = &hosts;
    first.make_issuer();
    issue_anew(&lab, early);
    lab::start(&hosts[..6]);
    revoked.kill_agent();
    first.shell("warren region revoke revoked").ok();

    // The certificates of a and b are still those of day 0, so only the time of the loss keeps `early` out.
    early.kill_agent();
    a.wait_hosts(4);
    calendar.pass(92 * DAY);
    wait_until_issuer_is_heard(a, &calendar);
    wait_until_issuer_is_heard(b, &calendar);
    issue_anew(&lab, stranger);

    first.kill_agent();
    removed.kill_agent();
    a.wait_hosts(2);
    b.wait_hosts(2);
    calendar.pass(300 * DAY);
    eventually(seconds(30), "the host is removed", || {
        let removal = b.shell("warren hosts rm removed");
        want(removal.code == 0, removal)
    });
    eventually(seconds(30), "a knows of the removal, and has compared its clock", || {
        let grace = &stored_contact(a)["grace"];
        want(
            grace["hosts"]["removed"].is_null()
                && grace["confirmed_s"].as_i64() > Some(calendar.now_s() - DAY),
            grace,
        )
    });

    let file = lab.dir().join("new-ca.json").display().to_string();
    let written = a.shell(&format!("warren region new-ca {file} -o json")).json();
    assert_eq!(written["hosts"], json!(["a", "b"]), "a new CA lets none of them in either");

    // With their clocks set back, these have no objection of their own, and contradict the clock of a.
    calendar.set_error(early, -391 * DAY);
    for host in [removed, revoked, stranger] {
        calendar.set_error(host, -299 * DAY);
    }
    for host in [early, removed, revoked, stranger] {
        start(host);
    }
    // Right, never set, back to when all of these certificates but one were valid, and far ahead.
    for error_s in [0, DAY - calendar.now_s(), -299 * DAY, 200 * DAY, 0] {
        a.stop_agent();
        calendar.set_error(a, error_s);
        let logged = a.log().len();
        start(a);
        for outsider in [early, removed, stranger] {
            wait_for_refusal(a, outsider, logged);
        }

        let rows = get(a, "hosts");
        let mut alive = rows.as_array().unwrap().iter().filter(|row| row["liveness"] == "alive");
        assert!(alive.all(|row| row["host"] == "a" || row["host"] == "b"), "{rows}");
    }
    a.wait_hosts(2);
    b.wait_hosts(2);
    assert!(revoked.shell("warren status").stdout.contains("revoked this host"));
}

#[test]
fn hosts_whose_certificates_end_on_different_days_go_on_until_an_issuer_is_back() {
    let lab = Lab::new("grace-days");
    let calendar = Calendar::new(&lab);
    let hosts = hosts_on(&calendar, &lab, ["first", "long", "short"]);
    let [first, long, short] = &hosts;
    first.make_issuer();
    issue_anew(&lab, short);
    lab::start(&hosts);
    wait_until_issuer_is_heard(long, &calendar);
    wait_until_issuer_is_heard(short, &calendar);

    first.kill_agent();
    long.wait_hosts(2);
    short.kill_agent();
    long.kill_agent();
    calendar.pass(100 * DAY);
    start(long);
    start(short);
    long.wait_ready();
    short.wait_ready();
    long.wait_hosts(2);
    wait_for_finding(short, ("certificate-unusable", "only hosts that hear no issuer"), seconds(30));
    assert!(findings(long).iter().all(|finding| finding.code != "certificates-expired"));

    // With a live issuer, an expired host is out, also where it has a connection.
    start(first);
    wait_until_issuer_is_heard(long, &calendar);
    short.wait_hosts(1);
    long.wait_hosts(2);

    let expired = wait_for_finding(first, ("certificates-expired", "cannot connect: short"), seconds(30));
    run_repair(&expired, &[first]).ok();
    for host in &hosts {
        host.wait_hosts(3);
    }
}

#[test]
fn strict_expiry_ends_a_region_without_an_issuer_until_it_has_a_new_ca() {
    let lab = Lab::new("strict");
    let calendar = Calendar::new(&lab);
    let hosts = hosts_on(&calendar, &lab, ["first", "a", "b"]);
    let [first, a, b] = &hosts;
    first.make_issuer();
    for host in &hosts {
        host.set("tls.strict_expiry", "true");
        issue_anew(&lab, host);
        super::new_ca::give_own_ca_file(&lab, host);
    }
    lab::start(&hosts);
    wait_until_issuer_is_heard(a, &calendar);

    first.kill_agent();
    a.wait_hosts(2);
    a.shell("warren hosts rm first").ok();
    wait_for_finding(a, ("issuer-missing", "the region stops working"), seconds(30));

    b.kill_agent();
    calendar.pass(100 * DAY);
    start(b);
    // Both refuse, and a logs only the refusal that comes first.
    eventually(seconds(40), "the hosts refuse each other", || {
        let log = a.log();
        want(log.contains("TLS: certificate expired"), log)
    });
    a.wait_hosts(1);
    wait_for_finding(b, ("certificate-unusable", "other hosts reject this host"), seconds(30));

    let file = lab.dir().join("new-ca.json").display().to_string();
    assert_eq!(a.shell(&format!("warren region new-ca {file} -o json")).json()["hosts"], json!(["a", "b"]));
    for host in [a, b] {
        host.shell(&format!("warren region adopt {file}")).ok();
    }
    a.wait_ready();
    a.wait_hosts(2);
    a.shell("warren region rotate").ok();
}

/// slackhq/nebula 341, Icinga/icinga2 9890 and hashicorp/consul 8681: an authority expired, and the cluster with it.
#[test]
fn a_region_warns_before_an_issuer_expires_and_outlives_its_first_ca() {
    let lab = Lab::new("decade");
    let calendar = Calendar::new(&lab);
    let hosts = hosts_on(&calendar, &lab, ["a", "b"]);
    let [a, b] = &hosts;
    a.make_issuer();
    lab::start(&hosts);
    a.shell("warren region issuer add b").ok();
    eventually(seconds(30), "b issues", || want(get(a, "status")["issuers"] == json!(["a", "b"]), ()));

    calendar.pass(3400 * DAY);
    let expiring = wait_for_finding(a, ("issuer-expiring", "the right of b"), seconds(30));
    for host in &hosts {
        wait_for_no_finding(host, "certificate-unusable", seconds(30));
        host.wait_hosts(2);
        host.wait_ready();
    }
    run_repair(&expiring, &[a]).ok();
    wait_for_no_finding(a, "issuer-expiring", seconds(20));

    b.kill_agent();
    calendar.pass(400 * DAY);
    b.restart_agent();
    a.wait_hosts(2);
}
