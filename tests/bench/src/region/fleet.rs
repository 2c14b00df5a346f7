//! Machines that each run an agent of warren or of Serf, with its default settings.

use std::fs::{self, File};
use std::io;
use std::ops::Range;

use rustix::process::{Pid, Signal, kill_process};
use tests::checks::cost;
use tests::machines::machine::{Machine, WARREN};
use tests::process::Background;
use tests::{eventually, seconds, want};

/// Serf encrypts its gossip only if it has a key.
const SERF_KEY: &str = "d2FycmVuLWJlbmNoLWtleQ==";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FleetProduct {
    Warren,
    Serf,
}

pub struct AgentFleet<'a> {
    pub product: FleetProduct,
    pub machines: &'a [Machine],
    /// The `nsenter` of each machine's agent.
    agents: Vec<Option<Background>>,
}

/// What the agents have used so far, on average.
pub struct FleetUsage {
    pub cpu_s: f64,
    pub sent_bytes: f64,
}

impl<'a> AgentFleet<'a> {
    /// Starts the first agent.
    pub fn found(product: FleetProduct, machines: &'a [Machine]) -> AgentFleet<'a> {
        let mut fleet = AgentFleet { product, machines, agents: machines.iter().map(|_| None).collect() };
        fleet.start(0, "up");
        fleet.wait_until_up(0..1);
        fleet
    }

    /// Lets these machines join at once, with one token.
    pub fn join(&mut self, hosts: Range<usize>) {
        let token = match self.product {
            FleetProduct::Warren => {
                self.machines[0].warren(&format!("invite --uses {}", hosts.len())).token()
            }
            FleetProduct::Serf => String::new(),
        };
        for host in hosts.clone() {
            self.start(host, &format!("up {token}"));
        }

        self.wait_until_up(hosts.clone());
        self.wait_for_live_hosts(0, hosts.end);
        self.wait_for_live_hosts(hosts.end - 1, hosts.end);
    }

    /// Stops these agents as a service manager would, and starts them again.
    pub fn restart(&mut self, hosts: Range<usize>) {
        self.stop(hosts.clone());
        for host in hosts.clone() {
            self.start(host, "agent");
        }
        for host in hosts {
            self.wait_for_live_hosts(host, self.machines.len());
        }
    }

    pub fn stop(&mut self, hosts: Range<usize>) {
        for host in hosts.clone() {
            let pid = self.pid(host).and_then(Pid::from_raw).expect("the agent runs");
            kill_process(pid, Signal::TERM).expect("the agent is ours");
        }
        for host in hosts {
            eventually(seconds(60), "the agent stops", || want(self.pid(host).is_none(), host));
            self.agents[host] = None;
        }
    }

    fn start(&mut self, host: usize, warren_arguments: &str) {
        let line = match self.product {
            FleetProduct::Warren => format!("exec {WARREN} {warren_arguments}"),
            FleetProduct::Serf => {
                format!(
                    "exec serf agent -bind 192.0.2.{} -encrypt {SERF_KEY} -retry-join 192.0.2.1",
                    host + 1
                )
            }
        };
        let machine = &self.machines[host];
        let log = File::create(machine.dir().join("agent.log")).expect("the directory is writable");

        let mut command = machine.command(&line);
        command.stderr(log.try_clone().expect("a descriptor")).stdout(log);
        self.agents[host] = Some(Background::start(command, ""));
    }

    fn wait_until_up(&self, hosts: Range<usize>) {
        for machine in &self.machines[hosts] {
            eventually(seconds(240), "the agent is up", || {
                let log = fs::read_to_string(machine.dir().join("agent.log")).unwrap_or_default();
                want(log.contains("Ctrl-C stops it") || log.contains("Serf agent running"), log)
            });
        }
    }

    fn pid(&self, host: usize) -> Option<i32> {
        let nsenter = self.agents[host].as_ref()?.pid();
        fs::read_to_string(format!("/proc/{nsenter}/task/{nsenter}/children")).ok()?.trim().parse().ok()
    }

    /// Serf lists a suspect as alive, so warren's count too.
    pub fn wait_for_live_hosts(&self, observer: usize, count: usize) {
        eventually(seconds(180), &format!("host {observer} sees {count} live hosts"), || {
            let listed = self.run(observer, "hosts", "members");
            let live = listed.split_whitespace().filter(|word| matches!(*word, "alive" | "suspect"));
            want(live.count() == count, &listed)
        });
    }

    /// Changes something on the last host, and waits until the first three have it.
    pub fn spread_change(&self, name: &str) {
        self.run(self.machines.len() - 1, &format!("network create {name}"), &format!("tags -set {name}=1"));
        for observer in 0..3 {
            eventually(seconds(60), "the change arrives", || {
                let listed = self.run(observer, "network ls", "members");
                want(listed.contains(name), listed)
            });
        }
    }

    fn run(&self, host: usize, warren_arguments: &str, serf_arguments: &str) -> String {
        match self.product {
            FleetProduct::Warren => self.machines[host].warren(warren_arguments).stdout,
            FleetProduct::Serf => self.machines[host].run(&format!("serf {serf_arguments}")).stdout,
        }
    }

    pub fn usage(&self) -> io::Result<FleetUsage> {
        let pids = Vec::from_iter((0..self.machines.len()).filter_map(|host| self.pid(host)));
        let mut usage = FleetUsage { cpu_s: 0.0, sent_bytes: 0.0 };
        for pid in &pids {
            usage.cpu_s += cost::cpu_s(*pid)? / pids.len() as f64;
            usage.sent_bytes += sent_bytes(*pid)? / pids.len() as f64;
        }
        Ok(usage)
    }
}

/// What `eth0` in the namespace of a process has sent (proc_pid_net(5)).
fn sent_bytes(pid: i32) -> io::Result<f64> {
    let table = fs::read_to_string(format!("/proc/{pid}/net/dev"))?;
    let counters = table.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"));
    let bytes = counters.and_then(|counters| counters.split_whitespace().nth(8)?.parse().ok());
    bytes.ok_or_else(|| io::Error::other("the machine has no eth0"))
}
