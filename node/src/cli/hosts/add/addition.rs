//! The steps of `warren hosts add` that run `warren up` on the machine.

use std::net::{IpAddr, ToSocketAddrs as _};
use std::time::Duration;

use gossip::Limit;
use gossip::id::HostId;
use gossip::invitation::Token;
use gossip::trust::certificate::HostCertificate;
use node_api::client::Client;
use node_api::{Invitation, InvitationRequest, RegionDetail};
use node_state::config::GOSSIP_PORT;
use node_state::error::{Error, ErrorCode};

use super::AddArgs;
use crate::cli::hosts::firewalls::{self, FirewallSide};
use crate::cli::output::{self, Output};
use crate::cli::region::replace::{self, Replacement};
use crate::cli::up::IN_FOREGROUND;
use crate::setup::delivery::{Delivery, UP_WITHOUT_SYSTEMD, inspect};
use crate::setup::firewall::HostPort;
use crate::setup::pause;
use crate::setup::pending::PendingStep;
use crate::setup::program::LOG;
use crate::setup::ssh::{Shell, ShellOutput, SshTarget, quote, script_command};

/// How long a token lasts, in seconds: enough for all ways to be tried.
const TOKEN_TTL_S: u64 = 90;
/// Release 0.5.0 prints no error codes. These are its words for [`ErrorCode::NoWay`].
const NO_WAY_IN_0_5: [&str; 4] =
    ["no host answers at", "the token has no address", "is not in the token's region", "has not called"];

/// A machine that is being added.
pub(super) struct Addition<'a> {
    pub(super) client: &'a Client,
    pub(super) args: &'a AddArgs,
    pub(super) out: &'a Output,
    pub(super) shell: Shell,
    pub(super) delivery: Delivery,
}

impl Addition<'_> {
    /// Carries out `--replace`, up to the join. Returns the new host if it is to become an issuer afterwards.
    pub(super) fn make_way(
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
            let is_limited = limit.or(self.delivery.machine.limit.as_ref()).is_some_and(Limit::is_set);
            let issues = !is_limited && PendingStep::new_issuer(&region.state_dir, host).is_due();
            return Ok(issues.then(|| host.clone()));
        }

        let issues = !limit.is_some_and(Limit::is_set) && replace::passes_on_issuing(region, host)?;
        let role = if issues { "an issuer" } else { "a host" };
        let next_step = format!("add {machine} as {role} of that name");
        Replacement {
            host,
            sets_limit: limit.is_some(),
            makes_issuer: issues,
            is_confirmed: self.args.yes,
            next_step,
        }
        .make_way(self.client)?;
        Ok(issues.then(|| host.clone()))
    }

    /// The firewalls of this host and of the machine. Empty if this host's agent has another configuration file.
    pub(super) fn firewalls(&mut self) -> Vec<FirewallSide> {
        let Ok(config) = firewalls::own_config() else { return Vec::new() };
        let gossip_port = self.args.port.unwrap_or(GOSSIP_PORT);
        let vxlan_port = self.args.vxlan_port.unwrap_or(config.underlay.vxlan_port);
        let there = FirewallSide {
            name: self.shell.name.clone(),
            firewall: self.delivery.machine.firewall.take(),
            ports: vec![HostPort::Udp(gossip_port), HostPort::Udp(vxlan_port)],
        };
        vec![FirewallSide::here(&config), there]
    }

    pub(super) fn update(&mut self) -> Result<ShellOutput, Error> {
        self.delivery.install(&mut self.shell)?;
        self.up("", "")
    }

    /// Tries the addresses in a token, then `seen_as`, from which SSH has arrived there, and then calls the machine at the
    /// address that SSH has dialled. If none works, returns the result of the last one that the machine has dialled.
    pub(super) fn join(&mut self, target: &SshTarget, seen_as: Option<IpAddr>) -> Result<ShellOutput, Error> {
        let token = self.invite(None)?;
        self.delivery.install(&mut self.shell)?;

        let mut report = self.up(&token, "-")?;
        if self.args.via.is_some() || !found_no_way(&report) {
            return Ok(report);
        }

        if let Some(address) =
            seen_as.filter(|address| !address.is_loopback() && !has_address(&token, *address))
        {
            output::note(&format!("trying {address}, at which {} sees this host", self.shell.name));
            report = self.up(&token, &format!("- --via {address}"))?;
            if !found_no_way(&report) {
                return Ok(report);
            }
        }

        let Some(endpoint) = remote_endpoint(target, self.args.port.unwrap_or(GOSSIP_PORT)) else {
            return Ok(report);
        };
        output::note(&format!("{} does not reach this host; calling it at UDP {endpoint}", self.shell.name));
        let token = self.invite(Some(endpoint))?;
        let called = self.up(&token, "- --wait --wait-s 15")?;
        Ok(if found_no_way(&called) { report } else { called })
    }

    /// Returns a token. With `to`, this host calls the machine there.
    fn invite(&self, to: Option<String>) -> Result<String, Error> {
        let request = InvitationRequest { ttl_s: TOKEN_TTL_S, to, ..self.args.limit.invitation() };
        match self.client.post::<Invitation>("/v1/invitations", &request) {
            Ok(invitation) => Ok(invitation.token),
            Err(error) => {
                let hint = error.hint.map(|hint| hint.replace("`warren invite`", "this command"));
                Err(Error { hint, ..error })
            }
        }
    }

    /// Runs `warren up` with a token on its standard input.
    fn up(&mut self, token: &str, arguments: &str) -> Result<ShellOutput, Error> {
        let token = quote(token);
        let program = quote(&self.delivery.path);
        let mut up =
            format!("{program} up {arguments} {} -o {}", self.args.up_options(), self.out.format_name());
        // A host may already start its agent in some other way.
        if self.delivery.machine.has_openrc && !self.delivery.machine.is_in_use {
            up.push_str(" --openrc");
        }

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
    pub(super) fn confirm(&mut self, limit: &Limit) -> Result<(), Error> {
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

        let message =
            format!("{} reports success, but the region does not have its new limit", self.shell.name);
        let hint =
            "see `warren hosts`; if you do not trust the machine, expel it with `warren region revoke`";
        Err(Error::unavailable(message).hint(hint))
    }

    /// What has become of the machine's binary, unless it is new and in the usual place.
    pub(super) fn summary(&self, was_member: bool) -> Option<String> {
        let Delivery { before, waiting, machine, path } = &self.delivery;
        let name = &self.shell.name;
        let Some(before) = before else {
            return (!path.starts_with("/usr/")).then(|| format!("On {name}, warren is {path}."));
        };

        if let Some((_, new)) = waiting {
            return Some(format!("Replaced {before} on {name} by {new}."));
        }
        let was_running = was_member && machine.agent.is_some() && !machine.is_outdated;
        if was_running && self.args.up_options().is_empty() {
            return Some(format!("Nothing to do: {name} already runs {before}."));
        }
        None
    }
}

fn has_address(token: &str, address: IpAddr) -> bool {
    let Ok(token) = token.parse::<Token>() else { return false };
    token.addresses().iter().any(|listed| listed.ip() == address)
}

/// The name that SSH has dialled, with this port. None if the name leads to this host, as that of a tunnel does.
fn remote_endpoint(target: &SshTarget, port: u16) -> Option<String> {
    let name = target.host_name()?;
    let mut addresses = (name.as_str(), port).to_socket_addrs().ok()?;
    if addresses.all(|address| address.ip().is_loopback()) {
        return None;
    }
    Some(if name.contains(':') { format!("[{name}]:{port}") } else { format!("{name}:{port}") })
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
