//! What Docker's events and labels mean for stable addresses.

use std::net::TcpListener;

use tests::checks::findings::{run_repair, wait_for_finding, wait_for_no_finding};
use tests::programs::docker::IMAGE;
use tests::programs::servers::{ServerFiles, ServerKind};
use tests::{Lab, eventually, seconds, want};

use super::deploys::load_through_nginx;
use super::shop::{PORT, prints, stable, warren};
use crate::runtimes::shop::{Shop, resolve};

#[test]
fn no_request_fails_with_the_commands_of_the_guide() {
    let lab = Lab::new("deploys-docker");
    let (shop, files) = (Shop::start(&lab, &[]), ServerFiles::build(lab.dir()));
    files.import(&[&shop.docker]);
    let run = |kind, number: usize| {
        let labels = "--label warren.app=api --label warren.balance=always";
        files.run(kind, &shop.docker, &format!("--network shop --name api-{number} {labels}"));
    };
    run(ServerKind::Nginx, 0);
    let db = shop.start_container("db", "");
    let (load, _nginx) = load_through_nginx(&files, &shop.client);
    for (old, kind) in [ServerKind::Plain, ServerKind::Nginx].into_iter().enumerate() {
        run(kind, old + 1);
        assert_eq!(warren(&shop.host, &format!("drain api-{old}")).ok().stderr, "");
        shop.run(&format!("stop api-{old}")).ok();
        shop.run(&format!("rm api-{old}")).ok();
    }
    let report = load.stop();
    assert!(report.sent > 20 && report.failed.is_empty(), "{:?} of {}", report.failed, report.sent);
    assert_eq!(shop.client.addresses("db"), [db], "other apps keep their own addresses");
}

#[test]
fn starting_and_stopping_containers_get_no_connections() {
    let lab = Lab::new("stable-docker");
    let shop = Shop::start(&lab, &[]);
    warren(&shop.other, "network update shop --balance on").ok();
    prints(&shop.host, "network inspect shop", "balance    on");
    let leads_to = |expected: &[std::net::Ipv4Addr]| {
        eventually(seconds(20), &format!("api leads to {expected:?}"), || {
            let found = warren(&shop.other, "dns lookup api -o json").json()["destinations"].take();
            let addresses: Vec<_> = found
                .as_array()
                .into_iter()
                .flatten()
                .map(|end| end["address"].as_str().unwrap().parse().unwrap())
                .collect();
            want(
                addresses.len() == expected.len()
                    && expected.iter().all(|address| addresses.contains(address)),
                found,
            )
        });
    };
    let one = shop.start_container("one", "--label warren.app=api");
    let listen =
        |name: &str| shop.docker.container(name).enter(|| TcpListener::bind(("0.0.0.0", PORT))).unwrap();
    // `sleep` ignores its stop signal, because it is the first process.
    let run = |name: &str, options: &[&str]| {
        let start = ["run", "-d", "--name", name, "--network", "shop", "--label", "warren.app=api"];
        let id =
            shop.docker.run(&[&start[..], options, &[IMAGE, "sleep", "100000"]].concat()).ok().stdout.clone();
        (shop.address(name), id)
    };
    let (two, id) = run("two", &["--stop-signal", "SIGQUIT", "--stop-timeout", "1"]);
    run("three", &["--health-cmd", "exit 1", "--health-interval", "1h"]);
    let _servers = ["one", "two", "three"].map(listen);
    leads_to(&[one, two]);
    shop.run("kill --signal HUP two").ok();
    shop.run("kill --signal QUIT two").ok();
    leads_to(&[one]);
    // Neither its stop timeout nor a restart of the agent gives it connections again.
    shop.host.kill_agent();
    shop.host.restart_agent();
    let ignored = wait_for_finding(&shop.host, ("stop-ignored", "container two"), seconds(90));
    leads_to(&[one]);
    run_repair(&ignored, &[&shop.host]).ok();
    wait_for_no_finding(&shop.host, "stop-ignored", seconds(10));
    leads_to(&[one, two]);

    let socket = shop.docker.socket().display().to_string();
    warren(&shop.host, &format!("drain --docker-host {socket} {id}")).ok();
    shop.run("rename two old").ok();
    prints(&shop.host, "ps", "old");
    leads_to(&[one]);

    let db = shop.start_container("db", "--label warren.balance=off");
    assert_eq!(
        resolve(&shop.docker.container("db"), true, "api"),
        Ok(vec![stable(&shop.client, "api").into()])
    );
    assert_eq!(shop.client.addresses("db"), [db]);
    let invalid = shop.run(&format!("run -d --network shop --label warren.balance=maybe {IMAGE} sleep 1"));
    assert!(invalid.code != 0 && invalid.stderr.contains("is not on, off or always"), "{invalid:?}");
}
