//! The life of a region of real agents, beside that of as many agents of Serf on the same machines.

mod fleet;

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tests::clients::traffic::Echo;
use tests::machines::machine::{Init, Machine, WARREN};
use tests::wait::{pause, timed};
use tests::workloads::calls::{CALL_PORT, Caller};
use tests::{Lab, Netns, seconds};

use self::fleet::{AgentFleet, FleetProduct};
use crate::faults::failures;
use crate::report::{Row, Target};

/// How long an idle region is measured, and how long it has settled before.
const WINDOW: Duration = seconds(20);
const SETTLING: Duration = seconds(10);
/// What an idle host among 50 may send, in kB/s.
const TARGET_IDLE_KB: f64 = 3.5;
/// The busy threads on each core while the machine is overloaded.
const OVERLOAD: usize = 16;

/// One product's run.
struct RegionLife<'a> {
    lab: &'a Lab,
    fleet: AgentFleet<'a>,
    /// What both products have.
    rows: Vec<Row>,
    /// What only warren has.
    call_rows: Vec<Row>,
    servers: Vec<Echo>,
}

pub fn measure() -> io::Result<Vec<Row>> {
    tests::process::need(&["serf"]);
    let count = std::env::var("HOSTS").map_or(Some(50), |text| text.parse::<u8>().ok());
    let count = count.filter(|count| (6..=200).contains(count));
    let count = count.ok_or_else(|| io::Error::other("HOSTS must be a number from 6 to 200"))?;

    let lab = Lab::new("region");
    lab.underlay().run("ip link add island up type bridge");
    let mut machines = Vec::new();
    for number in 1..=count {
        let machine = Machine::with_binary(Init::Nothing, &format!("host-{number}"));
        machine.connect(&lab, number);
        machines.push(machine);
    }

    let serf = RegionLife::run(&lab, AgentFleet::found(FleetProduct::Serf, &machines))?;
    let warren = RegionLife::run(&lab, AgentFleet::found(FleetProduct::Warren, &machines))?;
    let compared =
        warren.rows.into_iter().zip(serf.rows).map(|(own, peer)| own.beside_distant("Serf", peer.value));
    Ok(compared.chain(warren.call_rows).collect())
}

impl<'a> RegionLife<'a> {
    fn run(lab: &'a Lab, fleet: AgentFleet<'a>) -> io::Result<RegionLife<'a>> {
        let count = fleet.machines.len();
        let mut life =
            RegionLife { lab, fleet, rows: Vec::new(), call_rows: Vec::new(), servers: Vec::new() };

        life.fleet.join(1..3);
        life.idle("3 idle hosts", None)?;
        life.join_all();
        life.idle("all hosts idle", (count <= 50).then_some(TARGET_IDLE_KB))?;
        life.start_servers();
        let idle_rate = life.idle("idle, warren with a container each", None)?;

        life.phase("a change reaches three hosts", |fleet| fleet.spread_change("news"));
        life.split_and_heal("a lost host", count - 1..count);
        life.phase("all but one restart in turn", |fleet| {
            for host in 1..count {
                fleet.restart(host..host + 1);
            }
        });
        let rate = life.idle("after that restart", None)?;
        life.add(
            Row::figure("after that restart: sent, to the idle rate", "x", rate / idle_rate).at_most(1.5),
        );

        life.phase("all but one restart at once", |fleet| fleet.restart(1..count));
        life.split_and_heal("a lost half", count / 2..count);
        if life.fleet.product == FleetProduct::Warren {
            life.under_calls("an overloaded machine", |_| overload());
        }

        life.fleet.stop(0..count);
        Ok(life)
    }

    /// A run takes minutes, so each result is also printed at once.
    fn add(&mut self, row: Row) {
        eprintln!("{}: {:.2} {}", row.metric, row.value, row.unit);
        self.rows.push(row);
    }

    fn join_all(&mut self) {
        let count = self.fleet.machines.len();
        let mut threads_max = 0;
        let took = std::thread::scope(|scope| {
            let joining = scope.spawn(|| timed(|| self.fleet.join(3..count)).1);
            while !joining.is_finished() {
                threads_max = threads_max.max(threads());
                pause(seconds(1));
            }
            joining.join().expect("all hosts join")
        });

        self.add(Row::figure(format!("{} hosts join at once", count - 3), "s", took.as_secs_f64()));
        self.add(Row::figure("meanwhile on the machine, at most", "threads", f64::from(threads_max)));
    }

    /// Returns what each host sends, in kB/s.
    fn idle(&mut self, what: &str, target_kb: Option<f64>) -> io::Result<f64> {
        pause(SETTLING);
        let before = self.fleet.usage()?;
        pause(WINDOW);
        let after = self.fleet.usage()?;

        let cpu = (after.cpu_s - before.cpu_s) * 1000.0 / WINDOW.as_secs_f64();
        let rate = (after.sent_bytes - before.sent_bytes) / 1000.0 / WINDOW.as_secs_f64();
        self.add(Row::figure(format!("{what}: CPU time of an agent"), "ms/s", cpu));
        let sent = Row::figure(format!("{what}: sent by a host"), "kB/s", rate);
        self.add(Row { target: target_kb.map(Target::AtMost), ..sent });
        Ok(rate)
    }

    /// Gives each host of warren the only container of an app, all in one network.
    fn start_servers(&mut self) {
        if self.fleet.product == FleetProduct::Serf {
            return;
        }
        for (host, machine) in self.fleet.machines.iter().enumerate() {
            let attach = format!("{WARREN} attach --network private --app app-{host} --netns /run/netns/app");
            machine.run(&format!("ip netns add app && {attach}")).ok();
            self.servers.push(Echo::serve(&container_of(machine), "server", CALL_PORT));
        }
    }

    fn split_and_heal(&mut self, what: &str, lost: Range<usize>) {
        let count = self.fleet.machines.len();

        self.plug(lost.clone(), "island");
        self.phase(&format!("{what} is declared dead"), |fleet| fleet.wait_for_live_hosts(0, lost.start));
        self.plug(lost, "br0");
        self.phase(&format!("{what} is back"), |fleet| {
            fleet.wait_for_live_hosts(0, count);
            fleet.wait_for_live_hosts(count - 1, count);
        });
    }

    fn plug(&self, hosts: Range<usize>, bridge: &str) {
        for host in hosts {
            self.lab.underlay().run(&format!("ip link set p{} master {bridge}", host + 1));
        }
    }

    fn phase(&mut self, what: &str, work: impl FnOnce(&mut AgentFleet<'_>)) {
        let took = self.under_calls(what, work);
        self.add(Row::figure(what, "s", took.as_secs_f64()));
    }

    /// Times `work`, while the first host calls the apps of the hosts that stay on its side.
    fn under_calls(&mut self, what: &str, work: impl FnOnce(&mut AgentFleet<'_>)) -> Duration {
        let names = Vec::from_iter((1..self.servers.len() / 2).map(|host| format!("app-{host}")));
        let caller =
            (!names.is_empty()).then(|| Caller::start(&container_of(&self.fleet.machines[0]), names));

        let ((), took) = timed(|| work(&mut self.fleet));
        self.call_rows.extend(caller.map(|caller| failures(what, &caller.stop())));
        took
    }
}

fn container_of(machine: &Machine) -> Netns {
    Netns::at(machine.file("/run/netns/app"))
}

/// The number of threads on this machine (proc_loadavg(5)).
fn threads() -> u32 {
    let load = std::fs::read_to_string("/proc/loadavg").expect("/proc is mounted");
    load.split(['/', ' ']).nth(4).and_then(|count| count.parse().ok()).expect("the file has a count")
}

/// Keeps all cores busy for half a minute.
fn overload() {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let has_ended = AtomicBool::new(false);

    std::thread::scope(|scope| {
        for _ in 0..OVERLOAD * cores {
            scope.spawn(|| {
                while !has_ended.load(Ordering::Relaxed) {
                    std::hint::black_box(cores);
                }
            });
        }
        pause(seconds(30));
        has_ended.store(true, Ordering::Relaxed);
    });
}
