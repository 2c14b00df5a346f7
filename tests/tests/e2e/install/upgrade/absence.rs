//! Hosts that come and go in a region with a host of an earlier release.

use tests::checks::findings::break_and_repair;
use tests::faults::calendar::{Calendar, DAY};
use tests::{Lab, eventually, lab, seconds, want};

use super::from::Release;

pub fn come_and_go_beside(release: Release) {
    let lab = Lab::new("old-absent");
    let calendar = Calendar::new(&lab);
    let hosts = ["new", "old", "runner"].map(|name| lab.host(name));
    let [new, old, runner] = &hosts;
    new.make_issuer();
    old.install(&release.binary());
    runner.set("ephemeral", "true");
    for host in &hosts {
        calendar.apply_to(host);
    }
    lab::start(&hosts);

    // The old agent copies the mark of the network's creator into its own record.
    runner.shell("warren network create shop --forward off").ok();
    let container = old.container("web");
    container.join("shop", "web", "web");
    runner.kill_agent();
    new.wait_hosts(2);
    container.detach("shop").ok();

    break_and_repair(&[new], ("certificates-expired", "cannot connect: old"), seconds(30), || {
        old.kill_agent();
        new.wait_hosts(1);
        calendar.pass(400 * DAY);
        old.start_agent();
    });
    old.wait_hosts(2);

    new.shell("warren network update shop --balance on").ok();
    eventually(seconds(20), "the old host has the heir's settings", || {
        let shop = old.shell("warren network inspect shop -o json").json();
        want(shop["forward"] == false && shop["balance"] == true, shop)
    });
    assert!(new.shell("warren status --all").ok().stdout.contains("old did not answer: it runs warren"));
    assert_eq!(
        old.metric("warren_records_rejected_total", &[])
            + new.metric("warren_gossip_seals_invalid_total", &[]),
        0.0
    );
}
