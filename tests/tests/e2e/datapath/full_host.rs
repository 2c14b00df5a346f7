//! A host with 200 containers meets the limits that other networks have run into. Comments name the public reports.

use std::collections::BTreeSet;
use std::{fs, thread};

use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use tests::checks::findings::findings;
use tests::cli::Attached;
use tests::ids::{AP, PN};
use tests::wait::{eventually, seconds, want};
use tests::{Container, Host, Lab};

const CONTAINERS: usize = 200;
const AT_ONCE: usize = 50;

fn descriptors(host: &Host) -> usize {
    fs::read_dir(format!("/proc/{}/fd", host.agent_pid())).unwrap().count()
}

fn join_at_once(containers: &[Container]) -> Vec<Attached> {
    thread::scope(|scope| {
        let joins = Vec::from_iter(containers.iter().map(|of| scope.spawn(|| of.join(PN, AP, "web"))));
        joins.into_iter().map(|join| join.join().unwrap()).collect()
    })
}

#[test]
fn two_hundred_containers_start_in_bursts_talk_and_vanish() {
    // contiv/netplugin 330: a login shell's limit of open files.
    setrlimit(Resource::Nofile, Rlimit { current: Some(1024), ..getrlimit(Resource::Nofile) }).unwrap();
    let lab = Lab::new("full");
    let full = &lab.region(&["a"])[0];
    let idle = descriptors(full);

    // moby/moby 42817, classicswarm 2323: many starts at once.
    let containers = Vec::from_iter((0..CONTAINERS).map(|number| full.container(&format!("c{number}"))));
    let members = Vec::from_iter(containers.chunks(AT_ONCE).flat_map(join_at_once));
    assert_eq!(BTreeSet::from_iter(members.iter().map(|of| of.address)).len(), CONTAINERS);

    // testground 1251, libnetwork 1522: more pairs than the kernel's 1,024 neighbours.
    let servers = Vec::from_iter(containers[..40].iter().map(|of| of.echo(80)));
    for client in &containers[..40] {
        for (server, member) in containers.iter().zip(&members[..40]) {
            assert_eq!(client.ask_tcp(member.address, 80).unwrap(), server.name());
        }
    }
    drop(servers);
    // podman-compose 672: the bridge still gets neighbours.
    assert!(containers[198].ping(containers[199].docker_address(), 56));

    // docker/docs 10110: a new host joins a large network. swarmkit 1893: a name with hundreds of addresses.
    let late = lab.host("b");
    late.restart_agent();
    let client = late.container("client");
    client.join(PN, AP, "client");
    let name = members[0].names.iter().find(|name| name.starts_with("web.")).unwrap();
    assert_eq!(BTreeSet::from_iter(client.dig(&format!("+short {name}")).lines()).len(), CONTAINERS);
    assert!(members.iter().all(|member| client.ping(member.address, 56)));

    // cilium 41836: more changes than a netlink socket holds.
    full.signal_agent(Signal::STOP);
    for (container, member) in containers.iter().zip(&members).take(AT_ONCE) {
        full.inner(&format!("bind-{}", member.member)).run("ip neighbour flush nud permanent");
        container.netns().run(&format!("ip link set {} down", member.ifname));
    }
    full.signal_agent(Signal::CONT);
    for member in &members[..AT_ONCE] {
        eventually(seconds(60), "the member is repaired", || want(client.ping(member.address, 56), member));
    }

    // kubernetes 34278: containers end while the agent is down. moby/moby 27140: descriptors stay open.
    full.kill_agent();
    containers[..CONTAINERS / 2].iter().for_each(Container::destroy);
    full.restart_agent();
    assert!(client.ping(members[CONTAINERS - 1].address, 56));
    containers[CONTAINERS / 2..].iter().for_each(Container::destroy);
    client.detach(PN).ok();
    eventually(seconds(60), "all is released", || {
        let left = (lab.left().len(), descriptors(full).saturating_sub(idle), findings(full));
        want(left.0 == 0 && left.1 < 10 && left.2.is_empty(), left)
    });
}
