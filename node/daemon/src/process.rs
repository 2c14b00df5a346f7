//! The agent's process: opens the real kernel, store and transport, and serves the API and the runtimes.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use gossip::quic::Quic;
use gossip::stand_in::is_stand_in;
use gossip::{Identity, Wire as _};
use netplumb::engine::EngineClient;
use netplumb::engine::privileges::raise_fd_limit;
use netplumb::{Kernel, NetlinkKernel};
use node_agent::dns::FdStore;
use node_agent::store::{DirStore, Store as _};
use node_agent::{Handle, interval};
use node_api::{Api, ApiState};
use node_features::catalog;
use node_features::certificates::{self, Certificates, replacement};
use node_features::paths::carry_packets;
use node_features::region::address::{self, AddressChange};
use node_features::region::{answer_joining_hosts, displacement, restored};
use node_runtimes::docker::Plugin;
use node_runtimes::internal::RouteCheck;
use node_runtimes::orchestrators::{kubernetes, nomad};
use node_runtimes::{cdi, cni, disconnections, networks, watch};
use node_state::config::{Config, Gossip};
use node_state::error::Error;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use super::Environment;
use super::conntrack;
use super::docker::DockerDriver;
use super::engine;
use super::findings;
use super::group;
use super::heap;
use super::last_start::{LastStart, boot_id};
use super::listeners;
use super::log::LogArgs;
use super::neighbours;
use super::service::{self, Inherited};

/// A thread that waits for a slow disk must not stop the answers to the watchdog.
const WORKER_THREADS_MIN: usize = 2;
/// Limits the async runtime on hosts with many cores, because every thread keeps its own stack and buffers.
const WORKER_THREADS_MAX: usize = 4;
/// How long an unused blocking thread is kept. tokio assigns work to its threads in turn, so with its default of 10 s,
/// periodic work would keep the threads of the last burst alive, each with a cache of freed memory.
const BLOCKING_THREAD_IDLE_MAX: Duration = Duration::from_secs(1);

/// Runs the agent until it is stopped; `beside` runs in another thread. If the agent moves to another address, the
/// program starts again with the arguments `again`.
///
/// If this were generic, the whole agent would be compiled in the caller's crate, after each edit to a command.
pub fn start(
    config: Config,
    log: &LogArgs,
    again: Vec<OsString>,
    beside: Box<dyn FnOnce() + Send>,
) -> Result<ExitCode, Error> {
    service::exit_on_panic();
    restored::check(&config)?;
    let inherited = Inherited::take_all();
    replacement::install_submitted(&config);
    let certificates =
        Certificates::new(certificates::load(&config)?, Arc::new(displacement::applied(config.clone())));
    heap::tune();
    std::thread::spawn(beside);
    // The kernel runs threads that mostly sleep at once, so lookups on their own threads never wait for the agent's other work.
    let dns = new_runtime("dns")?;
    let runtime = new_runtime("agent")?;
    runtime.spawn(heap::return_free_memory());
    if let Some((address, sockets)) = runtime.block_on(serve(&config, certificates, inherited, log, &dns))? {
        tracing::warn!("restarting at {address}, the address at which this host reaches the region");
        return Err(service::restart(&again, &sockets));
    }
    Ok(ExitCode::SUCCESS)
}

fn new_runtime(thread_name: &str) -> Result<Runtime, Error> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    tokio::runtime::Builder::new_multi_thread()
        .thread_name(thread_name)
        .worker_threads(cores.clamp(WORKER_THREADS_MIN, WORKER_THREADS_MAX))
        .thread_keep_alive(BLOCKING_THREAD_IDLE_MAX)
        .enable_all()
        .build()
        .map_err(|e| Error::failed(format!("cannot start the async runtime: {e}")))
}

/// The MTU of the underlay.
///
/// # Errors
/// This host does not have the underlay address, or most of the region uses another address family.
pub fn check_underlay(config: &Config) -> Result<u32, Error> {
    let address = config.underlay.address;
    let mtu = config.underlay.mtu_at(address)?;
    let known = node_agent::store::known_hosts(&config.state_dir);
    let known = known.map_err(|e| Error::failed(format!("state_dir {}: {e}", config.state_dir.display())))?;
    let known = known.iter().filter(|known| !config.is_remote() && !is_stand_in(known.address));
    let known: Vec<_> = known.filter_map(|known| Some((&known.host, known.vtep()?))).collect();
    match node_state::host::projection::check_address_family(known.into_iter(), address) {
        Some(why) => Err(Error::failed(why).hint("to move the whole region, stop all of its agents first")),
        None => Ok(mtu),
    }
}

/// Returns the address to move to and the listening sockets, if that is why the agent has stopped.
async fn serve(
    configured: &Config,
    certificates: Certificates,
    mut inherited: Inherited,
    log: &LogArgs,
    dns: &Runtime,
) -> anyhow::Result<Option<(IpAddr, Vec<OwnedFd>)>> {
    let (config, identity) = (certificates.config.clone(), certificates.identity.clone());
    std::fs::create_dir_all(&config.run_dir)
        .with_context(|| format!("cannot create run_dir {}", config.run_dir.display()))?;
    // Lock the directory: a second agent would remove the namespaces that this agent keeps there.
    let _held = node_agent::store::lock_directory(&config.run_dir, "run_dir")
        .with_context(|| format!("cannot use run_dir {}", config.run_dir.display()))?;
    raise_fd_limit().context("cannot raise the open file limit")?;
    service::starting("waiting for the engine");
    let engine = Arc::new(engine::find(&config, log)?);
    service::starting("checking the kernel and the disk");
    let seams = open_environment(&config, &certificates, &engine, dns).await?;
    // Fail before the start is counted, or the agent would wait for up to a minute after the repair.
    let http = listeners::http(&config)?;
    note_start(&config, &seams.store, &seams.boot_id);
    let wire = seams.transport.clone();
    let wireguard = if seams.kernel.uses_kernel_wireguard() { "kernel" } else { "userspace" };
    let mut stop = signal(SignalKind::terminate()).context("cannot handle signals")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot handle signals")?;
    service::starting("restoring the members");
    let agent = super::start((*config).clone(), seams).await?;
    agent.handle.metrics.set_engine(engine.clone());
    findings::report(&agent.findings, config.clone(), engine.clone(), agent.kernel.clone());
    let (runtime_networks, follow_networks) =
        networks::follow(config.clone(), agent.handle.clone(), &agent.findings);
    let api = ApiState {
        runtime_networks,
        config: config.clone(),
        agent: agent.features.clone(),
        state: agent.handle.state.clone(),
        metrics: agent.handle.metrics.clone(),
        identity: identity.clone(),
        wireguard,
    };
    let route_check = RouteCheck::start(&api.agent.findings);
    let mut docker = DockerDriver::start(&api, route_check.clone(), &mut inherited);
    let mut tasks = start_integrations(&api, &route_check);
    tasks.spawn(agent.guests.clone().run());
    tasks.spawn(follow_networks);
    tasks.spawn(conntrack::apply_notrack(config.clone(), agent.findings.slot()));
    tasks.spawn(neighbours::watch(config.clone(), agent.findings.slot()));
    if !agent.kernel.uses_kernel_wireguard() {
        tasks.spawn(engine::publish_outages(engine.responds(), agent.handle.clone()));
    }
    tasks.spawn(catalog::serve(agent.catalog.clone(), engine));
    tasks.spawn(carry_packets(agent.handle.clone(), agent.kernel.clone(), wire.links()));
    let mut joins = JoinSet::new();
    joins.spawn(answer_joining_hosts(wire.clone(), agent.handle.clone(), certificates));
    let socket = inherited.listener(&config.socket());
    let is_inherited = socket.is_some();
    let http = listeners::http_when_free(http, config.clone(), agent.findings.slot());
    let api = Api::serve(api, socket, http)?;
    tasks.spawn(agent.forwards.clone().run());
    agent.findings.slot().set(group::share_socket(&config));
    tracing::info!(socket = %config.socket().display(), http = %config.http, wireguard, "serving");
    service::ready(&format!("serving host {} of region {}", config.host, config.region));
    let moved = tokio::select! {
        _ = stop.recv() => None,
        _ = interrupt.recv() => None,
        () = run_watchdog(&agent.handle) => None,
        never = docker.retry() => match never {},
        Some(Ok(Some(reached))) = joins.join_next() => Some(Ok(reached)),
        moved = next_address(configured, &identity, &wire, &agent.handle) => Some(moved),
    };
    tracing::info!("stopping");
    service::stopping();
    let mut sockets = vec![api.into_socket()?];
    let mut plugin = docker.stop().await;
    // Unless a new agent follows, callers must not wait at these sockets.
    if moved.is_none() {
        (sockets, plugin) = (Vec::new(), None);
    }
    drop((tasks, joins));
    let moved = moved.transpose()?;
    let guests = agent.guests.clone();
    agent.stop().await;
    guests.save_sightings().await?;
    if let Some(address) = moved {
        sockets.extend(plugin.map(Plugin::into_socket).transpose()?);
        return Ok(Some((address, sockets)));
    }
    if !is_inherited {
        let _ = std::fs::remove_file(config.socket());
    }
    Ok(None)
}

async fn open_environment(
    config: &Config,
    certificates: &Certificates,
    engine: &Arc<EngineClient>,
    dns: &Runtime,
) -> anyhow::Result<Environment<NetlinkKernel, DirStore, Arc<Quic>>> {
    let kernel = NetlinkKernel::new(&config.run_dir, config.backend, engine.clone())
        .context("cannot access the kernel's network configuration")?;
    preflight(&kernel, config).await?;
    let store = DirStore::open(&config.state_dir)
        .with_context(|| format!("cannot use state_dir {}", config.state_dir.display()))?;
    let wire = Arc::new(open_transport(config, certificates).await?);
    Ok(Environment {
        transport: wire.clone(),
        identity: certificates.identity.clone(),
        kernel,
        store,
        clock: Arc::new(gossip::unix_ns),
        boot_id: boot_id()?,
        dns_listener: Arc::new(FdStore::new(engine.clone(), dns.handle().clone(), &config.dns)),
        certificates: Some(certificates.clone()),
        links: Some(wire.links()),
    })
}

async fn open_transport(config: &Config, certificates: &Certificates) -> anyhow::Result<Quic> {
    let Gossip { listen, advertise, .. } = config.gossip;
    let socket = listeners::gossip(config)
        .with_context(|| format!("cannot gossip on {listen}; set gossip.listen to a free address"))?;
    Ok(Quic::on_socket(socket, listen, advertise, config.underlay.address, &certificates.identity).await?)
}

/// Stores what the next start needs to know about this one.
fn note_start(config: &Config, store: &DirStore, boot_id: &str) {
    // Frequent starts delay the join. Those before a reboot do not count: a container that fails at boot stays down.
    let is_new_boot = LastStart::read(&config.state_dir).is_some_and(|last| last.boot_id != boot_id);
    if is_new_boot && let Err(error) = store.set_starts(&[]) {
        tracing::warn!("cannot forget the starts of the last boot: {error}");
    }

    let address = config.underlay.address;
    if let Some(mtu) = netplumb::netlink::underlay_mtu(address).ok().or(config.underlay.last_mtu) {
        LastStart { boot_id: boot_id.to_owned(), address, mtu }.save(&config.state_dir);
    }
}

/// Waits until the agent has to move to another address. Sockets, records and tunnels all use the old one, so that takes
/// a restart, as does a new CA. The engine holds the containers' sockets meanwhile. Fails if the agent has to end instead.
async fn next_address(
    config: &Config,
    identity: &Identity,
    wire: &Quic,
    agent: &Handle,
) -> Result<IpAddr, Error> {
    let counters = wire.counters();
    let running = displacement::applied(config.clone());
    let change = tokio::select! {
        error = restored::wait_for_refusal(&running, &counters, agent) => return Err(error),
        () = replacement::wait_until_submitted(config) => return Ok(config.underlay.address),
        change = address::changed(config, agent.state.clone()) => change,
        () = displacement::changed(config, identity, wire, agent) => return Ok(config.underlay.address),
    };
    match change {
        AddressChange::Moved(new) => Ok(new),
        // The region is not notified, because nothing can be sent from the old address.
        AddressChange::Replaced(new) => {
            let message = format!("this host's address changed from {} to {new}", config.underlay.address);
            Err(Error::failed(message)
                .hint("restart the agent to use the new address (automatic under systemd)"))
        }
    }
}

/// Starts the container watchers, the traffic observer and the CDI file writer. They stop when the result is dropped.
fn start_integrations(api: &ApiState, route_check: &RouteCheck) -> JoinSet<()> {
    let config = &api.config;
    let mut tasks = JoinSet::new();
    tasks.spawn(api.agent.traffic.clone().follow(config.host.clone(), api.state.clone()));
    tasks.spawn(api.agent.failures.clone().run());
    for socket in BTreeSet::from_iter(&config.watch) {
        tasks.spawn(watch::follow(api.clone(), socket.clone(), route_check.clone()));
    }
    if let Some((file, warren)) = config.cdi.clone().zip(std::env::current_exe().ok()) {
        let hook = cdi::Hook { warren, socket: config.socket() };
        tasks.spawn(cdi::follow(file, hook, api.state.clone(), api.agent.findings.slot()));
    }
    tasks.spawn(disconnections::follow(api.clone()));
    tasks.spawn(cni::deferred::follow(api.clone()));
    if config.nomad.enabled {
        tasks.spawn(nomad::follow(api.clone()));
    }
    if config.kubernetes.cni_config_dir.is_some() || !config.kubernetes.networks.is_empty() {
        tasks.spawn(kubernetes::follow(api.clone()));
    }
    tasks
}

/// Notifies the service manager's watchdog while the event loop responds. Never returns.
async fn run_watchdog(context: &Handle) {
    let Some(period) = service::watchdog() else { return std::future::pending().await };
    let mut ticks = interval(period);
    loop {
        ticks.tick().await;
        if context.is_responsive(period).await {
            service::alive();
        } else {
            tracing::error!("the event loop did not respond within {} s", period.as_secs());
        }
    }
}

async fn preflight(kernel: &NetlinkKernel, config: &Config) -> anyhow::Result<()> {
    let problems = kernel.preflight().await;
    let fatal: BTreeSet<&str> = problems.iter().filter(|p| p.fatal).map(|p| p.message.as_str()).collect();
    for problem in problems.iter().filter(|p| !p.fatal) {
        tracing::warn!("{}", problem.message);
    }
    if !fatal.is_empty() {
        bail!("{}", fatal.into_iter().collect::<Vec<_>>().join("; "));
    }
    if config.unguarded {
        tracing::warn!("unguarded: hosts on a container's other networks can reach its private address");
    }
    Ok(())
}
