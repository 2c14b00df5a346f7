//! A Nomad server on `host-a`, and its clients.

use super::node::Node;

pub const GUIDE: &str = include_str!("../../../../docs/guides/nomad.md");

/// Nothing here contacts an address outside of the lab.
const COMMON: &str = r#"data_dir = "/var/lib/nomad"
disable_update_check = true
advertise { http = "ADDRESS", rpc = "ADDRESS", serf = "ADDRESS" }
consul { auto_advertise = false, server_auto_join = false, client_auto_join = false }
"#;
const SERVER: &str = r#"server { enabled = true, bootstrap_expect = 1, heartbeat_grace = "5m" }"#;
const CLIENT: &str = r#"client {
  enabled = true, servers = ["192.0.2.1"], network_interface = "eth0", cpu_total_compute = 20000, gc_disk_usage_threshold = 99
  options = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault" }
}
plugin "docker" { config { infra_image = "pause:1", gc { image = false } } }
plugin "raw_exec" { config { enabled = true } }
"#;

/// `more` is added to the configuration.
pub fn install(node: &Node, more: &str) {
    let address = node.sh("ip -4 -br address show eth0 | grep -o '192[0-9.]*'");
    let is_server = address == "192.0.2.1";
    node.put(
        "/etc/nomad.d/nomad.hcl",
        &[&*COMMON.replace("ADDRESS", &address), if is_server { SERVER } else { CLIENT }, more].join("\n"),
    );
    if !is_server {
        node.install_cni_plugins("/opt/cni/bin");
        node.start_docker();
    }
    start(node);
}

pub fn start(node: &Node) {
    node.spawn("nomad", "/lab/nomad agent -config /etc/nomad.d");
    node.until("journalctl -u lab-nomad", "Nomad agent started");
}

/// The guide's job, with these texts replaced.
#[track_caller]
pub fn job(edits: &[(&str, &str)]) -> String {
    edits.iter().fold(tests::checks::guide::file(GUIDE, "api.nomad.hcl").to_owned(), |job, (old, new)| {
        assert!(job.contains(old), "the guide's job has no {old}");
        job.replacen(old, new, 1)
    })
}

/// A command that runs another in the first task on a client.
pub fn in_task(command: &str) -> String {
    format!("docker exec $(docker ps -qf name=^main- | tail -n 1) {command}")
}
