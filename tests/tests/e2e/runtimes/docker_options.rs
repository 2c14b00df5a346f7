//! Each of Docker's network options works, or a message says why not.

use super::shop::{Shop, compose_file, resolves, words};
use tests::checks::findings::{run_repair, wait_for_finding, wait_for_no_finding};
use tests::clients::traffic::Echo;
use tests::programs::docker::IMAGE;
use tests::{Lab, eventually, seconds, want};

#[test]
fn names_with_dots_resolve_on_every_host_in_the_domains_of_the_network() {
    let lab = Lab::new("domains");
    let shop = Shop::start(&lab, &[]);
    let options =
        "--hostname kafka1.example.lan --network-alias Broker.Example.lan --network-alias example.com";
    let address = shop.start_container("kafka.site.test", options);
    let warning = shop.reports("warnings", "kafka1.example.lan");
    assert!(
        warning.contains(
            "`warren network update shop --domain example.com --domain example.lan --domain site.test`"
        ),
        "{warning}"
    );
    let is_forwarded = |name: &str| {
        eventually(seconds(10), &format!("{name} is forwarded"), || {
            let found = shop.other.warren(&["dns", "lookup", name, "-o", "json"]);
            want(found.stdout.contains("FORWARD"), found)
        });
    };
    is_forwarded("kafka1.example.lan");
    let explain = || shop.other.warren(&words("explain client kafka1.example.lan"));
    eventually(seconds(10), "explain names the missing domain", || {
        let explained = explain();
        want(explained.stderr.contains("--domain example.lan"), explained)
    });

    shop.host.warren(&words("network update shop --domain Example.LAN.")).ok();
    shop.host.warren(&words("network update shop --domain site.test")).ok();
    for name in ["kafka1.example.lan", "BROKER.example.lan", "kafka.site.test"] {
        resolves(shop.client.netns(), false, name, &[address]);
    }
    explain().ok();
    ["www.example.lan", "example.lan", "example.com"].into_iter().for_each(is_forwarded);
    shop.reports("warnings", "cannot resolve example.com of container kafka.site.test");

    shop.other.warren(&words("network update shop --remove-domain example.lan")).ok();
    is_forwarded("kafka1.example.lan");
    let domains = shop.other.warren(&words("network inspect shop -o json")).json()["domains"].take();
    assert_eq!(domains, serde_json::json!(["site.test"]));
    for (line, says) in
        [("shop --remove-domain typo.lan", "no domain typo.lan"), ("shpo --domain a.lan", "shpo not found")]
    {
        let refused = shop.host.warren(&words(&format!("network update {line}")));
        assert!(refused.code != 0 && refused.stderr.contains(says), "{refused:?}");
    }
    shop.host.warren(&words("network update shop --domain a..b")).refused(2, &["domain name", "a..b"]);

    let unlisted = wait_for_finding(&shop.host, ("domain-unlisted", "kafka1.example.lan"), seconds(15));
    run_repair(&unlisted, &[&shop.host]).ok();
    wait_for_no_finding(&shop.host, "domain-unlisted", seconds(15));
    resolves(shop.client.netns(), false, "kafka1.example.lan", &[address]);
}

#[test]
fn a_name_with_its_network_resolves_on_every_host_if_the_network_is_its_own_domain() {
    let lab = Lab::new("own-domain");
    let shop = Shop::start(&lab, &[]);
    let address = shop.start_container("one", "--network-alias first");
    let is_forwarded =
        |name: &str| shop.other.warren(&["dns", "lookup", name, "-o", "json"]).stdout.contains("FORWARD");
    resolves(shop.client.netns(), false, "first", &[address]);
    assert!(is_forwarded("one.shop"), "shop is a public domain too");

    shop.other.warren(&words("network update shop --domain shop")).ok();
    for name in ["one.shop", "First.SHOP"] {
        resolves(shop.client.netns(), false, name, &[address]);
    }
    let client = shop.client.addresses("client")[0].to_string().parse().unwrap();
    resolves(&shop.docker.container("one"), true, "client.shop", &[client]);
    shop.other.warren(&words("explain client one.shop")).ok();
    for name in ["two.shop", "www.one.shop", "one.test"] {
        assert!(is_forwarded(name), "{name}");
    }

    shop.other.warren(&words("network update shop --balance on")).ok();
    eventually(seconds(10), "both names have the stable address", || {
        let [short, long] = ["one", "one.shop"].map(|name| shop.client.addresses(name));
        want(short == long && short.len() == 1 && short[0] != address, (short, long))
    });
    shop.other.warren(&words("network update shop --remove-domain shop")).ok();
    eventually(seconds(10), "the name is public again", || want(is_forwarded("one.shop"), ()));
}

#[test]
fn the_private_interface_gets_the_name_that_the_network_or_docker_asks_for() {
    let lab = Lab::new("ifnames");
    let shop = Shop::start(&lab, &[]);
    let interface = |container: &str| {
        eventually(seconds(10), &format!("{container} has a private address"), || {
            let addresses = shop.docker.container(container).run("ip -o -4 address show to 10.240.0.0/12");
            addresses.split_whitespace().nth(1).map(str::to_owned).ok_or(addresses)
        })
    };
    shop.start_container("plain", "");
    assert_eq!(interface("plain"), "wg0");
    shop.host.warren(&words("network update shop --ifname-prefix eth")).ok();
    let address = shop.start_container("advertiser", "");
    assert_eq!([interface("advertiser"), interface("plain")], ["eth0", "wg0"]);
    let netns = shop.docker.container("advertiser");
    let _echo = Echo::serve(&netns, "advertiser", 3000);
    assert_eq!(shop.client.ask_tcp(address, 3000).unwrap(), "advertiser");
    assert!(netns.run("ip route show default").contains("eth1"));
    let attached = shop.other.container("attached").attach("shop", "attached", &[]).json();
    assert_eq!(attached["ifname"], "eth1", "eth0 is taken");

    shop.docker.network("prefixed", "shop", &["--opt", "com.docker.network.container_iface_prefix=lan"]);
    shop.run(&format!("run -d --stop-signal KILL --name local --network prefixed {IMAGE} sleep 100000")).ok();
    assert_eq!(interface("local"), "lan0");
    shop.reports_no("warnings");
    for (container, asked, given) in [("exact", "net0", "net0"), ("numbered", "backend", "backend0")] {
        let network = format!("name=shop,driver-opt=com.docker.network.endpoint.ifname={asked}");
        shop.run(&format!(
            "run -d --stop-signal KILL --name {container} --network {network} {IMAGE} sleep 100000"
        ))
        .ok();
        assert_eq!(interface(container), given);
    }
    shop.reports("warnings", "container numbered in shop: its interface is backend0, not backend");
    shop.host.warren(&words("network update shop --ifname-prefix eth0")).refused(2, &["use eth"]);
    shop.host.warren(&words("network update shop --ifname-prefix a/b")).refused(2, &["interface prefix"]);
}

#[test]
fn options_that_cannot_work_are_refused_or_reported() {
    let lab = Lab::new("options");
    let shop = Shop::start(&lab, &[]);
    let dir = lab.dir().join("project");
    compose_file(
        &dir,
        &format!("  web: {{ <<: *idle, image: '{IMAGE}', mac_address: '02:00:00:00:00:0a' }}"),
    );
    let message = shop.docker.compose(&dir, &words("up -d")).stderr;
    assert!(message.contains("omit --mac-address") && !message.contains("runc"), "{message}");
    let taken = shop.client.addresses("client")[0];
    let message = shop.run(&format!("run --rm --network shop --ip {taken} {IMAGE} sleep 0")).stderr;
    assert!(message.contains("omit --ip") && message.contains("client"), "{message}");

    let address = shop.start_container("db", "-p 127.0.0.1:8080:3000 --add-host extra:192.0.2.9");
    let _echo = Echo::serve(&shop.docker.container("db"), "db", 3000);
    let published = shop
        .host
        .netns()
        .enter(|| tests::clients::traffic::ask_tcp("127.0.0.1:8080".parse().unwrap(), b"ping"));
    assert_eq!(published.unwrap(), "db");
    shop.start_container(
        "linked",
        "--link db:database -l warren.balance=off -l warren.publish=80 -l other.app=x",
    );
    resolves(&shop.docker.container("linked"), true, "database", &[address]);
    shop.reports_no("warnings");

    shop.start_container("odd", "--link client:customer --link-local-ip 169.254.1.1");
    shop.reports("warnings", "customer does not resolve");
    shop.reports("warnings", "--link-local-ip");
    shop.run("network disconnect shop odd").ok();
    shop.run("network connect --driver-opt colour=red --alias 2048 shop odd").ok();
    shop.reports("warnings", "no option colour");
    shop.reports("warnings", "alias \"2048\"");
    shop.start_container("misspelt", "--label warren.balence=off --label warren.apps=x");
    assert!(
        shop.reports("warnings", "misspelt: the label warren.balence is ignored").contains("warren.balance")
    );
    shop.reports("warnings", "misspelt: the label warren.apps is ignored");
    shop.run("stop misspelt").ok();
    let aliases: String = (0..40).map(|n| format!("--network-alias a-rather-long-alias-{n} ")).collect();
    shop.start_container("famous", &aliases);
    wait_for_finding(&shop.host, ("names-too-many", "container famous has too many names"), seconds(15));
    shop.run("network disconnect shop famous").ok();
    shop.run("network connect --alias short shop famous").ok();
    resolves(shop.client.netns(), false, "short", &[shop.address("famous")]);
    wait_for_no_finding(&shop.host, "names-too-many", seconds(15));

    let options = "--opt com.docker.network.driver.mtu=1200 --opt com.docker.network.bridge.enable_icc=false \
                   --subnet 10.99.0.0/24 --gateway 10.99.0.1 --aux-address printer=10.99.0.5";
    shop.docker.network("tuned", tests::ids::PN, &words(options));
    for option in ["driver.mtu", "enable_icc", "--gateway", "--aux-address"] {
        shop.reports("warnings", option);
    }
    shop.run("rm -f odd famous").ok();
    shop.run("network rm tuned").ok();
    shop.reports_no("warnings");
}
