//! `warren invite`.

mod existing;

use std::process::ExitCode;

use gossip::id::{HostId, IdOrName, NetworkId};
use node_api::client::Client;
use node_api::{Invitation, InvitationRequest};
use node_state::error::Error;
use node_state::text::{count, duration};

use self::existing::InviteCommand;
use super::output::Output;
use super::region::replace::Replacement;

#[derive(Debug, clap::Args)]
pub struct InviteArgs {
    #[command(subcommand)]
    command: Option<InviteCommand>,
    /// How long the token is valid: such as 90m, 1h30m or 2d, up to 30d
    #[arg(long, default_value = "1h", value_parser = seconds)]
    ttl: u64,
    /// How many hosts may join with the token
    #[arg(long, default_value_t = 1)]
    uses: usize,
    /// Public address or name of a new host that cannot dial this one; this host calls it instead
    #[arg(long, value_name = "ADDRESS")]
    to: Option<String>,
    /// For CI jobs and autoscaled machines: each gets a unique name, and is removed when it has been dead for 5 minutes
    #[arg(long, conflicts_with = "to")]
    ephemeral: bool,
    /// Free the name of this lost host for the new one, and revoke its key
    #[arg(long, value_name = "HOST", conflicts_with_all = ["ephemeral", "uses"])]
    replace: Option<HostId>,
    /// Do not ask before --replace
    #[arg(long, short, requires = "replace")]
    yes: bool,
    #[command(flatten)]
    limit: LimitArgs,
}

#[derive(Debug, clap::Args)]
pub struct LimitArgs {
    /// Limit the host to this existing network; repeat for up to 8 [default: a new host gets all networks, and a host of
    /// the region keeps its limit]
    #[arg(long = "network", value_name = "NETWORK", value_delimiter = ',')]
    pub networks: Vec<IdOrName<NetworkId>>,
    /// Lift the limit of a host that has one
    #[arg(long, conflicts_with = "networks")]
    pub all_networks: bool,
}

impl LimitArgs {
    /// An invitation for one host with this limit.
    pub fn invitation(&self) -> InvitationRequest {
        let networks = Some(self.networks.clone()).filter(|networks| !networks.is_empty());
        InvitationRequest { networks, all_networks: self.all_networks, ..InvitationRequest::default() }
    }
}

pub fn run(client: &Client, args: &InviteArgs, out: &Output) -> Result<ExitCode, Error> {
    if let Some(command) = &args.command {
        return existing::run(client, command, out);
    }

    let request = InvitationRequest {
        ttl_s: args.ttl,
        uses: args.uses,
        to: args.to.clone(),
        ephemeral: args.ephemeral,
        ..args.limit.invitation()
    };
    let mut flags = String::from(if args.to.is_some() { " --wait" } else { "" });
    if let Some(host) = &args.replace {
        // A trial keeps a wrong argument from revoking anybody. It ends here, because the next step may be refused or interrupted.
        let trial: Invitation = client.post("/v1/invitations", &request)?;
        existing::discard(client, &trial.token);

        let sets_limit = request.networks.is_some() || request.all_networks;
        let next_step = "print a token for its successor".to_owned();
        Replacement { host, sets_limit, makes_issuer: false, is_confirmed: args.yes, next_step }
            .make_way(client)?;
        flags += &format!(" --host {host}");
    }

    let invitation: Invitation = client.post("/v1/invitations", &request)?;
    out.one(&invitation, &invitation.token, || text(&invitation, args.ttl, &flags));
    Ok(ExitCode::SUCCESS)
}

/// Instructions for using an invitation with this lifetime. `flags` end the command.
pub fn text(invitation: &Invitation, ttl_s: u64, flags: &str) -> Vec<String> {
    let hosts = match invitation.uses {
        1 => "a host".to_owned(),
        uses => count(uses, "host"),
    };
    let time = if ttl_s == 3600 { "hour".to_owned() } else { duration(ttl_s) };
    let head = format!("Add {hosts} with this command, within the next {time}:");
    vec![head, format!("  warren up {}{flags}", invitation.token)]
}

/// Reads a duration such as `90m`.
pub fn seconds(text: &str) -> Result<u64, String> {
    let read = humantime::parse_duration(text.trim());
    read.map(|duration| duration.as_secs())
        .map_err(|_| "expected numbers with s, m, h or d, such as 90m or 1h30m".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit() {
        for (text, expected) in [
            ("45s", 45),
            ("90m", 5400),
            ("1h", 3600),
            ("2d", 172_800),
            ("1h30m", 5400),
            ("1.5h", 5400),
            ("2 days", 172_800),
        ] {
            assert_eq!(seconds(text), Ok(expected));
        }
        for text in ["", "1", "h", "-1h", "1x", "99999999999999999999d", "999999999999999999d"] {
            assert!(seconds(text).is_err(), "{text}");
        }
    }
}
