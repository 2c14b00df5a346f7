//! Deploys in a region that has hosts of an earlier release.

use tests::checks::findings::wait_for_finding;
use tests::programs::servers::{ServerFiles, ServerKind};
use tests::{Lab, eventually, lab, seconds, want};

use super::Release;
use crate::tables::deploys::{ALWAYS, Replica, load_through_nginx};
use crate::tables::shop::{prints, stable, warren};

pub fn deploy_beside(release: Release) {
    let lab = Lab::new("upgrade-deploys");
    let (hosts, files) = (["new", "old", "other"].map(|name| lab.host(name)), ServerFiles::build(lab.dir()));
    let [new, old, other] = &hosts;
    old.install(&release.binary());
    lab::start(&hosts);
    warren(new, "network create shop").ok();
    let [proxy, old_proxy] = [new, old].map(|host| host.container(&format!("proxy-{}", host.name())));
    [&proxy, &old_proxy].iter().for_each(|container| _ = container.join("shop", "proxy", "web"));
    let start = |kind, host, name, options| Replica::start(&files, kind, host, name, options);
    let mut running = start(ServerKind::Nginx, other, "first", ALWAYS);
    if release == Release::V0_3_0 {
        // This release does not know `warren.balance=always`.
        stable(&proxy, "api");
        eventually(seconds(10), "the old host answers with the plain address", || {
            // A container that is still joining has a stable address, but is in no plain answer.
            let plain = proxy.addresses("web.api.shop.internal");
            let answer = old_proxy.addresses("api");
            want(plain.len() == 1 && answer == plain, [plain, answer])
        });
        wait_for_finding(new, ("stable-addresses-missing", "containers on old"), seconds(10));
    } else {
        stable(&proxy, "api");
        stable(&old_proxy, "api");
    }

    warren(new, "network update shop --balance on").ok();
    prints(old, "network inspect shop", "balance    on");
    let loads = [&proxy, &old_proxy].map(|proxy| load_through_nginx(&files, proxy));
    for (kind, host, name) in [(ServerKind::Plain, new, "two"), (ServerKind::Nginx, other, "three")] {
        let next = start(kind, host, name, &[]);
        // A container that does not listen yet is in the plain answers of every host.
        eventually(seconds(10), "the old host lists both", || {
            want(old_proxy.addresses("web.api.shop.internal").len() == 2, ())
        });
        assert_eq!(std::mem::replace(&mut running, next).drain_and_stop().stderr, "");
    }
    for report in loads.map(|(load, _nginx)| load.stop()) {
        assert!(report.sent > 20 && report.failed.is_empty(), "{:?} of {}", report.failed, report.sent);
    }
}
