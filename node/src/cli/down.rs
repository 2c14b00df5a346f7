//! `warren down`: leaves the region and removes what `warren up` has created.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;

use node_agent::store::gone;
use node_api::client::block_on;
use node_daemon::log::LogArgs;
use node_features::certificates::CA_KEY;
use node_features::region::{address, restored};
use node_runtimes::disconnections;
use node_runtimes::removal::{Disconnected, NetworkRemoval};
use node_state::config::{Config, DEFAULT_PATH, DEFAULT_STATE_DIR};
use node_state::error::Error;
use node_state::text::{count, some_names};
use serde::Serialize;

use super::output::{self, Output};
use super::up::require_root;
use crate::setup::config_document::{ConfigDocument, config_or_defaults};
use crate::setup::files::InstalledFiles;
use crate::setup::init::{InitSystem, image, systemd};
use crate::setup::membership::{Membership, is_agent_running};
use crate::setup::progress::Progress;
use crate::setup::reset::{self, ResetScope, remove_state};
use crate::setup::{firewall, guests, orchestrators, program};

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Leave the region and remove what `warren up` created: the host's certificate, ca.key and the settings, the \
                  services, plugins and firewall rules, and warren's networks in Docker and Podman. Their containers are disconnected, stopped \
                  ones too, and keep running; they are reconnected if the host returns to its region. An operator's own settings and certificates are kept."
)]
pub struct DownArgs {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Only stop the agent, and take warren's networks out of Docker and Podman; also works after `warren down`
    #[arg(long)]
    only_networks: bool,
    /// Also remove the warren binary, as on a host that `warren hosts add` has set up
    #[arg(long, conflicts_with = "only_networks")]
    uninstall: bool,
    /// Stay in the region, and keep the certificates, settings and state, so that `warren up` brings the host back. The
    /// package and `make uninstall` run this
    #[arg(long, conflicts_with_all = ["only_networks", "uninstall"])]
    keep_state: bool,
}

/// What `warren down` reports.
#[derive(Default, Serialize)]
struct HostDown {
    /// The region that this host was in.
    left: Option<String>,
    region_informed: bool,
    disconnected: BTreeSet<Disconnected>,
    /// What could not be removed, each with its repair.
    leftovers: Vec<String>,
    #[serde(skip)]
    summary: Vec<String>,
}

pub fn run(args: &DownArgs, out: &Output) -> Result<ExitCode, Error> {
    require_root()?;
    let log = LogArgs::warnings();
    log.start()?;
    let mut progress = Progress::new(output::note);

    let is_set_up = ConfigDocument::read(Path::new(DEFAULT_PATH))
        .map_or(true, |settings| settings.has("region"))
        || Path::new(DEFAULT_STATE_DIR).exists();
    let binary = if args.uninstall { Some(program::removable()?) } else { None };
    if image::is_inside() {
        prepare_container()?;
    }

    let mut down = if args.keep_state && is_set_up {
        switch_off(args, &log, &mut progress)?
    } else if args.only_networks || (args.uninstall && !is_set_up) {
        remove_networks(args, &mut progress)?
    } else if is_set_up {
        leave(args, &log, &mut progress)?
    } else {
        return Err(Error::not_found("this host is not in a region").hint("`warren up` starts one"));
    };
    // The repair of a leftover may need the binary.
    if let Some(binary) = &binary
        && down.leftovers.is_empty()
    {
        let records = disconnections::directory(&config_or_defaults()?.state_dir);
        gone(std::fs::remove_dir_all(&records))
            .map_err(|error| Error::failed(format!("cannot remove {}: {error}", records.display())))?;
        program::remove(binary)?;
        down.summary.push("warren is uninstalled.".to_owned());
    }

    out.one(&down, down.left.as_deref().unwrap_or_default(), || down.summary.clone());
    for Disconnected { runtime, network, container } in &down.disconnected {
        let undo = if args.uninstall {
            format!("if this host joins again, `{runtime} network connect {network} {container}` undoes that")
        } else if args.keep_state {
            format!("`warren up` reconnects it to {network}")
        } else {
            format!("it returns to {network} if this host returns to its region")
        };
        output::note(&format!("disconnected {container}; {undo}"));
    }
    if !down.disconnected.is_empty() {
        output::note(
            "a container that had no other network has lost its published ports too: create it again to use it without warren",
        );
    }
    for leftover in &down.leftovers {
        output::note(leftover);
    }

    // Scripts rely on the exit code 0 of a plain `warren down`.
    if (args.only_networks || args.uninstall || args.keep_state) && !down.leftovers.is_empty() {
        return Err(Error::unavailable("not everything was removed")
            .hint("follow the notes above, and run this again"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Docker would restart the agent's container in the middle of the removal, so this command needs one of its own.
fn prepare_container() -> Result<(), Error> {
    image::check()?;
    let config = config_or_defaults()?;
    if is_agent_running(&config) {
        return Err(Error::conflict("warren's container is running")
            .hint("run `docker compose stop warren && docker compose run --rm warren down --yes`"));
    }

    if config.tls.cert.exists() && !restored::is_refused(&config.state_dir) {
        image::start_last_agent(&config);
    }
    Ok(())
}

fn leave(args: &DownArgs, log: &LogArgs, progress: &mut Progress) -> Result<HostDown, Error> {
    let mut settings = ConfigDocument::read(Path::new(DEFAULT_PATH))?;
    let is_member = settings.has("region");
    if !is_member {
        // An earlier `warren up` or `warren down` stopped halfway. A placeholder region makes the configuration valid.
        settings.set("region", "none")?;
    }
    let config = settings.check(&address::unused)?;
    systemd::stop_failing(progress)?;
    let membership = Membership::read(&config)?;
    // The original has the keys and the guests, and stays in the region.
    let is_copy = restored::is_refused(&config.state_dir);
    if !args.yes && !is_copy {
        confirm(&losses(&config, &membership), args)?;
    }

    let ca_key = config.state_dir.join(CA_KEY);
    let deletes_ca_key = membership.other_hosts > 0 && ca_key.exists() && !is_copy;

    let mut networks = NetworkRemoval::new(&config);
    if membership.agent_pid().is_some() {
        block_on(networks.disconnect(&config))?;
    }
    let reaches_region = membership.reaches_region(&config);
    membership.end(&config, progress)?;
    let region_informed = reaches_region || membership.is_alone(&config);
    let mut down = clear_host(&config, networks, ResetScope::Everything, log, progress)?;

    settings.remove_own();
    if settings.check_writable().is_ok() {
        settings.save()?;
    } else {
        down.leftovers
            .push(format!("{DEFAULT_PATH} is read-only: remove its lines that `warren up` has marked"));
    }
    remove_state(&config, progress)?;
    if deletes_ca_key {
        output::note(&format!(
            "deleted {}, the key of the region's CA; if the other hosts stay, copy its backup to one of them",
            ca_key.display()
        ));
    }

    let host = &config.host;
    let left = is_member.then(|| config.region.to_string());
    let summary = match &left {
        Some(region) if is_copy => format!("Removed this copy of {host}. Region {region} is unchanged."),
        Some(region) if region_informed => format!("{host} has left region {region}."),
        Some(region) => format!(
            "Removed warren from {host}, but could not tell region {region}. If this machine is still listed there, run \
             `warren hosts rm {host}` on another host."
        ),
        None => "Removed what an unfinished `warren up` had created.".to_owned(),
    };
    Ok(HostDown { left, region_informed, summary: vec![summary], ..down })
}

fn switch_off(args: &DownArgs, log: &LogArgs, progress: &mut Progress) -> Result<HostDown, Error> {
    let config = config_or_defaults()?;
    let networks = disconnect_and_stop(args, &config, progress)?;
    let up =
        if firewall::has_added_rules(&config.state_dir) { "warren up --open-firewall" } else { "warren up" };
    let down = clear_host(&config, networks, ResetScope::Members, log, progress)?;

    let summary =
        format!("warren is off. Its settings and {} are kept for `{up}`.", config.state_dir.display());
    Ok(HostDown { summary: vec![summary], ..down })
}

/// Takes warren out of the kernel, the runtimes, the firewall and systemd, after the agent has stopped. Every way to
/// remove warren goes through here.
fn clear_host(
    config: &Config,
    mut networks: NetworkRemoval,
    scope: ResetScope,
    log: &LogArgs,
    progress: &mut Progress,
) -> Result<HostDown, Error> {
    // The runtimes are freed even if this fails, because a package's binary goes in any case.
    let reset = reset::reset_host(config, scope, log);
    block_on(networks.finish(config))?;
    let mut leftovers = networks.leftovers;
    leftovers.extend(orchestrators::uninstall(config));
    leftovers.extend(firewall::close(&config.state_dir));
    reset?;

    leftovers.extend(remove_services_and_plugins(config, progress)?);
    Ok(HostDown { disconnected: networks.disconnected, leftovers, ..HostDown::default() })
}

/// Returns what is left, each with its repair.
fn remove_services_and_plugins(config: &Config, progress: &mut Progress) -> Result<Vec<String>, Error> {
    let init = InitSystem::of_service();
    let mut leftovers = Vec::from_iter(init.disable(progress)?);

    let files = InstalledFiles::new(&config.state_dir);
    for file in files.remove_all().map_err(|error| Error::failed(format!("cannot remove {error}")))? {
        leftovers
            .push(format!("{} is read-only: remove it when you next change this system", file.display()));
    }

    if init == InitSystem::Systemd {
        systemd::reload(progress)?;
    }
    Ok(leftovers)
}

/// Stops the agent without leaving the region.
fn disconnect_and_stop(
    args: &DownArgs,
    config: &Config,
    progress: &mut Progress,
) -> Result<NetworkRemoval, Error> {
    let mut networks = NetworkRemoval::new(config);
    if is_agent_running(config) {
        if !args.yes
            && !output::ask("The agent would stop, and all containers would leave their private networks")
        {
            return Err(Error::conflict("the agent is running, and its containers would be cut off")
                .hint("add --yes to stop it and disconnect its containers"));
        }
        block_on(networks.disconnect(config))?;
        Membership::read(config)?.stop(config, progress)?;
    } else {
        InitSystem::of_service().stop(progress)?;
    }
    Ok(networks)
}

fn remove_networks(args: &DownArgs, progress: &mut Progress) -> Result<HostDown, Error> {
    let config = config_or_defaults()?;
    let mut networks = disconnect_and_stop(args, &config, progress)?;
    block_on(networks.finish(&config))?;
    if let Err(error) = block_on(node_features::forwards::status::end_all(&config.run_dir))? {
        networks.leftovers.push(format!("cannot end the forwards: {error}"));
    }

    let mut down = HostDown {
        disconnected: networks.disconnected,
        leftovers: networks.leftovers,
        ..HostDown::default()
    };
    if down.leftovers.is_empty() {
        down.summary.push("Docker and Podman have no network of warren.".to_owned());
    }
    Ok(down)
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
    let guests = guests::names(config);
    let guests = (!guests.is_empty()).then(|| {
        format!("{} ({}) would lose access for good", count(guests.len(), "guest"), some_names(&guests))
    });
    guests.into_iter().chain(members).chain(key).collect()
}

/// Asks whether to go on. Without a terminal, the answer is no.
fn confirm(losses: &[String], args: &DownArgs) -> Result<(), Error> {
    if losses.is_empty() || super::output::ask(&losses.join(", and ")) {
        return Ok(());
    }
    let uninstall = if args.uninstall { " --uninstall" } else { "" };
    Err(Error::conflict(losses.join(", and ")).hint(format!("run `warren down --yes{uninstall}` to confirm")))
}
