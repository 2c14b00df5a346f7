//! `warren rules apply`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use gossip::id::{IdOrName, NetworkId};
use node_api::client::Client;
use node_api::{ChangedRules, RuleList, RulesRequest};
use node_features::rules::observed;
use node_features::traffic::TrafficMap;
use node_state::error::{Error, ErrorKind};
use node_state::host::policy::{AllowRule, RuleMode};
use node_state::text::count;
use serde::Serialize;

use super::input::{self, RulesFile};
use super::{NetworkArg, change, conclude, path, summary};
use crate::cli::output::{self, Output, note};

#[derive(Debug, clap::Args)]
pub(super) struct ApplyArgs {
    /// One rule on each line, such as `web db:5432`; # starts a comment; - reads standard input
    file: PathBuf,
    /// Do not ask before cutting traffic that is in the map
    #[arg(long, short)]
    yes: bool,
    /// Show the difference and the traffic that it would cut, but change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct AppliedFile {
    #[serde(flatten)]
    changed: ChangedRules,
    added: BTreeSet<AllowRule>,
    removed: BTreeSet<AllowRule>,
    dry_run: bool,
}

pub(super) fn run(
    client: &Client,
    choice: &NetworkArg,
    args: &ApplyArgs,
    out: &Output,
) -> Result<ExitCode, Error> {
    let file = input::read(&args.file)?;
    let network = choice.resolve(client)?;
    let before: RuleList = client.get(&path(&network))?;
    if choice.network.is_none() {
        check_guess(client, &args.file, &file, &before)?;
    } else if let Some(source) = other_header(&file, &before) {
        note(&format!("{} was written for the network {source}, not for {network}", args.file.display()));
    }

    if args.dry_run {
        note_cuts(client, &before, &file.rules)?;
    } else if !args.yes && note_cuts(client, &before, &file.rules)? {
        // A typo in a name is a valid rule.
        let what = format!("applying the file would cut traffic in {network}");
        if !output::ask(&what) {
            return Err(Error::conflict(what).hint("correct the file, or add --yes"));
        }
    }

    let request =
        RulesRequest { allow: file.rules, replace: true, dry_run: args.dry_run, ..RulesRequest::default() };
    let changed = change(client, &network, &request)?;
    let applied = AppliedFile {
        added: &changed.list.rules - &before.rules,
        removed: &before.rules - &changed.list.rules,
        dry_run: args.dry_run,
        changed,
    };

    let name = written(&before).to_string();
    out.one(&applied, &name, || text(&applied));
    Ok(conclude(&applied.changed, &name))
}

fn written(list: &RuleList) -> IdOrName<NetworkId> {
    IdOrName::new(list.network, list.network_name.clone())
}

/// Refuses a file whose header or name says that it belongs to another network than the guessed one.
fn check_guess(client: &Client, name: &Path, file: &RulesFile, guess: &RuleList) -> Result<(), Error> {
    let Some(own) = other_header(file, guess).or(other_namesake(client, name, guess)?) else { return Ok(()) };
    let guess = written(guess);
    let message =
        format!("{} seems to be for the network {own}, not for {guess}; nothing was changed", name.display());
    Err(Error::invalid(message).hint(format!("add `--network {own}` or `--network {guess}`")))
}

fn other_header(file: &RulesFile, target: &RuleList) -> Option<IdOrName<NetworkId>> {
    file.network.clone().filter(|source| ![target.network.into(), written(target)].contains(source))
}

/// The network `staging` for `staging.rules`, if it exists or has rules, and is not the target.
fn other_namesake(
    client: &Client,
    file: &Path,
    target: &RuleList,
) -> Result<Option<IdOrName<NetworkId>>, Error> {
    let stem = file.file_name().and_then(|name| name.to_str()?.split('.').next());
    let Some(network) = stem.and_then(|stem| stem.parse().ok()) else { return Ok(None) };
    match client.get::<RuleList>(&path(&network)) {
        Ok(list) => Ok((list.network != target.network).then_some(network)),
        Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Lists the traffic in use that these rules would cut. Returns whether there is any.
fn note_cuts(client: &Client, before: &RuleList, rules: &BTreeSet<AllowRule>) -> Result<bool, Error> {
    if before.mode != RuleMode::Enforce || before.rules.is_subset(rules) {
        return Ok(false);
    }

    let maps: Vec<TrafficMap> = client.get("/v1/map")?;
    let map = maps.iter().find(|map| map.network == before.network);
    let cut = map.map(|map| observed::cut(map, [&before.rules, rules])).unwrap_or_default();
    for traffic in &cut {
        note(&format!("no rule in the file allows {traffic}, which is in use"));
    }
    Ok(!cut.is_empty())
}

/// The summary stays the first line, where scripts expect it.
fn text(applied: &AppliedFile) -> Vec<String> {
    let list = &applied.changed.list;
    let mut lines = if applied.dry_run {
        vec![format!("{} would have {}; nothing was changed", written(list), count(list.rules.len(), "rule"))]
    } else {
        summary(&applied.changed)
    };
    lines.extend(applied.removed.iter().map(|rule| format!("- {rule}")));
    lines.extend(applied.added.iter().map(|rule| format!("+ {rule}")));
    lines
}
