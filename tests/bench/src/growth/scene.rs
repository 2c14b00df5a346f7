//! Two agents with one network, and the cost of a change to it on the first of them.

use std::time::Duration;
use std::{fs, io};

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tests::checks::cost;
use tests::ids::ZONE;
use tests::wait::{eventually, pause, seconds, timed, want};
use tests::{Container, Host, Lab, lab};

use crate::agent::stub_hosts::{self, Size, StubHosts};
use crate::report::Samples;
use crate::tables;

const STUBS: usize = 10;
/// How often a change is repeated.
const ROUNDS: usize = 7;
/// How long after a change the agent's CPU time still counts. It includes the check that the change causes.
const AFTERMATH: Duration = Duration::from_millis(300);

/// Medians of one kind of change.
#[derive(Clone, Copy)]
pub struct ChangeCost {
    pub ms: f64,
    pub cpu_ms: f64,
}

/// What it costs that the engine answers in the agent's place.
pub struct StandInCost {
    pub first_answer: Duration,
    pub saved_mb: f64,
    /// How far its peak lies above its memory beside an agent.
    pub engine_mb: f64,
}

pub struct GrowthScene {
    pub hosts: [Host; 2],
    /// The members of each host, oldest first.
    members: [Vec<Container>; 2],
    _stubs: Option<StubHosts>,
    _lab: Lab,
}

impl GrowthScene {
    /// `kind` is an index of [`tables::KINDS`]. Stub hosts have `others` members.
    pub fn new(kind: usize, others: usize) -> io::Result<GrowthScene> {
        wait_for_cleanup()?;
        let lab = Lab::new("growth");
        let hosts = ["a", "b"].map(|name| lab.host(name));
        hosts.iter().for_each(|host| _ = host.set("gossip.interval_ms", "500"));
        lab::start(&hosts);
        let size = Size {
            hosts: STUBS + 1,
            members: others / STUBS,
            networks: 1,
            interval: Duration::from_millis(500),
        };
        let stubs =
            (others > 0).then(|| StubHosts::gossiping(&lab, &lab.host("s"), &hosts[0], size)).transpose()?;
        for host in &hosts {
            eventually(seconds(60), "the stubs' members are known", || {
                want(host.members().len() == others, ())
            });
        }
        tables::create(&hosts[0], &stub_hosts::network(0), kind, &stub_hosts::app(0))?;
        // A host grants addresses five gossip intervals after it has joined.
        pause(seconds(3));
        Ok(GrowthScene { hosts, members: Default::default(), _stubs: stubs, _lab: lab })
    }

    /// Attaches a new container on a host, and waits until the other host has it. The first host has ten apps. The second
    /// has only the first of them, as the stubs do.
    pub fn attach(&mut self, host: usize) -> io::Result<Duration> {
        let number = self.members[host].len();
        let container = self.hosts[host].bare_container(&format!("c{host}-{number}"));
        let app = stub_hosts::app(if host == 0 { number % 10 } else { 0 });
        let body = json!({ "app": app, "netns": { "path": container.netns().path() }, "wait_ms": 5000 });
        let path = format!("/v1/networks/{}/members/{}", stub_hosts::network(0), container.name());
        self.members[host].push(container);
        call(&self.hosts[host], "PUT", &path, &body)
    }

    pub fn attaches(&mut self, host: usize) -> io::Result<ChangeCost> {
        self.cost(|scene| scene.attach(host), |_| Ok(Duration::ZERO))
    }

    /// Drains the second host's oldest or newest container.
    pub fn drains(&mut self, is_oldest: bool) -> io::Result<ChangeCost> {
        let path = format!("/v1/drain/c1-{}", if is_oldest { 0 } else { self.members[1].len() - 1 });
        let set = |scene: &mut GrowthScene, on: bool| {
            call(&scene.hosts[1], "POST", &path, &json!({ "draining": on }))
        };
        self.cost(|scene| set(scene, true), |scene| set(scene, false))
    }

    /// The CPU time of the first host's agent.
    pub fn cpu(&self) -> io::Result<Duration> {
        cost::cpu_s(self.hosts[0].agent_pid().cast_signed()).map(Duration::from_secs_f64)
    }

    fn cost(
        &mut self,
        change: impl Fn(&mut GrowthScene) -> io::Result<Duration>,
        undo: impl Fn(&mut GrowthScene) -> io::Result<Duration>,
    ) -> io::Result<ChangeCost> {
        let (mut took, mut used) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let before = self.cpu()?;
            took.push(change(self)?);
            pause(AFTERMATH);
            used.push(self.cpu()? - before);
            undo(self)?;
        }
        Ok(ChangeCost { ms: Samples::new(took).p50(), cpu_ms: Samples::new(used).p50() })
    }

    /// Kills the first host's agent, and looks a name up there.
    pub fn stand_in(&self) -> io::Result<StandInCost> {
        let engine = self.hosts[0].engine_pid().ok_or_else(|| io::Error::other("no engine runs"))?;
        let before_mb = cost::resident_mb(engine)?;
        let name = format!("{}.{}.{ZONE}", stub_hosts::app(1), stub_hosts::network(0));

        let of_agent = self.members[0][0].lookup(&name, RecordType::A)?;

        self.hosts[0].kill_agent();
        let (reply, first_answer) = timed(|| self.members[0][0].lookup(&name, RecordType::A));
        let of_engine = reply?;
        if of_engine.addresses.is_empty() || of_engine.addresses.len() != of_agent.addresses.len() {
            return Err(io::Error::other(format!("{name} was {of_agent:?}, and is {of_engine:?}")));
        }

        let mut saved_bytes = 0;
        for descriptor in fs::read_dir(format!("/proc/{engine}/fd"))? {
            let path = descriptor?.path();
            if fs::read_link(&path).is_ok_and(|file| file.to_string_lossy().contains("warren-names")) {
                saved_bytes += fs::metadata(&path)?.len();
            }
        }
        let saved_mb = saved_bytes as f64 / 1024.0 / 1024.0;
        Ok(StandInCost { first_answer, saved_mb, engine_mb: cost::peak_mb(engine)? - before_mb })
    }

    /// The memory of the first host's agent, of its engine, and of the machine's kernel.
    pub fn memory_mb(&self) -> io::Result<[f64; 3]> {
        Ok([
            cost::resident_mb(self.hosts[0].agent_pid().cast_signed())?,
            self.hosts[0].engine_pid().map_or(Ok(0.0), cost::resident_mb)?,
            kernel_mb()?,
        ])
    }
}

fn kernel_mb() -> io::Result<f64> {
    let text = fs::read_to_string("/proc/meminfo")?;
    let kb = |field| {
        text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse::<f64>().ok())
    };
    let kb: Option<f64> = ["Slab:", "VmallocUsed:", "Percpu:"].into_iter().map(kb).sum();
    Ok(kb.ok_or(io::ErrorKind::InvalidData)? / 1024.0)
}

/// The kernel destroys the namespaces of the last scene in the background.
pub fn wait_for_cleanup() -> io::Result<()> {
    for _ in 0..24 {
        let before = kernel_mb()?;
        pause(seconds(5));
        if kernel_mb()? > before - 1.0 {
            break;
        }
    }
    Ok(())
}

/// Fails unless all hosts have confirmed the change.
fn call(host: &Host, method: &str, path: &str, body: &Value) -> io::Result<Duration> {
    let (answer, took) = timed(|| host.api(method, path, "application/json", body.to_string().as_bytes()));
    let answer = answer?;
    let is_confirmed = answer.status == 200 && [json!([]), json!({})].contains(&answer.json()["missing"]);
    if is_confirmed { Ok(took) } else { Err(io::Error::other(format!("{method} {path}: {}", answer.body))) }
}
