//! A container's life in Docker: restarts, rebuilds, pruning, and a Docker that stops.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::net::UnixStream;
use std::thread;

use super::shop::{self, Shop, compose_file, resolve, resolves, words};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tests::checks::findings::{run_repair, wait_for_finding, wait_for_no_finding};
use tests::clients::http;
use tests::clients::traffic::Echo;
use tests::programs::docker::{self, Docker, IMAGE};
use tests::{Lab, eventually, seconds, want};

const PORT: u16 = 3000;

/// Kills a container's process behind Docker's back, and waits until Docker has restarted it.
#[track_caller]
fn crash(docker: &Docker, container: &str) {
    let pid = || docker.inspect(container)["State"]["Pid"].as_i64().unwrap() as i32;
    let before = pid();
    kill_process(Pid::from_raw(before).unwrap(), Signal::KILL).unwrap();
    eventually(seconds(20), &format!("{container} runs again"), || {
        want(![0, before].contains(&pid()), docker.inspect(container)["State"].clone())
    });
}

#[test]
fn a_container_gets_its_address_back() {
    let lab = Lab::new("returning");
    let shop = Shop::start(&lab, &[]);
    let address = shop.start_container("app", "--restart always");
    let is_back = |after: &str| {
        assert_eq!(shop.address("app"), address, "after {after}");
        let _echo = Echo::serve(&shop.docker.container("app"), after, PORT);
        assert_eq!(shop.client.ask_tcp(address, PORT).unwrap(), after);
    };
    shop.run("restart app").ok();
    is_back("restart");
    crash(&shop.docker, "app");
    is_back("a crash");
    shop.run("network disconnect shop app").ok();
    shop.run("network connect shop app").ok();
    is_back("connect");

    // Neither a new container nor one that is connected gets the address of the only stopped one.
    shop.run(&format!("run -d --stop-signal KILL --name bridged {IMAGE} sleep 100000")).ok();
    shop.run("stop app").ok();
    shop.run("network connect shop bridged").ok();
    assert_ne!(shop.address("bridged"), address);
    assert_ne!(shop.start_container("other", ""), address);
    shop.run("start app").ok();
    is_back("start");

    shop.run("rm -f app").ok();
    eventually(seconds(20), "the cool-down ends", || {
        let stored = fs::read_to_string(shop.host.dir().join("state/former-addresses.json"));
        let members = shop.host.members();
        want(stored.is_ok() && members.iter().all(|m| m["container"] != "app"), members)
    });
    shop.host.stop_agent();
    shop.host.restart_agent();
    shop.start_container("app", "");
    is_back("re-creation");

    shop.run("stop app").ok();
    assert_eq!(shop.start_container("squatter", &format!("--ip {address}")), address);
    shop.run("start app").ok();
    assert_ne!(shop.address("app"), address, "a former address reserves nothing");
}

#[test]
fn containers_that_restart_together_never_get_each_other_s_addresses() {
    let lab = Lab::new("together");
    let shop = Shop::start(&lab, &[]);
    let (names, docker) = (["one", "two", "three"], &shop.docker);
    let before = names.map(|name| shop.start_container(name, ""));
    thread::scope(|scope| {
        for name in names {
            scope.spawn(move || _ = docker.run(&["restart", name]).ok());
        }
    });
    for (name, own) in names.into_iter().zip(before) {
        let address = shop.address(name);
        assert!(address == own || !before.contains(&address), "{name} got {address}; before: {before:?}");
    }

    // Docker 29 names the container, so the agent needs no API.
    let address = shop.address("one");
    shop.docker.stop_daemon();
    let subnet = shop.host.warren(&words("network inspect shop -o json")).json()["subnet"].take();
    let request = json!({
        "PoolID": format!("shop/{}", subnet.as_str().unwrap()),
        "Options": { "com.docker.network.endpoint.name": "one" },
    });
    let (plugin, request) = (UnixStream::connect(shop.docker.plugin()).unwrap(), request.to_string());
    let answer =
        http::ask(plugin, "POST", "/IpamDriver.RequestAddress", "application/json", request.as_bytes());
    assert_eq!(answer.unwrap().json()["Address"], format!("{address}/32"));
}

#[test]
fn a_container_whose_image_is_gone_restarts_with_its_name() {
    let lab = Lab::new("rebuild");
    let shop = Shop::start(&lab, docker::containerd_store().unwrap_or_default());
    let dir = lab.dir().join("project");
    compose_file(
        &dir,
        "  web: { <<: *idle, build: ., container_name: built, restart: always, labels: [warren.app=api] }",
    );
    let dockerfile = |version: u8| format!("FROM {IMAGE}\nLABEL version={version} warren.type=forged\n");
    fs::write(dir.join("Dockerfile"), dockerfile(1)).unwrap();
    shop.docker.compose(&dir, &words("up -d --build")).ok();
    let (address, image) = (shop.address("built"), shop.docker.inspect("built")["Image"].take());
    fs::write(dir.join("Dockerfile"), dockerfile(2)).unwrap();
    shop.docker.compose(&dir, &["build"]).ok();
    // The containerd image store drops the image at once. The classic one has to be forced.
    if shop.docker.run(&["image", "inspect", image.as_str().unwrap()]).code == 0 {
        shop.run("stop built").ok();
        shop.docker.run(&["rmi", "-f", image.as_str().unwrap()]).ok();
        shop.run("start built").ok();
    }
    shop.host.stop_agent();
    shop.host.restart_agent();
    crash(&shop.docker, "built");
    assert_eq!(shop.address("built"), address);
    resolves(shop.client.netns(), false, "1.web.api.shop.internal", &[address]);
    shop.reports_no("problems");

    // If the agent has never seen the image, the container still starts, and the image still cannot name it.
    shop.host.stop_agent();
    fs::remove_file(shop.host.dir().join("state/inventory.json")).unwrap();
    shop.host.restart_agent();
    crash(&shop.docker, "built");
    resolves(shop.client.netns(), false, "web", &[shop.address("built")]);
    let ignored = ("image-unknown", "the label warren.app of container built is ignored");
    wait_for_finding(&shop.host, ignored, seconds(15));

    shop.run("rm -f built").ok();
    shop.docker.compose(&dir, &words("up -d")).ok();
    resolves(shop.client.netns(), false, "api", &[shop.address("built")]);
    wait_for_no_finding(&shop.host, "image-unknown", seconds(15));
}

#[test]
fn a_project_never_finds_another_project_s_service_while_it_has_its_own() {
    let lab = Lab::new("own-db");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let dockers = [0, 1].map(|n| Docker::start(&hosts[n]));
    tests::lab::start(&hosts);
    hosts[0].warren(&words("network create shop")).ok();
    dockers.iter().for_each(shop::has_network);
    let service = |name: &str, more: &str| {
        format!("  {name}: {{ <<: *idle, image: '{IMAGE}', container_name: 'PROJECT-{name}'{more} }}\n")
    };
    let services = service("app", "") + &service("db", ", networks: { default: { aliases: [database] } }");
    let compose = |host: usize, project: &str, line: &str| {
        let dir = lab.dir().join(project);
        compose_file(&dir, &services.replace("PROJECT", project));
        dockers[host].compose(&dir, &words(line)).ok();
    };
    compose(0, "blog", "up -d db");
    compose(0, "wiki", "up -d app");
    compose(0, "store", "up -d app");
    let blog = shop::address(&dockers[0], &hosts[0], "blog-db");
    let [app, wiki] = ["store-app", "wiki-app"].map(|name| dockers[0].container(name));
    resolves(&app, true, "db", &[blog]);

    compose(1, "store", "up --no-start db");
    resolves(&app, true, "db", &[]);
    compose(1, "store", "start db");
    let own = shop::address(&dockers[1], &hosts[1], "store-db");
    resolves(&app, true, "db", &[own]);
    let never_blog_during = |what: &(dyn Fn() + Sync)| {
        thread::scope(|scope| {
            let running = scope.spawn(what);
            tests::wait::paced(std::time::Duration::from_millis(2), || {
                let found = resolve(&app, true, "db").unwrap();
                assert!(!found.contains(&IpAddr::V4(blog)), "store's app found blog's db");
                !running.is_finished()
            });
        });
    };
    let on_b = &dockers[1];
    never_blog_during(&|| _ = on_b.run(&words("restart store-db")).ok());
    never_blog_during(&|| _ = on_b.run(&words("stop store-db")).ok());
    hosts[1].stop_agent();
    hosts[1].restart_agent();
    for name in ["db", "database"] {
        resolves(&app, true, name, &[]);
        resolves(&wiki, true, name, &[blog]);
    }
    let explained = hosts[0].warren(&words("explain store-app db"));
    assert!(explained.stderr.contains("the db of its project store, on b, is not running"), "{explained:?}");
    compose(1, "store", "rm -f db");
    resolves(&app, true, "db", &[blog]);
}

#[test]
fn a_pruned_network_is_back_at_once_and_status_says_how_to_start_stranded_containers() {
    let lab = Lab::new("prune");
    let shop = Shop::start(&lab, &[]);
    let dir = lab.dir().join("project");
    compose_file(&dir, &format!("  web: {{ <<: *idle, image: '{IMAGE}', container_name: composed }}"));
    for _ in 0..3 {
        assert!(shop.run("system prune -f").ok().stdout.contains("shop"));
        shop.run("network inspect shop").ok();
    }
    assert_eq!(shop.run("ps -aq").stdout, "");
    shop.docker.compose(&dir, &words("up -d")).ok();
    let address: Ipv4Addr = shop.start_container("single", "--network-alias solo --network-alias it's;$odd");
    shop.run("stop single composed").ok();
    shop.run("network prune -f").ok();

    let single =
        wait_for_finding(&shop.host, ("container-stranded", "container single cannot start"), seconds(15));
    assert_ne!(shop.run("start single").code, 0);
    run_repair(&single, &[&shop.host]).ok();
    shop.run("start single").ok();
    assert!(shop.docker.inspect("single")["NetworkSettings"].to_string().contains("it's;$odd"));

    let composed = shop.reports("problems", "container composed cannot start");
    assert_ne!(shop.run("start composed").code, 0);
    let line = composed.split('`').nth(1).unwrap().strip_prefix("docker compose ").unwrap();
    shop.docker.compose(&dir, &words(line)).ok();
    shop.run("start composed").ok();

    resolves(shop.client.netns(), false, "solo", &[address]);
    resolves(shop.client.netns(), false, "web", &[shop.address("composed")]);
    shop.reports_no("problems");
    assert_eq!(shop.other.warren(&words("network inspect shop -o json")).json()["members"], 3);
}
