//! `warren hosts add`: installs warren on another machine over SSH, and runs `warren up` there.

mod addition;
mod checks;

use std::net::IpAddr;
use std::path::PathBuf;

use gossip::Limit;
use gossip::id::HostId;
use node_api::RegionDetail;
use node_api::client::Client;
use node_state::error::{Error, ErrorKind};
use serde_json::Value;

use self::addition::Addition;
use self::checks::MachineRole;
use super::firewalls::{self, FirewallSide};
use crate::cli::invite::LimitArgs;
use crate::cli::output::{self, Output};
use crate::cli::region::replace;
use crate::setup::delivery::{Delivery, LocalBinary, failure};
use crate::setup::firewall::Access;
use crate::setup::ssh::{self, Shell, SshTarget, quote};

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Add a machine to the region over SSH: copy warren there, find a way between the two hosts, and run `warren up`. \
                  It uses your own ssh, with its configuration and keys, and sudo where that is needed.\n\nRun it again to \
                  upgrade the host, to repair it, or to change its limit.",
    after_help = "Examples:\n  warren hosts add root@192.0.2.2\n  warren hosts add pi@home.example --network backup\n  \
                  warren hosts add pi@10.0.0.5:2222 -- -i key -J gateway.example"
)]
pub struct AddArgs {
    /// The machine, as `ssh` knows it
    #[arg(value_name = "[USER@]HOST[:PORT]", value_parser = destination)]
    destination: String,
    #[command(flatten)]
    limit: LimitArgs,
    /// Take the place and the name of this lost host, whose key is revoked
    #[arg(long, value_name = "HOST", conflicts_with = "host")]
    replace: Option<HostId>,
    /// Do not ask before a new limit cuts containers off, or before --replace
    #[arg(long, short)]
    yes: bool,
    /// The binary to install, such as one for another architecture [default: this one]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Install the binary even if the machine has a newer one
    #[arg(long)]
    downgrade: bool,
    /// Name of the new host [default: its hostname]
    #[arg(long)]
    host: Option<HostId>,
    /// Address or name at which the machine reaches this host [default: the first that works]
    #[arg(long, value_name = "ADDRESS", value_parser = destination)]
    via: Option<String>,
    /// Address that 1:1 NAT maps to the machine, so that VXLAN can take the place of a link
    #[arg(long, value_name = "ADDRESS")]
    public: Option<IpAddr>,
    /// UDP port of its agent, not that of SSH [default: 7946]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Its UDP port for VXLAN [default: this host's]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    vxlan_port: Option<u16>,
    /// Open warren's ports to everybody in ufw or firewalld, on both hosts, until `warren down`
    #[arg(long)]
    open_firewall: bool,
    /// Do not print a token for the next host, as `warren up` does on a machine that is an issuer
    #[arg(long)]
    no_token: bool,
    /// Options for ssh
    #[arg(last = true)]
    ssh_options: Vec<String>,
}

fn destination(text: &str) -> Result<String, &'static str> {
    let text = text.trim();
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "@:.-_[]/%+=".contains(c));
    if is_plain && (1..=512).contains(&text.len()) && !text.starts_with('-') && !text.contains("@-") {
        return Ok(text.to_owned());
    }
    Err("expected a name or an address, such as home.example")
}

/// What `warren hosts add` has decided before it changes anything.
struct AdditionPlan {
    region: RegionDetail,
    target: SshTarget,
    /// The address at which the machine sees this host.
    seen_as: Option<IpAddr>,
    /// None keeps the machine's limit.
    limit: Option<Limit>,
    role: MachineRole,
}

pub fn run(client: &Client, args: &AddArgs, out: &Output) -> Result<(), Error> {
    let name = &args.destination;
    let region = region_as_root(client)?;
    let limit = checks::asked_limit(client, args, &region)?;
    if let Some(host) = &args.replace {
        replace::check_known(&region, host)?;
    }
    let binary = LocalBinary::read(args.binary.as_deref())?;

    let target = SshTarget { destination: name.clone(), options: args.ssh_options.clone() };
    let mut shell = open_linux_shell(&target)?;
    let seen_as = shell.run("echo ${SSH_CONNECTION%% *}")?.stdout.parse().ok();
    shell.become_root()?;
    let delivery = Delivery::prepare(&mut shell, &binary, args.downgrade, output::note)?;

    let machine = &delivery.machine;
    let role = checks::role(name, machine, &region, limit.as_ref())?;
    if let (Some(host), Some(limit)) = (&machine.host, &limit)
        && role != MachineRole::Stranger
        && !args.yes
    {
        checks::confirm_losses(client, host, limit)?;
    }

    // A limited machine could pose as a new one during an upgrade, to get a token for all networks.
    let dialled = target.host_name().unwrap_or_else(|| name.clone());
    let was_limited = checks::was_limited(&region, &dialled, machine, limit.as_ref())?;
    if was_limited && role != MachineRole::Host && limit.is_none() {
        let message = format!("{name} needs a new certificate, and the host at {dialled} has had a limit");
        return Err(Error::conflict(message)
            .hint("say what it may use: add `--network NETWORK`, or `--all-networks`"));
    }

    let plan = AdditionPlan { region, target, seen_as, limit, role };
    carry_out(&plan, Addition { client, args, out, shell, delivery })
}

fn open_linux_shell(target: &SshTarget) -> Result<Shell, Error> {
    let mut shell = target.open(output::note)?;
    let system = shell.run("uname -s")?.stdout;
    if system != "Linux" {
        return Err(
            Error::conflict(format!("{} runs {system}", target.destination)).hint("warren needs Linux")
        );
    }
    Ok(shell)
}

fn carry_out(plan: &AdditionPlan, mut addition: Addition<'_>) -> Result<(), Error> {
    let Addition { client, args, out, .. } = addition;
    let is_host = plan.role == MachineRole::Host;
    let new_issuer =
        addition.make_way(&plan.region, plan.limit.as_ref(), plan.role != MachineRole::Stranger)?;

    let has_opened_ports = args.open_firewall && firewalls::open_here(addition.delivery.machine.address)?;
    let sides = if args.open_firewall { Vec::new() } else { addition.firewalls() };
    // A join without a way takes half a minute to fail. One open side is enough for it, so it is tried anyway.
    if !is_host && let Some(advice) = firewalls::advice(&sides, Access::Restricted) {
        output::note(&advice);
    }

    let report = if is_host { addition.update()? } else { addition.join(&plan.target, plan.seen_as)? };
    if report.code != 0 {
        return Err(with_firewall_advice(failure(&addition.shell, &report), &sides));
    }
    if let Some(limit) = &plan.limit {
        addition.confirm(limit)?;
    }
    if let Some(host) = new_issuer {
        replace::make_issuer(client, &host)?;
        output::note(&format!("{host} can issue certificates now; ca.key stays on {}", plan.region.host));
    }

    let has_changed = !is_host || has_opened_ports || addition.delivery.waiting.is_some();
    print_report(&report.stdout, has_changed, out);
    match addition.summary(is_host) {
        Some(summary) if out.is_for_people() => out.line(&summary),
        Some(summary) => output::note(&summary),
        None => {}
    }
    Ok(())
}

/// Prints the report of the machine's `warren up`. In JSON, `changed` also covers what this command has done itself.
fn print_report(report: &str, has_changed: bool, out: &Output) {
    let mut text = report.to_owned();
    if let Ok(Value::Object(mut fields)) = serde_json::from_str(report) {
        let has_up_changed = fields.get("changed") == Some(&Value::Bool(true));
        fields.insert("changed".to_owned(), Value::Bool(has_changed || has_up_changed));
        text = format!("{:#}", Value::Object(fields));
    }

    for line in text.lines() {
        out.line(line);
    }
}

/// A closed firewall is the likely reason why hosts do not reach each other, and a restricted one a possible reason.
fn with_firewall_advice(error: Error, sides: &[FirewallSide]) -> Error {
    let Some(advice) =
        firewalls::advice(sides, Access::Open).filter(|_| error.kind == ErrorKind::Unavailable)
    else {
        return error;
    };
    if sides.iter().all(|side| firewalls::advice(std::slice::from_ref(side), Access::Restricted).is_some()) {
        return error.hint(advice);
    }
    let guesses = error.hint.as_ref().map(|hint| format!(". Otherwise, {hint}")).unwrap_or_default();
    error.hint(advice + &guesses)
}

fn region_as_root(client: &Client) -> Result<RegionDetail, Error> {
    let region = client.get("/v1/region");
    // A user in `api.group` reaches the agent, but not the state directory.
    let is_agent_there = region.as_ref().err().is_none_or(|error| error.kind == ErrorKind::PermissionDenied);
    if is_agent_there && !rustix::process::geteuid().is_root() {
        output::note(&format!("cannot run sudo: {}", ssh::start_over_with_sudo()));
    }

    region.map_err(|error| match error.kind {
        ErrorKind::NoAgent => {
            error.hint("run this command on a host of the region, or start one here with `warren up`")
        }
        _ => error,
    })
}

impl AddArgs {
    /// The options that `warren up` gets from the user.
    fn up_options(&self) -> String {
        let options = [
            self.host.as_ref().or(self.replace.as_ref()).map(|host| format!("--host={host}")),
            self.via.as_ref().map(|via| format!("--via={via}")),
            self.public.map(|address| format!("--public={address}")),
            self.port.map(|port| format!("--port={port}")),
            self.vxlan_port.map(|port| format!("--vxlan-port={port}")),
            self.open_firewall.then(|| "--open-firewall".to_owned()),
            self.no_token.then(|| "--no-token".to_owned()),
        ];
        Vec::from_iter(options.iter().flatten().map(|option| quote(option))).join(" ")
    }
}
