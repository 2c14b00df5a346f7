//! A Kubernetes control plane on `host-a`, and its nodes. The kubelets have only a node's rights.

use serde_json::json;

use super::node::Node;

pub const GUIDE: &str = include_str!("../../../../docs/guides/kubernetes.md");
/// The directories of the plugin list and of the plugins.
pub const USUAL: [&str; 2] = ["/etc/cni/net.d", "/opt/cni/bin"];
pub const GKE: [&str; 2] = ["/etc/cni/net.d", "/home/kubernetes/bin"];
pub const K3S: [&str; 2] = ["/var/lib/rancher/k3s/agent/etc/cni/net.d", "/var/lib/rancher/k3s/data/cni"];

const NEW_KEY: &str = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2";
/// The kubelet would change these settings of the real machine, so it gets stand-ins.
const SETTINGS: &str =
    "for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
      file=$(mktemp); echo ${setting#*=} >$file; mount --bind -o ro $file /proc/sys/${setting%=*}
    done; ln -sf /dev/null /dev/kmsg; mount --make-rshared /; echo 1 >/proc/sys/net/ipv4/ip_forward";
const CONTAINERD: &str = r#"version = 2
root = "/var/lib/docker/cri"
state = "/run/cri"
grpc.address = "/run/cri.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
"#;

/// A key and its certificate.
fn certify(control: &Node, subject: &str) -> String {
    let extensions = "-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:192.0.2.1,IP:10.96.0.1";
    control.sh(&format!("{NEW_KEY} -CA ca.pem -CAkey ca.key {extensions} -subj {subject} -keyout -")) + "\n"
}

/// Writes a kubeconfig as kubeadm does for a kubelet.
pub fn give_access(control: &Node, node: &Node, file: &str, subject: &str) {
    node.put(&format!("{file}.pem"), &certify(control, subject));
    let ca = control.sh("base64 -w 0 ca.pem");
    node.put(file, &format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: lab\ncontexts:\n- name: lab\n  context:\n    cluster: lab\n    user: lab\n\
         clusters:\n- name: lab\n  cluster:\n    server: https://192.0.2.1:6443\n    certificate-authority-data: {ca}\n\
         users:\n- name: lab\n  user:\n    client-certificate: {file}.pem\n    client-key: {file}.pem\n"
    ));
}

/// Also starts Docker there.
pub fn start_control_plane(control: &Node) {
    control.sh(&format!("{NEW_KEY} -subj /CN=lab -keyout ca.key -out ca.pem"));
    give_access(control, control, "/root/.kube/config", "/O=system:masters/CN=admin");
    control.spawn("etcd", "/lab/etcd --data-dir /tmp/etcd --unsafe-no-fsync --log-level error");
    control.spawn("api", "/lab/kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 192.0.2.1 \
        --service-cluster-ip-range 10.96.0.0/16 --tls-cert-file /root/.kube/config.pem --tls-private-key-file /root/.kube/config.pem \
        --client-ca-file /root/ca.pem --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction \
        --service-account-key-file /root/ca.pem --service-account-signing-key-file /root/ca.key \
        --service-account-issuer https://192.0.2.1 --kubelet-preferred-address-types InternalIP");
    control.start_docker();
    control.sh("docker save -o images.tar nginx:alpine pause:1");
    control.until("kubectl get --raw /readyz", "ok");
    let common = "--kubeconfig /root/.kube/config --leader-elect=false --secure-port 0";
    control
        .spawn("controllers", &format!("/lab/kube-controller-manager {common} --root-ca-file /root/ca.pem"));
    control.spawn("scheduler", &format!("/lab/kube-scheduler {common}"));
    control.put(
        "/root/Corefile",
        ".:5353 {\n kubernetes cluster.local {\n kubeconfig /root/.kube/config \
        lab\n }\n forward . 192.0.2.1\n}\n",
    );
    control.spawn("dns", "/lab/coredns -conf /root/Corefile");
    let ports = |port| {
        ["UDP", "TCP"]
            .map(|protocol| json!({ "name": protocol.to_lowercase(), "port": port, "protocol": protocol }))
    };
    let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": "dns" }, "spec": { "clusterIP": "10.96.0.10", "ports": ports(53) } });
    let subsets = json!([{ "addresses": [{ "ip": "192.0.2.1" }], "ports": ports(5353) }]);
    apply(
        control,
        &format!(
            "{service}{}",
            json!({ "apiVersion": "v1", "kind": "Endpoints", "metadata": { "name": "dns" }, "subsets": subsets })
        ),
    );
    control.sh("for name in prod staging tenant; do kubectl create namespace $name; done");
}

#[track_caller]
pub fn apply(control: &Node, manifest: &str) {
    control.put("/root/manifest", manifest);
    control.sh("kubectl apply --validate=false -f manifest");
}

/// The cluster's own plugin list for the node at 192.0.2.`number`.
pub fn plugin_list(number: u8) -> String {
    let ipam =
        json!({ "type": "host-local", "dataDir": "/run/ipam", "subnet": format!("10.244.{number}.0/24") });
    let bridge = json!({ "type": "bridge", "isDefaultGateway": true, "ipMasq": true, "hairpinMode": true, "ipam": ipam });
    let version = if number == 2 { "0.3.1" } else { "1.0.0" };
    json!({ "cniVersion": version, "name": "cluster", "plugins": [bridge, { "type": "portmap", "capabilities": { "portMappings": true } }] }).to_string()
}

/// Starts the node `node-NUMBER`, so its name is not that of its machine.
pub fn start_node(control: &Node, node: &Node, number: u8, [lists, plugins]: [&str; 2]) {
    node.install_cni_plugins(plugins);
    node.put(&format!("{lists}/10-cluster.conflist"), &plugin_list(number));
    node.put(
        "/root/containerd.toml",
        &format!("{CONTAINERD}cni = {{ bin_dir = {plugins:?}, conf_dir = {lists:?} }}\n"),
    );
    give_access(
        control,
        node,
        "/var/lib/kubelet/kubeconfig",
        &format!("/O=system:nodes/CN=system:node:node-{number}"),
    );
    give_access(control, node, "/root/proxy", "/CN=system:kube-proxy");
    let kubelet = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", "protectKernelDefaults": true,
        "cgroupsPerQOS": false, "enforceNodeAllocatable": [], "failSwapOn": false, "oomScoreAdj": 0,
        "evictionHard": { "nodefs.available": "0%" }, "imageGCHighThresholdPercent": 100,
        "staticPodPath": "/root/static", "containerRuntimeEndpoint": "unix:///run/cri.sock", "clusterDNS": ["10.96.0.10"], "clusterDomain": "cluster.local",
        "authentication": { "anonymous": { "enabled": true }, "webhook": { "enabled": false } }, "authorization": { "mode": "AlwaysAllow" },
    });
    node.sh("mkdir static");
    node.put("/root/kubelet.json", &kubelet.to_string());
    std::fs::copy(control.file("/root/images.tar"), node.file("/root/images.tar")).unwrap();
    start_services(node, number);
    control.until(&format!("kubectl get node node-{number}"), " Ready");
}

pub fn start_services(node: &Node, number: u8) {
    node.sh(&format!("{SETTINGS}; ip route add 10.244.{0}.0/24 via 192.0.2.{0}", 5 - number));
    node.spawn(
        "containerd",
        "-E PATH=/runtime:/usr/sbin:/usr/bin /runtime/containerd -c /root/containerd.toml",
    );
    node.until("/usr/bin/ctr -a /run/cri.sock -n k8s.io images import images.tar", "");
    node.spawn("kubelet", &format!(
        "/lab/kubelet --config /root/kubelet.json --kubeconfig=/var/lib/kubelet/kubeconfig --root-dir /var/lib/docker/kubelet \
         --node-ip 192.0.2.{number} --hostname-override node-{number}"
    ));
    node.spawn("proxy", &format!(
        "/lab/kube-proxy --kubeconfig /root/proxy --proxy-mode nftables --cluster-cidr 10.244.0.0/16 --conntrack-max-per-core 0 \
         --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 --oom-score-adj 0 --hostname-override node-{number}"
    ));
}

/// Creates the pod `namespace/name` on `node-2`.
#[track_caller]
pub fn run_pod(control: &Node, pod: &str, annotations: &[&str]) {
    let (namespace, name) = pod.split_once('/').unwrap();
    let annotations =
        String::from_iter(annotations.iter().map(|annotation| format!(" --annotations {annotation}")));
    control.sh(&format!(r#"kubectl run -n {namespace} {name} --image nginx:alpine{annotations} --overrides '{{"spec":{{"nodeName":"node-2"}}}}'"#));
}
