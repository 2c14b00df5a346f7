//! `warren down`: leaves the region and removes what `warren up` has created.

use std::path::Path;
use std::process::ExitCode;

use super::output::{self, Output};
use super::up::require_root;
use crate::certificates::CA_KEY;
use crate::config::{Config, DEFAULT_PATH, DEFAULT_STATE_DIR};
use crate::daemon::log::LogArgs;
use crate::error::Error;
use crate::region::address;
use crate::setup::config_document::ConfigDocument;
use crate::setup::files::InstalledFiles;
use crate::setup::membership::Membership;
use crate::setup::progress::Progress;
use crate::setup::reset::{self, remove_state};
use crate::setup::{orchestrators, systemd};
use crate::text::count;

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Leave the region and remove what `warren up` created: the host's certificate and its settings, the \
                  services and plugins, and the private networks of this host's containers. The containers keep running. An \
                  operator's own settings and certificates are kept."
)]
pub struct DownArgs {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub fn run(args: &DownArgs, out: &Output) -> Result<ExitCode, Error> {
    require_root()?;
    let mut settings = ConfigDocument::read(Path::new(DEFAULT_PATH))?;
    if !settings.has("region") && !Path::new(DEFAULT_STATE_DIR).exists() {
        return Err(Error::not_found("this host is not in a region").hint("`warren up` starts one"));
    }
    let is_member = settings.has("region");
    if !is_member {
        // An earlier `warren up` or `warren down` stopped halfway. A placeholder region makes the configuration valid.
        settings.set("region", "none")?;
    }
    let config = settings.check(&address::unused)?;
    let log = LogArgs::warnings();
    log.start()?;
    let mut progress = Progress::new(output::note);
    systemd::stop_failing(&mut progress)?;
    let membership = Membership::read(&config)?;
    if !args.yes {
        confirm(&losses(&config, &membership))?;
    }
    membership.end(&config, &mut progress)?;
    reset::reset_host(&config, &log)?;
    orchestrators::uninstall(&config).iter().for_each(|text| output::note(text));
    let files = InstalledFiles::new(&config.state_dir);
    if systemd::is_running() && systemd::is_installed() {
        systemd::uninstall(&files, &mut progress)?;
    } else {
        files.remove_all().map_err(|error| Error::failed(format!("cannot remove {error}")))?;
    }
    settings.remove_own();
    settings.save()?;
    remove_state(&config)?;
    let region = is_member.then_some(config.region.as_str());
    let (host, is_known) = (&config.host, membership.reaches_region());
    out.one(&serde_json::json!({ "left": region, "region_informed": is_known }), region.unwrap_or_default(), || {
        vec![match region {
            Some(region) if is_known => format!("{host} has left region {region}."),
            Some(region) => format!(
                "Removed warren from {host}, but could not tell region {region}. If this machine is still listed there, run `warren hosts rm \
                 {host}` on another host."
            ),
            None => "Removed what an unfinished `warren up` had created.".to_owned(),
        }]
    });
    Ok(ExitCode::SUCCESS)
}

/// Describes the irreversible effects of `warren down`, for the confirmation prompt.
fn losses(
    config: &Config,
    Membership { members, other_hosts, other_issuers, .. }: &Membership,
) -> Vec<String> {
    let members = (*members > 0)
        .then(|| format!("{} would be cut off from private networks", count(*members, "container")));
    let has_key = *other_hosts > 0 && config.state_dir.join(CA_KEY).exists();
    let key = has_key.then(|| match other_issuers.first() {
        Some(issuer) => format!(
            "the key of the region's CA would be deleted: {issuer} still issues certificates, but changing the issuers \
             needs a copy of ca.key"
        ),
        None => "the key of the region's CA would be deleted, and no host could join the region or renew its certificate \
                 any more"
            .to_owned(),
    });
    members.into_iter().chain(key).collect()
}

/// Asks whether to go on. Without a terminal, the answer is no.
fn confirm(losses: &[String]) -> Result<(), Error> {
    if losses.is_empty() || super::output::ask(&losses.join(", and ")) {
        return Ok(());
    }
    Err(Error::conflict(losses.join(", and ")).hint("run `warren down --yes` to confirm"))
}
