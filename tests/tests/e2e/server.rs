//! warren on whole servers: whatever happens to it, everything else behaves as on a server without it. Comments name the
//! public reports about other products that a check repeats.

mod backup;
mod boot;
mod habits;
mod laptops;
mod life;
mod removal;
mod restore;
mod returning;
mod slowness;

use std::path::PathBuf;

use hickory_proto::rr::RecordType;
use tests::machines::breakage::{Breakage, SPARE};
use tests::machines::rack::{Firewall, Server};
use tests::programs::device::DeviceTunnel;
use tests::{Lab, Netns, eventually, patience, process, seconds, want};

/// A server that has the binary, and nothing else of warren.
fn with_binary(lab: &Lab, number: u8, firewall: Option<Firewall>) -> Server {
    let server = Server::rent(lab, number, firewall);
    server.install(&process::warren());
    server
}

/// A region of one host, which runs `plain` on Docker's bridge and `web` in `private`.
fn lone_host(lab: &Lab) -> Server {
    let server = with_binary(lab, 1, None);
    server.run("warren up --region lab").ok();
    server.serve("plain", "bridge");
    server.serve("web", "private");
    server
}

#[track_caller]
fn join(issuer: &Server, server: &Server, options: &str) {
    server.run(&format!("warren up {options} {}", issuer.run("warren invite").token())).ok();
}

/// The binary of the last release.
fn previous_release() -> PathBuf {
    std::env::var_os("WARREN_PREVIOUS_BIN").expect("`make e2e-server` builds the last release").into()
}

/// Runs a command that must not wait for a missing driver, which costs Docker at least 15 s.
#[track_caller]
fn promptly(server: &Server, line: &str) -> tests::Outcome {
    server.run(&format!("timeout {} {line}", patience(seconds(14)).as_secs()))
}

/// The names of the running containers.
#[track_caller]
fn running(server: &Server) -> Vec<String> {
    let mut names = Vec::from_iter(
        promptly(server, "docker ps --format '{{.Names}}'").ok().stdout.lines().map(str::to_owned),
    );
    names.sort();
    names
}

/// Runs the first command in backquotes after `words` in some advice.
#[track_caller]
fn follow(server: &Server, advice: &str, words: &str) {
    let command = advice.split_once(words).and_then(|(_, rest)| rest.split('`').nth(1));
    server.run(command.unwrap_or_else(|| panic!("no command after {words:?} in: {advice}"))).ok();
}

/// Waits until `warren status` has these words, and returns its text.
#[track_caller]
fn status_with(server: &Server, words: &str) -> String {
    eventually(seconds(60), &format!("the status has {words:?}"), || {
        let status = server.run("warren status");
        want(status.stdout.contains(words), &status).map(|()| status.stdout)
    })
}

/// Waits until the agent has no finding but the advice to add a second issuer, which every new region gets.
#[track_caller]
fn wait_until_healthy(server: &Server) {
    eventually(seconds(60), "the agent finds nothing wrong", || {
        let status = server.run("warren status -o json").json();
        let findings = status["findings"].as_array().unwrap();
        want(
            status["ready"] == true && findings.iter().all(|finding| finding["code"] == "issuer-single"),
            findings,
        )
    });
}

/// Checks that Docker and `warren status` tell why the agent cannot start.
#[track_caller]
fn assert_cause_is_shown(server: &Server, breakage: Breakage) {
    server.run(&format!("{SPARE} status")).refused(3, &[breakage.words()]);
    server.run("docker run --rm --network private web true").refused(125, &[breakage.words()]);
}

/// Checks that a guest's file gets no answer from a new session.
#[track_caller]
fn assert_is_refused(device: &Netns, file: &str) {
    let tunnel = DeviceTunnel::up(device, file);
    assert!(tunnel.lookup("web.private.internal", RecordType::A).is_err());
    let handshakes = device.run(&format!("wg show {} latest-handshakes", tunnel.ifname));
    assert!(handshakes.trim_end().ends_with("\t0"), "{handshakes}");
}

/// What warren must leave as it was: Docker's networks, the units, the firewall, the interfaces and the files.
#[track_caller]
fn footprint(server: &Server) -> String {
    let commands = "docker network ls --format '{{.Name}} {{.Driver}}'; ls -R /etc/systemd/system; \
        systemctl list-units --all --no-legend 'warren*'; ufw status verbose; \
        if systemctl -q is-active firewalld; then firewall-cmd --list-all-zones; firewall-cmd --permanent --list-all-zones; fi; \
        iptables-save | grep -i 'warren\\|gwbridge\\|7946\\|4789\\|51900'; ip -br link | grep -v ^veth | cut -d' ' -f1 | cut -d@ -f1; \
        find /etc /opt /run /usr/local /var/lib /var/log -xdev -iname '*warren*' -not -path '/run/systemd/*'; pgrep -x warren";
    server.run(commands).stdout
}
