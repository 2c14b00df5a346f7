//! Ordinary set-ups of Kubernetes beside the guide's.

use serde_json::json;
use tests::checks::guide;
use tests::wait::pause;
use tests::{Lab, seconds};

use super::cluster::{self, GKE, GUIDE, K3S, apply, run_pod};
use super::kubernetes::{JOIN, LIST, in_pod};
use super::node::{self, Node, each};
use super::subjects::{check_all, subjects};

const GRANTS: &str = "--kubernetes shop=prod,staging --kubernetes old=prod";
const K3S_DATA: &str = "/var/lib/rancher/k3s/data";

#[test]
fn other_setups_of_kubernetes_work() {
    let lab = Lab::new("k8s-beyond");
    let nodes = node::boot(&lab);
    let [a, b, c] = &nodes;
    cluster::start_control_plane(a);
    each([(b, 2, GKE), (c, 3, K3S)], |(node, number, dirs)| cluster::start_node(a, node, number, dirs));

    // Neither containerd reads these directories.
    b.install_cni_plugins("/opt/cni/bin");
    c.install_cni_plugins(&format!("{K3S_DATA}/first/bin"));
    c.sh(&format!("ln -s first {K3S_DATA}/current"));
    add_service_range(a);

    a.sh("warren network create old --subnet 10.245.4.0/22");
    for node in [b, c] {
        node.sh(&format!("warren up {} {GRANTS}", a.token()));
    }
    a.until("docker network ls", "shop");
    a.sh("docker run -d --network shop --name db nginx:alpine");

    let subjects = subjects![
        the_plugin_is_where_containerd_looks,
        an_upgrade_of_k3s_changes_nothing,
        a_list_of_version_0_3_0_works,
        new_networks_avoid_the_services,
        a_namespace_finds_its_own_app_first,
        a_long_name_works_in_a_second_namespace,
        private_names_resolve_without_the_clusters_dns,
        a_drain_waits_for_a_pod_that_is_not_ready_yet,
        a_replacement_after_a_forced_deletion_gets_its_number,
        a_static_pod_outlives_its_object,
        a_recovered_pod_follows_its_readiness,
        a_certificate_of_version_1_works,
        a_kubeconfig_may_skip_the_verification,
        pods_start_after_containerd_has_moved_its_plugins,
        readiness_follows_a_restart_of_the_api_server,
        a_list_that_is_reverted_is_reported,
    ];
    check_all(&nodes, &subjects);
}

fn add_service_range(control: &Node) {
    let metadata = json!({ "name": "more" });
    let spec = json!({ "cidrs": ["10.245.0.0/16"] });
    let range = json!({ "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": metadata, "spec": spec });
    apply(control, &range.to_string());
    control.until("kubectl create service clusterip more --clusterip 10.245.5.5 --tcp 80", "created");
}

/// A pod in `prod` and in the network `shop`.
fn pod(name: &str, node: &str) -> serde_json::Value {
    let metadata = json!({ "name": name, "namespace": "prod", "annotations": { "warren.network": "shop" } });
    let probe = json!({ "httpGet": { "port": 80 }, "periodSeconds": 1, "failureThreshold": 1 });
    let container = json!({ "name": "main", "image": "nginx:alpine", "readinessProbe": probe });
    let spec = json!({ "nodeName": node, "containers": [container] });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec })
}

#[track_caller]
fn new_pod_serves(control: &Node, name: &str, node: &str) {
    apply(control, &pod(name, node).to_string());
    control.until(&format!("docker exec db curl -sm 2 {name}"), name);
}

fn the_plugin_is_where_containerd_looks([a, b, _]: &[Node; 3]) {
    b.until(&format!("cat {LIST}"), "warren");
    run_pod(a, "prod/plain", &[]);
    in_pod(a, "plain", "curl -sm 2 localhost", "Welcome");
    new_pod_serves(a, "first", "node-2");
}

fn an_upgrade_of_k3s_changes_nothing([a, _, c]: &[Node; 3]) {
    let list = format!("{}/10-cluster.conflist", K3S[0]);
    c.until(&format!("cat {list}"), "warren");
    let written = c.sh(&format!("stat -c %y {list}"));

    c.install_cni_plugins(&format!("{K3S_DATA}/second/bin"));
    c.sh(&format!("ln -sfn second {K3S_DATA}/current; systemctl restart warren"));
    new_pod_serves(a, "upgraded", "node-3");
    assert_eq!(c.sh(&format!("stat -c %y {list}")), written);
}

fn a_list_of_version_0_3_0_works([a, b, _]: &[Node; 3]) {
    b.put(LIST, &cluster::plugin_list(2).replace("0.3.1", "0.3.0"));
    let _restore = Cleanup(b, format!("echo '{}' >{LIST}", cluster::plugin_list(2)));
    b.until(&format!("cat {LIST}"), "warren");
    new_pod_serves(a, "early", "node-2");
}

/// Runs a script at the end of a subject, also after a failure.
struct Cleanup<'n>(&'n Node, String);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        self.0.sh(&self.1);
    }
}

fn new_networks_avoid_the_services([a, b, _]: &[Node; 3]) {
    b.reports("subnet-hides-services", "10.245.4.0/22 of network old");

    // `host-a` is no node, and has the range from gossip.
    let _remove = Cleanup(a, "for n in $(seq 60); do warren network rm net$n; done".to_owned());
    a.sh("for n in $(seq 60); do warren network create net$n; done");
    let networks = a.sh("warren network ls");
    assert_eq!(networks.matches("10.245.").count(), 1, "{networks}");

    b.sh("warren up --kubernetes shop=prod,staging");
    b.stops_reporting("subnet-hides-services");
}

fn a_namespace_finds_its_own_app_first([a, b, _]: &[Node; 3]) {
    for pod in ["prod/store", "staging/client"] {
        run_pod(a, pod, &[JOIN]);
    }
    run_pod(a, "staging/own", &[JOIN, "warren.app=store"]);
    for app in ["store", "store--staging", "client--staging"] {
        a.serves(app, 1);
    }
    let in_client = "kubectl exec -n staging client --";
    a.until(&format!("{in_client} curl -fsm 2 store.shop.internal"), "store");
    assert!(a.until(&format!("{in_client} curl -fsm 2 store"), "Welcome").ends_with("own"));
    assert!(b.sh("warren explain staging/client store").contains("store--staging.shop.internal"));

    // The stable address waits for a new pod for 30 s.
    a.sh("kubectl delete -n staging pod own");
    a.until(&format!("! {in_client} getent hosts store--staging"), "");
    a.sh(&format!("! {in_client} getent hosts store"));
}

fn a_long_name_works_in_a_second_namespace([a, ..]: &[Node; 3]) {
    let name = "a".repeat(58);
    run_pod(a, &format!("staging/{name}"), &[JOIN]);
    run_pod(a, "staging/caller", &[JOIN]);
    a.until(&format!("kubectl exec -n staging caller -- curl -sm 2 {name}"), &name);
}

fn private_names_resolve_without_the_clusters_dns([a, ..]: &[Node; 3]) {
    new_pod_serves(a, "asker", "node-2");
    a.sh("systemctl kill -s STOP lab-dns");
    let _resume = Cleanup(a, "systemctl kill -s CONT lab-dns".to_owned());

    // One query to CoreDNS would take 4 s.
    a.sh("kubectl exec -n prod asker -- curl -fsSm 2 db.shop.internal");
}

fn a_drain_waits_for_a_pod_that_is_not_ready_yet([a, ..]: &[Node; 3]) {
    a.sh("docker run -d --network shop --name moving-1 --label warren.app=moving nginx:alpine");
    a.until("docker exec db curl -sm 2 moving", "Welcome");
    let mut successor = pod("moving", "node-2");
    successor["spec"]["containers"][0]["env"] = json!([{ "name": "BROKEN", "value": "1" }]);
    apply(a, &successor.to_string());
    in_pod(a, "moving", "curl -sm 2 localhost", "503");

    a.spawn("drain", "-p RemainAfterExit=yes warren drain moving-1");
    // Longer than a drain waits beside a replica that serves.
    pause(seconds(7));
    assert_eq!(a.failures_of_30("moving"), 0);

    in_pod(a, "moving", "touch /tmp/ready", "");
    let log = a.until("journalctl -u lab-drain", "moving-1 is drained");
    assert!(!log.contains("note:"), "{log}");
    assert_eq!(a.failures_of_30("moving"), 0);
}

fn a_replacement_after_a_forced_deletion_gets_its_number([a, b, c]: &[Node; 3]) {
    let set = guide::file(GUIDE, "api.yaml").replace(": api", ": pg").replace("Deployment", "StatefulSet");
    apply(a, &set);
    a.serves("pg", 2);

    // The old pod keeps its number until its kubelet hears of the deletion, and the new one starts on the other node.
    let old_node = a.sh("kubectl get pod -n prod pg-0 -o jsonpath={.spec.nodeName}");
    let machine = if old_node == "node-2" { b } else { c };
    a.sh(&format!("kubectl cordon {old_node}"));
    machine.sh("systemctl kill --kill-who=main -s STOP lab-kubelet");
    let resume = Cleanup(machine, "systemctl kill --kill-who=main -s CONT lab-kubelet".to_owned());
    let _uncordon = Cleanup(a, format!("kubectl uncordon {old_node}"));
    a.sh("kubectl delete pod -n prod pg-0 --force");
    a.until("warren ps -a", "pg.web.3");
    drop(resume);

    a.until("warren ps -a >members; ! grep pg.web.3 members", "");
    a.until("docker exec db curl -sm 2 1.web.pg.shop.internal", "pg-0");
    a.serves("pg", 2);
}

fn a_static_pod_outlives_its_object([a, b, _]: &[Node; 3]) {
    b.put("/root/static/fixed.json", &pod("fixed", "").to_string());
    a.serves("fixed-node-2", 1);

    let uid = "kubectl get pod -n prod fixed-node-2 -o jsonpath={.metadata.uid}";
    let first = a.sh(uid);
    a.sh("kubectl delete pod -n prod fixed-node-2 --force");
    a.until(&format!("{uid} | grep -v {first}"), "-");
    a.serves("fixed-node-2", 1);
}

fn a_recovered_pod_follows_its_readiness([a, b, _]: &[Node; 3]) {
    new_pod_serves(a, "recovered", "node-2");
    in_pod(a, "recovered", "rm /tmp/ready", "");
    a.serves("recovered", 0);

    b.stop_agent();
    b.sh("rm /var/lib/warren/members/*; systemctl start warren");
    b.until("warren ps", "recovered.web.1");
    in_pod(a, "recovered", "touch /tmp/ready", "");
    a.serves("recovered", 1);
    b.stops_reporting("network-not-joined");
    in_pod(a, "recovered", "getent hosts kubernetes.default", "10.96.0.1");
}

/// Has the agent of `node-3` use a copy of its kubelet's kubeconfig, after these edits of `sed`.
#[track_caller]
fn works_with_kubeconfig([a, _, c]: &[Node; 3], name: &str, edits: &str) {
    c.sh(&format!("sed {edits} /var/lib/kubelet/kubeconfig >{name}; warren up {GRANTS} --kubeconfig {name}"));
    new_pod_serves(a, name, "node-3");
    a.serves(name, 1);
}

fn a_certificate_of_version_1_works(nodes @ [a, _, c]: &[Node; 3]) {
    // OpenSSL issues version 1 if there are no extensions, but since 3.2 only on request.
    let pem = a.sh("openssl req -new -newkey rsa:2048 -nodes -subj /O=system:nodes/CN=system:node:node-3 -keyout v1.key -out v1.csr
        openssl x509 -req -in v1.csr -CA ca.pem -CAkey ca.key -out v1.pem
        openssl x509 -in v1.pem -text | grep -q 'Version: 1' || openssl req -x509v1 -in v1.csr -CA ca.pem -CAkey ca.key -out v1.pem
        openssl x509 -in v1.pem -text | grep -q 'Version: 1'; cat v1.key v1.pem");
    c.put("/root/v1.pem", &pem);
    works_with_kubeconfig(nodes, "microk8s", "s,/var/lib/kubelet/kubeconfig.pem,/root/v1.pem,");
}

fn a_kubeconfig_may_skip_the_verification(nodes: &[Node; 3]) {
    works_with_kubeconfig(
        nodes,
        "insecure",
        "'s/certificate-authority-data.*/insecure-skip-tls-verify: true/'",
    );
}

/// Before 1.31, each upgrade of k3s does that.
fn pods_start_after_containerd_has_moved_its_plugins([a, b, _]: &[Node; 3]) {
    b.install_cni_plugins("/moved/bin");
    b.sh(&format!("sed -i s,{},/moved/bin, containerd.toml; systemctl restart lab-containerd", GKE[1]));
    run_pod(a, "prod/unmoved", &[]);
    in_pod(a, "unmoved", "curl -sm 2 localhost", "Welcome");

    b.reports("plugin-list-unusable", "/moved/bin/warren is missing");
    b.repair("plugin-list-unusable");
    new_pod_serves(a, "moved", "node-2");
}

fn readiness_follows_a_restart_of_the_api_server([a, b, _]: &[Node; 3]) {
    new_pod_serves(a, "watched", "node-2");
    a.sh("systemctl restart lab-api");
    in_pod(a, "watched", "rm /tmp/ready", "");
    a.serves("watched", 0);
    b.stops_reporting("kubernetes-unreachable");
}

fn a_list_that_is_reverted_is_reported([a, b, _]: &[Node; 3]) {
    b.put("/root/list", &cluster::plugin_list(2));
    let revert = format!("if grep -q warren {LIST}; then cp /root/list {LIST}; echo >>/root/reverts; fi");
    b.put("/root/cilium", &format!("for n in $(seq 2000); do {revert}; sleep 0.1; done"));
    b.spawn("cilium", "sh /root/cilium");
    let cilium = Cleanup(b, "systemctl stop lab-cilium".to_owned());

    b.reports("plugin-list-contested", "cni.exclusive=false");
    b.sh(": >reverts");
    pause(seconds(5));
    assert!(b.sh("wc -l <reverts").parse::<u32>().unwrap() <= 1);

    drop(cilium);
    b.stops_reporting("plugin-list-contested");
    new_pod_serves(a, "shared", "node-2");
}
