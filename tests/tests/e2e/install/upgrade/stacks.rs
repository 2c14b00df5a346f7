//! The catalog and internal networks beside a host that knows neither.

use tests::catalog::CatalogClient;
use tests::docker::Docker;
use tests::findings::{run_repair, wait_for_finding, wait_for_no_finding};
use tests::{Lab, lab, process, seconds};

use super::Release;
use crate::catalog::serve;
use crate::runtimes::shop::has_network;

pub fn name_and_upgrade(release: Release) {
    let lab = Lab::new("upgrade-stacks");
    let hosts = ["new", "old"].map(|name| lab.host(name));
    let [new, old] = &hosts;
    let docker = Docker::start(old);
    old.install(&release.binary());
    lab::start(&hosts);
    new.shell("warren network create shop --internal").ok();
    has_network(&docker);
    serve(&docker, "blog", "--network shop -l traefik.enable=true");

    let proxy = new.bare_container("proxy");
    proxy.join("shop", "proxy", "web");
    let catalog = CatalogClient::new(new, proxy.netns());
    assert!(catalog.list().is_empty());
    wait_for_finding(new, ("catalog-host-missing", "upgrade warren on old"), seconds(20));
    wait_for_finding(new, ("internal-ignored", "containers on old"), seconds(20));
    assert!(new.shell("warren catalog blog").stdout.contains("too old"));

    old.stop_agent();
    old.install(&process::warren());
    old.restart_agent();
    catalog.wait_for(&["blog"]);
    run_repair(&wait_for_finding(old, ("internal-ignored", "container blog"), seconds(20)), &[old]).ok();
    assert_eq!(docker.container("blog").run("ip route show default"), "");
    for code in ["catalog-host-missing", "internal-ignored"] {
        wait_for_no_finding(new, code, seconds(20));
    }
}
