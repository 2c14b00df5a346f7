//! `warren forward`.

use std::io::Read as _;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;

use tests::clients::traffic::ask_tcp;
use tests::process::{self, Background};
use tests::workloads::load::{Backend, Load};
use tests::{Host, Lab, eventually, seconds, want};

use super::shop::{App, PORT, prints, region, warren};

fn forward(host: &Host, options: &str) -> Background {
    let command = host.netns().command(&process::warren().display().to_string());
    let forward = Background::start(
        command,
        &format!("--socket {} forward --network shop {options}", host.socket().display()),
    );
    let name = format!("forward-{}", forward.pid());
    eventually(seconds(10), "it is a member", || {
        want(host.members().iter().any(|m| m["container"] == name && m["state"] == "ready"), ())
    });
    forward
}

#[test]
fn a_forwarded_port_survives_deploys_with_and_without_stable_addresses() {
    let lab = Lab::new("forward");
    let [a, b] = &region(&lab, ["a", "b"], "");
    // IPv6's local table changes by itself, when the detection of duplicate addresses ends.
    let lines = ["ip -o link", "ip -4 route show table all", "ip -6 route", "nft list ruleset"];
    let outside = || lines.map(|line| a.netns().run(line));
    let before = outside();
    let _forward = forward(a, "api:3000");
    assert_eq!(outside(), before);
    for switch in ["off", "on"] {
        warren(a, &format!("network update shop --balance {switch}")).ok();
        // The first requests wait for the first container.
        let load = Load::start(a.netns(), ([127, 0, 0, 1], PORT).into(), 20, false);
        let start = |name: &str| {
            let container = b.container(&format!("{name}-{switch}"));
            container.join("shop", "api", "web");
            tests::wait::pause(seconds(1));
            (Backend::start(container.netns(), PORT), container)
        };
        let ((server, old), new) = (start("old"), start("new"));
        warren(b, &format!("drain {}", old.name())).ok();
        tests::wait::pause(seconds(1));
        drop(server);
        old.detach("shop").ok();
        let report = load.stop();
        assert!(report.sent > 5 && report.failed.is_empty(), "{report:?}");
        new.1.detach("shop").ok();
    }
}

#[test]
fn forward_obeys_rules_and_refuses_what_it_cannot_do() {
    let lab = Lab::new("forward-input");
    let [a] = &region(&lab, ["a"], "--rules enforce");
    let (_api, path) = (App::start(a, "one", "api", ""), lab.dir().join("api.sock"));
    let (tcp, _unix) = (
        forward(a, "api:3000 --listen 8080"),
        forward(a, &format!("api:3000 --app tool --listen {}", path.display())),
    );
    assert!(a.netns().enter(|| ask_tcp(([127, 0, 0, 1], 8080).into(), b"x")).is_err());
    prints(a, "rules suggest", "forward api:3000");
    warren(a, "allow * api:3000").ok();
    let mut greeting = [0; 3];
    UnixStream::connect(&path).unwrap().read_exact(&mut greeting).unwrap();
    assert_eq!(&greeting, b"one");

    let run = |options: &str| {
        let line = format!("--socket {} forward {options}", a.socket().display());
        a.run(&process::warren().display().to_string(), &line.split(' ').collect::<Vec<_>>())
    };
    run("--network shop api:3000 --listen 8080").refused(6, &["cannot listen on 127.0.0.1:8080", "--listen"]);
    run("--network shop api:3000 --listen 0.0.0.0:81").refused(2, &["--public"]);
    run("--network shpo api:3000").refused(4, &["shpo not found"]);
    run("--network shop api").refused(2, &["api:3000"]);
    run("--network shop 192.168.7.2:445").refused(2, &["outside of shop", "warren expose"]);
    run("--network shop api:80 db:80").refused(2, &["listed twice", "8080=db:80"]);
    warren(a, &format!("detach --network shop forward-{}", tcp.pid())).ok();
    eventually(seconds(10), "it has exited", || want(!a.netns().run("ss -Hltn").contains(":8080"), ()));
}

#[test]
fn forward_understands_the_forms_of_other_tools_or_names_its_own() {
    let lab = Lab::new("forward-forms");
    let [a] = &region(&lab, ["a"], "");
    let _api = App::start(a, "one", "api", "");
    for (listen, port, is_public) in [
        ("8080/tcp", 8080, false),
        ("tcp/8081", 8081, false),
        ("tcp://localhost:8082", 8082, false),
        (":8083", 8083, false),
        (":8084 --public", 8084, true),
        ("8085 --public", 8085, false),
    ] {
        let _forward = forward(a, &format!("api:3000/tcp --listen {listen}"));
        let ask = |address: IpAddr| a.netns().enter(|| ask_tcp((address, port).into(), b"x"));
        eventually(seconds(10), listen, || ask([127, 0, 0, 1].into()).map_err(|error| error.to_string()));
        assert_eq!(ask(a.address()).is_ok(), is_public, "{listen}");
    }
    // Without a network, a form that is accepted by mistake ends with another error instead of running on.
    let run = |options: &str| warren(a, &format!("forward --network missing {options}"));
    for target in
        ["8080:80", "8080:api:80", "localhost:80", "127.0.0.1:80", "0.0.0.0:80", "10.240.0:80", ":80"]
    {
        run(target).refused(2, &["api:3000", "--listen"]);
    }
    for listen in
        ["8080:80", "8080/http", "http://localhost:8080", "127.0.0.1/8080", "::8080", "70000/tcp", "unix:"]
    {
        run(&format!("api:3000 --listen {listen}")).refused(2, &["127.0.0.1:8080", "/run/api.sock"]);
    }
    run("api:3000 --listen 8080/udp").refused(2, &["different protocols", "api:3000/udp"]);
}
