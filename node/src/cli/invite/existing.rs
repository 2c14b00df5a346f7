//! `warren invite ls` and `warren invite rm`.

use std::process::ExitCode;

use gossip::invitation::Token;
use node_api::client::Client;
use node_features::certificates::invitations::{
    InvitationList, InvitationRow, InvitationState, invitation_id,
};
use node_state::error::Error;
use node_state::text::{count, duration, some_names};

use crate::cli::output::{self, Output, note};

#[derive(Debug, clap::Subcommand)]
pub enum InviteCommand {
    /// List the region's open invitations, or the hosts that one has admitted
    #[command(alias = "list", after_help = "Exits with 7 if an issuer has not answered.")]
    Ls {
        /// List the hosts of this invitation: its id, or its token
        #[arg(value_parser = id)]
        invitation: Option<String>,
        /// Also those that are used up, expired or withdrawn, until a week after their expiry
        #[arg(short, long)]
        all: bool,
    },
    /// Withdraw invitations, so that their tokens admit no more hosts
    #[command(aliases = ["remove", "revoke"])]
    Rm {
        /// Their ids, or their tokens
        #[arg(required = true, value_name = "INVITATION", value_parser = id)]
        invitations: Vec<String>,
    },
}

/// A token becomes its id here, so that it reaches no request and no log.
fn id(text: &str) -> Result<String, &'static str> {
    if let Ok(token) = text.parse::<Token>() {
        return Ok(invitation_id(&token.key().verifying_key()));
    }

    let id = text.trim().to_ascii_lowercase();
    if id.len() != 12 || !id.chars().all(|c| c.is_ascii_hexdigit()) {
        return Err("expected an id from `warren invite ls`, or a whole token");
    }
    Ok(id)
}

pub fn run(client: &Client, command: &InviteCommand, out: &Output) -> Result<ExitCode, Error> {
    match command {
        InviteCommand::Ls { invitation: Some(id), .. } => {
            let list: InvitationList = client.get("/v1/invitations")?;
            out.rows(&list.find(id)?.used_by, &["HOST"], |host| vec![host.to_string()]);
            Ok(ExitCode::SUCCESS)
        }
        InviteCommand::Ls { invitation: None, all } => list(client, *all, out),
        InviteCommand::Rm { invitations } => withdraw(client, invitations, out),
    }
}

fn list(client: &Client, shows_all: bool, out: &Output) -> Result<ExitCode, Error> {
    let InvitationList { mut invitations, gaps } = client.get("/v1/invitations")?;
    invitations.retain(|row| shows_all || row.state == InvitationState::Open);
    out.rows(&invitations, &["ID", "ISSUER", "STATE", "EXPIRES", "USED", "NETWORKS"], cells);

    for gap in &gaps {
        note(&format!("invitations may be missing, because {}", gap.reason));
    }
    Ok(if gaps.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(7) })
}

fn cells(row: &InvitationRow) -> Vec<String> {
    let state = match row.state {
        InvitationState::Open => "open",
        InvitationState::Used => "used",
        InvitationState::Expired => "expired",
        InvitationState::Withdrawn => "withdrawn",
    };
    let now = gossip::unix_s();
    let time = duration(row.expires.abs_diff(now));

    vec![
        row.id.clone(),
        row.issuer.to_string(),
        state.to_owned(),
        if row.expires < now { format!("{time} ago") } else { format!("in {time}") },
        format!("{} of {}", row.used_by.len(), row.uses),
        if row.networks.is_empty() { "all".to_owned() } else { row.networks.join(",") },
    ]
}

/// Withdraws an invitation whose token nobody has seen. Agents before 0.8.0 cannot, which is no reason to fail.
pub(super) fn discard(client: &Client, token: &str) {
    if let Ok(id) = id(token)
        && let Err(error) = client.post::<InvitationRow>(&format!("/v1/invitations/{id}/withdraw"), &())
    {
        note(&format!("the unused invitation {id} stays open until it expires: {error}"));
    }
}

/// One invitation that cannot be withdrawn must not leave the others open.
fn withdraw(client: &Client, ids: &[String], out: &Output) -> Result<ExitCode, Error> {
    let mut rows: Vec<InvitationRow> = Vec::new();
    let mut code = ExitCode::SUCCESS;
    for id in ids {
        match client.post(&format!("/v1/invitations/{id}/withdraw"), &()) {
            Ok(row) => rows.push(row),
            Err(error) => {
                output::error(&error);
                code = ExitCode::from(error.kind.exit_code());
            }
        }
    }

    let withdrawn: Vec<&str> = rows.iter().map(|row| row.id.as_str()).collect();
    out.one(&rows, &withdrawn.join("\n"), || {
        rows.iter().map(|row| format!("withdrew {} on {}", row.id, row.issuer)).collect()
    });
    for row in rows.iter().filter(|row| !row.used_by.is_empty()) {
        note(&format!(
            "{} has admitted {}: {}. A host that is not revoked yet keeps its access until you run `warren region revoke HOST`",
            row.id,
            count(row.used_by.len(), "host"),
            some_names(&row.used_by)
        ));
    }
    Ok(code)
}
