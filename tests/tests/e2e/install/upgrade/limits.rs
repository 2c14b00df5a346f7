//! An agent from before limits meets a limited host.

use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::{Lab, lab, process, seconds};

use super::{Member, Release};
use crate::security::limited::limit;

pub fn meet_a_limited_host(release: Release) {
    let previous = release.binary();
    let lab = Lab::new("oldlimit");
    let hosts = ["a", "pi"].map(|name| lab.host(name));
    let [a, pi] = &hosts;
    a.set("relay.addresses", "192.0.2.1").make_issuer();
    limit(&lab, pi);
    lab::start(&hosts);
    a.warren(&["network", "create", "backup"]).ok();
    let old = lab.host("old");
    old.install(&previous);
    old.restart_agent();
    wait_for_finding(a, ("limits-unknown", "old"), seconds(10));
    a.warren(&["invite", "--network", "backup"]).refused(6, &["an older one: old"]);

    // Host a passes these records on, and the old agent still takes those of host a afterwards.
    pi.container("copy").join("backup", "copy", "web");
    Member::attach(&old, "client").reaches(&Member::attach(a, "server"));
    assert_eq!(old.warren(&["hosts", "-o", "name"]).stdout, "a\nold\n");
    assert!(old.log().contains("not signed by the region's CA"), "{}", old.log());
    assert!(!old.warren(&["events", "-o", "json"]).ok().stdout.contains("forged"));

    old.stop_agent();
    old.install(&process::warren());
    old.restart_agent();
    old.wait_hosts(3);
    wait_for_no_finding(a, "limits-unknown", seconds(10));
}
