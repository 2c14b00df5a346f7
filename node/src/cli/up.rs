//! `warren up`: sets up this machine as a host in a region, or completes a partial setup.

mod config_document;
mod files;
mod join;
mod membership;
mod program;
mod progress;
mod region_name;
mod runtimes;
pub mod systemd;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use gossip::id::{HostId, Region};
use gossip::identity::Identity;
use serde::Serialize;

use super::doctor::{port_owners, ports::PortOwner};
use super::log::LogArgs;
use super::output::{self, Output};
use super::{address, agent, certificate, invite, pause};
use crate::api::{HostDiagnosis, Invitation, InvitationRequest, NetworkDetail, NetworkRequest, Status};
use crate::certificates;
use crate::client::Client;
use crate::config::{Config, DEFAULT_PATH, FindAddress, Tls};
use crate::error::{Error, ErrorKind};
use crate::text::count;

use self::membership::is_agent_running;

pub use config_document::ConfigDocument;
pub use files::InstalledFiles;
pub use membership::Membership;
pub use progress::Progress;

/// How long the agent may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Set up this machine as a host in a region: create the region, its certificates and the network \
                  `private`, write \
                  /etc/warren/agent.toml, install the plugins for Podman and CNI, install the systemd services and \
                  start them. Without systemd, the agent runs in the foreground.\n\nRun it again at any time: it repairs what is missing and changes nothing else. \
                  `warren down` undoes it."
)]
pub struct UpArgs {
    /// A token from `warren invite`, to join its region; `-` reads it from standard input, where other users of this
    /// machine cannot see it [default: start a new region]
    token: Option<String>,
    /// Name of the new region [default: a random one, such as blue-otter]
    #[arg(long, conflicts_with = "token")]
    region: Option<Region>,
    /// Name of this host [default: its hostname]
    #[arg(long)]
    host: Option<HostId>,
    /// Address at which other hosts reach this one [default: the one that the default route uses]
    #[arg(long)]
    address: Option<IpAddr>,
    /// UDP port of the agent [default: 7946]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
}

/// What `warren up` reports.
#[derive(Serialize)]
struct HostUp {
    region: String,
    host: HostId,
    address: SocketAddr,
    /// Number of hosts in the region.
    hosts: usize,
    /// An invitation for the next host. Only a host that can issue certificates invites others.
    #[serde(skip_serializing_if = "Option::is_none")]
    invitation: Option<Invitation>,
}

pub fn run(args: UpArgs, out: Output) -> Result<ExitCode, Error> {
    require_root()?;
    let token = args.token.as_deref().map(join::read_token).transpose()?;
    let mut progress = Progress::new();
    systemd::stop_failing(&mut progress)?;
    let mut settings = ConfigDocument::read(Path::new(DEFAULT_PATH))?;
    let mut config = choose(&args, &mut settings)?;
    agent::check_underlay(&config)?;
    if !is_agent_running(&config) {
        check_ports(&config)?;
    }
    let is_new_region = token.is_none() && !config.tls.ca.exists();
    let is_certified = match &token {
        Some(token) => join::join(token, &mut config, &mut settings, &mut progress)?,
        None => ensure_certificate(&config, &settings)?,
    };
    let running = Membership::read(&config)?;
    let has_changed = settings.save()? || is_certified || running.has_old_program();
    let report =
        Report { config: config.clone(), has_joined: is_certified && token.is_some(), is_new_region, out };
    let files = InstalledFiles::new(&config.state_dir);
    if systemd::is_running() {
        let is_installed = systemd::install(&files, &mut progress)?;
        systemd::start(has_changed || is_installed, &mut progress)?;
    } else {
        install_plugins(&files);
        if has_changed || !is_agent_running(&config) {
            running.stop(&config, &mut progress)?;
            return run_in_foreground(config, report, progress);
        }
    }
    report.print(&mut progress)?;
    Ok(ExitCode::SUCCESS)
}

/// Installs the plugins and the hook on a machine without systemd. A failure is only reported, because the agent and
/// Docker work without them.
fn install_plugins(files: &InstalledFiles) {
    if systemd::is_packaged(files) || !runtimes::is_any_present() {
        return;
    }
    if let Err(error) = program::install(files).and_then(|(program, _)| runtimes::install(files, &program)) {
        let hint = error.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();
        output::note(&format!("Podman and CNI runtimes cannot use this warren yet: {error}{hint}"));
    }
}

/// Runs the agent in this process, and reports when it is ready.
fn run_in_foreground(config: Config, report: Report, mut progress: Progress) -> Result<ExitCode, Error> {
    let log = LogArgs::warnings();
    log.start()?;
    agent::start(config, &log, move || {
        report.print(&mut progress).unwrap_or_else(|error| output::error(&error));
        output::note("this machine has no systemd, so the agent runs in the foreground; Ctrl-C stops it");
    })
}

/// # Errors
/// The user is not root.
pub fn require_root() -> Result<(), Error> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let line = std::env::args().skip(1).collect::<Vec<_>>().join(" ");
    Err(Error::permission_denied("only root can change this host").hint(format!("run `sudo warren {line}`")))
}

/// Fills in missing settings and applies the arguments.
fn choose(args: &UpArgs, settings: &mut ConfigDocument) -> Result<Config, Error> {
    let find_address: FindAddress<'_> =
        &|dir, seeds| args.address.map_or_else(|| address::find(dir, seeds), Ok);
    let is_new = !settings.has("region");
    if is_new {
        let region = args.region.clone().unwrap_or_else(region_name::random);
        settings.set("region", region.as_str())?;
    }
    let mut config = settings.check(find_address)?;
    // Take the region from an existing CA certificate. An operator installed it, or an earlier `warren up` stopped
    // before writing the settings.
    if is_new && let Some(region) = certificate::region_of(&config.tls.ca) {
        settings.set("region", region.as_str())?;
    }
    if !settings.has("host") {
        // The machine's hostname may change, but the name in the certificate does not.
        let Tls { ca, cert, key, .. } = &config.tls;
        let certified = Identity::load(ca, cert, key).map(|identity| identity.host);
        let host = certified.unwrap_or_else(|_| args.host.as_ref().unwrap_or(&config.host).clone());
        settings.set("host", host.as_str())?;
    }
    config = settings.check(find_address)?;
    let fixed = [
        ("region", args.region.as_ref().map(Region::as_str), config.region.as_str()),
        ("name", args.host.as_ref().map(HostId::as_str), config.host.as_str()),
    ];
    for (what, wanted, there) in fixed {
        if let Some(wanted) = wanted.filter(|wanted| *wanted != there) {
            let message = format!("the {what} of this host is {there}, not {wanted}");
            return Err(Error::conflict(message).hint("to change it, run `warren down` first"));
        }
    }
    let listen = config.gossip.listen;
    let port = args.port.unwrap_or(listen.port());
    if args.address.is_some() || port != listen.port() {
        let address = match (args.address, config.underlay.address_key) {
            (Some(address), _) => address,
            (None, Some(_)) => listen.ip(),
            // Listen on all addresses, because the default route's source address may change.
            (None, None) if listen.is_ipv6() => Ipv6Addr::UNSPECIFIED.into(),
            (None, None) => Ipv4Addr::UNSPECIFIED.into(),
        };
        settings.set("gossip.listen", SocketAddr::new(address, port).to_string())?;
        config = settings.check(find_address)?;
    }
    Ok(config)
}

/// # Errors
/// Another program is using the gossip port or the VXLAN port.
fn check_ports(config: &Config) -> Result<(), Error> {
    let in_use = |port, owner: &PortOwner, hint: &str| {
        Err(Error::conflict(format!("UDP port {port} is in use by {owner}")).hint(hint))
    };
    let port = config.gossip.listen.port();
    if let Some(owner) = port_owners(port).first() {
        return in_use(port, owner, "stop that program, or choose another port with --port");
    }
    let port = config.underlay.vxlan_port;
    match port_owners(port).iter().find(|owner| !matches!(owner, PortOwner::Kernel)) {
        Some(owner) => in_use(port, owner, "stop that program, or set underlay.vxlan_port on every host"),
        None => Ok(()),
    }
}

/// Creates the host's certificate if it has no valid one, and the region's CA if this is the first host. Returns
/// whether the certificate is new.
///
/// # Errors
/// This host cannot issue the certificate itself: it must come from another host or from an operator.
fn ensure_certificate(config: &Config, settings: &ConfigDocument) -> Result<bool, Error> {
    let Err(error) = certificates::load_valid(config) else { return Ok(false) };
    if has_operators_certificate(settings) {
        return Err(error);
    }
    let (dir, Tls { ca, cert, key, lifetime }) = (&config.state_dir, &config.tls);
    let is_issuer = dir.join(certificates::CA_KEY).exists();
    if !is_issuer && (ca.exists() || !config.other_seeds().is_empty()) {
        let hint = "run `warren invite` on another host, and then `warren up TOKEN` here";
        return Err(Error { hint: Some(hint.to_owned()), ..error });
    }
    if !ca.exists() {
        certificate::create_ca(dir, &config.region)?;
    }
    let issuer = certificate::open_ca(dir)?;
    if *issuer.region() != config.region {
        let message =
            format!("{} belongs to region {}, not {}", ca.display(), issuer.region(), config.region);
        return Err(Error::conflict(message).hint(format!("correct `region` in {DEFAULT_PATH}")));
    }
    let key = certificate::key_at(key)?;
    certificate::issue(&issuer, &config.host, &key, *lifetime, cert, true)?;
    Ok(true)
}

/// Whether the configuration specifies certificate files. `warren up` never changes such files.
fn has_operators_certificate(settings: &ConfigDocument) -> bool {
    ["tls.ca", "tls.cert", "tls.key"].iter().any(|key| settings.has(key))
}

/// What `warren up` prints once the agent is ready.
struct Report {
    config: Config,
    has_joined: bool,
    is_new_region: bool,
    out: Output,
}

impl Report {
    /// Waits until the agent is ready, and prints what to do next.
    fn print(&self, progress: &mut Progress) -> Result<(), Error> {
        let client = Client::new(self.config.socket());
        let status = wait_until_ready(&client, progress)?;
        if self.is_new_region {
            client.put::<NetworkDetail>("/v1/networks/private", &NetworkRequest::default())?;
        }
        let hosts = status.hosts.values().sum();
        let address = self.config.gossip.advertise;
        let (nearest, invitation) =
            if self.has_joined { (nearest(&client)?, None) } else { (None, invite(&client)?) };
        let up = HostUp { region: status.region.to_string(), host: status.host, address, hosts, invitation };
        self.out.one(&up, &up.region, || {
            let next =
                up.invitation.iter().flat_map(|of| invite::text(of, InvitationRequest::default().ttl_s));
            std::iter::once(up.text(nearest)).chain(next).collect()
        });
        Ok(())
    }
}

impl HostUp {
    fn text(&self, nearest: Option<(HostId, u64)>) -> String {
        let hosts = count(self.hosts, "host");
        match nearest {
            Some((host, us)) => {
                let (ms, tenths) = (us / 1000, us % 1000 / 100);
                format!("Joined {}: {hosts}, {host} answers in {ms}.{tenths} ms.", self.region)
            }
            None if self.hosts > 1 => {
                format!("{} is up in region {} ({}): {hosts}.", self.host, self.region, self.address.ip())
            }
            None => format!("Region {} is up on {} ({}).", self.region, self.host, self.address.ip()),
        }
    }
}

/// An invitation for another host, if this one can issue certificates.
fn invite(client: &Client) -> Result<Option<Invitation>, Error> {
    match client.post("/v1/invitations", &InvitationRequest::default()) {
        Err(error) if error.kind == ErrorKind::Conflict => Ok(None),
        invited => invited.map(Some),
    }
}

/// The host that responds fastest, and its response time in microseconds.
fn nearest(client: &Client) -> Result<Option<(HostId, u64)>, Error> {
    let diagnosis: HostDiagnosis = client.get("/v1/doctor")?;
    let responses = diagnosis.hosts.into_iter().filter_map(|other| Some((other.host, other.response_us?)));
    Ok(responses.min_by_key(|(_, us)| *us))
}

fn wait_until_ready(client: &Client, progress: &mut Progress) -> Result<Status, Error> {
    loop {
        let why = match client.get::<Status>("/v1/status") {
            Ok(status) if status.ready => return Ok(status),
            Ok(mut status) => status.problems.drain(..).next().unwrap_or_default(),
            Err(error) if error.kind == ErrorKind::NoAgent => "the agent is starting".to_owned(),
            Err(error) => return Err(error),
        };
        if progress.elapsed() > READY_TIMEOUT {
            let message = format!("the agent is not ready after {} s: {why}", READY_TIMEOUT.as_secs());
            return Err(Error::unavailable(message).hint("the agent will keep trying; see `warren status`"));
        }
        // Show the reason only after a few seconds, because every agent briefly reports problems while it joins.
        let reason = if progress.elapsed() > READY_TIMEOUT / 12 { format!(": {why}") } else { String::new() };
        progress.waits_for(&format!("waiting for the region{reason}"));
        pause(Duration::from_millis(20));
    }
}
