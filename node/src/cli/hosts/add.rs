//! `warren hosts add`: installs warren on another machine over SSH, and runs `warren up` there.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::PathBuf;
use std::time::Duration;

use gossip::Limit;
use gossip::id::{HostId, IdOrName};
use gossip::invitation::Token;
use gossip::record::MemberState;
use gossip::trust::certificate::{CertificateHash, HostCertificate};
use serde_json::Value;

use super::firewalls::{self, FirewallSide};
use crate::api::{Invitation, InvitationRequest, MemberRow, NetworkDetail, RegionDetail};
use crate::certificates::limits;
use crate::cli::invite::LimitArgs;
use crate::cli::output::{self, Output};
use crate::cli::region::replace::{self, Replacement};
use crate::cli::up::IN_FOREGROUND;
use crate::client::Client;
use crate::error::{Error, ErrorCode, ErrorKind};
use crate::setup::delivery::{Delivery, LocalBinary, UP_WITHOUT_SYSTEMD, failure, inspect};
use crate::setup::firewall::{Access, HostPort};
use crate::setup::pause;
use crate::setup::program::LOG;
use crate::setup::ssh::{self, Shell, ShellOutput, SshTarget, quote, script_command};
use crate::store::remember_limit;
use crate::text::count;

/// How long a token lasts, in seconds: enough for all ways to be tried.
const TOKEN_TTL_S: u64 = 90;
/// Release 0.5.0 prints no error codes. These are its words for [`ErrorCode::NoWay`].
const NO_WAY_IN_0_5: [&str; 4] =
    ["no host answers at", "the token has no address", "is not in the token's region", "has not called"];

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

/// A machine that is being added.
struct Addition<'a> {
    client: &'a Client,
    args: &'a AddArgs,
    out: &'a Output,
    shell: Shell,
    delivery: Delivery,
}

pub fn run(client: &Client, args: &AddArgs, out: &Output) -> Result<(), Error> {
    let region = region_as_root(client)?;
    let trust = region.trust()?;
    let limit = Some(limits::of(&args.limit.networks, trust.region())?)
        .filter(|of| of.is_set() || args.limit.all_networks);
    for network in &args.limit.networks {
        let explain = |error: Error| {
            if error.kind == ErrorKind::NotFound { limits::unknown_network(network) } else { error }
        };
        client.get::<NetworkDetail>(&format!("/v1/networks/{network}")).map_err(explain)?;
    }
    if let Some(host) = &args.replace {
        replace::check_known(&region, host)?;
    }

    let binary = LocalBinary::read(args.binary.as_deref())?;
    let target = SshTarget { destination: args.destination.clone(), options: args.ssh_options.clone() };
    let (mut shell, name) = (target.open(output::note)?, &args.destination);
    let system = shell.run("uname -s")?.stdout;
    if system != "Linux" {
        return Err(Error::conflict(format!("{name} runs {system}")).hint("warren needs Linux"));
    }
    let seen_as = shell.run("echo ${SSH_CONNECTION%% *}")?.stdout.parse().ok();
    shell.become_root()?;
    let delivery = Delivery::prepare(&mut shell, &binary, args.downgrade, output::note)?;
    let machine = &delivery.machine;
    let is_ours = trust.authorities().cas.iter().any(|ca| machine.cas.contains(&CertificateHash::of(ca)));
    if let Some(region) = machine.region.as_ref().filter(|_| !is_ours && machine.is_in_use) {
        return Err(Error::conflict(format!("{name} belongs to another region, {region}"))
            .hint("leave it with `warren down` there, and run this again"));
    }
    if machine.key.is_some_and(|key| trust.revoked().contains_key(&key)) {
        return Err(Error::conflict(format!("the region has revoked {name}"))
            .hint("if you trust that machine again, run `warren down` there, and then this command"));
    }
    let is_member = is_ours && machine.limit.is_some() && (limit.is_none() || limit == machine.limit);
    if let (Some(host), Some(limit)) = (&machine.host, &limit)
        && is_ours
        && !args.yes
    {
        confirm_losses(client, host, limit)?;
    }
    // A limited machine could pose as a new one during an upgrade, to get a token for all networks.
    let (dir, dialled) = (&region.state_dir, target.host_name().unwrap_or_else(|| name.clone()));
    let was_limited = remember_limit(dir, &dialled, limit.iter().chain(&machine.limit).any(Limit::is_set))
        .map_err(|error| Error::failed(format!("cannot update {}: {error}", dir.display())))?;
    if was_limited && !is_member && limit.is_none() {
        return Err(Error::conflict(format!(
            "{name} needs a new certificate, and the host at {dialled} has had a limit"
        ))
        .hint("say what it may use: add `--network NETWORK`, or `--all-networks`"));
    }

    let mut addition = Addition { client, args, out, shell, delivery };
    let new_issuer = addition.make_way(&region, limit.as_ref(), is_ours)?;
    let has_opened_ports = args.open_firewall && firewalls::open_here()?;
    let sides = if args.open_firewall { Vec::new() } else { addition.firewalls() };
    // A join without a way takes half a minute to fail. One open side is enough for it, so it is tried anyway.
    if !is_member && let Some(advice) = firewalls::advice(&sides, Access::Restricted) {
        output::note(&advice);
    }

    let report = if is_member { addition.update()? } else { addition.join(&target, seen_as)? };
    if report.code != 0 {
        let error = failure(&addition.shell, &report);
        return Err(with_firewall_advice(error, &sides));
    }
    addition.confirm(limit.as_ref())?;
    if let Some(host) = new_issuer {
        replace::make_issuer(client, &host)?;
        output::note(&format!("{host} can issue certificates now; ca.key stays on {}", region.host));
    }

    let has_changed = !is_member || has_opened_ports || addition.delivery.waiting.is_some();
    print_report(&report.stdout, has_changed, out);
    if let Some(summary) = addition.summary(is_member) {
        if out.is_for_people() { out.line(&summary) } else { output::note(&summary) }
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

/// Asks before a new limit cuts containers off. Without a terminal, the answer is no.
fn confirm_losses(client: &Client, host: &HostId, limit: &Limit) -> Result<(), Error> {
    let mut lost: Vec<MemberRow> = client.get("/v1/members")?;
    lost.retain(|of| of.host == *host && of.state != MemberState::Released && !limit.allows(of.network));
    let networks = BTreeSet::from_iter(
        lost.iter().map(|of| IdOrName::new(of.network, of.network_name.clone()).to_string()),
    );
    let what = format!(
        "{} on {host} would be cut off from {}",
        count(lost.len(), "container"),
        Vec::from_iter(networks).join(", ")
    );
    if lost.is_empty() || output::ask(&what) {
        return Ok(());
    }
    Err(Error::conflict(what).hint("add --network for each network that the host keeps, or --yes to confirm"))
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

impl Addition<'_> {
    /// Carries out `--replace`, up to the join. Returns the new host if it is to become an issuer afterwards.
    fn make_way(
        &self,
        region: &RegionDetail,
        limit: Option<&Limit>,
        is_ours: bool,
    ) -> Result<Option<HostId>, Error> {
        let Some(host) = &self.args.replace else { return Ok(None) };
        let machine = &self.shell.name;
        if let Some(name) = self.delivery.machine.host.as_ref().filter(|name| *name != host) {
            return Err(Error::conflict(format!(
                "{machine} is the host {name}, so it cannot replace {host}"
            ))
            .hint("choose another machine, or run `warren down` there first"));
        }
        // It is the host itself, or an earlier run has added it.
        if is_ours {
            return Ok(None);
        }

        let issues = !limit.is_some_and(Limit::is_set) && replace::passes_on_issuing(region, host)?;
        let role = if issues { "an issuer" } else { "a host" };
        let next_step = format!("add {machine} as {role} of that name");
        Replacement { host, sets_limit: limit.is_some(), is_confirmed: self.args.yes, next_step }
            .make_way(self.client)?;
        Ok(issues.then(|| host.clone()))
    }

    /// The firewalls of this host and of the machine. Empty if this host's agent has another configuration file.
    fn firewalls(&mut self) -> Vec<FirewallSide> {
        let Ok(config) = firewalls::own_config() else { return Vec::new() };
        let gossip_port = self.args.port.unwrap_or(crate::config::GOSSIP_PORT);
        let vxlan_port = self.args.vxlan_port.unwrap_or(config.underlay.vxlan_port);
        let there = FirewallSide {
            name: self.shell.name.clone(),
            firewall: self.delivery.machine.firewall.take(),
            ports: vec![HostPort::Udp(gossip_port), HostPort::Udp(vxlan_port)],
        };
        vec![FirewallSide::here(&config), there]
    }

    fn update(&mut self) -> Result<ShellOutput, Error> {
        self.delivery.install(&mut self.shell)?;
        self.up("", "")
    }

    /// Tries the addresses in a token, then the one from which SSH has arrived there, and then calls the machine at the one that
    /// SSH has dialled. If none works, returns the result of the last one that the machine has dialled.
    fn join(&mut self, target: &SshTarget, seen_as: Option<IpAddr>) -> Result<ShellOutput, Error> {
        let token = self.invite(None)?;
        self.delivery.install(&mut self.shell)?;
        let mut report = self.up(&token, "-")?;
        if self.args.via.is_some() {
            return Ok(report);
        }
        let is_tried = |address: &IpAddr| {
            token.parse::<Token>().is_ok_and(|of| of.addresses().iter().any(|at| at.ip() == *address))
        };
        if let Some(address) =
            seen_as.filter(|address| found_no_way(&report) && !address.is_loopback() && !is_tried(address))
        {
            output::note(&format!("trying {address}, at which {} sees this host", self.shell.name));
            report = self.up(&token, &format!("- --via {address}"))?;
        }
        let port = self.args.port.unwrap_or(crate::config::GOSSIP_PORT);
        let is_elsewhere = |name: &String| {
            (&**name, port).to_socket_addrs().is_ok_and(|mut all| all.any(|at| !at.ip().is_loopback()))
        };
        if found_no_way(&report)
            && let Some(name) = target.host_name().filter(is_elsewhere)
        {
            let to = if name.contains(':') { format!("[{name}]:{port}") } else { format!("{name}:{port}") };
            output::note(&format!("{} does not reach this host; calling it at UDP {to}", self.shell.name));
            let called = self.up(&self.invite(Some(to))?, "- --wait --wait-s 15")?;
            report = if found_no_way(&called) { report } else { called };
        }
        Ok(report)
    }

    fn invite(&self, to: Option<String>) -> Result<String, Error> {
        let request = InvitationRequest { ttl_s: TOKEN_TTL_S, to, ..self.args.limit.invitation() };
        let reword = |hint: String| hint.replace("`warren invite`", "this command");
        let invited = self.client.post::<Invitation>("/v1/invitations", &request);
        invited
            .map(|invitation| invitation.token)
            .map_err(|error| Error { hint: error.hint.map(reword), ..error })
    }

    /// Runs `warren up` with a token on its standard input.
    fn up(&mut self, token: &str, arguments: &str) -> Result<ShellOutput, Error> {
        let token = quote(token);
        let program = quote(&self.delivery.path);
        let up = format!("{program} up {arguments} {} -o {}", self.args.up_options(), self.out.format_name());

        let command = if self.delivery.machine.has_systemd {
            // `echo` is part of the shell, so the token is in no command line.
            format!("echo {token} | {up}")
        } else {
            script_command(UP_WITHOUT_SYSTEMD, &format!("{token} {LOG} {} {up}", quote(IN_FOREGROUND)))
        };
        let command = format!("export {}=1; {command}", ErrorCode::VARIABLE);

        let machine = self.shell.name.clone();
        self.shell.run_with(&command, &mut |line| pass_on_note(&machine, line))
    }

    /// Checks in this host's own view that the machine has this limit, because its report may be false.
    fn confirm(&mut self, limit: Option<&Limit>) -> Result<(), Error> {
        let Some(limit) = limit else { return Ok(()) };
        let host = inspect(&mut self.shell, &self.delivery.path)?.host;
        for _ in 0..100 {
            let certificates = self.client.get::<RegionDetail>("/v1/region")?.certificates();
            let certificate =
                host.as_ref().and_then(|host| HostCertificate::read(certificates.get(host)?).ok());
            if certificate.is_some_and(|certificate| certificate.limit == *limit) {
                return Ok(());
            }
            pause(Duration::from_millis(100));
        }
        Err(Error::unavailable(format!(
            "{} reports success, but the region does not have its new limit",
            self.shell.name
        ))
        .hint("see `warren hosts`; if you do not trust the machine, expel it with `warren region revoke`"))
    }

    /// What has become of the machine's binary, unless it had none.
    fn summary(&self, was_member: bool) -> Option<String> {
        let Delivery { before, waiting, machine, .. } = &self.delivery;
        let (before, name) = (before.as_ref()?, &self.shell.name);
        let was_running = was_member && machine.agent.is_some() && !machine.is_outdated;
        match waiting {
            Some((_, new)) => Some(format!("Replaced {before} on {name} by {new}.")),
            None => (was_running && self.args.up_options().is_empty())
                .then(|| format!("Nothing to do: {name} already runs {before}.")),
        }
    }
}

/// Shows a line from the standard error of the machine's `warren up`, if it is a note for the user.
fn pass_on_note(machine: &str, line: &str) {
    let Some(note) = line.strip_prefix("note: ") else { return };
    if note == IN_FOREGROUND {
        output::note(&format!(
            "{machine} has no systemd, so its agent logs to {LOG}; let its init system run `warren agent` at boot"
        ));
    } else if !note.starts_with("waiting for a call") {
        output::note(&format!("on {machine}: {note}"));
    }
}

/// Whether `warren up` has failed because it has not reached the region.
fn found_no_way(report: &ShellOutput) -> bool {
    for line in &report.stderr {
        let has_old_words =
            line.starts_with("error: ") && NO_WAY_IN_0_5.iter().any(|words| line.contains(words));
        if line == ErrorCode::NoWay.line() || has_old_words {
            return true;
        }
    }
    false
}
