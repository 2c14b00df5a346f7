//! HAProxy, configured as in the guide, uses all containers of a large app.

use std::fs;

use tests::{Lab, eventually, process, seconds, want};

/// Enough backends for the DNS response to exceed 1232 bytes, the usual UDP payload limit of name servers.
const BACKENDS: usize = 76;

#[test]
fn haproxy_finds_all_containers_of_a_large_app() {
    process::need(&["haproxy", "curl"]);
    let lab = Lab::new("haproxy");
    let hosts = lab.region(&["a"]);
    let backends: Vec<_> = (0..BACKENDS).map(|n| hosts[0].bare_container(&format!("api{n}"))).collect();
    let addresses: Vec<_> =
        backends.iter().map(|backend| backend.join("shop", "api", "web").address).collect();
    let proxy = hosts[0].bare_container("proxy");
    proxy.join("shop", "proxy", "web");

    let guide = include_str!("../../../../docs/guides/proxies.md");
    let config = guide.split("```").find_map(|block| block.strip_prefix("haproxy\n")).unwrap();
    let file = lab.dir().join("haproxy.cfg");
    fs::write(&file, format!("{config}    stats uri /stats\n    stats show-legends\n")).unwrap();
    let mut command = proxy.netns().command("haproxy");
    command.args(["-q", "-n", "100", "-f"]).arg(file);
    let mut haproxy = process::spawn(command).unwrap();
    eventually(seconds(20), "HAProxy lists every container as a server", || {
        let stats =
            proxy.netns().command("curl").args(["-s", "http://127.0.0.1/stats;csv"]).output().unwrap();
        let stats = String::from_utf8_lossy(&stats.stdout);
        let servers = addresses.iter().filter(|address| stats.contains(&format!(",{address}:3000,"))).count();
        want(servers == BACKENDS, servers)
    });
    haproxy.kill().unwrap();
    haproxy.wait().unwrap();
}
