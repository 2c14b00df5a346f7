//! Podman containers resolve private names without `--dns`, and public names even while the agent is down.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::Stdio;
use std::{fs, thread};

use tests::docker::IMAGE;
use tests::podman::Podman;
use tests::{Lab, process, seconds, wait};

const PUBLIC_ADDRESS: &str = "192.0.2.80";
/// The client is built twice: musl queries all name servers at once, and glibc queries them in order.
const COMPILERS: [&str; 2] = ["musl-gcc", "cc"];

/// Assigns the name server addresses in this machine's resolv.conf to the test host, so that dnsmasq gets the queries.
const ADD_NAME_SERVER_ADDRESSES: &str = "
for server in $(cat /etc/resolv.conf /run/systemd/resolve/resolv.conf | sed -n 's/^nameserver//p'); do
  ip address replace $server dev lo
done";

#[test]
fn public_names_resolve_without_an_agent_and_do_not_hide_private_ones() {
    process::need(&["dnsmasq", "musl-gcc", "cc"]);
    let lab = Lab::new("podman-alone");
    let host = &lab.region(&["a"])[0];
    host.run("sh", &["-c", ADD_NAME_SERVER_ADDRESSES]);
    let mut dnsmasq = host.netns().command("dnsmasq");
    dnsmasq.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/"]);
    dnsmasq.arg(format!("--host-record=example.org,{PUBLIC_ADDRESS}")).stderr(Stdio::null());
    let mut dnsmasq = process::spawn(dnsmasq).unwrap();
    let clients = lab.dir().join("clients").display().to_string();
    fs::create_dir(&clients).unwrap();
    for compiler in COMPILERS {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/stub.c");
        host.run(compiler, &["-static", source, "-o", &format!("{clients}/{compiler}")]).ok();
    }
    let (podman, web) = (Podman::new(host), host.container("web"));
    let private = web.join("shop", "web", "web").address.to_string();
    let run = |line: &str| podman.run(&line.split(' ').collect::<Vec<_>>()).ok().stdout.clone();
    let mut containers = vec![("hook", "--annotation warren.network=shop")];
    match podman.has_plugins() {
        Ok(()) => {
            run("network create --driver warren shop");
            containers.push(("plugin", "--network shop --network podman"));
        }
        Err(reason) => process::left_out("podman_dns (as a network)", &reason),
    }
    for (name, join) in &containers {
        let options = format!("{join} -v {clients}:/clients {IMAGE}");
        assert_eq!(run(&format!("run --rm {options} /clients/cc 1 web")).trim(), private, "the first query");
        run(&format!("run -d --name {name} {options} sleep 9999"));
    }
    let resolves = |times: usize, name: &str, address: &str| {
        thread::scope(|scope| {
            for (container, client) in containers.iter().flat_map(|(name, _)| COMPILERS.map(|c| (name, c))) {
                scope.spawn(move || {
                    let found = run(&format!("exec {container} /clients/{client} {times} {name}"));
                    let correct = found.lines().filter(|line| line.trim() == address).count();
                    assert_eq!(correct, times, "{name} in {container} with {client}: {found}");
                });
            }
        });
    };
    resolves(200, "web", &private);
    resolves(1, "example.org", PUBLIC_ADDRESS);

    host.kill_agent();
    resolves(1, "example.org", PUBLIC_ADDRESS);
    let ((), took) = wait::timed(|| resolves(10, "example.org", PUBLIC_ADDRESS));
    assert!(took < seconds(20), "lookups must not wait for a timeout: {took:?}");
    host.start_agent();
    host.wait_ready();
    resolves(200, "web", &private);

    host.stop_agent();
    let config = host.write_config().display().to_string();
    host.run(&process::warren().display().to_string(), &["reset", "--config", &config]).ok();
    resolves(10, "example.org", PUBLIC_ADDRESS);
    dnsmasq.kill().unwrap();
    dnsmasq.wait().unwrap();
}
