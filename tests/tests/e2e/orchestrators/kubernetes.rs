//! Two nodes, one of them with the directories of k3s, and a Docker host outside of the cluster.

use tests::checks::guide;
use tests::wait::pause;
use tests::workloads::load::Load;
use tests::{Lab, seconds};

use super::cluster::{self, GUIDE, K3S, USUAL, apply, run_pod};
use super::node::{self, Node, each, loses_nothing};

pub const JOIN: &str = "warren.network=shop";
pub const LIST: &str = "/etc/cni/net.d/10-cluster.conflist";
const CLUSTER_NAME: &str = "getent hosts kubernetes.default";

fn after_the_guide(lab: &Lab) -> [Node; 3] {
    let nodes = node::boot(lab);
    let [a, b, c] = &nodes;
    cluster::start_control_plane(a);
    each([(b, 2, USUAL), (c, 3, K3S)], |(node, number, dirs)| cluster::start_node(a, node, number, dirs));
    node::follow_guide(GUIDE, "api.yaml", &nodes);
    a.serves("api", 2);
    nodes
}

/// Waits until a command in a pod of `prod` prints these words.
#[track_caller]
pub fn in_pod(control: &Node, pod: &str, command: &str, words: &str) {
    control.until(&format!("kubectl exec -n prod {pod} -- {command}"), words);
}

#[test]
fn the_guide_works() {
    let lab = Lab::new("k8s-guide");
    let nodes = after_the_guide(&lab);
    for (command, words) in [
        (CLUSTER_NAME, "10.96.0.1"),
        ("getent hosts outside.example", "192.0.2.1"),
        ("dig +tcp kubernetes.default.svc.cluster.local", "10.96.0.1"),
        ("dig +tcp db.shop.internal", "ANSWER: 1"),
    ] {
        in_pod(&nodes[0], "deploy/api", command, words);
    }
    nodes.iter().for_each(Node::is_well);
}

#[test]
fn deploys_lose_no_request() {
    let lab = Lab::new("k8s-deploys");
    let [a, b, _c] = &after_the_guide(&lab);
    a.sh("kubectl expose -n prod deploy/api --port 80 --cluster-ip 10.96.0.80");
    b.until("curl -sm 1 10.96.0.80", "Welcome");
    let loads = || (a.load(), Some(Load::start(&b.netns(), ([10, 96, 0, 80], 80).into(), 100, false)));
    let change = |command: &str| {
        a.sh(&format!("kubectl -n prod {command}; kubectl -n prod rollout status deploy/api --timeout 120s"));
        a.until("[ $(kubectl get pods -n prod -o name | wc -l) = 4 ]", "");
        a.serves("api", 4);
    };
    loses_nothing("scale-up", loads(), || change("scale deploy/api --replicas 4"));
    loses_nothing("rolling update", loads(), || change("rollout restart deploy/api"));
    loses_nothing("failing canary", loads(), || {
        a.sh("kubectl set env -n prod deploy/api BROKEN=1");
        a.until("kubectl get pods -n prod | grep 0/1", "Running");
        pause(seconds(5));
        change("rollout undo deploy/api");
    });
    loses_nothing("node drain", loads(), || change("drain node-3"));
}

#[test]
fn names_follow_workloads_and_namespaces() {
    let lab = Lab::new("k8s-names");
    let [a, b, _c] = &after_the_guide(&lab);
    b.sh("warren up --kubernetes shop=prod,staging");
    let set = guide::file(GUIDE, "api.yaml").replace(": api", ": kafka").replace("Deployment", "StatefulSet");
    apply(a, &set);
    run_pod(a, "prod/plain", &[]);
    run_pod(a, "staging/thief", &[JOIN, "warren.app=api"]);
    run_pod(a, "prod/thief", &[JOIN, "warren.app=api--staging"]);
    run_pod(a, "tenant/api", &[JOIN]);
    a.until("kubectl get events -n tenant", "pods of the namespace tenant may not join the network shop");
    a.until("kubectl get events -n prod", "could be that of another namespace");
    a.sh("kubectl delete --timeout 60s -n tenant pod api; kubectl delete --timeout 60s -n prod pod thief");
    a.until("docker exec db wget -qO- api--staging", "thief");
    a.serves("api", 2);
    in_pod(a, "plain", CLUSTER_NAME, "10.96.0.1");
    a.serves("plain", 0);
    a.serves("kafka", 2);
    for name in ["kafka-1", "2.web.kafka.shop.internal"] {
        a.until(&format!("docker exec db wget -qO- {name}"), "kafka-1");
    }
    a.sh("warren explain prod/kafka-0 prod/kafka-1");
    b.sh("warren env --network shop staging/thief; warren drain staging/thief");
    a.serves("api--staging", 0);
    for (command, ready) in [("rm", 1), ("touch", 2)] {
        in_pod(a, "kafka-1", &format!("{command} /tmp/ready"), "");
        a.serves("kafka", ready);
    }
    // A pod's very first query.
    for n in 0..5 {
        a.sh(&format!(
            "kubectl run -n prod once{n} --image nginx:alpine --annotations {JOIN} --restart \
            Never -- wget -qO- db"
        ));
    }
    (0..5).for_each(|n| _ = a.until(&format!("kubectl logs -n prod once{n}"), "Welcome"));
    a.sh(&format!("kubectl annotate -n prod pod plain {JOIN}"));
    b.reports("network-not-joined", "kubectl delete pod -n prod plain");
    a.sh("kubectl delete -n prod pod plain");
    b.sh("warren drain --off staging/thief");
    b.is_well();
    run_pod(a, "prod/typo", &["warren/network=shop"]);
    b.reports("option-ignored", "warren/network of prod/typo");
    assert!(
        b.sh("warren up --kubernetes shop=tenant,prod --kubernetes shpo=prod 2>&1")
            .contains("no network shpo")
    );
    b.reports("namespace-unlisted", "staging/thief");
    run_pod(a, "tenant/api", &[JOIN]);
    b.reports("app-shared", "the app api");
}

#[test]
fn the_cluster_survives_whatever_happens_to_warren() {
    let lab = Lab::new("k8s-faults");
    let [a, b, c] = &mut after_the_guide(&lab);
    let starts_and_ends = |name: &str| {
        run_pod(a, &format!("prod/{name}"), &[]);
        in_pod(a, name, CLUSTER_NAME, "10.96.0.1");
        a.sh(&format!("kubectl delete --timeout 60s -n prod pod {name}"));
    };
    for pod in ["prod/stays", "prod/ends"] {
        run_pod(a, pod, &[JOIN]);
    }
    for app in ["stays", "ends"] {
        a.serves(app, 1);
    }
    b.stop_agent();
    run_pod(a, "prod/waits", &[JOIN]);
    starts_and_ends("without-agent");
    a.sh("kubectl delete --timeout 60s -n prod pod ends");
    in_pod(a, "stays", CLUSTER_NAME, "10.96.0.1");
    b.sh("systemctl start warren");
    for (app, count) in [("waits", 1), ("ends", 0)] {
        a.serves(app, count);
    }

    // The cluster's network writes its list again: in place, not at all for a while, and under an earlier name.
    b.put(LIST, &cluster::plugin_list(2));
    b.until(&format!("cat {LIST}"), "warren");
    b.sh(&format!("rm {LIST}"));
    b.reports("plugin-list-unusable", "has no plugin list");
    assert_eq!(b.sh("find /etc/cni/net.d -name '*.conf*'"), "");
    for file in [LIST, "/etc/cni/net.d/05-other.conflist"] {
        b.put(file, &cluster::plugin_list(2));
    }
    b.until("cat /etc/cni/net.d/05-*", "warren");
    b.sh("rm /opt/cni/bin/warren");
    b.reports("plugin-list-unusable", "/opt/cni/bin/warren is missing");
    starts_and_ends("without-plugin");
    b.repair("plugin-list-unusable");
    b.sh("mv /var/lib/kubelet/kubeconfig.pem /tmp; systemctl restart warren");
    b.reports("kubernetes-unreachable", "kubeconfig.pem");
    a.serves("stays", 1);
    cluster::give_access(a, b, "/var/lib/kubelet/kubeconfig", "/O=system:nodes/CN=system:node:node-2");
    b.is_well();

    b.0.cut_power();
    b.plug(&lab, 2);
    b.sh("systemctl start warren");
    cluster::start_services(b, 2);
    in_pod(a, "stays", "curl -sSm 2 db", "Welcome");
    a.serves("api", 2);

    c.sh("warren up --no-kubernetes");
    c.until(&format!("! grep -r warren {}", K3S[0]), "");
    b.put("/etc/cni/net.d/99-own.conf", r#"{"type": "warren", "name": "own"}"#);
    assert!(b.sh("warren down --yes 2>&1").contains("99-own.conf still names the plugin"));
    in_pod(a, "stays", CLUSTER_NAME, "10.96.0.1");
    a.sh("kubectl delete --timeout 60s -n prod pod stays");
    starts_and_ends("after-down");
}
