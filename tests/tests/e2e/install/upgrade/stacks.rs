//! The catalog, internal networks, exposed services and invitations beside an older host.

use tests::checks::findings::{run_repair, wait_for_finding, wait_for_no_finding};
use tests::programs::catalog::CatalogClient;
use tests::programs::docker::Docker;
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

pub fn separate_and_withdraw(release: Release) {
    let lab = Lab::new("upgrade-apart");
    let hosts = ["new", "old"].map(|name| lab.host(name));
    let [new, old] = &hosts;
    let docker = Docker::start(old);
    old.install(&release.binary());
    old.make_issuer();
    lab::start(&hosts);
    new.shell("warren network create shop").ok();
    has_network(&docker);

    let proxies = [new.container("near"), old.container("far")];
    for proxy in &proxies {
        proxy.join("shop", "proxy", "web");
    }
    serve(&docker, "files", "--network shop -l traefik.http.routers.private.rule=Host(`private`)");
    new.shell("warren expose -d --network shop files 80 --beside-containers -l traefik.enable=true").ok();
    CatalogClient::new(old, proxies[1].netns()).wait_for(&["files", "files"]);
    let catalog = CatalogClient::new(new, proxies[0].netns());
    catalog.wait_for(&["files", "files"]);
    let list = catalog.call("GET /containers/json").body;
    assert!(list.contains(r#""traefik.http.routers.private.service":"files-for-private""#), "{list}");

    let withdrawal = format!("warren invite rm {}", old.shell("warren invite").token());
    new.shell(&withdrawal).refused(7, &["upgrade warren there"]);
    old.shell("warren expose -d --network shop db 5432").ok();
    old.stop_agent();
    old.install(&process::warren());
    old.restart_agent();
    old.shell(&withdrawal).ok();

    old.shell("warren forward restart").ok();
    let program = std::fs::read_link(format!("/proc/{}/exe", old.forward_pids()[0])).unwrap();
    assert_eq!(program, process::warren().canonicalize().unwrap());
}
