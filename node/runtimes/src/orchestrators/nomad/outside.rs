//! An allocation's `eth0`: its way out, its published ports, and the way in for Nomad's checks.
//!
//! The reference plugins make it. warren calls them itself, because in a list they would see its result, which has to name the
//! private address. Each allocation has its own link to the host: over a bridge, they would bypass networks and rules.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use ipnet::Ipv4Net;
use serde_json::{Value, json};

use super::bridges;

pub(super) const PLUGINS: [&str; 3] = ["ptp", "host-local", "portmap"];
/// Where distributions install them.
const PACKAGED: &str = "/usr/lib/cni:/usr/libexec/cni";
/// The leases of `host-local` must not survive a reboot.
const LEASES: &str = "/run/cni";
/// The name of the plugins' network and of our chain, and the comment of the rules.
const NAME: &str = "warren-nomad";

pub(super) fn find_plugin(path: &OsStr, name: &str) -> Option<PathBuf> {
    std::env::split_paths(path)
        .chain(std::env::split_paths(PACKAGED))
        .map(|dir| dir.join(name))
        .find(|file| file.exists())
}

/// The outside of one allocation.
pub(crate) struct OutsideLink<'a> {
    pub id: &'a str,
    /// Empty if the namespace is gone.
    pub netns: &'a str,
    pub subnet: Ipv4Net,
    pub ports: &'a Value,
}

impl OutsideLink<'_> {
    pub(crate) fn add(&self, private: Ipv4Addr) -> anyhow::Result<()> {
        let _alone = lock()?;
        // Nomad repeats ADD without DEL. And the rules of an allocation that had no DEL would keep its ports.
        self.remove_locked()?;
        for (id, _) in allocations()?.iter().filter(|(_, is_there)| !is_there) {
            OutsideLink { id, netns: "", ..*self }.remove_locked()?;
        }
        add_shared_rules(self.subnet)?;
        // A namespace inherits this setting, and would route packets from its private network to the host.
        let forbid = || fs::write("/proc/sys/net/ipv4/ip_forward", "0");
        netplumb::netns::enter(File::open(self.netns)?.as_fd(), forbid)
            .flatten()
            .context("cannot turn off forwarding")?;
        let link = self.call("ADD", "ptp", self.ipam())?;
        let address = link["ips"][0]["address"]
            .as_str()
            .and_then(|text| text.parse::<Ipv4Net>().ok())
            .context("the CNI plugin ptp gave no address")?;
        // OUTPUT sees only the host's own packets.
        iptables(&format!(
            "-t nat -I OUTPUT -d {private} -m comment --comment {NAME}:{} -j DNAT --to-destination {}",
            self.id,
            address.addr()
        ))?;
        self.call(
            "ADD",
            "portmap",
            json!({ "prevResult": link, "runtimeConfig": { "portMappings": self.ports } }),
        )
        .map(drop)
    }

    pub(crate) fn remove(&self) -> anyhow::Result<()> {
        let _alone = lock()?;
        self.remove_locked()
    }

    fn remove_locked(&self) -> anyhow::Result<()> {
        let comment = format!("{NAME}:{}", self.id);
        if iptables("-t nat -S")?.contains(self.id) {
            // Given any port, it removes all of the allocation's.
            let any = json!([{ "hostPort": 1, "containerPort": 1, "protocol": "tcp" }]);
            self.call("DEL", "portmap", json!({ "runtimeConfig": { "portMappings": any } }))?;
            remove_rules("nat", &comment)?;
        }
        self.call("DEL", "ptp", self.ipam()).map(drop)
    }

    fn ipam(&self) -> Value {
        json!({ "ipam": { "type": "host-local", "dataDir": LEASES, "subnet": self.subnet, "routes": [{ "dst": "0.0.0.0/0" }] } })
    }

    fn call(&self, command: &str, plugin: &str, mut config: Value) -> anyhow::Result<Value> {
        let path = std::env::var("CNI_PATH").unwrap_or_default();
        let program = find_plugin(path.as_ref(), plugin).with_context(|| {
            format!("the CNI plugin {plugin} is missing: install the CNI plugins in {path}")
        })?;
        (config["cniVersion"], config["name"], config["type"]) = (json!("0.4.0"), json!(NAME), json!(plugin));
        let mut child = Command::new(program)
            .envs([
                ("CNI_COMMAND", command),
                ("CNI_CONTAINERID", self.id),
                ("CNI_NETNS", self.netns),
                ("CNI_ARGS", ""),
            ])
            .env("CNI_PATH", format!("{path}:{PACKAGED}"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot run the CNI plugin {plugin}"))?;
        child.stdin.take().map(|mut input| input.write_all(config.to_string().as_bytes())).transpose()?;
        let output = child.wait_with_output()?;
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        ensure!(
            output.status.success(),
            "the CNI plugin {plugin} failed: {}",
            answer["msg"].as_str().unwrap_or("see Nomad's log")
        );
        Ok(answer)
    }
}

fn add_shared_rules(subnet: Ipv4Net) -> anyhow::Result<()> {
    close_bridges()?;

    // The table `mangle` comes before whatever Docker accepts.
    let uninvited = "-m conntrack ! --ctstate DNAT,ESTABLISHED,RELATED";
    for (table, rule) in [
        ("mangle", format!("FORWARD -d {subnet} {uninvited} -j DROP")),
        ("mangle", format!("FORWARD -s {subnet} {uninvited} -j {NAME}")),
        ("filter", format!("FORWARD -d {subnet} -j ACCEPT")),
        ("filter", format!("FORWARD -s {subnet} -j ACCEPT")),
        ("nat", format!("POSTROUTING -s {subnet} -j MASQUERADE")),
    ] {
        let run = |verb| iptables(&format!("-t {table} {verb} {rule} -m comment --comment {NAME}"));
        // The operator's own filters come first.
        run("-C").or_else(|_| run(if table == "filter" { "-A" } else { "-I" }))?;
    }
    Ok(())
}

/// Updates the chain that drops packets to the runtimes' bridges. No bridge is open in between.
fn close_bridges() -> anyhow::Result<()> {
    let listing =
        iptables(&format!("-t mangle -S {NAME}")).or_else(|_| iptables(&format!("-t mangle -N {NAME}")))?;
    let prefix = format!("-A {NAME} ");
    let present = Vec::from_iter(listing.lines().filter_map(|line| line.strip_prefix(&prefix)));
    let wanted = bridges::rules(&iptables("-t filter -S")?);

    for rule in wanted.iter().filter(|rule| !present.contains(&rule.as_str())) {
        let verb = if rule.ends_with("RETURN") { "-I" } else { "-A" };
        iptables(&format!("-t mangle {verb} {NAME} {rule}"))?;
    }
    for rule in present.iter().filter(|rule| !wanted.iter().any(|other| other == *rule)) {
        iptables(&format!("-t mangle -D {NAME} {rule}"))?;
    }
    Ok(())
}

/// Restores the shared rules, which a firewall may have flushed. Returns the allocations that still have their own.
pub(super) fn restore(subnet: Ipv4Net) -> anyhow::Result<Vec<String>> {
    let _alone = lock()?;
    add_shared_rules(subnet)?;
    Ok(allocations()?.into_iter().map(|(id, _)| id).collect())
}

/// Removes the rules that all allocations share, unless one still runs. Returns how many do.
pub fn remove_shared_rules() -> anyhow::Result<usize> {
    if !PathBuf::from(LEASES).join(NAME).exists() {
        return Ok(0);
    }
    let _alone = lock()?;
    let running = allocations()?.iter().filter(|(_, is_there)| *is_there).count();
    if running == 0 {
        ["nat", "filter", "mangle"].into_iter().try_for_each(|table| remove_rules(table, NAME))?;
        if iptables(&format!("-t mangle -F {NAME}")).is_ok() {
            iptables(&format!("-t mangle -X {NAME}"))?;
        }
    }
    Ok(running)
}

fn lock() -> anyhow::Result<File> {
    let dir = PathBuf::from(LEASES).join(NAME);
    let locked =
        fs::create_dir_all(&dir).and_then(|()| File::open(&dir)).and_then(|file| file.lock().map(|()| file));
    locked.with_context(|| format!("cannot lock {}", dir.display()))
}

/// The allocations that have rules, and whether each still has its link.
fn allocations() -> anyhow::Result<Vec<(String, bool)>> {
    let routes = fs::read_to_string("/proc/self/net/route")?;
    let of = |rule: &str| {
        let id = rule.split(' ').find_map(|word| word.strip_prefix(NAME)?.strip_prefix(':'))?;
        let address: Ipv4Addr = rule.rsplit(' ').next()?.parse().ok()?;
        Some((id.to_owned(), routes.contains(&format!("\t{:08X}\t", u32::from_ne_bytes(address.octets())))))
    };
    Ok(iptables("-t nat -S OUTPUT")?.lines().filter_map(of).collect())
}

fn rules(table: &str, comment: &str) -> anyhow::Result<Vec<String>> {
    let all = iptables(&format!("-t {table} -S"))?;
    let marked = all.lines().filter(|rule| rule.contains(&format!("--comment {comment} ")));
    Ok(marked.filter_map(|rule| rule.strip_prefix("-A ")).map(str::to_owned).collect())
}

fn remove_rules(table: &str, comment: &str) -> anyhow::Result<()> {
    rules(table, comment)?.iter().try_for_each(|rule| iptables(&format!("-t {table} -D {rule}")).map(drop))
}

/// Returns the output without quotes. Only a rule in Docker's own chain overrides its policy, so nftables alone would not do.
fn iptables(line: &str) -> anyhow::Result<String> {
    let output = Command::new("iptables")
        .args(["-w", "10"])
        .args(line.split(' '))
        .output()
        .context("cannot run iptables; install it")?;
    ensure!(
        output.status.success(),
        "`iptables {line}` failed: {}",
        node_state::text::one_line(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).replace('"', ""))
}
