use node_features::diagnosis::lines::PeerLine;
use node_features::paths::report::LineFault;

use super::super::text_of_all;
use super::*;

const GOOD: LineDetail = LineDetail { loss: 0.0, outages: 0, fault: None, avoided: false };
const BAD: LineDetail = LineDetail { loss: 0.5, outages: 0, fault: Some(LineFault::Loss), avoided: true };

/// A host with bad and good lines to other hosts, each named by a letter.
fn host(name: &str, bad: &str, good: &str) -> HostFindings {
    let mut host = old_host(name);
    for peer in bad.chars() {
        host.lines.push(peer_line(peer, BAD));
        host.findings.push(Finding::warning(LINE_BAD, peer, format!("{peer} is bad"), "look"));
    }
    host.lines.extend(good.chars().map(|peer| peer_line(peer, GOOD)));
    host
}

fn old_host(name: &str) -> HostFindings {
    HostFindings {
        host: name.parse().unwrap(),
        limited: false,
        findings: Vec::new(),
        error: None,
        lines: Vec::new(),
    }
}

fn peer_line(peer: char, line: LineDetail) -> PeerLine {
    PeerLine { peer: peer.to_string().parse().unwrap(), line, blocked_networks: Vec::new() }
}

fn blaming_itself(mut host: HostFindings) -> HostFindings {
    host.findings = vec![Finding::warning(OWN_LINE_BAD, &host.host, "it is here", "look")];
    host
}

fn blocked(name: &str, peers: &str, networks: &[&str]) -> HostFindings {
    let mut host = host(name, "", peers);
    for of in &mut host.lines {
        of.blocked_networks = networks.iter().map(ToString::to_string).collect();
        host.findings.push(Finding::warning(NETWORK_BLOCKED, &of.peer, "blocked", "look"));
    }
    host
}

/// Checks the number of items in the list, and how each begins.
#[track_caller]
fn assert_to_do(hosts: &[HostFindings], expected: &[&str]) {
    let text = text_of_all(hosts);
    let items = Vec::from_iter(text.iter().filter_map(|line| Some(line.split_once(". warning on ")?.1)));

    assert_eq!(items.len(), expected.len(), "{text:#?}");
    for (item, start) in items.iter().zip(expected) {
        assert!(item.starts_with(start), "{text:#?}");
    }
}

#[test]
fn a_sick_host_is_reported_once() {
    let hosts = [host("a", "v", "b"), host("b", "v", "a"), blaming_itself(host("v", "ab", ""))];
    let expected =
        "a, b, v: the line of v is bad: towards a, b, it loses 50 % of the round trips, so calls avoid";
    assert_to_do(&hosts, &[expected]);
}

#[test]
fn a_sick_host_is_named_without_its_own_word() {
    let expected = ["a, b: the line of v is bad"];
    assert_to_do(&[host("a", "v", "b"), host("b", "v", "a"), old_host("v")], &expected);
    assert_to_do(&[host("a", "v", "b"), host("b", "v", "a"), blaming_itself(old_host("v"))], &expected);
}

#[test]
fn a_sick_host_is_named_among_old_hosts() {
    let hosts = [old_host("a"), old_host("b"), blaming_itself(host("v", "ab", ""))];
    assert_to_do(&hosts, &["v: the line of v is bad: towards a, b, it loses 50 % of the round trips. Check"]);
}

#[test]
fn a_host_with_one_line_is_only_probably_at_fault() {
    let hosts = [host("a", "v", "b"), host("b", "", "a"), host("v", "a", "")];
    assert_to_do(&hosts, &["a, v: the line of v is probably bad: towards a,"]);
}

#[test]
fn a_line_that_is_not_yet_found_bad_does_not_clear_a_sick_host() {
    let mut sick = host("v", "a", "b");
    sick.lines[1].line.loss = 0.4;
    assert_to_do(&[host("a", "v", "b"), host("b", "", "av"), sick], &["a, v: the line of v is probably bad"]);

    let sick = blaming_itself(host("v", "ab", "c"));
    let hosts = [host("a", "v", "b"), host("b", "v", "a"), host("c", "", "v"), sick];
    assert_to_do(&hosts, &["a, b, v: the line of v is bad"]);
}

#[test]
fn one_earlier_outage_does_not_turn_a_bad_path_into_a_sick_host() {
    let mut hosts = [host("a", "b", "c"), host("b", "a", "c"), host("c", "", "ab")];
    hosts[1].lines[1].line.outages = 1;
    assert_to_do(&hosts, &["a, b: the path between a and b loses"]);
}

#[test]
fn two_sick_hosts_are_two_faults() {
    let hosts = [host("a", "vw", "b"), host("b", "vw", "a"), host("v", "abw", ""), host("w", "abv", "")];
    assert_to_do(&hosts, &["a, b, v, w: the line of v is bad", "a, b, v, w: the line of w is bad"]);
}

#[test]
fn a_bad_pair_is_reported_once() {
    let path = "the path between a and b loses 50 % of the round trips, although";
    assert_to_do(
        &[host("a", "b", "c"), host("b", "a", "c"), host("c", "", "ab")],
        &[&format!("a, b: {path}")],
    );
    assert_to_do(&[host("a", "b", "c"), old_host("b"), host("c", "", "ab")], &[&format!("a: {path}")]);
}

#[test]
fn a_bad_path_between_two_sites_blames_no_host() {
    let hosts = [host("a", "cd", "b"), host("b", "cd", "a"), host("c", "ab", "d"), host("d", "ab", "c")];
    assert_to_do(&hosts, &["a, b, c, d: the path between a and c, between a and d, between b and c,"]);
}

#[test]
fn without_a_good_line_no_host_is_blamed() {
    let two = [host("a", "b", ""), host("b", "a", "")];
    assert_to_do(&two, &["a, b: the line between a and b loses 50 %"]);
    assert!(text_of_all(&two).concat().contains("whose fault it is cannot be told"));

    let three = [host("a", "bc", ""), host("b", "ac", ""), host("c", "ab", "")].map(blaming_itself);
    assert_to_do(&three, &["a, b, c: the line between a and b, between a and c, between b and c loses"]);
}

#[test]
fn a_blocked_network_is_reported_once() {
    let pair = [blocked("a", "b", &["blog", "shop"]), blocked("b", "a", &["blog", "shop"])];
    assert_to_do(&pair, &["a, b: no packets pass between a and b in blog, shop,"]);

    let star = [blocked("a", "v", &["shop"]), blocked("b", "v", &["shop"]), blocked("v", "ab", &["shop"])];
    assert_to_do(&star, &["a, b, v: no packets pass between v and each of a, b in shop,"]);
}

#[test]
fn a_finding_stays_if_no_host_has_listed_its_line() {
    let mut reporter = host("a", "b", "");
    reporter.lines.clear();
    reporter.limited = true;
    assert_to_do(&[reporter, old_host("b")], &["a (limited): b is bad: look [line-bad]"]);
}
