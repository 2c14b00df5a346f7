//! `warren guest`: laptops and phones with the WireGuard app.

mod add;
mod qr;

use std::process::ExitCode;

use gossip::id::ProcessType;
use node_api::client::Client;
use node_features::guests::{GuestList, GuestRow, GuestState, now_s};
use node_state::error::Error;
use node_state::text::{duration, some_names};
use serde::Serialize;

use self::add::AddGuestArgs;
use super::output::{self, Output};

#[derive(Debug, clap::Args)]
pub struct GuestArgs {
    #[command(subcommand)]
    command: Option<GuestCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum GuestCommand {
    /// Print a file and a QR code with which one device connects to this host
    Add(AddGuestArgs),
    /// List the guests of all hosts (the default)
    #[command(visible_alias = "list")]
    Ls,
    /// Remove a guest of this host, and cut its connections
    #[command(visible_alias = "remove")]
    Rm {
        /// The guest
        #[arg(value_parser = name)]
        name: ProcessType,
    },
}

#[derive(Serialize)]
struct RemovedGuest<'a> {
    removed: &'a ProcessType,
}

pub fn run(client: &Client, args: &GuestArgs, out: &Output) -> Result<ExitCode, Error> {
    match &args.command {
        Some(GuestCommand::Add(args)) => add::run(client, args, out)?,
        Some(GuestCommand::Ls) | None => list(&client.get("/v1/guests")?, out),
        Some(GuestCommand::Rm { name }) => {
            client.delete(&format!("/v1/guests/{name}"))?;
            let text = format!("{name} has no access any more.");
            out.one(&RemovedGuest { removed: name }, name.as_str(), || vec![text]);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads a name in any case, also as rules and the map write it.
fn name(text: &str) -> Result<ProcessType, String> {
    let lower = text.trim().to_ascii_lowercase();
    let name = lower.strip_suffix(".guest").or(lower.strip_prefix("guest.")).unwrap_or(&lower).parse();
    name.map_err(|_| {
        "expected up to 63 characters from a-z, 0-9 and '-', with a letter, such as alice-phone".to_owned()
    })
}

fn networks(guest: &GuestRow) -> Vec<String> {
    guest.networks.iter().map(ToString::to_string).collect()
}

fn list(list: &GuestList, out: &Output) {
    let head = ["GUEST", "NETWORKS", "STATE", "LAST SEEN", "EXPIRES", "TO REMOVE IT"];
    out.wide_rows(&list.guests, &head, &["ENDPOINT", "DEVICE"], cells);

    if out.is_for_people() {
        for state in [GuestState::NeverConnected, GuestState::CutOff] {
            if let Some(guest) = list.guests.iter().find(|guest| guest.state == state) {
                output::note(&format!("{}; {}", guest.summary(now_s()), guest.advice()));
            }
        }
    }
    if !list.silent_hosts.is_empty() {
        output::note(&format!("{} did not answer, and may have more guests", some_names(&list.silent_hosts)));
    }
    if list.limited {
        output::note("a limited host lists only its own guests");
    }
}

fn cells(guest: &GuestRow) -> Vec<String> {
    let none = if guest.state == GuestState::Unknown { "?" } else { "-" };
    let expires = guest.expires_s.map(|at_s| match at_s.checked_sub(now_s()) {
        Some(left_s) if guest.state != GuestState::Expired => format!("in {}", duration(left_s)),
        _ => ago(at_s),
    });
    vec![
        guest.name.to_string(),
        networks(guest).join(","),
        guest.state.to_string(),
        guest.last_seen_s.map_or(none.to_owned(), ago),
        expires.unwrap_or(none.to_owned()),
        format!("on {}: {}", guest.host, guest.remove_command),
        guest.endpoint.clone().unwrap_or(none.to_owned()),
        guest.device.map_or(none.to_owned(), |address| address.to_string()),
    ]
}

fn ago(at_s: u64) -> String {
    format!("{} ago", duration(now_s().saturating_sub(at_s)))
}
