//! `warren explain`: checks the path from one container to another.

use std::process::ExitCode;

use gossip::id::{IdOrName, NetworkId};
use node_api::client::Client;
use node_api::client::http::segment;
use node_features::diagnosis::explain::{Explanation, PathEnd, Step, StepKind, StepState};
use node_state::error::Error;
use node_state::host::projection::Readiness;

use super::output::{Colour, Line, Output};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "FROM and TO are members, containers on this host, addresses or private names. Exits with 7 if a step \
                  fails. Start with the first failed step: it may be the cause of the other failures."
)]
pub struct ExplainArgs {
    /// The container that connects, or a guest such as alice.guest
    from: String,
    /// The container to reach, optionally with a port, such as db:5432
    to: String,
    /// Look for both only in this network [default: any that they share]
    #[arg(long)]
    network: Option<IdOrName<NetworkId>>,
}

pub fn run(client: &Client, args: &ExplainArgs, out: &Output) -> Result<ExitCode, Error> {
    let (from, to) = (segment(&args.from), segment(&args.to));
    let network = args.network.as_ref().map(|network| format!("&network={network}")).unwrap_or_default();
    let explanation: Explanation = client.get(&format!("/v1/explain?from={from}&to={to}{network}"))?;
    let name = explanation.failed_step.map_or("ok".to_owned(), |kind| kind.to_string());
    out.one(&explanation, &name, || text(&explanation));
    Ok(if explanation.ok { ExitCode::SUCCESS } else { ExitCode::from(7) })
}

fn text(explanation: &Explanation) -> Vec<Line> {
    let Explanation { from, to, steps, failed_step, warnings, .. } = explanation;
    let first = steps.iter().position(|step| step.state == StepState::Failed);
    let hosts = steps.iter().filter_map(|step| step.host.as_ref()).map(|host| host.as_str().chars().count());
    let width = hosts.max().unwrap_or(0);
    let ends = [end("from", from), end("to", to)].concat();
    let mut lines: Vec<Line> = ends.into_iter().chain([String::new()]).map(Line::from).collect();
    let mut last = None;
    for (i, step) in steps.iter().enumerate() {
        let name = if last == Some(step.step) { String::new() } else { step.step.to_string() };
        last = Some(step.step);
        lines.push(line(&name, step, width));
        if let (Some(hint), true) = (&step.hint, first == Some(i)) {
            lines.push(format!("{:>19}{hint}", "→ ").into());
        }
    }
    lines.push(String::new().into());
    lines.extend(warnings.iter().map(|warning| Line::from(format!("warning: {warning}"))));
    let has_tunnel = steps.iter().any(|step| step.step == StepKind::Tunnel);
    let sum = match failed_step {
        None if !warnings.is_empty() => "no step has failed, but calls may be slow or fail".to_owned(),
        None if (to.exposed || has_tunnel) && steps.iter().any(|step| step.state == StepState::Unknown) => {
            "no step has failed, but those marked with ? could not be checked".to_owned()
        }
        None => "all steps are ok".to_owned(),
        Some(kind) if !warnings.is_empty() => {
            format!("failed at {kind}: the warning may explain that, so fix it first")
        }
        Some(kind) => format!("failed at {kind}: fix this first; it may explain later failures"),
    };
    lines.push(sum.into());
    lines
}

fn end(role: &str, end: &PathEnd) -> Vec<String> {
    let container = end.container.as_ref().map(|name| format!(", container {name}")).unwrap_or_default();
    let who = format!("{role:<6}{} on {}, member {}{container}", end.address, end.host, end.member);

    let mut lines = vec![who, format!("      {}", end.name)];
    if end.exposed && end.readiness == Some(Readiness::Unhealthy) {
        lines.push("      unhealthy: a target of `warren expose` is down".to_owned());
    } else if let Some(readiness) = end.readiness {
        lines.push(format!("      {}", readiness.explained()));
    }
    lines
}

fn line(name: &str, step: &Step, width: usize) -> Line {
    let (word, colour) = match step.state {
        StepState::Ok => ("ok     ", Colour::Green),
        StepState::Failed => ("failed ", Colour::Red),
        StepState::Unknown => ("?      ", Colour::Yellow),
    };
    let host = step.host.as_ref().map_or("", |host| host.as_str());
    let word = Some((format!("{name:<10}"), colour, word));
    Line { word, text: format!("{host:<width$}  {}", step.detail) }
}
