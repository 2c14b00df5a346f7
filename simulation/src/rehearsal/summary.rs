//! The result of a rehearsal, for a terminal and for scripts.

use std::collections::BTreeMap;

use node::text::count;
use serde_json::{Value, json};

use super::outcome::{OUTAGE_GAP, Outcome, clock};
use super::plan::Plan;

/// Such as `30 hosts and 24 containers for 3:30`.
pub fn size(plan: &Plan) -> String {
    let containers = plan.apps.iter().map(|app| app.hosts.len()).sum::<usize>();
    format!(
        "{} and {} for {}",
        count(plan.hosts.len(), "host"),
        count(containers, "container"),
        clock(plan.duration)
    )
}

pub fn lines(plan: &Plan, outcome: &Outcome) -> Vec<String> {
    let mut lines = Vec::new();
    for (app, tally) in outcome.by_app(plan) {
        let mut line = format!("{}: {}", plan.apps[app].name, tally.text());
        if tally.failed > 0 {
            line += &format!(", from {}", tally.victims_text());
        }
        if tally.outages.0.last().is_some_and(|last| last.end + OUTAGE_GAP > plan.duration) {
            line += "; not recovered at the end";
        }
        lines.push(line);

        for (cause, tally) in outcome.by_cause(plan, app) {
            if tally.failed > 0 {
                lines.push(format!(
                    "  {:>5} failed, {}: {}",
                    tally.failed,
                    tally.outages.text(),
                    cause.sentence()
                ));
            }
            if tally.slow > 0 {
                lines.push(format!("  {:>5} took 1s or more: {}", tally.slow, cause.sentence()));
            }
        }
    }

    for note in &outcome.notes {
        lines.push(format!("note: {note}"));
    }
    for (code, seen) in &outcome.findings {
        lines.push(format!(
            "warren status: {code}, reported by {}, {}",
            count(seen.hosts.len(), "host"),
            seen.periods.text()
        ));
    }
    if outcome.findings.is_empty() {
        lines.push("warren status: no finding on any running agent".to_owned());
    }
    for verdict in outcome.verdicts(plan) {
        lines.push(format!("{}: {}", if verdict.is_met { "met" } else { "NOT MET" }, verdict.text));
    }
    lines
}

pub fn json(plan: &Plan, outcome: &Outcome) -> Value {
    let mut apps = BTreeMap::new();
    for (app, tally) in outcome.by_app(plan) {
        let causes = outcome.by_cause(plan, app).into_iter().filter(|(_, tally)| tally.failed > 0);
        let outages = tally
            .outages
            .0
            .iter()
            .map(|of| json!({ "from_s": of.start.as_secs_f64(), "to_s": of.end.as_secs_f64() }));
        let row = json!({
            "calls": tally.calls,
            "failed": tally.failed,
            "slow": tally.slow,
            "failed_callers": tally.victims,
            "causes": BTreeMap::from_iter(causes.map(|(cause, tally)| (cause, tally.failed))),
            "outages": Vec::from_iter(outages),
        });
        apps.insert(&plan.apps[app].name, row);
    }

    let verdicts = outcome
        .verdicts(plan)
        .into_iter()
        .map(|verdict| json!({ "met": verdict.is_met, "text": verdict.text }));
    let serving = BTreeMap::from_iter(plan.apps.iter().map(|app| &app.name).zip(&outcome.serving));
    json!({
        "apps": apps,
        "serving_at_end": serving,
        "findings": Vec::from_iter(outcome.findings.keys()),
        "notes": outcome.notes,
        "expectations": Vec::from_iter(verdicts),
    })
}
