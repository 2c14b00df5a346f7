//! `warren up`: sets up this machine as a host in a region, or completes a partial setup.

mod reconnect;
mod report;
mod steps;

use std::path::PathBuf;
use std::process::ExitCode;

use node_daemon::log::LogArgs;
use node_daemon::{process, service};
use node_features::region::{displacement, restored};
use node_state::config::Config;
use node_state::error::Error;

use self::report::Report;
use self::steps::HostSetup;
use super::output::{self, Output};
use crate::setup::backup::restore;
use crate::setup::choices::Choices;
use crate::setup::config_document::config_or_defaults;
use crate::setup::files::InstalledFiles;
use crate::setup::init::{InitSystem, image, openrc, systemd};
use crate::setup::membership::{Membership, is_agent_running};
use crate::setup::pending::PendingStep;
use crate::setup::progress::Progress;
use crate::setup::{join, orchestrators, program, runtimes, turn};

/// The last note of a `warren up` that goes on as the agent.
pub(super) const IN_FOREGROUND: &str =
    "this machine has no systemd, so the agent runs in the foreground; Ctrl-C stops it";

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Set up this machine as a host in a region: create the region, its certificates and the network \
                  `private`, write \
                  /etc/warren/agent.toml, install the plugins for Podman, Nomad and CNI, install the systemd services and \
                  start them. Without systemd or --openrc, the agent runs in the foreground.\n\nRun it again at any time: it repairs what is missing and changes nothing else. \
                  `warren down` undoes it."
)]
pub struct UpArgs {
    #[command(flatten)]
    choices: Choices,
    #[command(flatten)]
    kubernetes: orchestrators::KubernetesChoices,
    /// Become the host of this file from `warren backup`; `-` reads it from standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["token", "region", "host"])]
    restore: Option<PathBuf>,
    /// Open warren's ports to everybody in ufw or firewalld, until `warren down`
    #[arg(long)]
    open_firewall: bool,
    /// Install and start an OpenRC service, as on Alpine [default: if /etc/init.d/warren exists]
    #[arg(long)]
    openrc: bool,
    /// Do not create and print a token for the next host, as when the output goes to a log
    #[arg(long)]
    no_token: bool,
    /// Set by `warren up` when it starts over after the host has joined
    #[arg(long, hide = true, overrides_with = "joined")]
    joined: bool,
}

pub fn run(args: UpArgs, out: Output) -> Result<ExitCode, Error> {
    require_root()?;
    if image::is_inside() { start_container(args, out) } else { set_up(args, out) }
}

/// The image runs `warren up` at each start, with a token that may be long spent.
fn start_container(mut args: UpArgs, out: Output) -> Result<ExitCode, Error> {
    image::check()?;
    let config = config_or_defaults()?;
    if is_agent_running(&config) {
        return Err(Error::conflict("an agent is running on this host already").hint(
            "to change its options, add them to `command` in compose.yaml, and run `docker compose up -d`",
        ));
    }

    if restored::is_refused(&config.state_dir) {
        return Err(Error::unavailable("this machine stays out of the region, because the backup's host was running elsewhere")
            .hint("run `docker compose stop warren && docker compose run --rm warren down --yes`. To replace that machine, switch it off for good, and start this container again"));
    }

    let is_host = config.tls.cert.exists();
    args.no_token = true;
    args.choices.token = args.choices.token.or_else(image::token);
    args.restore.take_if(|_| is_host);
    if !is_host && args.choices.token.is_none() && args.choices.region.is_none() && args.restore.is_none() {
        return Err(Error::invalid("TOKEN is empty, and this host is in no region yet").hint(
            "run `TOKEN=… docker compose up -d` with a token from `warren invite`; to start a new region instead, set \
             `command: up --region NAME` in compose.yaml",
        ));
    }

    match set_up(args, out) {
        // Unlike this command, an agent starts without a network, and can recover from an expired certificate.
        Err(error) if is_host => {
            output::error(&error);
            output::note("starting the agent with its saved settings");
            let agent = ["agent", "--set=docker.plugin=", "--set=cdi.file=", "--set=nomad.enabled=false"];
            Err(service::exec(&agent.map(Into::into)))
        }
        result => result,
    }
}

fn set_up(args: UpArgs, out: Output) -> Result<ExitCode, Error> {
    let token = args.choices.token.as_deref().map(join::read_token).transpose()?;
    let turn = turn::wait(&mut Progress::new(output::note));
    if let Some(file) = &args.restore {
        for note in restore::restore(file, &args.choices)? {
            output::note(&note);
        }
    }
    restore::check_complete()?;

    let mut setup = HostSetup::choose(&args, token)?;
    setup.check_gossip_port()?;
    let has_joined = setup.join()?;
    // The certificate in a backup may have expired, and `--via` needs a valid one.
    let is_renewed = args.restore.is_some() && setup.certify()?;
    let has_moved = !has_joined && !args.joined && setup.relocate()?;
    setup.check_underlay()?;
    let has_opened_ports = setup.open_firewall()?;
    let is_certified = has_joined || is_renewed || setup.certify()?;
    let running = setup.read_membership()?;
    let has_new_plugin = setup.install_orchestrators()?;

    let HostSetup { mut settings, config, files, init, mut progress, .. } = setup;
    let has_changed =
        settings.save()? || has_new_plugin || is_certified || has_moved || running.is_outdated();
    let is_new_region = PendingStep::first_network(&config.state_dir).is_due();
    let mut report = Report {
        config: displacement::applied(config.clone()),
        has_joined: has_joined || args.joined,
        is_new_region,
        has_changed: has_changed || has_opened_ports || is_new_region,
        is_restored: args.restore.is_some(),
        invites: !args.no_token && args.restore.is_none(),
        has_via: args.choices.via.is_some(),
        out,
    };

    match init {
        InitSystem::Systemd => {
            let is_installed = systemd::install(&files, &mut progress)?;
            report.has_changed |= systemd::start(has_changed || is_installed, &mut progress)?;
        }
        InitSystem::OpenRc => {
            // An operator's service may run `warren up` itself.
            drop(turn);
            report.has_changed |= start_with_openrc(&config, &files, has_changed, &mut progress)?;
        }
        InitSystem::Other => {
            install_plugins(&files, &progress);
            if has_changed || !is_agent_running(&config) {
                running.stop(&config, &mut progress)?;
                report.has_changed = true;
                drop(turn);
                return run_in_foreground(config, report, progress);
            }
        }
    }

    report.has_changed |= files.has_written();
    report.print(&mut progress)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns whether the agent was started or restarted.
fn start_with_openrc(
    config: &Config,
    files: &InstalledFiles,
    has_changed: bool,
    progress: &mut Progress,
) -> Result<bool, Error> {
    let is_installed = openrc::install(files)?;
    install_plugins(files, progress);

    let restarts = has_changed || is_installed || !openrc::is_started() || !is_agent_running(config);
    if restarts {
        Membership::read(config)?.stop(config, progress)?;
    }
    openrc::start(config)?;
    Ok(restarts)
}

/// Installs the plugins and the hook on a machine without systemd. A failure is only reported, because the agent and
/// Docker work without them.
fn install_plugins(files: &InstalledFiles, progress: &Progress) {
    if systemd::is_packaged(files) || !runtimes::is_any_present() {
        return;
    }
    if let Err(error) =
        program::install(files).and_then(|(program, _)| runtimes::install(files, &program, progress))
    {
        output::note(&format!("Podman and CNI runtimes cannot use this warren yet: {}", error.one_line()));
    }
}

/// Runs the agent in this process, and reports when it is ready.
fn run_in_foreground(config: Config, report: Report, mut progress: Progress) -> Result<ExitCode, Error> {
    let log = LogArgs::warnings();
    log.start()?;
    let again = ["agent".to_owned()].into_iter().chain(log.flags()).map(Into::into).collect();
    process::start(
        config,
        &log,
        again,
        Box::new(move || {
            report.print(&mut progress).unwrap_or_else(|error| output::error(&error));
            if InitSystem::detect() == InitSystem::OpenRc {
                output::note("`warren up --openrc` makes the agent a service, which also starts at boot");
            }
            if !image::is_inside() {
                output::note(IN_FOREGROUND);
            }
        }),
    )
}

/// # Errors
/// The user is not root.
pub fn require_root() -> Result<(), Error> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let words: Vec<_> = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let line = words.join(" ");

    let mut hint = format!("run `sudo warren {line}`");
    // On RHEL, sudo's path lacks /usr/local/bin.
    if let Some(program) = std::env::current_exe().ok().filter(|program| !program.starts_with("/usr/bin")) {
        hint += &format!("; if sudo does not find warren, type {} in its place", program.display());
    }
    Err(Error::permission_denied("only root can change this host").hint(hint))
}
