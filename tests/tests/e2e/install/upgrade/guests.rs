//! A guest beside an older host.

use tests::programs::device::{DeviceTunnel, public_device};
use tests::{Lab, lab, process};

use super::Release;
use crate::guests::add;
use crate::tables::shop::{App, PORT, assert_refused, prints};

pub fn visit_beside(release: Release) {
    let lab = Lab::new("upgrade-guests");
    let hosts = ["new", "old"].map(|name| lab.host(name));
    let [new, old] = &hosts;
    old.install(&release.binary());
    old.make_issuer();
    lab::start(&hosts);
    old.shell("warren network create shop --rules enforce").ok();
    let _db = App::start(old, "db", "db", "");
    prints(new, "network ls", "shop");

    let tunnel = DeviceTunnel::up(&public_device(&lab, 100), &add(new, "alice"));
    assert_refused(tunnel.ask(tunnel.resolve("db.shop.internal"), PORT));
    old.shell(&format!("warren allow --network shop alice.guest db:{PORT}")).ok();
    tunnel.reaches("db.shop.internal", PORT);
    new.shell(&format!("warren explain alice.guest db:{PORT}")).ok();
    assert_eq!(new.shell("warren guest ls").ok().stderr, "");
    old.shell("warren status --check").ok();

    // With a new key, the old agent writes the member's entry, and drops the fields that it does not know.
    for binary in [release.binary(), process::warren()] {
        new.shell("warren rotate-keys").ok();
        new.stop_agent();
        new.install(&binary);
        new.restart_agent();
    }
    prints(new, "guest ls", " connected");
    tunnel.reaches("db.shop.internal", PORT);
}
