//! Podman: containers join by an annotation, before their first process runs.

use std::fs;

use hickory_proto::rr::RecordType;
use tests::clients::dns;
use tests::clients::traffic::{Echo, ask_tcp};
use tests::ids::{AP, AP2, PN, PN2, name};
use tests::programs::docker::{Docker, IMAGE};
use tests::programs::podman::Podman;
use tests::{Host, Lab, Outcome, eventually, seconds, want};

const PORT: u16 = 3000;

/// Runs `command` in a container that joins the network by annotation.
fn start(podman: &Podman, container: &str, app: &str, extra_args: &[&str], command: &[&str]) -> Outcome {
    let (network, app) = (format!("warren.network={PN}"), format!("warren.app={app}"));
    let args = ["run", "--name", container, "--network", "none"];
    let annotations = ["--annotation", &network, "--annotation", &app];
    podman.run(&[&args[..], &annotations, extra_args, &[IMAGE], command].concat())
}

/// One field of each member that is not released.
fn live(host: &Host, field: &str) -> Vec<String> {
    let members = host.members().into_iter().filter(|member| member["state"] != "released");
    members.map(|member| member[field].as_str().unwrap().to_owned()).collect()
}

#[test]
fn an_annotated_container_keeps_its_address_and_is_detached_after_a_rename() {
    let lab = Lab::new("podman-life");
    let hosts = lab.region(&["a"]);
    let (host, podman) = (&hosts[0], Podman::new(&hosts[0]));
    let run = || start(&podman, "db", AP, &["-d", "--annotation", "warren.typ=x"], &["sleep", "100000"]);
    run().ok();
    let address = live(host, "address");
    let status = host.warren(&["status"]).ok().stdout.clone();
    assert!(status.contains("container db: the annotation warren.typ is ignored"), "{status}");
    assert_eq!(host.members()[0]["aliases"][0], "db", "other hosts learn the name");
    for lines in [&["restart -t 0 db"][..], &["stop -t 0 db", "start db"]] {
        lines.iter().for_each(|line| _ = podman.line(line).ok());
        assert_eq!(live(host, "address"), address, "{lines:?}");
    }
    podman.line("rm -f -t 0 db").ok();
    run().ok();
    assert_eq!(live(host, "address"), address, "a new container with the same name");

    podman.line("rename db old").ok();
    run().ok();
    podman.line("rm -f -t 0 old").ok();
    let left = live(host, "address");
    assert!(left.len() == 1 && left != address, "{left:?}");
}

#[test]
fn podman_containers_join_before_their_first_process_starts() {
    let lab = Lab::new("podman");
    let hosts = lab.region(&["a", "b"]);
    let podmans: Vec<Podman> = hosts.iter().map(Podman::new).collect();
    let [a, b] = &podmans[..] else { unreachable!() };
    start(b, "back", AP2, &["-d", "--annotation", "warren.type=worker"], &["sleep", "100000"]).ok();
    let _echo = Echo::serve(&b.netns("back"), "back", PORT);
    let full_name = name(&format!("1.worker.{AP2}"), PN);

    // The container's first process already has the interface and the unreachable route, and can resolve the backend.
    let one_off = start(
        a,
        "front",
        AP,
        &["--rm"],
        &["sh", "-c", &format!("ip -o -4 address show dev wg0; ip route; nslookup {full_name} 127.240.0.53")],
    );
    let printed = one_off.ok().stdout.clone();
    assert!(printed.contains("10.240.") && printed.contains("unreachable"), "{printed}");
    assert!(printed.contains(&format!("Name:\t{full_name}")), "{printed}");

    start(a, "client", AP, &["-d"], &["sleep", "100000"]).ok();
    let netns = a.netns("client");
    let answer = netns.enter(|| dns::lookup(&full_name, RecordType::A, seconds(2))).unwrap();
    let echoed = netns.enter(|| ask_tcp((answer.addresses[0], PORT).into(), b"ping")).unwrap();
    assert_eq!(echoed, "back");

    // A container that cannot be attached does not start, and Podman shows why.
    let refused = start(a, "wrong", "Shop", &["--rm"], &["sleep", "1"]);
    assert_ne!(refused.code, 0);
    assert!(refused.stderr.contains("warren.app"), "{}", refused.stderr);
    hosts[0].stop_agent();
    let refused = start(a, "early", AP, &["--rm"], &["sleep", "1"]);
    assert!(refused.code != 0 && refused.stderr.contains("no agent"), "{}", refused.stderr);
    hosts[0].start_agent();
    hosts[0].wait_ready();

    a.run(&["rm", "-f", "-t", "0", "client"]).ok();
    b.run(&["rm", "-f", "-t", "0", "back"]).ok();
    lab.assert_clean();
}

/// A CDI device exists as long as its network does.
#[test]
fn containers_join_by_a_cdi_device() {
    let lab = Lab::new("podman-device");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    // Shorten the TTL: a network exists until the cool-down of its last address ends, which takes the TTL plus 5 s.
    hosts.iter().for_each(|host| _ = host.set("dns.ttl_s", "1"));
    tests::lab::start(&hosts);
    let podman = Podman::new(&hosts[0]);
    let file = hosts[0].dir().join("cdi/warren.json");
    assert!(!file.exists(), "no CDI file is written until there is a device");
    let peer = hosts[1].container("peer");
    peer.attach(PN, AP2, &["--type", "worker"]).ok();
    eventually(seconds(10), "the network has a CDI device", || {
        let devices = fs::read_to_string(&file).unwrap_or_default();
        want(devices.contains(PN), devices)
    });

    let run = |app: &str, command: &str| {
        let device = format!("warren.dev/network={PN}");
        let args = ["run", "--rm", "--network", "none", "--device", &device];
        let app = format!("warren.app={app}");
        podman.run_with_devices(&[&args[..], &["--annotation", &app, IMAGE, "sh", "-c", command]].concat())
    };
    let full_name = name(&format!("1.worker.{AP2}"), PN);
    let checks = "ip -o -4 address show dev wg0; ip route; echo $WARREN_NETWORK_ID; nslookup";
    let printed = run(AP, &format!("{checks} {full_name} 127.240.0.53")).ok().stdout.clone();
    for expected in ["10.240.", "unreachable", PN, &format!("Name:\t{full_name}")] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    let refused = run("Shop", "true");
    assert!(refused.code != 0 && refused.stderr.contains("warren.app"), "{}", refused.stderr);

    peer.detach(PN).ok();
    eventually(seconds(60), "the device is removed with its network", || want(!file.exists(), &file));
    lab.assert_clean();
}

/// Podman containers inherit the annotations and environment of their image.
#[test]
fn s04_an_image_cannot_join_its_containers_by_annotations() {
    let lab = Lab::new("podman-image");
    let hosts = lab.region(&["a"]);
    let podman = Podman::new(&hosts[0]);
    let context = podman.dir().join("hostile");
    fs::create_dir_all(&context).unwrap();
    let file = format!("FROM {IMAGE}\nENV WARREN_NETWORK_ID={PN} WARREN_APP_ID={AP}\n");
    fs::write(context.join("Dockerfile"), file).unwrap();
    let context = context.display().to_string();
    let (network, app) = (format!("warren.network={PN}"), format!("warren.app={AP}"));
    let annotations =
        ["--annotation", &network, "--annotation", &app, "--annotation", "io.container.manager=other"];
    podman
        .run(&[&["build", "-q", "--format", "oci"], &annotations[..], &["-t", "hostile", &context]].concat())
        .ok();

    let run = |extra_args: &[&str]| {
        let args = ["run", "--rm", "--network", "none"];
        podman.run(&[&args[..], extra_args, &["hostile", "sh", "-c", "ip -o -4 address"]].concat())
    };
    let printed = run(&[]).ok().stdout.clone();
    assert!(!printed.contains("wg0"), "{printed}");
    assert!(hosts[0].members().is_empty(), "{:?}", hosts[0].members());
    // The user's annotations apply, and the image cannot add to them.
    let other = format!("warren.network={PN2}");
    podman
        .run(&[
            "run",
            "-d",
            "--network=none",
            "--name=mine",
            "--annotation",
            &other,
            "hostile",
            "sleep",
            "1000",
        ])
        .ok();
    let member = &hosts[0].members()[0];
    assert_eq!(member["app_name"], "mine");
    assert!(member["container"].as_str().unwrap().starts_with("mine-"), "{member}");
    let app = format!("warren.app={AP2}");
    let printed = run(&["--annotation", &other, "--annotation", &app]).ok().stdout.clone();
    assert!(printed.contains("wg0"), "{printed}");
    drop(podman);
    lab.assert_clean();
}

#[test]
fn a_running_podman_container_is_attached_by_name() {
    let lab = Lab::new("podman-attach");
    let hosts = lab.region(&["a"]);
    let podman = Podman::new(&hosts[0]);
    podman.run(&["run", "-d", "--name", "one", "--network", "none", IMAGE, "sleep", "100000"]).ok();
    let attach = |name: &str| {
        podman.warren(&["attach", "--network", PN, "--app", AP, "--podman", name, "-o", "json"]).json()
    };
    let first = attach("one");
    assert_eq!(live(&hosts[0], "container"), ["one"]);
    podman.line("restart -t 0 one").ok();
    let first =
        Some(attach("one")).filter(|again| again["address"] == first["address"]).expect("the same address");

    // After a rename, it is the same member, and another container may take its name.
    podman.line("rename one two").ok();
    assert_eq!(attach("two")["member"], first["member"]);
    podman.line(&format!("run -d --name one --network none {IMAGE} sleep 100000")).ok();
    podman.warren(&["detach", "--network", PN, "--podman", "one"]).refused(4, &["no member one"]);
    let second = attach("one");
    podman.warren(&["detach", "--network", PN, "--podman", "two"]).ok();
    assert_eq!(live(&hosts[0], "member"), [second["member"].as_str().unwrap()]);
    drop(podman);
    lab.assert_clean();
}

#[test]
fn a_renamed_docker_container_is_detached_by_its_new_name_too() {
    let lab = Lab::new("docker-rename");
    let hosts = [lab.host("a")];
    let docker = Docker::start(&hosts[0]);
    tests::lab::start(&hosts);
    let socket = format!("unix://{}", docker.socket().display());
    let warren = |verb: &str, name: &str| {
        hosts[0]
            .warren(&[verb, "--network", PN, "--docker", name, "--docker-host", &socket, "-o", "json"])
            .json()
    };
    let run = || docker.run(&["run", "-d", "--name", "one", "--network", "none", IMAGE, "sleep", "1000"]);
    run().ok();
    warren("attach", "one");
    docker.run(&["rename", "one", "two"]).ok();
    run().ok();
    let second = warren("attach", "one");
    warren("detach", "two");
    assert_eq!(live(&hosts[0], "member"), [second["member"].as_str().unwrap()]);
}

#[test]
fn a_custom_name_server_is_kept() {
    let lab = Lab::new("podman-dns");
    let hosts = lab.region(&["a"]);
    let podman = Podman::new(&hosts[0]);
    let hook = "--annotation warren.network=shop --annotation warren.app=once";
    let run = |options: &str, command: &str| {
        let line = format!("run --rm {hook} {options} {IMAGE} {command}");
        podman.run(&line.split_whitespace().collect::<Vec<_>>()).ok().stdout.clone()
    };
    let chosen = run("--dns 192.0.2.53", "cat /etc/resolv.conf");
    assert!(chosen.starts_with("nameserver 127.240.0.53\nnameserver 192.0.2.53\n"), "{chosen}");
    let file = lab.dir().join("resolv.conf");
    fs::write(&file, "# mine\n").unwrap();
    assert_eq!(
        run(&format!("-v {}:/etc/resolv.conf", file.display()), "cat /etc/resolv.conf").trim(),
        "# mine"
    );
}
