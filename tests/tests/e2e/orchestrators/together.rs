//! All three kinds of workloads in one network.

use tests::Lab;
use tests::underlay::internet::Internet;
use tests::underlay::topology::Nat;

use super::{cluster, node, nomad_lab};

#[test]
fn a_pod_an_allocation_and_a_container_behind_nat_call_each_other_under_rules() {
    let lab = Lab::new("together");
    let [a, b, c, d] = &node::boot(&lab);
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Masquerade, false);
    d.sh("ip link del eth0");
    site.lan.plug(&d.netns(), "eth0", &["192.168.1.5/24"]);
    d.sh("ip route add default via 192.168.1.1");
    cluster::start_control_plane(a);
    cluster::start_node(a, b, 2, cluster::USUAL);
    node::each([a, c], |node| nomad_lab::install(node, ""));
    d.start_docker();
    a.sh("warren network update shop --rules enforce --yes");
    b.sh(&format!("warren up {} --kubernetes shop=prod", a.token()));
    c.sh(&format!("warren up {}", a.token()));
    assert!(d.sh(&format!("warren up {}", a.token())).contains("remote host"));
    cluster::run_pod(a, "prod/pod", &["warren.network=shop"]);
    a.put("/root/job.hcl", &nomad_lab::job(&[]));
    a.sh("nomad job run -detach job.hcl");
    d.until("docker network ls", "shop");
    d.sh("docker run -d --network shop --name home nginx:alpine");
    for (app, count) in [("pod", 1), ("api", 2), ("home", 1)] {
        a.serves(app, count);
    }
    let ends = [
        ("pod", a, "kubectl exec -n prod pod --"),
        ("api", c, &nomad_lab::in_task("")),
        ("home", d, "docker exec home"),
    ];
    for (from, host, exec) in ends {
        for (to, ..) in ends.iter().filter(|(to, ..)| *to != from) {
            let call = format!("{exec} curl -sSm 3 {to}");
            host.until(&format!("! {call} 2>&1"), "Failed to connect");
            a.sh(&format!("warren allow --network shop {from} {to}:80"));
            host.until(&call, "Welcome");
        }
    }
}
