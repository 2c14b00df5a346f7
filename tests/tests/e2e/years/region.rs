//! A region of three relays and a limited host behind NAT, its operator, and the check that it is whole.

use std::collections::BTreeSet;
use std::fs;

use node::finding::{Finding, Severity};
use serde_json::{Value, json};
use tests::checks::findings::{findings, run_repair};
use tests::clients::traffic::Echo;
use tests::faults::calendar::{Calendar, DAY};
use tests::underlay::internet::{HomeSite, Internet};
use tests::underlay::topology::Nat;
use tests::wait::clock;
use tests::{Attached, Container, Host, Lab, eventually, seconds, want};

use super::faults::HARMLESS_DAYS;
use crate::guests::clear_run;

/// The place of the limited host among the machines.
pub const HOME: usize = 3;
/// The rules allow the first port, and not the second.
pub const OPEN_PORT: u16 = 8080;
pub const CLOSED_PORT: u16 = 9090;
/// The longest jump of the calendar. Agents get to act between jumps.
const JUMP_DAYS_MAX: i64 = 40;

pub struct Region<'a> {
    pub machines: Vec<Machine>,
    /// The place of the machine with `ca.key`.
    pub issuer: usize,
    /// The networks that somebody has created and nobody has removed.
    pub networks: BTreeSet<String>,
    pub calendar: Calendar,
    pub site: HomeSite,
    lab: &'a Lab,
    internet: Internet<'a>,
    /// Makes the names of hosts, containers and networks unique.
    serial: usize,
}

pub struct Machine {
    pub host: Host,
    /// Whether it is off or cut off.
    pub is_away: bool,
    web: Option<Web>,
}

/// A machine's container in `shop`.
struct Web {
    container: Container,
    member: Attached,
    _servers: [Echo; 2],
}

impl<'a> Region<'a> {
    pub fn new(lab: &'a Lab) -> Region<'a> {
        let internet = Internet::new(lab);
        let mut region = Region {
            machines: Vec::new(),
            issuer: 0,
            networks: BTreeSet::from(["shop".to_owned()]),
            calendar: Calendar::new(lab),
            site: internet.site(Nat::Masquerade, false),
            lab,
            internet,
            serial: 0,
        };
        for place in 0..=HOME {
            let machine = region.new_machine(place);
            region.machines.push(machine);
        }

        region.host(0).make_issuer();
        for place in 0..=HOME {
            region.power_on(place);
        }
        region.host(0).wait_hosts(4);
        region
            .host(0)
            .shell(
                "warren network create shop --forward off --balance on --domain example.lan --rules enforce",
            )
            .ok();
        region.host(0).shell(&format!("warren allow --network shop web web:{OPEN_PORT}")).ok();
        region.wait_until_whole(&[]);
        region
    }

    pub fn host(&self, place: usize) -> &Host {
        &self.machines[place].host
    }

    pub fn unique(&mut self, start: &str) -> String {
        self.serial += 1;
        format!("{start}{}", self.serial)
    }

    /// A machine with a certificate of 90 days, and with the issuer as its only seed. It is off.
    pub fn new_machine(&mut self, place: usize) -> Machine {
        let name = self.unique(if place == HOME { "home" } else { "vps" });
        let host =
            if place == HOME { self.internet.remote(&name, &self.site) } else { self.internet.public(&name) };
        self.calendar.apply_to(&host);
        let seed = self.machines.get(self.issuer).map_or(host.address(), |issuer| issuer.host.address());
        host.set("gossip.seeds", &seed.to_string());

        let ca = self.lab.dir().join("region");
        fs::remove_file(ca.join(format!("{name}.pem"))).unwrap();
        if place == HOME {
            host.issue(&ca, &["--force", "--days", "90", "--network", "shop"]).ok();
        } else {
            host.set("relay.addresses", &host.address().to_string());
            host.issue(&ca, &["--force", "--days", "90"]).ok();
        }
        Machine { host, is_away: true, web: None }
    }

    pub fn power_on(&mut self, place: usize) {
        // The agent does this at a real boot.
        _ = fs::remove_file(self.host(place).dir().join("state/starts"));
        self.host(place).start_agent();
        self.host(place).wait_serving();
        self.machines[place].is_away = false;
    }

    pub fn cut_power(&mut self, place: usize) {
        self.host(place).kill_all();
        clear_run(self.host(place));
        self.machines[place].is_away = true;
        if let Some(web) = self.machines[place].web.take() {
            web.container.destroy();
        }
    }

    pub fn stop_containers(&mut self) {
        for web in self.machines.iter_mut().filter_map(|machine| machine.web.take()) {
            web.container.detach("shop").ok();
            web.container.destroy();
        }
    }

    fn present(&self) -> Vec<&Host> {
        self.machines.iter().filter(|machine| !machine.is_away).map(|machine| &machine.host).collect()
    }

    /// Waits until the hosts that are present have noticed which ones are away.
    pub fn wait_until_noticed(&self) {
        for host in self.present() {
            host.wait_hosts(self.present().len());
        }
    }

    /// Lets days pass, and gives the hosts time to renew their certificates. Whether they do shows later.
    pub fn pass_days(&self, days: i64) {
        let end = self.calendar.day() + days;
        while self.calendar.day() < end {
            self.calendar.pass((end - self.calendar.day()).min(JUMP_DAYS_MAX) * DAY);
            if self.machines[self.issuer].is_away {
                continue;
            }

            let deadline = clock() + seconds(40);
            eventually(seconds(60), "the hosts have had time to renew", || {
                let expiries = self
                    .present()
                    .into_iter()
                    .map(|host| get(host, "status")["certificate_expires"].as_i64());
                want(
                    expiries.min().flatten() > Some(self.calendar.now_s() + 84 * DAY) || clock() > deadline,
                    (),
                )
            });
        }
    }

    /// Waits until the region is whole. Meanwhile, the operator runs the commands that `status` prints, if their conditions
    /// are among the `facts`. Without facts, the region has to heal by itself.
    #[track_caller]
    pub fn wait_until_whole(&mut self, facts: &[&str]) {
        eventually(seconds(120), "all hosts are back, without a problem", || {
            self.follow_advice(facts);
            self.check_hosts()
        });
        eventually(seconds(30), "all networks have their settings", || self.check_networks());

        for place in 0..=HOME {
            self.start_container(place);
        }
        eventually(seconds(60), "the containers talk as the rules allow", || self.check_containers());
    }

    fn follow_advice(&self, facts: &[&str]) {
        for finding in self.present().into_iter().flat_map(checked_findings) {
            let Some(repair) = &finding.repair else { continue };
            if repair.only_if.as_ref().is_some_and(|condition| facts.contains(&condition.as_str())) {
                eprintln!("  {}# {}", repair.host, repair.command);
                run_repair(&finding, &self.present()).ok();
                return;
            }
        }
    }

    fn check_hosts(&self) -> Result<(), String> {
        let now = self.calendar.now_s();
        for host in self.present() {
            let status = get(host, "status");
            let mut found = checked_findings(host);
            found.retain(|finding| finding.severity == Severity::Problem || finding.code == "host-absent");

            let days_left = (status["certificate_expires"].as_i64().unwrap() - now) / DAY;
            // A host that has just returned must renew its certificate, so that its next absence is harmless too.
            let is_renewed = (HARMLESS_DAYS..=90).contains(&days_left);
            let is_well = status["hosts"] == json!({ "alive": 4 }) && found.is_empty() && is_renewed;
            want(
                is_well,
                (host.name(), &status["hosts"], days_left, &status["problems"], &status["warnings"]),
            )?;
        }
        Ok(())
    }

    fn check_networks(&self) -> Result<(), String> {
        for host in self.present() {
            let networks = get(host, "networks");
            let rows = networks.as_array().unwrap();
            let names = BTreeSet::from_iter(rows.iter().map(|row| row["name"].as_str().unwrap().to_owned()));
            want(
                names == self.networks && rows.iter().all(|row| row["forward"] == false),
                (host.name(), &networks),
            )?;

            let shop = get(host, "networks/shop");
            let settings = json!([shop["balance"], shop["domains"], shop["rules"]]);
            want(settings == json!([true, ["example.lan"], "enforce"]), (host.name(), shop))?;
        }
        Ok(())
    }

    /// Starts the machine's container, unless it runs.
    #[track_caller]
    pub fn start_container(&mut self, place: usize) {
        if self.machines[place].web.is_some() {
            return;
        }

        let name = self.unique("web");
        let container = self.host(place).container(&name);
        let servers = [container.echo(OPEN_PORT), container.echo(CLOSED_PORT)];
        let member = container.join("shop", "web", "web");
        self.machines[place].web = Some(Web { container, member, _servers: servers });
    }

    pub fn check_containers(&self) -> Result<(), String> {
        let webs = Vec::from_iter(self.machines.iter().filter_map(|machine| machine.web.as_ref()));
        let members = get(self.present().last().unwrap(), "members");
        for server in &webs {
            // A container that started while its host was cut off may have got another address since.
            let row = members.as_array().unwrap().iter().find(|row| row["member"] == server.member.member);
            let row = row.ok_or(format!("{} is missing in {members}", server.container.name()))?;
            let address = row["address"].as_str().unwrap().parse::<std::net::IpAddr>().unwrap();
            let name = format!("{}.web.web.shop.internal", row["ordinal"]);

            for client in webs
                .iter()
                .map(|web| &web.container)
                .filter(|client| client.name() != server.container.name())
            {
                want(client.addresses(&name) == [address], (client.name(), &name, client.addresses(&name)))?;
                client
                    .ask_tcp(address, OPEN_PORT)
                    .map_err(|error| format!("{} to {name}: {error}", client.name()))?;
                assert!(client.ask_tcp(address, CLOSED_PORT).is_err(), "the rules do not apply to {name}");
            }
        }
        Ok(())
    }
}

/// A host's findings. No fault of these tests justifies advice that destroys anything.
#[track_caller]
pub fn checked_findings(host: &Host) -> Vec<Finding> {
    let found = findings(host);
    assert!(
        found.iter().all(|finding| !finding.message.contains("warren down")),
        "{}: {found:?}",
        host.name()
    );
    found
}

#[track_caller]
pub fn get(host: &Host, route: &str) -> Value {
    host.api("GET", &format!("/v1/{route}"), "", b"").expect("the agent responds").json()
}
