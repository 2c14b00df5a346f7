//! What happened in a rehearsal, and whether that meets its expectations.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use humantime::format_duration;
use node::finding::Severity;
use serde::Serialize;

use super::plan::{Bound, Expectation, HostSet, Plan};

/// A call that succeeds after this long is slow.
const SLOW: Duration = Duration::from_secs(1);
/// An outage ends when no call has failed for this long.
pub const OUTAGE_GAP: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Outcome {
    /// In the order of their start.
    pub calls: Vec<Call>,
    /// By code.
    pub findings: BTreeMap<String, SeenFinding>,
    /// When no replica of each app served.
    pub vacancies: BTreeMap<usize, Periods>,
    /// When each deploy ended, by the index of its event.
    pub deployed: BTreeMap<usize, Duration>,
    /// How many replicas of each app served at the end.
    pub serving: Vec<usize>,
    /// What the calls do not show.
    pub notes: Vec<String>,
}

pub struct Call {
    pub caller: usize,
    /// The caller's host.
    pub host: usize,
    pub app: usize,
    pub began: Duration,
    pub took: Duration,
    pub has_failed: bool,
    /// Why it failed, or what it waited for.
    pub obstacle: Option<Cause>,
}

/// Why a call failed or waited, in the order in which an outage usually shows them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    HostOff,
    ContainerGone,
    Cut,
    LinkDown,
    Loss,
    Delay,
    NoNameServer,
    NoName,
    NoDestination,
    NoTunnel,
    NotListening,
    Unhealthy,
    OtherApp,
}

/// The findings with one code.
pub struct SeenFinding {
    pub severity: Severity,
    /// The first message, with its host.
    pub example: String,
    pub hosts: HostSet,
    pub periods: Periods,
}

/// Separate periods, in order.
#[derive(Default)]
pub struct Periods(pub Vec<Range<Duration>>);

/// The sum of some calls.
#[derive(Default)]
pub struct Tally {
    pub calls: usize,
    pub failed: usize,
    pub slow: usize,
    pub outages: Periods,
    /// The apps whose calls have failed, each with its zones.
    pub victims: BTreeMap<String, BTreeSet<String>>,
}

pub struct Verdict {
    pub is_met: bool,
    pub text: String,
}

impl Cause {
    pub fn sentence(self) -> &'static str {
        match self {
            Cause::NoNameServer => "the caller's own host did not answer the lookup in time",
            Cause::NoName => "the name did not resolve: the caller's agent knew no reachable replica",
            Cause::NoDestination => "the stable address had no reachable replica",
            Cause::HostOff => "the address belonged to a host that was off",
            Cause::ContainerGone => "the address belonged to a container that had stopped",
            Cause::Cut => "the address was on the other side of a cut",
            Cause::LinkDown => "a call through NAT needs both hosts' agents and a relay, and one was down",
            Cause::Loss => "packets were lost",
            Cause::Delay => "packets were delayed",
            Cause::NoTunnel => "the server ran, but one side's agent had not set up the tunnel",
            Cause::NotListening => "the server did not listen yet",
            Cause::Unhealthy => "the server was unhealthy",
            Cause::OtherApp => "the address had passed to another app",
        }
    }
}

impl Call {
    pub fn is_slow(&self) -> bool {
        !self.has_failed && self.took >= SLOW
    }
}

impl Periods {
    /// Adds a period that starts no earlier than the others. It extends the last one unless more than `gap` is between them.
    pub fn add(&mut self, period: Range<Duration>, gap: Duration) {
        match self.0.last_mut() {
            Some(last) if period.start <= last.end + gap => last.end = last.end.max(period.end),
            _ => self.0.push(period),
        }
    }

    pub fn longest(&self) -> Duration {
        self.0.iter().map(|period| period.end - period.start).max().unwrap_or_default()
    }

    /// Such as `0:30–0:34, 2:30–2:31`.
    pub fn text(&self) -> String {
        match &self.0[..] {
            [first, _, _, .., last] => {
                format!("{} times in {}", self.0.len(), period_text(&(first.start..last.end)))
            }
            few => Vec::from_iter(few.iter().map(period_text)).join(", "),
        }
    }
}

pub fn period_text(period: &Range<Duration>) -> String {
    format!("{}–{}", clock(period.start), clock(period.end + Duration::from_millis(999)))
}

/// Minutes and seconds.
pub fn clock(time: Duration) -> String {
    format!("{}:{:02}", time.as_secs() / 60, time.as_secs() % 60)
}

impl Tally {
    /// Adds a call that began no earlier than the others. A failed call stands for the time until its caller's next one.
    pub fn add(&mut self, plan: &Plan, call: &Call) {
        self.calls += 1;
        self.slow += usize::from(call.is_slow());
        if call.has_failed {
            self.failed += 1;
            self.victims
                .entry(plan.apps[call.caller].name.clone())
                .or_default()
                .insert(plan.hosts[call.host].zone.clone());
            self.outages
                .add(call.began..plan.duration.min(call.began + plan.apps[call.caller].every), OUTAGE_GAP);
        }
    }

    /// Such as `web in a b, api in c`.
    pub fn victims_text(&self) -> String {
        let mut callers = Vec::new();
        for (app, zones) in &self.victims {
            callers.push(format!("{app} in {}", Vec::from_iter(zones.iter().map(String::as_str)).join(" ")));
        }
        callers.join(", ")
    }

    /// Such as `12 of 400 calls failed (3.0 %)`.
    pub fn text(&self) -> String {
        let Tally { calls, failed, .. } = *self;
        match failed {
            _ if calls == 0 => "no call was made".to_owned(),
            0 => format!("none of {calls} calls failed"),
            _ => format!("{failed} of {calls} calls failed ({:.2} %)", 100.0 * failed as f64 / calls as f64),
        }
    }
}

impl Outcome {
    /// The tally of each app that is called.
    pub fn by_app(&self, plan: &Plan) -> BTreeMap<usize, Tally> {
        let mut tallies = self.grouped(plan, |call| Some(call.app));
        for app in plan.apps.iter().flat_map(|caller| &caller.calls) {
            tallies.entry(*app).or_default();
        }
        tallies
    }

    /// The failed and the slow calls to an app.
    pub fn by_cause(&self, plan: &Plan, app: usize) -> BTreeMap<Cause, Tally> {
        self.grouped(plan, |call| {
            call.obstacle.filter(|_| call.app == app && (call.has_failed || call.is_slow()))
        })
    }

    /// The tallies of the calls that have a key.
    pub fn grouped<K: Ord>(&self, plan: &Plan, key: impl Fn(&Call) -> Option<K>) -> BTreeMap<K, Tally> {
        let mut tallies = BTreeMap::<K, Tally>::new();
        for call in &self.calls {
            if let Some(key) = key(call) {
                tallies.entry(key).or_default().add(plan, call);
            }
        }
        tallies
    }

    pub fn verdicts(&self, plan: &Plan) -> Vec<Verdict> {
        plan.expectations.iter().map(|expectation| self.verdict(plan, expectation)).collect()
    }

    fn verdict(
        &self,
        plan: &Plan,
        Expectation { subject, app, caller, from, bound }: &Expectation,
    ) -> Verdict {
        let mut tally = Tally::default();
        for call in self.calls.iter().filter(|call| call.app == *app && from.contains(&call.host)) {
            if caller.is_none_or(|caller| caller == call.caller) {
                tally.add(plan, call);
            }
        }
        if tally.calls == 0 {
            return Verdict { is_met: false, text: format!("{subject}: none was made") };
        }

        let outage = tally.outages.longest();
        match *bound {
            Bound::FailedCalls(max) => Verdict {
                is_met: tally.failed <= max,
                text: format!("{subject}: {} failed (limit: {max})", tally.failed),
            },
            Bound::FailedShare(max) => {
                let share = tally.failed as f64 / tally.calls as f64;
                let text = format!("{subject}: {:.2} % failed (limit: {:.2} %)", 100.0 * share, 100.0 * max);
                Verdict { is_met: share <= max, text }
            }
            Bound::Outage(max) => {
                let text = format!(
                    "{subject}: the longest outage took {:.1}s (limit: {})",
                    outage.as_secs_f64(),
                    format_duration(max)
                );
                Verdict { is_met: outage <= max, text }
            }
        }
    }
}
