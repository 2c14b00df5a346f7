//! The result of `explain` for an edge, as the content of the page's dialog. Pure.

use node_features::diagnosis::explain::{Explanation, Step, StepState};
use node_features::traffic::Edge;

use super::markup::{Tone, escape, prose, table};
use super::scene::fault;

pub(super) fn render(edge: &Edge, Explanation { from, to, steps, warnings, .. }: &Explanation) -> String {
    let first = |state| steps.iter().find(|step| step.state == state);
    let (tone, verdict, next) = match (first(StepState::Failed), first(StepState::Unknown), fault(edge)) {
        (Some(Step { step, detail, hint, .. }), ..) => {
            (Tone::Bad, format!("The path fails at {step}: {detail}."), hint.clone())
        }
        _ if !warnings.is_empty() => (Tone::Warn, "Calls on this path may be slow or fail.".to_owned(), None),
        (_, Some(_), fault) => {
            (Tone::Warn, "Some steps could not be checked.".to_owned(), fault.map(|(_, next)| next))
        }
        (.., Some((_, next))) => (Tone::Warn, "The path works, so look at the app.".to_owned(), Some(next)),
        _ => (Tone::Ok, "The path works.".to_owned(), None),
    };
    let warnings: String =
        warnings.iter().map(|text| format!("<p class='note warn'>Warning: {}</p>", prose(text))).collect();
    let ends = format!("Checked from {} on {} to {} on {}.", from.address, from.host, to.address, to.host);
    format!(
        "<div aria-live=off><p class='note {}' tabindex=-1><b>{}</b><br>{}</p>{warnings}<small>{}</small>{}</div>",
        tone.class(),
        tone.mark(verdict),
        prose(&next.unwrap_or_default()),
        prose(&format!("{ends} In a terminal: `warren explain {} {}`", from.member, to.member)),
        table("steps", &["Step", "State", "Host", "Detail"], &steps.iter().map(row).collect::<String>()),
    )
}

fn row(step: &Step) -> String {
    let state = match step.state {
        StepState::Ok => Tone::Ok.badge("ok"),
        StepState::Failed => Tone::Bad.badge("failed"),
        StepState::Unknown => Tone::Warn.badge("unknown"),
    };
    let host = step.host.as_ref().map(escape).unwrap_or_default();
    format!("<tr><th scope=row>{}<td>{state}<td>{host}<td>{}", step.step, prose(&step.detail))
}
