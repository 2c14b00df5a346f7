//! A region in which one host fails in many ways, while a client on another host calls its containers.
//!
//! The victim runs the only `db`, and one of two `web`. `stable-db` and `stable-web` are the same with stable addresses.

use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, io};

use rustix::process::{Pid, Signal, kill_process};

use super::flapping::FlappingLink;
use crate::clients::traffic::Echo;
use crate::host::{GOSSIP_PORT, lock};
use crate::wait::{eventually, patience, pause, seconds, want};
use crate::workloads::calls::{CALL_PORT, Caller};
use crate::{Attached, Container, Host, Lab, lab};

/// What happens to the victim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VictimFault {
    /// Its agent gets SIGSTOP.
    FrozenAgent,
    /// Its agent gets SIGKILL.
    KilledAgent,
    /// Its agent gets SIGTERM.
    StoppedAgent,
    /// Its agent is killed and restarted six times, with this pause.
    CrashLoop(Duration),
    /// A firewall blocks its gossip port.
    BlockedGossip,
    /// It and the client's host cannot reach each other.
    BrokenPath,
    /// It drops all inbound packets.
    Deafness,
    /// Its cable is pulled.
    PulledCable,
    /// Its engine gets SIGSTOP.
    HungEngine,
    /// It loses this percentage of its packets in each direction.
    Loss(u8),
    /// Its link is down for three seconds of every five.
    Flapping,
}

/// A member of the network `shop` that answers calls with `APP-on-HOST`.
pub struct CalledApp {
    _echo: Echo,
    /// Its container.
    pub container: Container,
    /// Its member.
    pub attached: Attached,
}

impl CalledApp {
    /// Starts it, with more options for `warren attach`.
    #[track_caller]
    pub fn start(host: &Host, app: &str, options: &[&str]) -> CalledApp {
        CalledApp::start_in("shop", host, app, options)
    }

    /// Like [`start`](Self::start), in another network.
    #[track_caller]
    pub fn start_in(network: &str, host: &Host, app: &str, options: &[&str]) -> CalledApp {
        let container = host.container(app);
        let _echo = Echo::serve(container.netns(), &format!("{app}-on-{}", host.name()), CALL_PORT);
        let attached = container.attach(network, app, options).json().into();
        CalledApp { _echo, container, attached }
    }
}

/// Five hosts with the product's timers.
pub struct VictimRegion {
    flapping: Mutex<Option<FlappingLink>>,
    /// The caller.
    pub client: CalledApp,
    /// The only `db`.
    pub db: CalledApp,
    others: Vec<CalledApp>,
    /// The client's host, which is an issuer.
    pub near: Host,
    /// The host that fails.
    pub victim: Host,
    /// The host of the other `web`.
    pub spare: Host,
    bystanders: [Host; 2],
}

impl VictimRegion {
    /// Calls `prepare` for each host before its agent starts.
    #[track_caller]
    pub fn start(lab: &Lab, prepare: impl Fn(&Host)) -> VictimRegion {
        let hosts = ["near", "spare", "victim", "fourth", "fifth"].map(|name| lab.host(name));
        hosts[0].make_issuer();
        for host in &hosts {
            host.set("gossip.interval_ms", "500");
            prepare(host);
        }
        lab::start(&hosts);
        let [near, spare, victim, fourth, fifth] = hosts;

        let client = CalledApp::start(&near, "client", &[]);
        let db = CalledApp::start(&victim, "db", &[]);
        let mut others = vec![CalledApp::start(&victim, "stable-db", &["--balance", "always"])];
        for host in [&victim, &spare] {
            others.push(CalledApp::start(host, "web", &[]));
            others.push(CalledApp::start(host, "stable-web", &["--balance", "always"]));
        }

        let region = VictimRegion {
            flapping: Mutex::default(),
            client,
            db,
            others,
            near,
            victim,
            spare,
            bystanders: [fourth, fifth],
        };
        region.wait_until_healthy();
        region
    }

    /// All hosts, the client's first.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        [&self.near, &self.spare, &self.victim].into_iter().chain(&self.bystanders)
    }

    /// Calls each name four times a second, and as a control the address of `db`.
    pub fn call(&self) -> Caller {
        let mut targets = Vec::from(["db", "web", "stable-db", "stable-web"].map(String::from));
        targets.push(self.db.attached.address.to_string());
        Caller::start(self.client.container.netns(), targets)
    }

    /// Begins a fault.
    pub fn inflict(&self, fault: VictimFault) {
        match fault {
            VictimFault::FrozenAgent => self.victim.signal_agent(Signal::STOP),
            VictimFault::KilledAgent => self.victim.kill_agent(),
            VictimFault::StoppedAgent => assert_eq!(self.victim.stop_agent(), 0),
            VictimFault::CrashLoop(between) => {
                for _ in 0..6 {
                    self.victim.kill_agent();
                    self.victim.start_agent();
                    self.victim.wait_serving();
                    pause(between);
                }
            }
            VictimFault::BlockedGossip => {
                self.drop_packets("input", &format!("udp dport {GOSSIP_PORT}"));
                self.drop_packets("output", &format!("udp sport {GOSSIP_PORT}"));
            }
            VictimFault::BrokenPath => {
                self.drop_packets("input", &format!("ip saddr {}", self.near.address()));
                self.drop_packets("output", &format!("ip daddr {}", self.near.address()));
            }
            VictimFault::Deafness => self.drop_packets("input", "iifname eth0"),
            VictimFault::PulledCable => self.victim.cut(),
            VictimFault::HungEngine => {
                let engine = self.victim.engine_pid().and_then(Pid::from_raw).expect("the engine runs");
                kill_process(engine, Signal::STOP).expect("the engine is ours");
            }
            VictimFault::Loss(percent) => self.victim.lose_packets(percent),
            VictimFault::Flapping => *lock(&self.flapping) = Some(FlappingLink::start(&self.victim)),
        }
    }

    /// Ends a fault. A hung engine is left to the agent.
    pub fn repair(&self, fault: VictimFault) {
        match fault {
            VictimFault::FrozenAgent => self.victim.signal_agent(Signal::CONT),
            VictimFault::KilledAgent | VictimFault::StoppedAgent => self.victim.restart_agent(),
            VictimFault::CrashLoop(_) => {
                self.victim.kill_agent();
                self.victim.restart_agent();
            }
            VictimFault::BlockedGossip | VictimFault::BrokenPath | VictimFault::Deafness => {
                self.victim.netns().run("nft delete table inet fault");
            }
            VictimFault::PulledCable => self.victim.heal(),
            VictimFault::HungEngine => {}
            VictimFault::Loss(_) => self.victim.repair_cable(),
            VictimFault::Flapping => *lock(&self.flapping) = None,
        }
    }

    fn drop_packets(&self, hook: &str, packets: &str) {
        let chain = format!("chain on_{hook} {{ type filter hook {hook} priority 0 ; {packets} drop ; }}");
        self.victim.netns().run(&format!("nft table inet fault {{ {chain} ; }}"));
    }

    /// Makes the victim's cable drop the VXLAN packets of one network.
    pub fn block_network(&self, name: &str) {
        let networks = self.near.warren(&["network", "ls", "-o", "json"]).rows();
        let network = networks.iter().find(|row| row["name"] == name).expect("the network exists");
        self.victim.drop_on_cable(&format!("udp dport 4789 @th,96,24 {}", network["vni"]));
    }

    /// Leaves the binding namespaces of the victim's members no budget for ICMP errors.
    pub fn spend_icmp_budget(&self) {
        for app in self.others.iter().chain([&self.db]) {
            let binding = self.victim.inner(&format!("bind-{}", app.attached.member));
            if binding.path().exists() {
                binding.enter(spend_icmp_budget).expect("the sysctls can be written");
            }
        }
    }

    /// Waits until `warren hosts` on the client's host shows this value for the victim.
    #[track_caller]
    pub fn wait_for(&self, field: &str, value: &str) {
        eventually(seconds(30), &format!("the victim's {field} is {value}"), || {
            let rows = self.near.warren(&["hosts", "-o", "json"]).rows();
            let row = rows.iter().find(|row| row["host"] == "victim");
            want(row.is_some_and(|row| row[field] == value), row)
        });
    }

    /// Waits until all six servers get calls, and none fails.
    #[track_caller]
    pub fn wait_until_healthy(&self) {
        self.wait_for("liveness", "alive");
        eventually(seconds(40), "all servers answer", || {
            let caller = self.call();
            pause(patience(seconds(1)));
            let calls = caller.stop();

            let servers = calls.iter().filter_map(|call| call.server.as_ref().ok());
            let has_all = std::collections::BTreeSet::from_iter(servers).len() == 6;
            want(has_all && calls.iter().all(|call| call.server.is_ok()), &calls)
        });
    }
}

fn spend_icmp_budget() -> io::Result<()> {
    // Before Linux 6.12, the budget is the whole machine's, and only the limit for each peer is the namespace's own.
    fs::write("/proc/sys/net/ipv4/icmp_ratelimit", "100000000")?;
    for name in ["icmp_msgs_per_sec", "icmp_msgs_burst"] {
        let path = Path::new("/proc/sys/net/ipv4").join(name);
        if path.exists() {
            fs::write(path, "0")?;
        }
    }
    Ok(())
}
