//! What the catalog shows, and to whom.

use std::io::Read as _;

use serde_json::json;
use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::programs::catalog::CatalogClient;
use tests::programs::docker::{Docker, IMAGE};
use tests::programs::podman::Podman;
use tests::{Lab, lab, seconds};

use super::{reader, serve};
use crate::runtimes::shop::Shop;
use crate::security::limited::limit;
use crate::tables::shop::region;

#[test]
fn a_reader_sees_only_its_networks_and_only_shared_labels() {
    let lab = Lab::new("catalog");
    let shop = Shop::start(&lab, &[]);
    shop.host.shell("warren network create bank").ok();
    let secrets = "-e PASSWORD=hidden -l homepage.key=hidden -v /hidden";
    serve(
        &shop.docker,
        "blog",
        &format!(
            "--network shop -l traefik.enable=true -l caddy_0=blog.test -l prometheus-job=blog {secrets}"
        ),
    );
    serve(&shop.docker, "vault", "--network bank");
    serve(&shop.docker, "plain", "-l traefik.enable=true");
    shop.run("network connect bank blog").ok();
    let teller = shop.other.container("teller");
    teller.join("bank", "teller", "web");
    assert!(
        !shop.other.socket().with_file_name("catalog.json").exists(),
        "nothing is fetched without a reader"
    );

    let catalog = reader(&shop);
    catalog.wait_for(&["blog"]);
    let vault = shop.other.shell("warren catalog vault");
    assert!(vault.code == 7 && vault.stdout.contains("no reader on this host is in bank"), "{vault:?}");
    assert!(
        !shop.other.shell("warren catalog blog").ok().stdout.contains("not listed"),
        "one network in common is enough"
    );
    CatalogClient::new(&shop.other, teller.netns()).wait_for(&["blog", "vault"]);

    let labels = json!({ "traefik.enable": "true", "caddy_0": "blog.test", "prometheus-job": "blog", "warren.host": "b" });
    assert_eq!(catalog.list()[0]["Labels"], labels);
    for path in ["containers/json?all=1", "containers/blog/json", "networks", "info"] {
        let response = catalog.call(&format!("GET /{path}"));
        let has_leak = ["hidden", "httpd", "bank", "vault"].iter().any(|word| response.body.contains(word));
        assert!(response.status == 200 && !has_leak, "{response:?}");
    }

    let vault_id = shop.docker.inspect("vault")["Id"].as_str().unwrap().to_owned();
    for (request, status) in [
        (&*format!("GET /containers/{vault_id}/json"), 404),
        ("GET /networks/bank", 404),
        ("GET /containers/blog/logs", 404),
        ("GET /containers/json?filters=%7B%22volume%22:[]%7D", 400),
        ("GET /containers/json?filters=nonsense", 400),
        ("POST /containers/create", 403),
        ("DELETE /containers/blog", 403),
    ] {
        let response = catalog.call(request);
        assert!(
            response.status == status && response.json()["message"].is_string(),
            "{request}: {response:?}"
        );
    }
    let outsider = CatalogClient::new(&shop.other, shop.other.netns()).call("GET /containers/json");
    assert!(outsider.status == 503 && outsider.body.contains("is in none"), "{outsider:?}");

    shop.other.shell("warren catalog plain").refused(4, &["only on a bridge"]);
    assert!(shop.host.shell("warren catalog blog").stdout.contains("other labels:  homepage.key"));
    shop.host.stop_agent();
    shop.host.set("catalog.labels", "homepage.*").restart_agent();
    tests::eventually(seconds(20), "the setting decides", || {
        let list = catalog.list();
        tests::want(list[0]["Labels"] == json!({ "homepage.key": "hidden", "warren.host": "b" }), list)
    });
}

#[test]
fn a_container_is_listed_with_all_shared_labels_or_not_at_all() {
    let lab = Lab::new("catalog-whole");
    let shop = Shop::start(&lab, &[]);
    let catalog = reader(&shop);
    catalog.wait_for(&[]);

    serve(
        &shop.docker,
        "large",
        &format!("--network shop -l traefik.enable=false -l traefik.x={}", "x".repeat(17_000)),
    );
    wait_for_finding(&shop.host, ("catalog-container-missing", "more than 16 kB"), seconds(20));
    assert!(catalog.list().is_empty());
    shop.run("rm -f large").ok();
    serve(&shop.docker, "large", &format!("--network shop -l traefik.x={}", "x".repeat(16_000)));
    catalog.wait_for(&["large"]);

    shop.run(&format!("create --name base -l traefik.image=yes {IMAGE} sleep 1000")).ok();
    shop.run("commit base labelled").ok();
    shop.run("run -d --name undecided --network shop -l traefik.own=yes labelled").ok();
    wait_for_finding(&shop.host, ("catalog-container-missing", "warren.image-labels"), seconds(20));
    for choice in ["ignore", "share"] {
        let labels = format!("-l traefik.own=yes -l warren.image-labels={choice}");
        shop.run(&format!("run -d --name {choice} --network shop {labels} labelled")).ok();
    }
    catalog.wait_for(&["ignore", "large", "share"]);
    for (name, of_image) in [("ignore", json!(null)), ("share", json!("yes"))] {
        let details = catalog.call(&format!("GET /containers/{name}/json")).json();
        assert_eq!(details["Config"]["Labels"]["traefik.own"], "yes");
        assert_eq!(details["Config"]["Labels"]["traefik.image"], of_image);
    }
    assert!(shop.other.shell("warren catalog undecided").stdout.contains("its image sets some"));
    shop.run("rm -f undecided").ok();
    wait_for_no_finding(&shop.host, "catalog-container-missing", seconds(20));

    shop.run(&format!("create --name exporter -l prometheus-job=image {IMAGE} sleep 1000")).ok();
    shop.run("commit exporter exporter").ok();
    shop.run("run -d --name metrics --network shop exporter").ok();
    catalog.wait_for(&["ignore", "large", "metrics", "share"]);
    assert!(!catalog.call("GET /containers/metrics/json").body.contains("prometheus-job"));
}

#[test]
fn a_limited_host_gives_and_gets_labels_only_if_it_is_named() {
    let lab = Lab::new("catalog-limited");
    let hosts = ["a", "pi"].map(|name| lab.host(name));
    let [a, pi] = &hosts;
    let docker = Docker::start(a);
    let podman = Podman::new(pi);
    let _service = podman.serve();
    limit(&lab, pi);
    pi.set("gossip.seeds", "192.0.2.1").set("watch.sockets", &podman.socket().display().to_string());
    lab::start(&hosts);
    a.shell("warren network create backup").ok();
    let proxies = [a.container("near-proxy"), pi.container("far-proxy")];
    for proxy in &proxies {
        proxy.join("backup", "proxy", "web");
    }
    serve(&docker, "near", "--network backup -l traefik.enable=true");
    let options = "--network none --annotation warren.network=backup -l traefik.enable=true";
    podman.line(&format!("run -d --name far {options} {IMAGE} busybox httpd -f")).ok();

    let on_a = CatalogClient::new(a, proxies[0].netns());
    let on_pi = CatalogClient::new(pi, proxies[1].netns());
    on_pi.wait_for(&["far"]);
    on_a.wait_for(&["near"]);
    wait_for_finding(pi, ("catalog-host-missing", "add pi to catalog.limited_hosts on a"), seconds(20));
    assert!(a.shell("warren catalog far").stdout.contains("pi is a limited host"));

    a.stop_agent();
    a.set("catalog.limited_hosts", "pi").restart_agent();
    on_a.wait_for(&["far", "near"]);
    on_pi.wait_for(&["far", "near"]);
    wait_for_no_finding(pi, "catalog-host-missing", seconds(20));

    a.stop_agent();
    a.set("catalog.limited_hosts", "[]").restart_agent();
    assert_eq!(on_a.names(), ["near"], "saved labels are dropped too");
    on_pi.wait_for(&["far"]);
}

#[test]
fn no_caller_locks_another_out_of_the_catalog() {
    let lab = Lab::new("catalog-flood");
    let hosts = lab.region(&["a"]);
    let [proxy, hog] = ["proxy", "hog"].map(|name| hosts[0].container(name));
    proxy.join("shop", "proxy", "web");
    hog.join("shop", "hog", "web");
    let catalog = CatalogClient::new(&hosts[0], proxy.netns());
    let mut events = catalog.send("GET /events");

    let mut held = Vec::new();
    for netns in [hog.netns(), hosts[0].netns()] {
        for _ in 0..200 {
            held.push(CatalogClient::new(&hosts[0], netns).send("GET /events"));
        }
    }
    assert!(catalog.list().is_empty());

    let first_end = held[0].read_to_end(&mut Vec::new());
    assert!(
        !first_end.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock),
        "the hog has a limit"
    );
    events.set_nonblocking(true).unwrap();
    assert_eq!(events.read_to_end(&mut Vec::new()).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}

#[test]
fn an_exposed_service_is_listed_only_with_labels() {
    const EXPOSE: &str = "warren expose -d --network shop nas 80=8123";
    let lab = Lab::new("catalog-exposed");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let proxy = a.container("proxy");
    proxy.join("shop", "proxy", "web");
    let catalog = CatalogClient::new(a, proxy.netns());
    catalog.wait_for(&[]);
    a.shell("warren catalog nas").refused(4, &["warren expose --label"]);

    b.shell(EXPOSE).ok();
    tests::eventually(seconds(10), "the advice names the option", || {
        let report = a.shell("warren catalog nas");
        tests::want(report.stdout.contains("expose it again with a --label"), report)
    });
    assert!(catalog.list().is_empty());

    b.shell(&format!("{EXPOSE} -l 'traefik.enable: true'")).refused(2, &["KEY=VALUE"]);
    b.shell(&format!("warren expose rm nas && {EXPOSE} -l users=admin:hash=")).ok();
    b.shell("warren forward restart nas").ok();
    catalog.wait_for(&["nas"]);
    tests::eventually(seconds(10), "nothing listens at the target", || {
        let report = a.shell("warren catalog nas");
        tests::want(report.stdout.contains("one of its targets is down"), report)
    });
    let command_line = std::fs::read_to_string(format!("/proc/{}/cmdline", b.forward_pids()[0])).unwrap();
    assert!(!command_line.contains("hash"), "{command_line}");
    tests::eventually(seconds(10), "it has its labels and its port", || {
        let details = catalog.call("GET /containers/nas/json").json();
        let expected = json!({ "Labels": { "users": "admin:hash=", "warren.host": "b" }, "ExposedPorts": { "80/tcp": {} } });
        tests::want(details["Config"] == expected, details)
    });
}
