//! The HTML page of a rehearsal.

use std::ops::Range;
use std::time::Duration;

use node::finding::Severity;
use node::text::count;

use super::outcome::{Outcome, Tally, period_text};
use super::plan::Plan;
use super::summary;
use crate::report::Page;
use crate::report::lanes::{Bar, Lanes};

/// The most bars in the row of an app.
const BARS_MAX: u64 = 300;

pub fn fill(page: &mut Page, plan: &Plan, outcome: &Outcome) {
    let verdicts = outcome.verdicts(plan);
    for verdict in verdicts.iter().filter(|verdict| !verdict.is_met) {
        page.error(&format!("Not met: {}", verdict.text));
    }

    let mut headlines = Vec::new();
    for (app, tally) in outcome.by_app(plan) {
        let label =
            format!("of {} calls to {}, and {} were slow", tally.calls, plan.apps[app].name, tally.slow);
        headlines.push((format!("{} failed", tally.failed), label));
    }
    page.headlines(&headlines);

    page.section("Timeline", &format!("{}. Point at a bar for its numbers.", summary::size(plan)));
    page.lanes(&timeline(plan, outcome));

    add_causes(page, plan, outcome);
    add_callers(page, plan, outcome);
    add_findings(page, outcome);
    if !verdicts.is_empty() {
        page.section("Expectations", "They decide the exit code.");
        let rows = verdicts
            .into_iter()
            .map(|of| vec![if of.is_met { "met" } else { "not met" }.to_owned(), of.text]);
        page.table(&["result", "expectation"], rows);
    }
    add_region(page, plan);
}

fn full_bar(period: Range<Duration>, colour: &'static str) -> Bar {
    Bar { tooltip: period_text(&period), period, height: 1.0, colour }
}

fn timeline(plan: &Plan, outcome: &Outcome) -> Lanes {
    let mut lanes = Lanes::new(plan.duration);
    lanes.heading(if plan.events.is_empty() { "No events" } else { "Events" });
    for (index, event) in plan.events.iter().enumerate() {
        let end = outcome.deployed.get(&index).copied().unwrap_or(plan.duration);
        let bars = event.occurrences().map(|once| full_bar(once.at..once.until.unwrap_or(end), "ours"));
        lanes.row(&event.text, false, bars);
    }
    for (app, periods) in &outcome.vacancies {
        let label = format!("no replica of {} serves", plan.apps[*app].name);
        lanes.row(&label, false, periods.0.iter().map(|period| full_bar(period.clone(), "plain")));
    }

    lanes.heading("Calls: the share that failed (red), took a second or more (orange), or worked (green)");
    for app in outcome.by_app(plan).into_keys() {
        lanes.row(&format!("to {}", plan.apps[app].name), true, call_bars(plan, outcome, app));
    }

    if !outcome.findings.is_empty() {
        lanes.heading("warren status: problems (red) and warnings (orange)");
    }
    for (code, seen) in &outcome.findings {
        let colour = if seen.severity == Severity::Problem { "bad" } else { "peer" };
        lanes.row(code, false, seen.periods.0.iter().map(|period| full_bar(period.clone(), colour)));
    }
    lanes
}

fn call_bars(plan: &Plan, outcome: &Outcome, app: usize) -> Vec<Bar> {
    let width_s = plan.duration.as_secs().div_ceil(BARS_MAX);
    let mut bars = Vec::new();
    for (index, tally) in
        outcome.grouped(plan, |call| (call.app == app).then(|| call.began.as_secs() / width_s))
    {
        let period = Duration::from_secs(index * width_s)..Duration::from_secs((index + 1) * width_s);
        let tooltip = format!("{}: {}, {} slow", period_text(&period), tally.text(), tally.slow);

        for (colour, calls) in
            [("fine", tally.calls), ("peer", tally.failed + tally.slow), ("bad", tally.failed)]
        {
            if calls > 0 {
                let height = calls as f64 / tally.calls as f64;
                bars.push(Bar { period: period.clone(), height, colour, tooltip: tooltip.clone() });
            }
        }
    }
    bars
}

fn add_causes(page: &mut Page, plan: &Plan, outcome: &Outcome) {
    let mut rows = Vec::new();
    for (index, app) in plan.apps.iter().enumerate() {
        for (cause, Tally { failed, slow, outages, .. }) in outcome.by_cause(plan, index) {
            rows.push(vec![
                app.name.clone(),
                failed.to_string(),
                slow.to_string(),
                outages.text(),
                cause.sentence().to_owned(),
            ]);
        }
    }

    if rows.is_empty() {
        page.section("Why", "No call failed or was slow.");
    } else {
        page.section(
            "Why",
            "A client keeps an address for as long as its cache says, even if DNS has dropped it.",
        );
        page.table(&["calls to", "failed", "slow", "outages", "cause"], rows);
    }
    if !outcome.notes.is_empty() {
        page.table(&["notes"], outcome.notes.iter().map(|note| vec![note.clone()]));
    }
}

fn add_callers(page: &mut Page, plan: &Plan, outcome: &Outcome) {
    let groups = outcome.grouped(plan, |call| {
        Some([&plan.apps[call.app].name, &plan.apps[call.caller].name, &plan.hosts[call.host].zone])
    });

    let mut rows = Vec::new();
    for (names, tally) in groups {
        let mut row = Vec::from(names.map(String::clone));
        row.extend([tally.calls, tally.failed, tally.slow].map(|number| number.to_string()));
        row.push(tally.outages.text());
        rows.push(row);
    }
    page.section("Who", "A container that is down makes no calls.");
    page.table(&["calls to", "from", "in zone", "calls", "failed", "slow", "outages"], rows);
}

fn add_findings(page: &mut Page, outcome: &Outcome) {
    if outcome.findings.is_empty() {
        return page.section("What warren status would have said", "No running agent had a finding.");
    }

    page.section("What warren status would have said", "Every running agent is asked every two seconds.");
    let rows = outcome.findings.iter().map(|(code, seen)| {
        vec![code.clone(), count(seen.hosts.len(), "host"), seen.periods.text(), seen.example.clone()]
    });
    page.table(&["finding", "reported by", "when", "first message"], rows);
}

fn add_region(page: &mut Page, plan: &Plan) {
    page.section("Region", &format!("The seeds are {}.", host_names(plan, &plan.seeds)));
    let rows = plan.apps.iter().map(|app| vec![app.name.clone(), host_names(plan, &app.hosts)]);
    page.table(&["app", "hosts at the start"], rows);
}

fn host_names<'h>(plan: &Plan, hosts: impl IntoIterator<Item = &'h usize>) -> String {
    Vec::from_iter(hosts.into_iter().map(|host| plan.hosts[*host].id.as_str())).join(", ")
}
