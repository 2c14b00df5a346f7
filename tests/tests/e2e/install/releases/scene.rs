//! A small region that every release can run: two hosts, three networks and five containers.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;

use serde_json::{Value, json};
use tests::ids::{AP, PN, PN2, PN3};
use tests::underlay::internet::wait_for_path;
use tests::underlay::topology::deny_by_default;
use tests::{Container, Host, Lab, Outcome, eventually, process, seconds, want};

pub const ALLOCATION: &str = "7cd08c6c-86c8-0bfa-f7ca-338466447711";
pub const POD: &str = "0f6b1c5e-3a52-4d7b-9c1e-8a2f4e6d9b30";

/// A host that may use only `PN3`, and its member. Both stop on drop.
pub struct LimitedHost {
    _container: Container,
    _host: Host,
}

pub struct Scene {
    pub hosts: [Host; 2],
    /// Two in `PN`, two in `PN2`, and one that CNI has attached to `PN`.
    pub containers: Vec<Container>,
    pub lab: Lab,
}

#[track_caller]
fn attach_by_api(host: &Host, container: &Container, request: &Value) {
    let path = format!("/v1/networks/{PN}/members/{}", container.name());
    let answer = host.api("PUT", &path, "application/json", request.to_string().as_bytes()).unwrap();
    assert_eq!(answer.status, 200, "{}", answer.body);
}

impl Scene {
    /// Sets up the region with nothing but this binary.
    pub fn start(name: &str, binary: &Path) -> Scene {
        let lab = Lab::new(name);
        let (hosts, region) = (["a", "b"].map(|name| lab.host(name)), lab.dir().join("region"));
        fs::remove_dir_all(&region).unwrap();
        hosts.iter().for_each(|host| host.install(binary));
        hosts[0]
            .warren(&["region", "init", "--region", tests::lab::REGION, "--dir", region.to_str().unwrap()])
            .ok();
        for host in &hosts {
            host.issue(&region, &["--days", "3650"]).ok();
            host.start_agent();
        }
        hosts.iter().for_each(Host::wait_ready);
        hosts[0].warren(&["network", "create", PN2, "--subnet", "10.241.0.0/24", "--forward", "off"]).ok();
        hosts[0].warren(&["network", "create", PN3, "--subnet", "10.242.0.0/24"]).ok();
        eventually(seconds(10), "b knows the networks", || {
            let networks = hosts[1].warren(&["network", "ls", "-o", "json"]).rows();
            want(networks.len() == 2, networks)
        });
        let mut containers = Vec::new();
        for (network, host) in
            [PN, PN2].into_iter().flat_map(|network| hosts.iter().map(move |host| (network, host)))
        {
            let container = host.container(&format!("c{}", containers.len()));
            let netns = container.netns().path().display().to_string();
            let options = ["--network", network, "--app", AP, "--publish", "tcp/80:http", "--netns", &netns];
            host.warren(&[&["attach", "--id", container.name()], &options[..]].concat()).ok();
            containers.push(container);
        }
        containers.push(hosts[0].bare_container("c4"));
        let scene = Scene { hosts, containers, lab };
        scene.cni(binary, "ADD").ok();
        scene.talks();
        scene
    }

    /// Gives `PN2` stable addresses and a rule, and has host a deny a connection. Needs 0.3.0 or later.
    pub fn add_rules(&self) {
        let a = &self.hosts[0];
        a.make_issuer();
        a.warren(&["allow", "--network", PN2, AP, &format!("{AP}:80")]).ok();
        a.warren(&["network", "update", PN2, "--balance", "on", "--rules", "enforce", "--yes"]).ok();
        let client = &self.containers[3];
        eventually(seconds(20), "a denial is saved", || {
            for address in client.addresses(&tests::ids::name(AP, PN2)) {
                client.ask_tcp(address, 81).unwrap_err();
            }
            // The surface has the fields of an edge only if the map has one.
            let map = a.warren(&["map", PN2, "-o", "json"]).json();
            want(map[0]["edges"][0].is_object(), map)?;
            self.has_saved("denials.json")
        });
    }

    /// Gives host a an invitation, a former address, and a link in place of VXLAN. Needs 0.3.0 or later.
    pub fn add_history(&self) {
        let [a, b] = &self.hosts;
        a.warren(&["invite"]).ok();
        let gone = a.container("gone");
        gone.join(PN, AP, "web");
        gone.detach(PN).ok();
        deny_by_default(b.netns(), &[tests::host::GOSSIP_PORT]);
        wait_for_path(a, b, "direct", seconds(60));
        // An address becomes a former one after a cool-down of 35 s.
        for file in ["former-addresses.json", "paths.json"] {
            eventually(seconds(60), "the file is saved", || self.has_saved(file));
        }
    }

    /// Attaches an allocation and a pod to `PN` on host a, by the route that the CNI plugin uses. Needs 0.4.0 or later.
    pub fn add_placements(&mut self) {
        let a = &self.hosts[0];
        for (kind, id) in [("allocation", ALLOCATION), ("pod", POD)] {
            let container = a.container(kind);
            let request = json!({
                "app": "api",
                "aliases": [format!("{kind}-0")],
                "balance": "always",
                "container_id": id,
                "netns": { "path": container.netns().path() },
                "placement": { kind: id },
            });

            attach_by_api(a, &container, &request);
            self.containers.push(container);
        }
    }

    /// Gives host a a lasting warning. The surface has the fields of a finding only if the status has one.
    pub fn add_finding(&mut self) {
        let a = &self.hosts[0];
        let container = a.container("warned");
        let request =
            json!({ "netns": { "path": container.netns().path() }, "warnings": ["an option is ignored"] });
        attach_by_api(a, &container, &request);

        eventually(seconds(10), "the status has the warning", || {
            let status = a.warren(&["status"]).stdout;
            want(status.contains("an option is ignored"), status)
        });
        self.containers.push(container);
    }

    /// Adds the host pi, and an invitation with the same limit. Needs 0.5.0 or later.
    pub fn add_limited_host(&self, binary: &Path) -> LimitedHost {
        let a = &self.hosts[0];
        a.warren(&["invite", "--network", PN3]).ok();

        // The lab issues a certificate without a limit, and with today's binary.
        let pi = self.lab.host("pi");
        let region = self.lab.dir().join("region");
        for file in ["pi.pem", "pi.key"] {
            fs::remove_file(region.join(file)).unwrap();
        }
        pi.install(binary);
        pi.issue(&region, &["--days", "3650", "--network", PN3]).ok();
        pi.set("gossip.remote", "true").set("gossip.seeds", &a.address().to_string());
        pi.restart_agent();
        wait_for_path(a, &pi, "vxlan", seconds(30));
        eventually(seconds(60), "pi has the rules", || want(pi.dir().join("state/rules.json").exists(), ()));

        let container = pi.container("copy");
        container.join(PN3, "copy", "web");
        super::wait_for_saved_members(a, 3);
        LimitedHost { _container: container, _host: pi }
    }

    /// Gives host a an internal network, with a stored forward in each direction. Needs 0.7.0 or later.
    pub fn add_forwards(&self) {
        let a = &self.hosts[0];
        a.shell("warren network create back --internal").ok();
        a.shell("warren expose -d --network back db 127.0.0.1:5432 127.0.0.1:53/udp").ok();
        a.shell("warren forward -d --network back 8080=db:5432").ok();
        super::wait_for_saved_members(&self.hosts[1], 8);
    }

    /// Gives host a a guest, an exposed service with a label, and a withdrawn invitation. Needs 0.8.0 or later.
    pub fn add_guest_label_and_withdrawal(&self) {
        let a = &self.hosts[0];
        a.shell("warren guest add alice --network back --for 3000d --endpoint vpn.example.org").ok();
        a.shell("warren expose -d --network back wiki 127.0.0.1:8000 --label traefik.enable=true").ok();
        a.shell(&format!("warren invite rm {}", a.shell("warren invite").token())).ok();
        super::wait_for_saved_members(&self.hosts[1], 10);
    }

    /// Gives host a a container that has taken an ordinal over, and its predecessor. Needs 0.9.0 or later.
    pub fn add_takeover(&mut self) {
        for name in ["predecessor", "successor"] {
            let container = self.hosts[0].container(name);
            container.attach("back", "api", &["--ordinal", "7", "--takeover"]).ok();
            self.containers.push(container);
        }
        super::wait_for_saved_members(&self.hosts[1], 12);
    }

    fn has_saved(&self, file: &str) -> Result<(), String> {
        want(self.hosts[0].dir().join("state").join(file).exists(), file)
    }

    /// Calls the CNI plugin for the last container.
    pub fn cni(&self, binary: &Path, command: &str) -> Outcome {
        let (container, socket) = (&self.containers[4], self.hosts[0].socket());
        let mut config = json!({ "cniVersion": "1.1.0", "name": "shop", "type": "warren", "network": PN, "app": AP, "socket": socket });
        config["cni.dev/valid-attachments"] = json!([{ "containerID": container.name(), "ifname": "eth1" }]);
        let mut plugin = process::command(binary.to_str().unwrap(), process::Place::Here);
        plugin.envs([
            ("CNI_COMMAND", command),
            ("CNI_CONTAINERID", container.name()),
            ("CNI_IFNAME", "eth1"),
        ]);
        plugin.env("CNI_NETNS", container.netns().path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = plugin.spawn().unwrap();
        child.stdin.take().unwrap().write_all(config.to_string().as_bytes()).unwrap();
        Outcome::of(format!("CNI {command}"), &child.wait_with_output().unwrap())
    }

    /// Waits until each container resolves and reaches all members of its network.
    #[track_caller]
    pub fn talks(&self) {
        for (container, (network, members)) in
            self.containers.iter().zip([(PN, 3), (PN, 3), (PN2, 2), (PN2, 2), (PN, 3)])
        {
            eventually(seconds(20), &format!("{} reaches its network", container.name()), || {
                let addresses = container.addresses(&tests::ids::name(AP, network));
                want(
                    addresses.len() == members && addresses.iter().all(|to| container.ping(*to, 100)),
                    addresses,
                )
            });
        }
    }

    /// What must survive an upgrade: members, their keys, and networks.
    pub fn facts(&self) -> Vec<Value> {
        let pick = |rows: Vec<Value>, fields: &[&str]| -> Value {
            rows.iter().map(|row| fields.iter().map(|field| row[field].clone()).collect::<Value>()).collect()
        };
        let of_host = |host: &Host| {
            let entries = super::files(&host.dir().join("state/members"));
            let entries =
                entries.iter().map(|file| serde_json::from_slice(&fs::read(file).unwrap()).unwrap());
            let members = ["member", "container", "network", "address", "ordinal", "ports", "ifname"];
            [
                pick(host.warren(&["ps", "-o", "json"]).rows(), &members),
                pick(entries.collect(), &["member", "private_key"]),
                pick(
                    host.warren(&["network", "ls", "-o", "json"]).rows(),
                    &["network", "subnet", "vni", "forward"],
                ),
            ]
        };
        self.hosts.iter().flat_map(of_host).collect()
    }
}
