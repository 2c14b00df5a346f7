//! Joins a region by invitation.

use std::fs;
use std::io::Read as _;
use std::pin::pin;
use std::time::Duration;

use gossip::invitation::{Admission, JoinRefused, Token, request_certificate};
use gossip::trust::certificate::all_from_pem_file;
use gossip::trust::key::SigningKey;
use tokio::time::timeout;

use super::config_document::ConfigDocument;
use super::has_operators_certificate;
use super::membership::Membership;
use super::progress::Progress;
use crate::certificates;
use crate::cli::reset::gone;
use crate::cli::{address, certificate};
use crate::client::block_on;
use crate::config::Config;
use crate::error::{Error, ErrorKind};
use crate::store::forget_region;

/// Reads a token, from standard input if the text is `-`.
///
/// # Errors
/// The text is not a token, or was copied incompletely.
pub fn read_token(text: &str) -> Result<Token, Error> {
    let mut input = String::new();
    if text == "-" {
        let read = std::io::stdin().read_to_string(&mut input);
        read.map_err(|error| Error::failed(format!("cannot read the token: {error}")))?;
    }
    let token = if text == "-" { &input } else { text };
    token.parse().map_err(|error: gossip::invitation::MalformedToken| Error::invalid(error.to_string()))
}

/// Gets a certificate for this host, unless it belongs to the token's region already. If this host is the only host of
/// another region, it leaves that region, because many users create such regions by first running `warren up` without a
/// token on every host. Returns whether the certificate is new.
///
/// # Errors
/// The token is refused, or this host's current region has other hosts or containers.
pub fn join(
    token: &Token,
    config: &mut Config,
    settings: &mut ConfigDocument,
    progress: &mut Progress,
) -> Result<bool, Error> {
    if has_operators_certificate(settings) {
        let message = "/etc/warren/agent.toml names this host's certificate in the section [tls]";
        return Err(Error::conflict(message).hint("remove that section to join with a token"));
    }
    let cas = all_from_pem_file(&config.tls.ca).unwrap_or_default();
    let is_moving = !cas.is_empty() && !cas.iter().any(|ca| token.names(ca));
    if !cas.is_empty() && !is_moving && certificates::load_valid(config).is_ok() {
        return Ok(false);
    }
    let old = Membership::read(config)?;
    if is_moving && (old.members > 0 || old.other_hosts > 0) {
        let message = format!("this host belongs to another region, {}", config.region);
        return Err(Error::conflict(message).hint("leave it with `warren down`, and run this again"));
    }
    certificate::create_directory(&config.state_dir)?;
    // Store the key before sending the request: a repeated request with the same key counts as one use of the token.
    let key = certificate::key_at(&config.tls.key)?;
    let admission = ask(token, config, &key, progress)?;
    settings.set("region", admission.region.as_str())?;
    if !settings.is_operators("gossip.seeds") {
        settings.set(
            "gossip.seeds",
            admission.seeds.iter().map(ToString::to_string).collect::<toml_edit::Array>(),
        )?;
    }
    if is_moving {
        old.end(config, progress)?;
        let failed = |error| Error::failed(format!("{}: {error}", config.state_dir.display()));
        for key in [certificates::CA_KEY, certificates::NEXT_CA_KEY] {
            gone(fs::remove_file(config.state_dir.join(key))).map_err(failed)?;
        }
        forget_region(&config.state_dir).map_err(failed)?;
    }
    *config = settings.check(&address::find)?;
    certificates::save(&config.tls.ca, &admission.cas)?;
    certificates::save(&config.tls.cert, &admission.chain)?;
    Ok(true)
}

fn ask(
    token: &Token,
    config: &Config,
    key: &SigningKey,
    progress: &mut Progress,
) -> Result<Admission, Error> {
    let answer = block_on(async {
        let mut answer = pin!(request_certificate(token, &config.host, config.gossip.advertise, key));
        loop {
            match timeout(Duration::from_millis(100), &mut answer).await {
                Ok(answer) => return answer,
                Err(_) => progress.waits_for(&format!("waiting for a certificate from {}", token.issuer())),
            }
        }
    })?;
    answer.map_err(|refused| {
        let kind = match refused {
            JoinRefused::Unreachable { .. } | JoinRefused::IssuerUnreachable { .. } => ErrorKind::Unavailable,
            JoinRefused::NameTaken { .. } | JoinRefused::AddressTaken { .. } => ErrorKind::Conflict,
            _ => ErrorKind::Failed,
        };
        let error = Error::new(kind, refused.to_string());
        match refused {
            JoinRefused::NameTaken { .. } => error.hint("choose another name with --host"),
            _ => error,
        }
    })
}
