//! Tests of the CNI plugin, called directly and through a real containerd.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use hickory_proto::rr::RecordType;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tests::clients::dns;
use tests::clients::traffic::{Echo, ask_tcp, ask_udp};
use tests::ids::{AP, AP2, PN, name};
use tests::programs::docker::{Docker, IMAGE};
use tests::{Container, Host, Lab, Netns, eventually, process, seconds, want};

const PORT: u16 = 3000;

/// Calls the plugin as a runtime would. Returns whether it succeeded, and its output.
fn call(command: &str, config: &Value, environment: &[(&str, &str)]) -> (bool, Value) {
    let output = start(command, config, environment).wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let reply = if text.trim().is_empty() { Value::Null } else { serde_json::from_str(&text).unwrap() };
    (output.status.success(), reply)
}

/// Starts the plugin without waiting for it.
fn start(command: &str, config: &Value, environment: &[(&str, &str)]) -> Child {
    let mut plugin = process::command(&process::warren().display().to_string(), process::Place::Here);
    plugin.env("CNI_COMMAND", command).env("CNI_PATH", "/opt/cni/bin").envs(environment.iter().copied());
    let mut child = plugin.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(config.to_string().as_bytes()).unwrap();
    child
}

fn config(host: &Host, version: &str) -> Value {
    let socket = host.socket().display().to_string();
    json!({ "cniVersion": version, "name": "shop", "type": "warren", "network": PN, "app": AP, "socket": socket })
}

fn of<'a>(container: &'a Container, path: &'a str) -> Vec<(&'a str, &'a str)> {
    vec![("CNI_CONTAINERID", container.name()), ("CNI_NETNS", path), ("CNI_IFNAME", "eth1")]
}

#[test]
fn every_command_works_in_every_spec_version() {
    let lab = Lab::new("cni");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let (ok, versions) = call("VERSION", &json!({ "cniVersion": "1.0.0" }), &[]);
    assert!(ok && versions["supportedVersions"].as_array().unwrap().contains(&json!("1.1.0")), "{versions}");
    for (number, version) in ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"].iter().enumerate() {
        let container = host.bare_container(&format!("c{number}"));
        let path = container.netns().path().display().to_string();
        let (config, of) = (config(host, version), of(&container, &path));
        let (ok, result) = call("ADD", &config, &of);
        assert!(ok, "{version}: {result}");
        assert_eq!(call("ADD", &config, &of), (true, result.clone()), "the call is idempotent");
        let address = result["ips"][0]["address"].as_str().unwrap();
        assert!(container.netns().run("ip -o -4 address show dev eth1").contains(address), "{address}");
        assert!(container.netns().run("ip link show lo").contains("UP"));
        assert!(call("CHECK", &config, &of).0, "{version}");
        assert_eq!(call("DEL", &config, &of), (true, Value::Null), "{version}");
        let gone = [("CNI_CONTAINERID", container.name()), ("CNI_NETNS", ""), ("CNI_IFNAME", "eth1")];
        assert_eq!(call("DEL", &config, &gone), (true, Value::Null), "DEL is idempotent");
        assert!(!call("CHECK", &config, &of).0, "{version}");
    }
    restarted_under_its_id(host);
    a_second_interface_is_refused(host);
    lab.assert_clean();
}

/// Checks that ADD succeeds when a runtime restarts a container under the same id, even if the agent has not yet
/// noticed that the container exited.
#[track_caller]
fn restarted_under_its_id(host: &Host) {
    let config = config(host, "1.1.0");
    for turn in ["first", "second", "third"] {
        // The container exits when it is dropped at the end of this iteration.
        let container = host.container_of_process(turn);
        let path = container.netns().path().display().to_string();
        let of = [("CNI_CONTAINERID", "again"), ("CNI_NETNS", &path), ("CNI_IFNAME", "eth1")];
        let (ok, reply) = call("ADD", &config, &of);
        assert!(ok, "{turn}: {reply}");
    }
}

/// warren's own namespaces have devices with these names, and so may the host.
#[test]
fn names_of_interfaces_in_other_namespaces_do_not_clash() {
    let lab = Lab::new("ifnames");
    let hosts = lab.region_without_links(&["a", "b"]);
    let host = &hosts[0];
    host.netns().run("ip link add vxlan0 type vxlan id 7 dstport 8472");
    let (_server, attached) = hosts[1].web();

    let config = config(host, "1.1.0");
    for ifname in ["eth0", "vxlan0", "br0"] {
        let container = host.bare_container(ifname);
        let path = container.netns().path().display().to_string();
        let environment = [("CNI_CONTAINERID", ifname), ("CNI_NETNS", &path), ("CNI_IFNAME", ifname)];
        let (is_added, reply) = call("ADD", &config, &environment);
        assert!(is_added, "{ifname}: {reply}");

        // The next agent finds the member in the journal, and no interface.
        host.kill_agent();
        container.netns().run(&format!("ip link delete {ifname}"));
        host.restart_agent();
        eventually(seconds(20), "the other host answers", || {
            want(container.ping(attached.address, 100), ifname)
        });
        assert!(call("DEL", &config, &environment).0, "{ifname}");
    }
}

#[test]
fn a_del_that_misses_a_running_agent_is_carried_out_later() {
    let lab = Lab::new("cni-missed");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let config = config(host, "1.1.0");
    let container = host.bare_container("c0");
    let path = container.netns().path().display().to_string();
    assert!(call("ADD", &config, &of(&container, &path)).0);

    let hidden = host.socket().with_extension("hidden");
    std::fs::rename(host.socket(), &hidden).unwrap();
    assert!(call("DEL", &config, &of(&container, &path)).0);
    std::fs::rename(&hidden, host.socket()).unwrap();

    eventually(seconds(20), "the member is released", || {
        let members = host.members();
        want(members.iter().all(|member| member["state"] == "released"), members)
    });
    lab.assert_clean();
}

/// The runtime kills an ADD that takes too long, then calls DEL.
#[test]
fn a_killed_add_does_not_complete_after_its_del() {
    let lab = Lab::new("cni-killed");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let config = config(host, "1.1.0");
    for turn in 0..5 {
        let container = host.bare_container(&format!("c{turn}"));
        let path = container.netns().path().display().to_string();
        // Both calls wait in the socket's queue until the agent resumes.
        host.signal_agent(Signal::STOP);
        let body = json!({ "app": AP, "ifname": "eth1", "netns": { "path": path } }).to_string();
        let mut add = UnixStream::connect(host.socket()).unwrap();
        write!(
            add,
            "PUT /v1/networks/{PN}/members/cni:shop:c{turn}:eth1 HTTP/1.1\r\nhost: warren\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        drop(add);
        let del = start("DEL", &config, &of(&container, &path));
        host.signal_agent(Signal::CONT);
        assert!(del.wait_with_output().unwrap().status.success());
    }
    // Once this attach completes, all earlier calls have finished.
    let last = host.container("last");
    last.join(PN, AP, "web");
    let live: Vec<Value> = host.members().into_iter().filter(|m| m["state"] != "released").collect();
    assert!(live.len() == 1 && live[0]["container"] == "last", "{live:?}");
    last.detach(PN).ok();
    lab.assert_clean();
}

#[track_caller]
fn a_second_interface_is_refused(host: &Host) {
    let container = host.bare_container("twice");
    let path = container.netns().path().display().to_string();
    let of = |ifname| [("CNI_CONTAINERID", "twice"), ("CNI_NETNS", path.as_str()), ("CNI_IFNAME", ifname)];
    let mut config = config(host, "1.1.0");
    assert!(call("ADD", &config, &of("eth1")).0);
    for chained in [false, true] {
        if chained {
            config["prevResult"] = json!({ "cniVersion": "1.1.0", "interfaces": [{ "name": "eth2" }] });
        }
        let (ok, reply) = call("ADD", &config, &of("eth2"));
        let message = reply["msg"].as_str().unwrap_or_default();
        assert!(!ok && reply["code"] == 106 && message.contains(" as eth1:"), "{reply}");
        // The runtime rolls back the failed attachment; the first one stays.
        assert_eq!(call("DEL", &config, &of("eth2")), (true, Value::Null));
    }
    assert!(call("CHECK", &config, &of("eth1")).0);
    assert!(call("DEL", &config, &of("eth1")).0);
}

#[test]
fn as_a_chained_plugin_it_adds_an_interface_and_gc_removes_stale_members() {
    let lab = Lab::new("cni-chain");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let mut config = config(host, "1.1.0");
    let before = json!({ "cniVersion": "1.1.0", "interfaces": [{ "name": "eth0" }], "ips": [], "dns": {} });
    config["prevResult"] = before.clone();
    let containers = ["kept", "lost"].map(|name| host.container(name));
    for container in &containers {
        let path = container.netns().path().display().to_string();
        let mut of = of(container, &path);
        of.push(("CNI_ARGS", "IgnoreUnknown=1;WARREN_TYPE=worker"));
        let (ok, result) = call("ADD", &config, &of);
        assert!(ok, "{result}");
        assert_eq!(result["interfaces"], json!([{ "name": "eth0" }, result["interfaces"][1].clone()]));
        assert_eq!(
            result["ips"], before["ips"],
            "`ips` must not change, or the previous plugin would expect warren's address on its own interface"
        );
    }
    assert!(host.members().iter().all(|member| member["type"] == "worker"));
    // Add two members that GC must keep: one from another CNI configuration for the same private network, and one
    // attached without CNI.
    let mut other = config.clone();
    other["name"] = json!("other");
    let foreign = host.container("foreign");
    let path = foreign.netns().path().display().to_string();
    assert!(call("ADD", &other, &of(&foreign, &path)).0);
    host.container("by-hand").join(PN, AP, "web");
    let left = || {
        let members = host.members();
        let ready = members.iter().filter(|m| m["state"] == "ready");
        let mut names: Vec<String> = ready.map(|m| m["container"].as_str().unwrap().to_owned()).collect();
        names.sort();
        names
    };
    let (ok, reply) = call("GC", &config, &[]);
    assert!(!ok && reply["code"] == 7, "GC needs valid-attachments: {reply}");
    assert_eq!(left().len(), 4);
    config["cni.dev/valid-attachments"] = json!([{ "containerID": "kept", "ifname": "eth1" }]);
    assert_eq!(call("GC", &config, &[]), (true, Value::Null));
    assert_eq!(left(), ["by-hand", "cni:other:foreign:eth1", "cni:shop:kept:eth1"]);
    // Runtimes written in Go encode an empty list as `null`.
    other["cni.dev/valid-attachments"] = Value::Null;
    assert_eq!(call("GC", &other, &[]), (true, Value::Null));
    assert_eq!(left(), ["by-hand", "cni:shop:kept:eth1"]);

    assert_eq!(call("STATUS", &config, &[]), (true, Value::Null));
    host.stop_agent();
    let (ok, reply) = call("STATUS", &config, &[]);
    assert!(!ok && reply["code"] == 50, "{reply}");
    let path = containers[0].netns().path().display().to_string();
    let lost = containers[1].netns().path().display().to_string();
    assert_eq!(call("CHECK", &config, &of(&containers[0], &path)), (true, Value::Null));
    let bare = host.bare_container("bare");
    assert!(!call("CHECK", &config, &of(&bare, &bare.netns().path().display().to_string())).0);
    assert_eq!(call("DEL", &config, &of(&containers[0], &path)), (true, Value::Null));
    let adding = start("ADD", &config, &of(&containers[1], &lost));
    host.restart_agent();
    assert!(adding.wait_with_output().unwrap().status.success(), "ADD waits for the agent");
    eventually(seconds(10), "the agent has caught up", || {
        want(left() == ["by-hand", "cni:shop:lost:eth1"], left())
    });
}

/// Replays Nomad's arguments (client/allocrunner/networking_cni.go) for a task group with two allocations, the first of
/// which is replaced.
#[test]
fn nomad_job_group_and_index_become_app_type_and_ordinal() {
    let lab = Lab::new("cni-nomad");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let mut config = config(host, "1.0.0");
    config.as_object_mut().unwrap().remove("app");
    let add = |container: &Container, index: u32| {
        let path = container.netns().path().display().to_string();
        let arguments = format!(
            "NOMAD_GROUP_NAME=worker;IgnoreUnknown=true;NOMAD_REGION=global;NOMAD_JOB_ID={AP};NOMAD_NAMESPACE=default;\
             NOMAD_ALLOC_ID={};NOMAD_ALLOC_INDEX={index}",
            container.name()
        );
        let of = [
            ("CNI_CONTAINERID", container.name()),
            ("CNI_NETNS", &path),
            ("CNI_IFNAME", "eth0"),
            ("CNI_ARGS", &arguments),
        ];
        let (ok, reply) = call("ADD", &config, &of);
        assert!(ok, "{reply}");
        let members = host.members();
        let name = format!("cni:shop:{}:eth0", container.name());
        let member = members.iter().find(|m| m["container"] == name);
        let member = member.unwrap_or_else(|| panic!("{members:?}"));
        assert_eq!((&member["app"], &member["type"]), (&json!(AP), &json!("worker")));
        member["ordinal"].clone()
    };
    let [second, first, next] =
        ["7cd08c6c-second", "7cd08c6c-first", "7cd08c6c-next"].map(|name| host.bare_container(name));
    assert_eq!(add(&second, 1), 2);
    assert_eq!(add(&first, 0), 1);
    assert_eq!(add(&next, 0), 3, "the old allocation still holds ordinal 1");
    for container in [&first, &second, &next] {
        // Call DEL without CNI_ARGS, as Nomad does.
        let path = container.netns().path().display().to_string();
        let of = [("CNI_CONTAINERID", container.name()), ("CNI_NETNS", &path), ("CNI_IFNAME", "eth0")];
        assert_eq!(call("DEL", &config, &of), (true, Value::Null));
    }
    lab.assert_clean();
}

#[test]
fn nomad_names_that_are_not_dns_labels_are_mapped() {
    let lab = Lab::new("cni-names");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let mut config = config(host, "1.0.0");
    config.as_object_mut().unwrap().remove("app");
    config["network"] = json!("shop");
    for (id, job, group, expected) in [
        ("c1", "backup/periodic-1700000000", "api_server", "api-server.backup.shop.internal"),
        ("c2", "Encode/dispatch-1700000000-c26b7a14", "Web", "web.encode.shop.internal"),
    ] {
        let container = host.bare_container(id);
        let path = container.netns().path().display().to_string();
        let arguments = format!("NOMAD_JOB_ID={job};NOMAD_GROUP_NAME={group}");
        let of = [&of(&container, &path)[..], &[("CNI_ARGS", &arguments)]].concat();
        let (ok, reply) = call("ADD", &config, &of);
        assert!(ok, "{reply}");
        assert_eq!(container.addresses(expected).len(), 1, "{expected}: {:?}", host.members());

        // The hint names the argument, not a flag of `warren attach`.
        let second = host.bare_container(&format!("{id}-second"));
        let (path, arguments) =
            (second.netns().path().display().to_string(), format!("{arguments};WARREN_ORDINAL=1"));
        let of = [&self::of(&second, &path)[..], &[("CNI_ARGS", &arguments)]].concat();
        let (ok, reply) = call("ADD", &config, &of);
        assert!(!ok && reply["details"].as_str().unwrap().starts_with("omit WARREN_ORDINAL"), "{reply}");
    }
}

#[test]
fn check_fails_without_the_interface_its_address_or_its_route() {
    let lab = Lab::new("cni-check");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let config = config(host, "1.1.0");
    let container = host.bare_container("c1");
    let path = container.netns().path().display().to_string();
    let (ok, result) = call("ADD", &config, &of(&container, &path));
    assert!(ok && call("CHECK", &config, &of(&container, &path)).0, "{result}");
    // The agent would repair the container at once, so CHECK gets a namespace that is built up step by step.
    let damaged = host.bare_container("damaged");
    let path = damaged.netns().path().display().to_string();
    let check = || call("CHECK", &config, &of(&container, &path));
    let (address, subnet) = (&result["ips"][0]["address"], &result["routes"][0]["dst"]);
    for (missing, repair) in [
        ("no interface eth1", "ip link add eth1 type bridge".to_owned()),
        ("no address", format!("ip address add {} dev eth1", address.as_str().unwrap())),
        ("no route", "ip link set eth1 up".to_owned()),
        ("no route", format!("ip route add {} dev eth1", subnet.as_str().unwrap())),
    ] {
        let (ok, reply) = check();
        assert!(!ok && reply["msg"].as_str().unwrap().contains(missing), "{missing}: {reply}");
        damaged.netns().run(&repair);
    }
    assert_eq!(check(), (true, Value::Null));
    damaged.destroy();
    assert!(!check().0, "the namespace is gone");
}

#[test]
fn a_replaced_pod_or_allocation_gets_its_address_back() {
    let lab = Lab::new("cni-address");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let config = config(host, "1.1.0");
    let mut ids = 0..;
    let mut address_of = |arguments: &str| {
        let container = host.bare_container(&format!("c{}", ids.next().unwrap()));
        let path = container.netns().path().display().to_string();
        let of = [&of(&container, &path)[..], &[("CNI_ARGS", arguments)]].concat();
        let (ok, result) = call("ADD", &config, &of);
        assert!(ok && call("DEL", &config, &of).0, "{result}");
        result["ips"][0]["address"].clone()
    };
    let nomad = "NOMAD_NAMESPACE=default;NOMAD_JOB_ID=shop;NOMAD_GROUP_NAME=db";
    for (same, other) in [
        ("K8S_POD_NAMESPACE=shop;K8S_POD_NAME=db-0", "K8S_POD_NAMESPACE=blog;K8S_POD_NAME=db-0"),
        (&format!("{nomad};NOMAD_ALLOC_INDEX=0"), &format!("{nomad};NOMAD_ALLOC_INDEX=1")),
    ] {
        let address = address_of(same);
        assert_ne!(address_of(other), address, "{other}");
        assert_eq!(address_of(same), address, "{same}");
    }
    assert_ne!(address_of(nomad), address_of(nomad), "without an index, allocations cannot be told apart");
}

#[test]
fn misspelt_keys_cause_warnings() {
    let lab = Lab::new("cni-keys");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let mut config = config(host, "1.1.0");
    (config["process_type"], config["capabilities"]) = (json!("worker"), json!({}));
    let container = host.bare_container("c1");
    let path = container.netns().path().display().to_string();
    let of = [&of(&container, &path)[..], &[("CNI_ARGS", "WARREN_TYP=worker")]].concat();
    assert!(call("ADD", &config, &of).0);
    let status = || host.warren(&["status"]).ok().stdout.clone();
    let shown = status();
    for says in [r#""process_type" is ignored: did you mean "processType"?"#, "WARREN_TYP is ignored"] {
        assert!(shown.contains(says) && !shown.contains("capabilities"), "{shown}");
    }
    assert!(call("DEL", &config, &of).0);
    assert!(!status().contains("ignored"));

    config["Network"] = config.as_object_mut().unwrap().remove("network").unwrap();
    let (ok, reply) = call("ADD", &config, &of);
    assert!(!ok && reply["details"].as_str().unwrap().contains(r#"did you mean "network"?"#), "{reply}");
}

/// A containerd container. `ctr run --cni` runs in its own mount namespace, because it reads only `/etc/cni` and
/// `/opt/cni`.
struct Ctr<'a> {
    docker: &'a Docker,
    id: &'static str,
    child: Child,
}

impl<'a> Ctr<'a> {
    #[track_caller]
    fn run(host: &Host, docker: &'a Docker, id: &'static str, config: &Value) -> Ctr<'a> {
        let dir = host.dir().join(format!("ctr-{id}"));
        let at = |name: &str| -> PathBuf {
            let path = dir.join(name);
            fs::create_dir_all(&path).unwrap();
            path
        };
        let (bin, net, upper, work) = (at("opt/cni/bin"), at("etc/cni/net.d"), at("etc"), at("work"));
        symlink(process::warren(), bin.join("warren")).unwrap();
        let list = json!({ "cniVersion": "1.0.0", "name": "shop", "plugins": [config] });
        fs::write(net.join("10-warren.conflist"), list.to_string()).unwrap();
        let tar = dir.join("image.tar").display().to_string();
        docker.run(&["save", "-o", &tar, IMAGE]).ok();
        let script = format!(
            "set -e; mount --bind {opt} /opt; \
             mount -t overlay o -o lowerdir=/etc,upperdir={upper},workdir={work} /etc; \
             ctr -a {socket} -n lab image import {tar} >/dev/null; \
             exec ctr -a {socket} -n lab run --cni --rm docker.io/library/{IMAGE} {id} sleep 100000",
            opt = dir.join("opt").display(),
            upper = upper.display(),
            work = work.display(),
            socket = docker.containerd().display(),
        );
        let mut command = host.netns().command("unshare");
        command.args(["-m", "sh", "-c", &script]).stdin(Stdio::null());
        Ctr { docker, id, child: process::spawn(command).unwrap() }
    }

    fn ctr(&self, args: &str) -> String {
        let socket = self.docker.containerd().display().to_string();
        let mut command = process::command("ctr", process::Place::Here);
        let output = command.args(["-a", &socket, "-n", "lab"]).args(args.split(' ')).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    #[track_caller]
    fn pid(&self) -> String {
        eventually(seconds(30), &format!("{} is running", self.id), || {
            let list = self.ctr("task ls");
            let line = list.lines().find(|line| line.starts_with(self.id) && line.contains("RUNNING"));
            line.and_then(|line| line.split_whitespace().nth(1)).map(str::to_owned).ok_or(list.clone())
        })
    }

    #[track_caller]
    fn netns(&self) -> Netns {
        Netns::at(format!("/proc/{}/ns/net", self.pid()))
    }

    /// Kills the container, which makes `ctr` call the plugin's DEL. Since containerd 1.7, `ctr task kill` would call CNI
    /// itself, without this container's mounts.
    fn end(mut self) {
        let pid = Pid::from_raw(self.pid().parse().unwrap()).unwrap();
        kill_process(pid, Signal::KILL).unwrap();
        eventually(seconds(30), "ctr exits with its container", || {
            want(matches!(self.child.try_wait(), Ok(Some(_))), "")
        });
    }
}

#[test]
fn containerd_containers_reach_each_other_by_name() {
    let lab = Lab::new("cni-ctr");
    let hosts = [lab.host("a"), lab.host("b")];
    let dockers: Vec<Docker> = hosts.iter().map(Docker::start).collect();
    tests::lab::start(&hosts);
    let mut second = config(&hosts[1], "1.0.0");
    second["app"] = json!(AP2);
    let front = Ctr::run(&hosts[0], &dockers[0], "front", &config(&hosts[0], "1.0.0"));
    let back = Ctr::run(&hosts[1], &dockers[1], "back", &second);
    let (from, to) = (front.netns(), back.netns());
    let _echo = Echo::serve(&to, "back", PORT);
    let address = eventually(seconds(10), "the other container resolves", || {
        let asked = || dns::lookup(&name(AP2, PN), RecordType::A, seconds(2));
        let answer = from.try_enter(asked).map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
        answer.addresses.first().copied().ok_or_else(|| format!("{answer:?}"))
    });
    from.enter(|| {
        assert_eq!(ask_tcp((address, PORT).into(), b"ping").unwrap(), "back");
        assert_eq!(ask_udp((address, PORT).into(), 1390 - 28).unwrap(), "back");
    });
    drop((from, to));
    front.end();
    back.end();
    drop(dockers);
    lab.assert_clean();
}
