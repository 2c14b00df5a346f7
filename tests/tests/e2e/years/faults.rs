//! What happens to a region in a year. Each event ends with a region that is whole again.

use tests::checks::findings::wait_for_finding;
use tests::faults::calendar::DAY;
use tests::{eventually, seconds, want};

use super::region::{HOME, Region, checked_findings, get};

/// Any absence up to this many days is harmless.
pub const HARMLESS_DAYS: i64 = 80;
/// What the operator knows about hosts that come back after longer.
pub const STILL_OURS: &str = "these hosts are still yours";

/// `place` says which machine an event happens to.
#[derive(Debug, Clone, Copy)]
pub enum Event {
    Quiet {
        days: i64,
    },
    /// Without days, this is a reboot.
    Off {
        place: usize,
        days: i64,
    },
    AllOff {
        days: i64,
    },
    Offline {
        place: usize,
        days: i64,
    },
    WrongClock {
        place: usize,
        clock: WrongClock,
    },
    /// As with a bad NTP server.
    AllClocksWrong(WrongClock),
    Replace {
        place: usize,
    },
    CreateNetwork {
        place: usize,
    },
    RemoveNetwork,
    /// All containers stop until their addresses have cooled down.
    StopContainers,
}

#[derive(Debug, Clone, Copy)]
pub struct WrongClock {
    pub ahead_days: i64,
    pub begins_at_boot: bool,
    pub ends_at_boot: bool,
}

impl Region<'_> {
    #[track_caller]
    pub fn live_through(&mut self, event: Event) {
        eprintln!("day {}: {event:?}", self.calendar.day());
        match event {
            Event::Quiet { days } => self.pass_days(days),
            Event::Off { place, days } => self.switch_off(&[place], days),
            Event::AllOff { days } => self.switch_off(&[0, 1, 2, HOME], days),
            Event::Offline { place, days } => self.go_offline(place, days),
            Event::WrongClock { place, clock } => self.run_with_clock(&[place], clock),
            Event::AllClocksWrong(clock) => self.run_with_clock(&[0, 1, 2, HOME], clock),
            Event::Replace { place } => self.replace(place),
            Event::CreateNetwork { place } => self.create_network(place),
            Event::RemoveNetwork => self.remove_network(),
            Event::StopContainers => {
                self.stop_containers();
                self.wait_for_cool_down("shop");
            }
        }
        self.wait_until_whole(&[]);
    }

    fn switch_off(&mut self, places: &[usize], days: i64) {
        for place in places {
            self.cut_power(*place);
        }
        if days > 0 {
            self.wait_until_noticed();
            self.pass_days(days);
        }

        for place in places {
            self.power_on(*place);
        }
        if days > HARMLESS_DAYS {
            self.wait_until_whole(&[STILL_OURS]);
        }
    }

    fn go_offline(&mut self, place: usize, days: i64) {
        if place == HOME {
            self.site.block(Some("meta l4proto { tcp, udp }"))
        } else {
            self.host(place).cut()
        }
        self.machines[place].is_away = true;
        self.wait_until_noticed();
        self.host(place).wait_hosts(1);

        self.pass_days(days);
        eventually(seconds(20), "the other hosts have expired", || {
            let status = get(self.host(place), "status");
            want(status["hosts"]["dead"].is_null(), status)
        });
        assert_ne!(checked_findings(self.host(place)), [], "a host that is cut off says so");

        if place == HOME {
            self.site.block(None)
        } else {
            self.host(place).heal()
        }
        self.machines[place].is_away = false;
        if days > HARMLESS_DAYS {
            self.wait_until_whole(&[STILL_OURS]);
        }
    }

    fn run_with_clock(&mut self, places: &[usize], clock: WrongClock) {
        self.set_clocks(places, clock.ahead_days, clock.begins_at_boot);
        if let [place] = places {
            wait_for_finding(self.host(*place), ("clock-wrong", "NTP"), seconds(30));
            let found = checked_findings(self.host(*place));
            assert_eq!(found[0].code, "clock-wrong", "the cause comes first: {found:?}");
            self.start_container(*place);
        } else {
            let wrong_now = self.calendar.now_s() + clock.ahead_days * DAY;
            // Under clocks that are ahead, the other hosts' certificates may have expired.
            for place in places.iter().filter(|place| clock.ahead_days < 0 || **place == self.issuer) {
                eventually(seconds(30), "the host has a certificate for the wrong time", || {
                    let expires = get(self.host(*place), "status")["certificate_expires"].as_i64().unwrap();
                    want((80..=90).contains(&((expires - wrong_now) / DAY)), expires)
                });
            }
        }
        self.set_clocks(places, 0, clock.ends_at_boot);
    }

    fn set_clocks(&mut self, places: &[usize], ahead_days: i64, boots: bool) {
        for place in places {
            if boots {
                self.cut_power(*place);
            }
            self.calendar.set_error(self.host(*place), ahead_days * DAY);
        }
        for place in places.iter().filter(|_| boots) {
            self.power_on(*place);
        }
    }

    fn replace(&mut self, place: usize) {
        let lost = self.host(place).name().to_owned();
        self.cut_power(place);
        self.wait_until_noticed();

        // These machines have no SSH, so the option goes to `invite` in the place of `hosts add`.
        if place == self.issuer {
            self.issuer = (place + 1) % HOME;
            let option = format!("--replace {lost}");
            wait_for_finding(self.host(self.issuer), ("issuer-dead", &option), seconds(20));
            self.host(self.issuer).make_issuer();
            self.host(self.issuer).shell(&format!("warren invite {option} --yes")).ok();
        }

        self.machines[place] = self.new_machine(place);
        self.power_on(place);
        self.wait_until_whole(&[&format!("{lost} is gone for good")]);
    }

    /// Creates a network, and runs a job in it on another host.
    fn create_network(&mut self, place: usize) {
        let network = self.unique("ci");
        self.host(place).shell(&format!("warren network create {network} --forward off")).ok();
        self.networks.insert(network.clone());

        let job = self.host((place + 1) % HOME).container(&network);
        job.join(&network, "job", "run");
        job.detach(&network).ok();
        job.destroy();
    }

    fn remove_network(&mut self) {
        let Some(network) = self.networks.iter().find(|network| *network != "shop").cloned() else { return };
        let creator = (0..HOME)
            .find(|place| get(self.host(*place), &format!("networks/{network}"))["created_here"] == true);
        self.wait_for_cool_down(&network);

        self.host(creator.unwrap_or(self.issuer)).shell(&format!("warren network rm {network}")).ok();
        self.networks.remove(&network);
    }

    fn wait_for_cool_down(&self, network: &str) {
        self.calendar.pass(90);
        eventually(seconds(30), "the addresses have cooled down", || {
            let members = get(self.host(self.issuer), "members");
            want(members.as_array().unwrap().iter().all(|member| member["network_name"] != network), members)
        });
    }
}
