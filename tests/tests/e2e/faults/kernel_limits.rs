//! The limits that all namespaces of a kernel share, with the values of a stock Debian.

use std::fmt::Write as _;
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};

use tests::checks::findings::{break_and_undo, wait_for_finding, wait_for_no_finding};
use tests::ids::{AP, PN};
use tests::{Container, Host, Lab, eventually, seconds, want};

use super::degraded::{attach_with_resolv_conf, wait_for_our_name_server};

const NEIGHBOURS_MAX: usize = 1024;

fn own_machine(name: &str) -> Lab {
    assert!(
        std::env::var_os("WARREN_TEST_OWN_MACHINE").is_some(),
        "this machine's limits must not be touched"
    );
    Lab::new(name)
}

/// Sets a sysctl, and returns its former value.
fn swap_sysctl(name: &str, value: &str) -> String {
    let path = format!("/proc/sys/{}", name.replace('.', "/"));
    let former = fs::read_to_string(&path).unwrap();
    fs::write(path, value).unwrap();
    former
}

fn gateway(container: &Container) -> Ipv4Addr {
    Ipv4Addr::from_bits(container.docker_address().to_bits() & !0xff | 1)
}

/// Makes each container send to its gateway and to each member. Then fills the table, and returns how many entries fitted.
fn count_free_neighbours(host: &Host, containers: &[Container], members: &[Ipv4Addr]) -> usize {
    host.netns().run("ip neighbour flush to 198.18.0.0/15");
    let mut batch = String::new();
    for number in 0..=NEIGHBOURS_MAX {
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 1).to_bits() + number as u32);
        writeln!(batch, "neighbour add {address} lladdr 02:00:00:00:00:01 dev docker0 nud reachable")
            .unwrap();
    }
    let file = host.dir().join("neighbours");
    fs::write(&file, batch).unwrap();

    for container in containers {
        let socket = container.netns().enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        for address in members.iter().copied().chain([gateway(container)]) {
            socket.send_to(b"hello", (address, 9)).unwrap();
        }
    }
    host.run("ip", &["-batch", file.to_str().unwrap()]).refused(2, &["No buffer space"]);
    host.netns().run("ip neighbour show to 198.18.0.0/15").lines().count()
}

/// moby 32195, raptiformica 241: connections fail now and then.
#[test]
#[ignore = "fills the kernel's neighbour table: make e2e-kernel KERNEL=oldest SUITES=limits"]
fn a_full_neighbour_table_is_reported() {
    let lab = own_machine("neighbours");
    let host = &lab.region(&["a"])[0];
    let mut containers = Vec::new();
    let mut members = Vec::new();

    // On Linux 6.1, a full table also blocks loopback, over which the test reads the metrics.
    host.netns().run("ip neighbour replace 0.0.0.0 dev lo lladdr 00:00:00:00:00:00 nud permanent");

    let mut free = Vec::new();
    for count in [2, 22] {
        while containers.len() < count {
            let container = host.container(&format!("c{}", containers.len()));
            members.push(container.join(PN, AP, "web").address);
            containers.push(container);
        }
        free.push(count_free_neighbours(host, &containers, &members));
    }
    eprintln!("of {NEIGHBOURS_MAX} entries, {} are free with 2 containers, and {} with 22", free[0], free[1]);
    // `docs/limits.md` says two for each container. Entries for each pair would take hundreds.
    assert!((30..=50).contains(&(free[0] - free[1])), "{free:?}");

    let finding =
        wait_for_finding(host, ("neighbours-full", "net.ipv4.neigh.default.gc_thresh3"), seconds(15));
    let late = host.container("late");
    count_free_neighbours(host, &[], &[]);
    assert!(!late.ping(gateway(&late), 56), "the table is full");

    // The machine's first namespace has these settings.
    let command = finding.repair.unwrap().command;
    assert!(std::process::Command::new("sh").args(["-c", &command]).status().unwrap().success());
    wait_for_no_finding(host, "neighbours-full", seconds(15));
    eventually(seconds(10), "the container reaches its gateway", || want(late.ping(gateway(&late), 56), ()));
}

#[test]
#[ignore = "lowers the kernel's limits: make e2e-kernel KERNEL=oldest SUITES=limits"]
fn an_attach_names_the_limit_that_it_has_met() {
    let lab = own_machine("namespaces");
    let host = &lab.region(&["a"])[0];
    let container = host.container("c");

    for setting in ["user.max_net_namespaces", "fs.mount-max"] {
        let former = swap_sysctl(setting, "1");
        let refusal = container.attach(PN, AP, &[]);
        swap_sysctl(setting, &former);
        refusal.refused(1, &[&format!("raise {setting}")]);
    }
    container.join(PN, AP, "web");
}

/// nixops 890: other containers have used up root's inotify instances.
#[test]
#[ignore = "lowers the kernel's limits: make e2e-kernel KERNEL=oldest SUITES=limits"]
fn a_container_gets_its_name_server_once_inotify_has_room() {
    let lab = own_machine("inotify");
    let host = &lab.region(&["a"])[0];

    for limit in ["instances", "watches"] {
        let setting = format!("fs.inotify.max_user_{limit}");
        let container = host.container(limit);
        let file = host.dir().join(limit).join("userdata/resolv.conf");
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, "nameserver 192.0.2.53\n").unwrap();

        let exhaust = || {
            let former = swap_sysctl(&setting, "0");
            attach_with_resolv_conf(host, &container, &file);
            former
        };
        break_and_undo(host, ("dns-unconfigured", &setting), seconds(20), exhaust, |former| {
            swap_sysctl(&setting, &former)
        });
        wait_for_our_name_server(&file);
    }
}
