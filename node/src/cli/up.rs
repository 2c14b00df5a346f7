//! `warren up`: sets up this machine as a host in a region, or completes a partial setup.

mod reconnect;
mod report;

use std::path::Path;
use std::process::ExitCode;

use gossip::invitation::Token;
use node_daemon::log::LogArgs;
use node_daemon::ports::shared_vxlan_port;
use node_daemon::{process, service};
use node_features::region::{address, displacement};
use node_state::config::{Config, DEFAULT_PATH};
use node_state::error::Error;

use super::output::{self, Output};
use crate::setup::choices::{Choices, check_gossip_port, check_vxlan_port, choose, ensure_certificate};
use crate::setup::init::{image, openrc, systemd};
use crate::setup::{host_key, join, orchestrators, program, runtimes, turn, via};

use self::report::Report;
use crate::setup::membership::is_agent_running;

use crate::setup::config_document::{ConfigDocument, config_or_defaults};
use crate::setup::files::InstalledFiles;
use crate::setup::firewall::{self, Blockage, HostPort};
use crate::setup::membership::Membership;
use crate::setup::pending::PendingStep;
use crate::setup::progress::Progress;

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

impl UpArgs {
    fn uses_openrc(&self) -> bool {
        self.openrc || openrc::is_installed()
    }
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

    let is_host = config.tls.cert.exists();
    args.no_token = true;
    args.choices.token = args.choices.token.or_else(image::token);
    if !is_host && args.choices.token.is_none() && args.choices.region.is_none() {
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
    let mut progress = Progress::new(output::note);
    let mut settings = ConfigDocument::read(Path::new(DEFAULT_PATH))?;
    if image::is_inside() {
        image::configure(&mut settings)?;
    }
    let mut config = choose(&args.choices, token.as_ref(), &mut settings)?;
    if !config.ephemeral && token.as_ref().is_some_and(Token::is_ephemeral) {
        output::note(
            "this machine is a host already, so it does not become ephemeral; for that, run `warren down` first",
        );
    }
    args.choices.check_limit(token.as_ref(), &config)?;
    orchestrators::choose(&args.kubernetes, &mut settings)?;
    let files = InstalledFiles::new(&config.state_dir);
    if args.uses_openrc() {
        openrc::check(&files)?;
    } else if systemd::is_running() {
        systemd::check(&files)?;
    }
    settings.check_writable()?;
    systemd::stop_failing(&mut progress)?;
    if !is_agent_running(&config) {
        check_gossip_port(&config, None)?;
    } else if args.choices.port.is_some() {
        check_gossip_port(&config, Membership::read(&config)?.agent_pid())?;
    }
    let mut has_joined = host_key::complete(&config.tls)?;
    if args.open_firewall && args.choices.wait {
        // The inviting host's call has to get in. The region's VXLAN port is not known yet.
        firewall::open(&config, &[HostPort::Udp(config.gossip.listen.port())], None, output::note)?;
    }
    if let Some(token) = &token {
        has_joined |= join::join(token, &args.choices, &config, &mut settings, &mut progress)?;
    }
    let has_moved = !has_joined && !args.joined && via::relocate(&args.choices, &config, &mut settings)?;
    config = settings.check(&address::find)?;
    process::check_underlay(&config)?;
    check_vxlan_port(&config)?;
    let has_opened_ports = args.open_firewall
        && firewall::open(&config, &firewall::ports_with_guests(&config), None, output::note)?;
    if !args.open_firewall
        && let Some(Blockage { what, command }) = firewall::blockage(&config)
    {
        output::note(&format!(
            "{what}, which other hosts need: run `{command}` in a root shell, or add --open-firewall"
        ));
    }
    let is_certified = has_joined || (token.is_none() && ensure_certificate(&config, &settings)?);
    let running = Membership::read(&config)?;
    if let Some(shared) = shared_vxlan_port(config.underlay.vxlan_port, running.members > 0) {
        output::note(&shared);
    }
    let is_replaced = match orchestrators::install(&config, &files) {
        // Nobody has asked for Nomad.
        Err(error) if config.kubernetes.networks.is_empty() => {
            output::note(&format!("Nomad cannot use this warren yet: {}", error.one_line()));
            false
        }
        installed => installed?,
    };
    let has_changed = settings.save()? || is_replaced || is_certified || has_moved || running.is_outdated();
    let is_new_region = PendingStep::first_network(&config.state_dir).is_due();
    let mut report = Report {
        config: displacement::applied(config.clone()),
        has_joined: has_joined || args.joined,
        is_new_region,
        has_changed: has_changed || has_opened_ports || is_new_region,
        invites: !args.no_token,
        has_via: args.choices.via.is_some(),
        out,
    };
    if systemd::is_running() {
        let is_installed = systemd::install(&files, &mut progress)?;
        report.has_changed |= systemd::start(has_changed || is_installed, &mut progress)?;
    } else if args.uses_openrc() {
        // An operator's service may run `warren up` itself.
        drop(turn);
        report.has_changed |= start_with_openrc(&config, &files, has_changed, &mut progress)?;
    } else {
        install_plugins(&files, &progress);
        if has_changed || !is_agent_running(&config) {
            running.stop(&config, &mut progress)?;
            report.has_changed = true;
            drop(turn);
            return run_in_foreground(config, report, progress);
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
            if openrc::is_running() {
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
