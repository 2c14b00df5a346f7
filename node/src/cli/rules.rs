//! `warren allow` and `warren rules`.

mod apply;
mod input;

use std::collections::BTreeSet;
use std::process::ExitCode;

use gossip::id::{IdOrName, NetworkId};
use node_api::client::Client;
use node_api::{ChangedRules, NetworkRow, RuleList, RulesRequest};
use node_features::rules::observed::{Suggestion, Suggestions};
use node_features::rules::range_offers::RangeOffer;
use node_state::error::{Error, ErrorKind};
use node_state::host::policy::{AllowRule, RuleMode};
use node_state::text::{count, duration};

use super::confirmed;
use super::output::{self, Output, note};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  warren allow web db:5432\n  warren allow worker.api statsd:8125/udp\n  warren allow prometheus '*:9100-9110'\n\n\
                  Rules take effect with `warren network update NETWORK --rules enforce`. Exits with 7 if a host has not confirmed the change."
)]
pub struct AllowArgs {
    #[command(flatten)]
    network: NetworkArg,
    #[command(flatten)]
    rule: RuleArgs,
}

#[derive(Debug, clap::Args)]
struct NetworkArg {
    /// The private network, by name or id [default: the only one with members]
    #[arg(long, global = true)]
    network: Option<IdOrName<NetworkId>>,
}

#[derive(Debug, clap::Args)]
struct RuleArgs {
    /// The clients: an app, TYPE.APP or *
    from: String,
    /// The servers and their ports, such as db:5432, dns:53/udp, api:80,443 or api:*
    #[arg(value_name = "TO:PORT")]
    to: String,
}

#[derive(Debug, clap::Args)]
pub struct RulesArgs {
    #[command(flatten)]
    network: NetworkArg,
    #[command(subcommand)]
    command: Option<RulesCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum RulesCommand {
    /// List the rules of one network, or of all
    Ls,
    /// Withdraw a rule, and cut the connections that only it allows
    Rm(RuleArgs),
    /// Replace all rules of a network with those in a file, and show the difference
    Apply(apply::ApplyArgs),
    /// Print the existing rules, and those that the observed traffic needs, as a file for `apply`
    Suggest,
}

impl NetworkArg {
    fn resolve(&self, client: &Client) -> Result<IdOrName<NetworkId>, Error> {
        if let Some(network) = &self.network {
            return Ok(network.clone());
        }
        let networks: Vec<NetworkRow> = client.get("/v1/networks")?;
        let used = networks.iter().filter(|row| row.members > 0 || networks.len() == 1);
        match &used.map(|row| IdOrName::new(row.network, row.name.clone())).collect::<Vec<_>>()[..] {
            [network] => Ok(network.clone()),
            used => Err(Error::invalid(format!("{} networks have members", used.len()))
                .hint("choose one with --network; `warren networks` lists them")),
        }
    }
}

impl RuleArgs {
    fn parse(&self) -> Result<BTreeSet<AllowRule>, Error> {
        let text = format!("{} {}", self.from, self.to);
        let rules = AllowRule::parse_list(&text).map_err(Error::invalid)?;
        input::mixed_protocols(&text).inspect(|warning| note(warning));
        Ok(BTreeSet::from_iter(rules))
    }
}

pub fn allow(client: &Client, args: &AllowArgs, out: &Output) -> Result<ExitCode, Error> {
    let request = RulesRequest { allow: args.rule.parse()?, ..RulesRequest::default() };
    Ok(report(&change(client, &args.network.resolve(client)?, &request)?, out))
}

pub fn run(client: &Client, args: &RulesArgs, out: &Output) -> Result<ExitCode, Error> {
    let request = match &args.command {
        None | Some(RulesCommand::Ls) => return list(client, args.network.network.as_ref(), out),
        Some(RulesCommand::Suggest) => return suggest(client, &args.network.resolve(client)?, out),
        Some(RulesCommand::Rm(rule)) => RulesRequest { withdraw: rule.parse()?, ..RulesRequest::default() },
        Some(RulesCommand::Apply(options)) => return apply::run(client, &args.network, options, out),
    };
    Ok(report(&change(client, &args.network.resolve(client)?, &request)?, out))
}

/// Unless `is_confirmed`, asks whether a new mode may cut observed traffic.
pub fn confirm_mode(
    client: &Client,
    network: &IdOrName<NetworkId>,
    mode: RuleMode,
    is_confirmed: bool,
) -> Result<(), Error> {
    if mode == RuleMode::Enforce && !is_confirmed {
        let seen: Suggestions = match client.get(&format!("{}/suggestions", path(network))) {
            // A network that is yet to be created has no traffic.
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(()),
            seen => seen?,
        };
        let unknown = seen
            .gaps
            .iter()
            .map(|gap| format!("the traffic of host {} is not known: {}", gap.host, gap.reason));
        let risks: Vec<String> = seen
            .missing
            .iter()
            .map(|missing| format!("no rule allows {}", line(missing)))
            .chain(
                seen.ranges
                    .iter()
                    .filter(|offer| offer.likely)
                    .map(|offer| format!("{}; `{}` would allow it", why_range(offer), offer.rule)),
            )
            .chain(unknown)
            .collect();
        if seen.mode != RuleMode::Enforce && !risks.is_empty() {
            risks.iter().for_each(|risk| note(risk));
            let what = format!(
                "enforcing the rules of {network} {} cut traffic",
                if seen.missing.is_empty() { "may" } else { "would" }
            );
            if !output::ask(&what) {
                return Err(Error::conflict(what).hint("allow that traffic first, or add --yes"));
            }
        }
    }
    Ok(())
}

pub fn set_mode(
    client: &Client,
    network: &IdOrName<NetworkId>,
    mode: RuleMode,
) -> Result<ChangedRules, Error> {
    change(client, network, &RulesRequest { mode: Some(mode), ..RulesRequest::default() })
}

fn change(
    client: &Client,
    network: &IdOrName<NetworkId>,
    request: &RulesRequest,
) -> Result<ChangedRules, Error> {
    let changed: ChangedRules = client.patch(&path(network), request)?;
    changed.warnings.iter().for_each(|warning| note(warning));
    Ok(changed)
}

fn path(network: &IdOrName<NetworkId>) -> String {
    format!("/v1/networks/{network}/rules")
}

/// Says where the rules are in force.
pub fn summary(ChangedRules { list, confirmed, .. }: &ChangedRules) -> Vec<String> {
    let (network, rules) =
        (IdOrName::new(list.network, list.network_name.clone()), count(list.rules.len(), "rule"));
    let how = match list.mode {
        RuleMode::Off => "off",
        RuleMode::Audit => "audited",
        RuleMode::Enforce => "enforced",
    };
    confirmed::lines(&format!("{network}: {rules}, {how}"), confirmed)
}

fn report(changed: &ChangedRules, out: &Output) -> ExitCode {
    let network = IdOrName::new(changed.list.network, changed.list.network_name.clone()).to_string();
    out.one(changed, &network, || summary(changed));
    conclude(changed, &network)
}

/// Says if the rules have no effect yet, and returns the exit code.
fn conclude(changed: &ChangedRules, network: &str) -> ExitCode {
    if changed.list.mode == RuleMode::Off {
        note(&format!("all traffic passes until `warren network update {network} --rules enforce`"));
    }
    confirmed::exit_code(&changed.confirmed)
}

fn list(client: &Client, network: Option<&IdOrName<NetworkId>>, out: &Output) -> Result<ExitCode, Error> {
    let lists: Vec<RuleList> = match network {
        Some(network) => vec![client.get(&path(network))?],
        None => client.get("/v1/rules")?,
    };
    let rules = |list: &RuleList| Vec::from_iter(list.rules.iter().map(AllowRule::to_string));
    let text = lists.iter().flat_map(|list| {
        let (network, number) =
            (IdOrName::new(list.network, list.network_name.clone()), count(list.rules.len(), "rule"));
        [format!("# {network}: {number}, mode {}", list.mode)].into_iter().chain(rules(list))
    });
    let none = lists.is_empty().then(|| "# no network has rules".to_owned());
    out.one(&lists, &lists.iter().flat_map(rules).collect::<Vec<_>>().join("\n"), || {
        text.chain(none).collect()
    });
    let mut code = ExitCode::SUCCESS;
    for list in lists.iter().filter(|list| list.lost) {
        let network = IdOrName::new(list.network, list.network_name.clone());
        note(&format!("this host has lost the rules of {network}; see `warren status`"));
        code = ExitCode::from(7);
    }
    Ok(code)
}

fn suggest(client: &Client, network: &IdOrName<NetworkId>, out: &Output) -> Result<ExitCode, Error> {
    let seen: Suggestions = client.get(&format!("{}/suggestions", path(network)))?;
    let head = match seen.mode {
        RuleMode::Off => format!(
            "# {network}: rules are off, so this has only recent traffic; `--rules audit` keeps it for 35 days"
        ),
        mode => format!("# {network}: in mode {mode} for {}", ago(seen.mode_since_ms)),
    };
    let mut lines: Vec<String> =
        [head].into_iter().chain(seen.rules.iter().map(AllowRule::to_string)).collect();
    lines.extend((!seen.missing.is_empty()).then(|| "# New. Remove what should not be allowed:".to_owned()));
    lines.extend(seen.missing.iter().map(|missing| match missing.rule.ports.are_ephemeral() {
        true => format!("# {}; probably a client's port", line(missing)),
        false => line(missing),
    }));
    for offer in &seen.ranges {
        lines.push(format!("# {}.", why_range(offer)));
        lines.push(
            "# Use this rule instead of the single ports, or better the range in the server's configuration:"
                .to_owned(),
        );
        lines.push(format!("# {}", offer.rule));
    }
    seen.gaps.iter().for_each(|gap| note(&format!("incomplete: host {}: {}", gap.host, gap.reason)));
    let rules = seen
        .rules
        .iter()
        .chain(seen.missing.iter().map(|missing| &missing.rule).filter(|rule| !rule.ports.are_ephemeral()));
    out.one(&seen, &rules.map(AllowRule::to_string).collect::<Vec<_>>().join("\n"), || lines);
    Ok(ExitCode::from(if seen.gaps.is_empty() { 0 } else { 7 }))
}

fn line(Suggestion { rule, packets, last_ms }: &Suggestion) -> String {
    match last_ms {
        Some(last_ms) => {
            format!("{rule}  # {}, last {} ago", count(*packets as usize, "attempt"), ago(*last_ms))
        }
        None => format!("{rule}  # in the map"),
    }
}

fn why_range(RangeOffer { rule, ports, .. }: &RangeOffer) -> String {
    let examples = Vec::from_iter(ports.iter().take(3).map(u16::to_string)).join(", ");
    format!(
        "{} seems to choose random ports ({examples}), as passive FTP does, so its next one would be denied",
        rule.to
    )
}

fn ago(at_ms: u64) -> String {
    duration((gossip::unix_ns() / 1_000_000).saturating_sub(at_ms) / 1000)
}
