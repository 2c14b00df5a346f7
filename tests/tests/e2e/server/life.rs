//! A server's life, beside the same server without warren.
//!
//! A seed gives a firewall, Docker's settings, and a sequence of boots, faults and repairs. After each step, the containers
//! outside of warren behave as on the control. Whenever warren should work, its containers reach another host, and what
//! was withdrawn stays closed. After the uninstall, both servers are alike.
//!
//! `make server-life SEEDS=1..30` runs more seeds than CI.

use std::panic::catch_unwind;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tests::checks::findings::repair_in_shell;
use tests::machines::breakage::Breakage;
use tests::machines::rack::{Firewall, Server};
use tests::programs::device::{DeviceTunnel, public_device};
use tests::seeds::seeds;
use tests::wait::timed;
use tests::{Lab, Netns, Outcome, eventually, process, seconds, want};

use super::{
    assert_cause_is_shown, assert_is_refused, footprint, join, previous_release, promptly, running,
    status_with, wait_until_healthy, with_binary,
};

/// Random steps per seed.
const STEPS: usize = 7;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Step {
    Reboot,
    /// libnetwork-plugin 49, moby 30274: endpoints outlive the power.
    PowerCut,
    /// The cable returns after the checks.
    BootWithoutNetwork,
    RestartDocker,
    RestartFirewall,
    /// The running agent is restarted.
    Break(Breakage),
    BreakAndReboot(Breakage),
    Repair,
    Upgrade,
    /// A snapshot of the disk with a guest and an exposed service, which are then withdrawn.
    Snapshot,
    RollBack,
    /// The cable returns after the checks.
    RollBackWithoutNetwork,
    /// A reboot at which the engine needs this many seconds to start.
    SlowBoot(u32),
    Down(FirstRun),
    Up(FirstRun),
    /// Like `Up`, over SSH.
    Add(FirstRun),
}

/// What happens to a command before it is run to its end.
#[derive(Debug, Clone, Copy, PartialEq)]
enum FirstRun {
    Completes,
    IsKilledAfter(Duration),
}

impl FirstRun {
    fn choose(random: &mut StdRng) -> FirstRun {
        if random.random_bool(0.3) {
            return FirstRun::Completes;
        }
        FirstRun::IsKilledAfter(Duration::from_millis(random.random_range(50..2500)))
    }

    /// Returns the outcome of the last run.
    fn run(self, server: &Server, line: &str) -> Outcome {
        if let FirstRun::IsKilledAfter(time) = self {
            let first = server.run(&format!("timeout -s KILL {} {line}; exit $?", time.as_secs_f32()));
            if first.code != 137 {
                return first;
            }
        }
        server.run(line)
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Condition {
    Working,
    Broken(Breakage),
    Down,
}

struct Life {
    /// The region's first host, to which nothing happens. It runs `far` in `private`.
    peer: Server,
    /// Runs `plain` on the bridge, `web` in `private`, and `both` in both.
    server: Server,
    /// Runs `plain`.
    control: Server,
    laptop: Netns,
    /// To the server. It stays on, whatever happens there.
    tunnel: Option<DeviceTunnel>,
    phone: Netns,
    /// The file of the withdrawn guest, while there is a snapshot.
    withdrawn_file: Option<String>,
    firewall: Option<Firewall>,
    condition: Condition,
}

impl Life {
    /// Sets the servers up. Some start with the last release, which is upgraded before any fault.
    fn begin(lab: &Lab, random: &mut StdRng) -> Life {
        let firewall = *[None, Some(Firewall::Ufw), Some(Firewall::Firewalld)].choose(random).unwrap();
        let has_live_restore = random.random_bool(0.3);
        let starts_old = random.random_bool(0.4);
        eprintln!(
            "  firewall: {firewall:?}, live restore: {has_live_restore}, starts with the last release: {starts_old}"
        );

        let mut life = Life {
            peer: with_binary(lab, 1, None),
            server: Server::rent(lab, 2, firewall),
            control: Server::rent(lab, 3, firewall),
            laptop: public_device(lab, 100),
            tunnel: None,
            phone: public_device(lab, 101),
            withdrawn_file: None,
            firewall,
            condition: Condition::Working,
        };
        life.on_both(|server| {
            server.write("/etc/docker/daemon.json", &format!(r#"{{"live-restore": {has_live_restore}}}"#));
            server
                .run("systemctl reload docker && docker run -d --restart always -p 8080:80 --name plain web")
                .ok();
        });
        life.peer.run("warren up --region lab").ok();
        life.peer.serve("far", "private");

        life.server.install(&if starts_old { previous_release() } else { process::warren() });
        join(&life.peer, &life.server, if starts_old { "" } else { "--open-firewall" });
        life.server.serve("web", "private");
        life.server.serve("both", "bridge");
        life.server.run("docker network connect private both").ok();
        if starts_old {
            life.take(Step::Upgrade);
        } else {
            life.store_outsiders();
        }
        life
    }

    /// The page of `plain` becomes `outside` in the network, that of `far` gets a port on the server, and a guest joins.
    fn store_outsiders(&mut self) {
        self.server.run("warren expose -d --network private outside 80=127.0.0.1:8080").ok();
        self.server.run("warren forward -d --network private 8081=far:80").ok();

        let added = self.server.run("warren guest add alice --network private --open-firewall");
        self.tunnel = None;
        self.tunnel = Some(DeviceTunnel::up(&self.laptop, &added.ok().stdout));
    }

    /// Does the same to the server and to its control, at the same time.
    fn on_both(&mut self, action: impl Fn(&mut Server) + Sync) {
        std::thread::scope(|scope| {
            scope.spawn(|| action(&mut self.control));
            action(&mut self.server);
        });
    }

    fn choose(&self, random: &mut StdRng) -> Step {
        let breakage = *Breakage::ALL.choose(random).unwrap();
        let first_run = FirstRun::choose(random);
        let mut steps = vec![Step::Reboot, Step::PowerCut, Step::BootWithoutNetwork, Step::RestartDocker];
        if self.firewall.is_some() {
            steps.push(Step::RestartFirewall);
        }
        if self.withdrawn_file.is_some() {
            steps.extend([Step::RollBack, Step::RollBackWithoutNetwork].repeat(2));
        } else if self.condition == Condition::Working {
            steps.extend([Step::Snapshot; 4]);
        }
        match self.condition {
            Condition::Working => {
                steps.extend([Step::Break(breakage), Step::BreakAndReboot(breakage), Step::Down(first_run)]);
                steps.push(Step::SlowBoot(random.random_range(6..15)));
            }
            Condition::Broken(_) => steps.extend([Step::Repair; 4]),
            Condition::Down => steps.extend([Step::Up(first_run), Step::Add(first_run)].repeat(2)),
        }
        *steps.choose(random).unwrap()
    }

    fn take(&mut self, step: Step) {
        eprintln!("  {step:?}");
        self.apply(step);
        self.check_bystanders();

        if [Step::BootWithoutNetwork, Step::RollBackWithoutNetwork].contains(&step) {
            if self.condition == Condition::Working {
                self.server.reaches("both", "web");
            }
            self.on_both(|server| server.set_plugged(true));
        }

        match self.condition {
            Condition::Working => {
                assert_eq!(running(&self.server), ["both", "plain", "web"]);
                self.server.reaches("web", "far");
                self.peer.reaches("far", "web");
                self.peer.reaches("far", "outside");
                wait_for_page(&self.server, 8081, seconds(60));
                assert_eq!(self.tunnel.as_ref().unwrap().page("far.private.internal"), "Welcome\n");
                wait_until_healthy(&self.server);
                self.check_withdrawals();
            }
            Condition::Broken(breakage) => assert_cause_is_shown(&self.server, breakage),
            Condition::Down => assert!(running(&self.server).contains(&"both".to_owned())),
        }
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Reboot | Step::BootWithoutNetwork => self.on_both(|server| {
                server.shut_down();
                server.set_plugged(step == Step::Reboot);
                server.boot();
            }),
            Step::PowerCut => self.on_both(|server| {
                server.cut_power();
                server.boot();
            }),
            // Docker's unit allows only three starts a minute.
            Step::RestartDocker => self.on_both(|server| {
                _ = server.run("systemctl reset-failed docker; systemctl restart docker").ok()
            }),
            Step::RestartFirewall => {
                let restart = format!("systemctl restart {}", self.firewall.unwrap().unit());
                self.on_both(|server| _ = server.run(&restart).ok());
            }
            Step::Break(breakage) => {
                breakage.cause(&self.server);
                self.server.run("systemctl restart warren").refused(1, &[]);
                self.condition = Condition::Broken(breakage);
            }
            Step::BreakAndReboot(breakage) => {
                breakage.cause(&self.server);
                self.apply(Step::Reboot);
                self.condition = Condition::Broken(breakage);
            }
            Step::Repair => self.repair(),
            Step::Upgrade => {
                self.peer.run("warren hosts add admin@192.0.2.2 --open-firewall").ok();
                repair_in_shell("engine-outdated", seconds(60), |line| self.server.run(line));
                self.store_outsiders();
            }
            Step::Snapshot => self.take_snapshot(),
            Step::RollBack | Step::RollBackWithoutNetwork => {
                self.on_both(|server| {
                    server.roll_back();
                    server.set_plugged(step == Step::RollBack);
                    server.boot();
                });
                self.condition = Condition::Working;
            }
            Step::SlowBoot(delay_s) => {
                self.server.delay_engine(delay_s);
                self.apply(Step::Reboot);
                self.server.delay_engine(0);
            }
            Step::Down(first_run) => {
                let down = first_run.run(&self.server, "warren down --yes");
                if first_run == FirstRun::Completes {
                    assert_eq!(down.ok().stdout, "host-b has left region lab.\n");
                }
                assert!(!self.server.file("/var/lib/warren").exists(), "{down:?}");
                assert_eq!(self.server.run("pgrep -af '^warren serve-forward'").stdout, "");
                // The host returns with another key, so its snapshot would be refused.
                self.withdrawn_file = None;
                self.condition = Condition::Down;
            }
            Step::Up(first_run) => {
                let token = self.peer.run("warren invite").token().to_owned();
                first_run.run(&self.server, &format!("warren up --open-firewall {token}")).ok();
                self.store_outsiders();
                self.condition = Condition::Working;
            }
            Step::Add(first_run) => {
                first_run.run(&self.peer, "warren hosts add admin@192.0.2.2 --open-firewall").ok();
                self.store_outsiders();
                self.condition = Condition::Working;
            }
        }
    }

    fn take_snapshot(&mut self) {
        self.server.run("warren expose -d --network private secret 80=127.0.0.1:8080").ok();
        let file = self.server.run("warren guest add mallory --network private").ok().stdout.clone();
        self.on_both(|server| {
            server.take_snapshot();
            server.boot();
        });
        self.peer.reaches("far", "secret");
        DeviceTunnel::up(&self.phone, &file).page("far.private.internal");

        self.server.run("warren expose rm secret && warren guest rm mallory").ok();
        self.withdrawn_file = Some(file);
    }

    fn check_withdrawals(&self) {
        let Some(file) = &self.withdrawn_file else { return };
        assert_is_refused(&self.phone, file);
        assert_eq!(self.peer.run("docker exec far timeout 3 wget -qO- http://secret").stdout, "");
    }

    /// Repairs the files, and does what warren says.
    fn repair(&mut self) {
        let Condition::Broken(breakage) = self.condition else { panic!("nothing is broken") };
        breakage.repair(&self.server);
        self.server.run("systemctl restart warren").ok();
        // After several restarts in a minute, the status first says that the agent waits with its join.
        status_with(&self.server, "state      ready");
        eventually(seconds(10), "the agent starts the containers", || {
            let names = running(&self.server);
            want(names.len() >= 3, names)
        });
        self.condition = Condition::Working;
    }

    /// Docker answers, its bridge's container runs and serves, and a new one starts.
    fn check_bystanders(&mut self) {
        self.on_both(|server| {
            assert!(running(server).contains(&"plain".to_owned()), "on {}", server.name());
            promptly(server, "docker run --rm web true").ok();
            wait_for_page(server, 8080, seconds(10));
        });
    }

    fn end(&mut self) {
        if let Condition::Broken(_) = self.condition {
            self.take(Step::Repair);
        }
        self.server.run("warren down --yes --uninstall").ok();
        self.check_bystanders();
        assert_eq!(footprint(&self.server), footprint(&self.control));
        promptly(&self.server, "docker rm -f web both").ok();
    }
}

#[track_caller]
fn wait_for_page(server: &Server, port: u16, timeout: Duration) {
    eventually(timeout, &format!("port {port} answers"), || {
        let page = server.run(&format!("timeout 3 busybox wget -qO- http://127.0.0.1:{port}"));
        want(page.stdout == "Welcome\n", page)
    });
}

fn live(seed: u64) {
    let lab = Lab::new("life");
    let mut random = StdRng::seed_from_u64(seed);
    let mut life = Life::begin(&lab, &mut random);
    for _ in 0..STEPS {
        life.take(life.choose(&mut random));
    }
    life.end();
}

#[test]
fn a_server_with_warren_lives_like_one_without() {
    let mut failed = Vec::new();
    for seed in seeds("1") {
        eprintln!("seed {seed}");
        let (result, took) = timed(|| catch_unwind(|| live(seed)));
        if result.is_ok() {
            eprintln!("seed {seed} holds ({took:.0?})");
        } else {
            eprintln!("seed {seed} FAILED. To repeat it: make server-life SEEDS={seed}");
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}
