//! What Docker's events and labels mean for stable addresses.

use tests::docker::IMAGE;
use tests::{Lab, eventually, seconds, want};

use super::shop::{prints, stable, warren};
use crate::runtimes::shop::{Shop, resolve};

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
    // `sleep` ignores its stop signal, because it is the first process.
    let run = |name: &str, options: &[&str]| {
        let start = ["run", "-d", "--name", name, "--network", "shop", "--label", "warren.app=api"];
        let id =
            shop.docker.run(&[&start[..], options, &[IMAGE, "sleep", "100000"]].concat()).ok().stdout.clone();
        (shop.address(name), id)
    };
    let (two, id) = run("two", &["--stop-signal", "SIGQUIT", "--stop-timeout", "6"]);
    run("three", &["--health-cmd", "exit 1", "--health-interval", "1h"]);
    leads_to(&[one, two]);
    shop.run("kill --signal HUP two").ok();
    shop.run("kill --signal QUIT two").ok();
    leads_to(&[one]);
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
    assert!(invalid.code != 0 && invalid.stderr.contains("is not on or off"), "{invalid:?}");
}
