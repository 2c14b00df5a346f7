//! `warren rotate-keys`.

use std::process::ExitCode;

use clap::builder::NonEmptyStringValueParser;
use gossip::id::IdOrName;
use node_api::client::Client;
use node_api::{KeyRow, RotateKeysRequest};
use node_state::error::{Error, ErrorKind};

use super::output::Output;

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Give this host's members new WireGuard keys. Their connections stay open.\n\nA member keeps its key while \
                  another host in its network is not responding, because that host would miss the new one. The \
                  command then exits with 7.\n\nTo replace keys regularly, set `wireguard.rotate_keys_h` in the \
                  configuration."
)]
pub struct RotateKeysArgs {
    /// A member, or a container's name for all of its networks [default: all members of this host]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    member: Option<String>,
}

pub fn run(client: &Client, args: RotateKeysArgs, out: &Output) -> Result<ExitCode, Error> {
    let keys: Vec<KeyRow> = client.post("/v1/rotate-keys", &RotateKeysRequest { member: args.member })?;
    out.rows(&keys, &["MEMBER", "NETWORK", "CONTAINER", "NEW KEY"], |row| {
        let KeyRow { member, network, network_name, container, public_key, error } = row;
        let network = IdOrName::new(*network, network_name.clone());
        let key = public_key.clone().or_else(|| Some(format!("none: {}", error.as_ref()?)));
        vec![member.to_string(), network.to_string(), container.clone(), key.unwrap_or_default()]
    });
    let is_complete = keys.iter().all(|row| row.error.is_none());
    Ok(if is_complete { ExitCode::SUCCESS } else { ErrorKind::Unavailable.exit_code().into() })
}
