//! The name service: a zone for each network with members on this host, and a listener for each container.

mod container;
mod engine_store;
mod faults;
mod fd_names;
mod fd_store;
mod findings;
mod following;
mod inherited;
mod missing_names;
mod name_servers;
mod namespaces;
mod redirect;
mod resolv_conf;
mod saved;
mod saver;
#[cfg(test)]
mod saving_tests;
mod stable;
mod stand_in;
#[cfg(test)]
mod tests;
mod zone_builder;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddrV4;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{MemberId, Name, NetworkId};
use netplumb::state::NetnsRef;
use node_state::config::Dns;
use node_state::error::{Error, ErrorKind};
use node_state::host::model::{Entry, Journal};
use node_state::host::projection::HiddenNames;
use resolver::{Counters, Forwarder, Limits, Listener, ListenerContext, Scope, ScopeZones, Sockets, Zone};
use tokio::runtime;
use tokio::sync::watch;
use tokio::time::Instant;

use self::container::{ServedContainer, Visible};
pub use self::faults::DnsFaults;
use self::faults::SetupStep;
pub use self::fd_store::FdStore;
pub use self::findings::busy_networks;
use self::inherited::InheritedZones;
pub use self::missing_names::MissingNames;
use self::name_servers::ServerOrder;
pub use self::namespaces::NamespaceNames;
use self::redirect::Redirect;
use self::resolv_conf::{ResolvConfs, ResolverSettings};
pub use self::resolv_conf::{fallbacks, remove_name_server};
pub use self::saved::SavedNames;
use self::saved::SavedServer;
pub use self::saver::NameStore;
use self::saver::{CurrentNames, NameSaver};
pub use self::stable::{ReachableNames, StableScope};
pub use self::stand_in::{SILENCE_MAX, stand_in};
use self::zones::Zones;
pub use self::zones::{ZoneMap, build_zone};

/// How long queries wait for the region's records after a start without saved names. The persisted view may lack new
/// members, and many clients do not repeat a query after NXDOMAIN.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// Provides the sockets that receive containers' queries.
pub trait DnsSockets: Send + Sync + 'static {
    /// Opens the sockets in a container's namespace, or restores them from the agent's previous run. Returns None if
    /// this implementation does not serve DNS.
    ///
    /// # Errors
    /// See [`Sockets::open`].
    fn open(&self, netns: &NetnsRef, listener: SocketAddrV4) -> io::Result<Option<Sockets>>;

    /// Gets the names that a container can resolve, for as long as it is served. A simulation answers from them.
    fn follow_scope(&self, _netns: &NetnsRef, _scopes: &watch::Receiver<Arc<Scope>>) {}

    /// The runtime that answers the queries.
    fn runtime(&self) -> runtime::Handle {
        runtime::Handle::current()
    }

    /// Where the tasks that this implementation starts note their failures.
    fn faults(&self) -> DnsFaults {
        DnsFaults::default()
    }

    /// Whether Docker's resolver listens in a container's namespace.
    fn has_docker_resolver(&self, _netns: &NetnsRef) -> bool {
        false
    }

    /// Redirects queries addressed to Docker's resolver to sockets on `port`. Returns None if this implementation does
    /// not serve real containers.
    ///
    /// # Errors
    /// The sockets cannot be opened, or the kernel refuses the rules.
    fn redirect(&self, _netns: &NetnsRef, _port: u16, _forward: bool) -> io::Result<Option<Redirect>> {
        Ok(None)
    }

    /// Where the names are saved for the time without an agent. None if nothing would answer from them.
    fn name_store(&self) -> Option<Arc<dyn NameStore>> {
        None
    }

    /// Closes the sockets of the namespace with this cookie, if it has any. An open socket keeps its namespace alive.
    fn close(&self, _cookie: u64) {}

    /// Closes the sockets of all namespaces that are not in `cookies`, also those that the previous agent has left.
    fn retain(&self, cookies: &BTreeSet<u64>);
}

/// Serves no names.
pub struct NoDnsSockets;

impl DnsSockets for NoDnsSockets {
    fn open(&self, _netns: &NetnsRef, _listener: SocketAddrV4) -> io::Result<Option<Sockets>> {
        Ok(None)
    }

    fn retain(&self, _cookies: &BTreeSet<u64>) {}
}

/// Answers the DNS queries of the containers on this host.
pub struct DnsService {
    dns: Dns,
    sockets: Arc<dyn DnsSockets>,
    context: ListenerContext,
    /// The journal of the last update.
    journal: Journal,
    zones: Zones,
    /// Only of the networks that hide a name.
    hidden: BTreeMap<NetworkId, HiddenNames>,
    namespaces: NamespaceNames,
    reachable: ReachableNames,
    missing: MissingNames,
    saver: Option<NameSaver>,

    /// The containers being served, by namespace cookie.
    containers: BTreeMap<u64, ServedContainer>,
    /// The redirects of Docker's containers, by namespace cookie. Includes containers that are not served yet.
    redirects: BTreeMap<u64, Redirect>,
    resolv_confs: ResolvConfs,
    /// Members whose interface Docker is moving into a container, each with that container's namespace cookie.
    expected: BTreeMap<MemberId, u64>,
    /// Whether a view has arrived, or the previous agent has left its names. Until then, containers get SERVFAIL.
    is_synced: bool,
    /// The time until which queries wait for the region's records.
    waiting_until: Option<Instant>,
    faults: DnsFaults,
    /// The earliest time at which failed steps are tried again.
    retry_at: Instant,
}

/// What follows from a container's resolv.conf.
struct AdoptedFile {
    forwarder: Forwarder,
    settings: ResolverSettings,
}

impl DnsService {
    /// Creates the service and starts tracking the upstreams. Needs a tokio runtime.
    pub fn new(dns: &Dns, sockets: Arc<dyn DnsSockets>) -> DnsService {
        let forwarder = match (&dns.upstreams, dns.forward) {
            (_, false) => Forwarder::none(),
            (Some(upstreams), true) => Forwarder::new(watch::channel(upstreams.clone()).1),
            (None, true) => {
                // The first queries may be waiting already. The watch reports an error.
                let file = Path::new("/etc/resolv.conf");
                let (write, read) = watch::channel(resolver::system_upstreams(file).unwrap_or_default());
                tokio::spawn(resolver::watch_upstreams(file.into(), write));
                let host_names = watch::Sender::default();
                let forwarder = Forwarder::new(read).correcting(host_names.subscribe());
                tokio::spawn(resolver::watch_host_names(host_names));
                forwarder
            }
        };
        let faults = sockets.faults();
        let store = sockets.name_store();
        let saved = store.as_deref().and_then(read_saved_names);
        let has_names = saved.is_some();

        DnsService {
            dns: dns.clone(),
            sockets,
            context: ListenerContext { forwarder, counters: Arc::default(), limits: Limits::default() },
            journal: Journal::default(),
            zones: Zones::new(dns, saved.map(InheritedZones::new).unwrap_or_default()),
            hidden: BTreeMap::new(),
            namespaces: NamespaceNames::default(),
            reachable: ReachableNames::default(),
            missing: MissingNames::default(),
            saver: store.map(NameSaver::new),
            containers: BTreeMap::new(),
            redirects: BTreeMap::new(),
            resolv_confs: ResolvConfs::new(dns.listen, faults.clone()),
            expected: BTreeMap::new(),
            is_synced: has_names,
            waiting_until: Some(Instant::now() + if has_names { Duration::ZERO } else { SYNC_TIMEOUT }),
            faults,
            retry_at: Instant::now(),
        }
    }

    /// The members that the previous agent had in its zones.
    pub fn inherited_members(&self) -> Vec<gossip::InheritedMember> {
        self.zones.inherited.members()
    }

    /// Lets no query wait for the region's records, because the agent does not ask for them yet.
    pub fn skip_waiting(&mut self) {
        self.waiting_until = Some(Instant::now());
    }

    /// The zones by network.
    pub fn zones(&self) -> Arc<ZoneMap> {
        self.zones.current()
    }

    /// The names in the namespaces of this host's pods and allocations.
    pub fn namespaces(&self) -> NamespaceNames {
        self.namespaces.clone()
    }

    /// The lookups that keep failing.
    pub fn missing_names(&self) -> MissingNames {
        self.missing.clone()
    }

    /// What has failed in containers.
    pub fn faults(&self) -> DnsFaults {
        self.faults.clone()
    }

    /// What all listeners share.
    pub fn context(&self) -> ListenerContext {
        self.context.clone()
    }

    /// The counters of all listeners.
    pub fn counters(&self) -> Arc<Counters> {
        self.context.counters.clone()
    }

    /// Makes a container's queries wait until the agent serves it, so that Docker does not answer them with NXDOMAIN.
    /// Called before Docker moves the member's interface into `netns`, because Docker then starts the container without
    /// waiting for the agent.
    pub fn prepare(&mut self, entry: &Entry, netns: &NetnsRef) {
        if self.expected.insert(entry.member.clone(), netns.cookie).is_none() {
            self.redirect(netns, entry.claim.forwards());
        }
    }

    /// Redirects the queries for Docker's resolver, and answers them if the container is served.
    fn redirect(&mut self, netns: &NetnsRef, forward: bool) {
        let result = self.try_redirect(netns, forward);
        self.faults.note(netns.cookie, SetupStep::OpenRedirect, &result);
        if result.is_err() {
            self.redirects.remove(&netns.cookie).into_iter().for_each(Redirect::remove);
        }
    }

    /// Whether this host uses nftables rules. An `unguarded` host does not, so it listens directly on port 53.
    fn is_guarded(&self) -> bool {
        self.dns.port != 53
    }

    fn server_order(&self, forward: bool) -> ServerOrder {
        if forward && self.dns.forward && self.is_guarded() {
            ServerOrder::OursFirst
        } else {
            ServerOrder::OursOnly
        }
    }

    /// Starts maintaining the container's resolv.conf if Podman created it.
    fn adopt_resolv_conf(&mut self, entry: &Entry, forward: bool) -> io::Result<Option<AdoptedFile>> {
        let Some(path) = &entry.resolv_conf else { return Ok(None) };
        let netns = entry.netns.open().map_err(io::Error::other)?;
        let settings = self.resolv_confs.add(entry.netns.cookie, path, self.server_order(forward))?;

        let forwarder = self.context.forwarder.preferring(netns, settings.upstreams.clone());
        Ok(Some(AdoptedFile { forwarder: forwarder.searching(settings.search_domains.clone()), settings }))
    }

    fn try_redirect(&mut self, netns: &NetnsRef, forward: bool) -> io::Result<()> {
        if self.is_guarded() && !self.redirects.contains_key(&netns.cookie) {
            let redirect = self.sockets.redirect(netns, self.dns.port, self.dns.forward && forward)?;
            self.redirects.extend(redirect.map(|redirect| (netns.cookie, redirect)));
        }

        let runtime = self.sockets.runtime();
        let _entered = runtime.enter();
        match (self.redirects.get_mut(&netns.cookie), self.containers.get(&netns.cookie)) {
            (Some(redirect), Some(container)) => redirect.serve(container.scope.subscribe(), &self.context),
            _ => Ok(()),
        }
    }

    /// Starts serving a member's container, unless it is already served.
    ///
    /// # Errors
    /// The sockets cannot be opened in the container.
    pub fn listen(&mut self, entry: &Entry, journal: &Journal) -> Result<(), Error> {
        if self.containers.contains_key(&entry.netns.cookie) {
            return Ok(());
        }

        let mut visible = Visible::of(entry, self);
        for other in self.members_inside(journal, entry.netns.cookie) {
            visible.add(other, self);
        }
        visible.add_domains_of_file(entry, journal);
        self.serve(entry, visible)
    }

    fn serve(&mut self, entry: &Entry, visible: Visible) -> Result<(), Error> {
        let result = self.try_serve(entry, visible);
        self.faults.note(entry.netns.cookie, SetupStep::Listen, &result);
        result
    }

    fn try_serve(&mut self, entry: &Entry, visible: Visible) -> Result<(), Error> {
        let address = self.dns.listener();
        let sockets = self.sockets.open(&entry.netns, address).map_err(|error| {
            Error::new(ErrorKind::Failed, format!("cannot listen on {address} in the container: {error}"))
                .hint("set `dns.listen` to a loopback address that is free in the container")
        })?;
        let (scope, scopes) = watch::channel(Arc::new(self.scope(&visible)));
        self.sockets.follow_scope(&entry.netns, &scopes);
        let mut context = self.context.clone();
        let adopted = self.adopt_resolv_conf(entry, visible.forward);
        self.faults.note(entry.netns.cookie, SetupStep::WatchFile, &adopted);
        let mut settings = None;
        if let Ok(Some(file)) = adopted {
            context.forwarder = file.forwarder;
            settings = Some(file.settings);
        }
        let listener = sockets.map(|sockets| {
            let runtime = self.sockets.runtime();
            let _entered = runtime.enter();
            Listener::serve(sockets, scopes, context)
        });
        let listener = listener.transpose().map_err(|error| {
            Error::new(ErrorKind::Failed, format!("cannot serve DNS in the container: {error}"))
        })?;
        let forward = visible.forward;
        let has_resolv_conf = entry.resolv_conf.is_some();
        self.containers.insert(
            entry.netns.cookie,
            ServedContainer { visible, has_resolv_conf, settings, scope, _listener: listener },
        );
        self.note_unsaved(entry.netns.cookie);
        if entry.endpoint.is_some() || self.sockets.has_docker_resolver(&entry.netns) {
            self.redirect(&entry.netns, forward);
        }
        Ok(())
    }

    /// Saves what has changed for the engine. Until this agent has names, the engine answers from its predecessor's.
    fn save(&mut self) {
        let server = self.saved_server();
        let Some(saver) = &mut self.saver else { return };
        if self.waiting_until.is_some() || !self.is_synced {
            return;
        }

        for (cookie, container) in &mut self.containers {
            if container.settings.as_mut().is_some_and(ResolverSettings::take_change) {
                saver.note_container(*cookie);
            }
        }

        let saved_containers = self.containers.iter().filter(|(_, container)| container.is_saved());
        let result = saver.save(CurrentNames {
            server,
            zones: &mut self.zones,
            stable: self.reachable.zones(),
            cookies: &mut saved_containers.map(|(cookie, _)| *cookie),
            container: &|cookie| {
                let container = self.containers.get(&cookie).filter(|container| container.is_saved())?;
                Some(container.saved(&self.dns))
            },
        });
        self.faults.note_saving(&result);
    }

    fn saved_server(&self) -> SavedServer {
        let host_servers = self.context.forwarder.host_servers();
        SavedServer { domain: self.dns.zone.clone(), address: self.dns.listen, host_servers }
    }

    fn stop_serving(&mut self, cookie: u64) {
        self.containers.remove(&cookie);
        self.note_unsaved(cookie);
    }

    fn note_unsaved(&mut self, cookie: u64) {
        if let Some(saver) = &mut self.saver {
            saver.note_container(cookie);
        }
    }

    /// Other tasks follow the host's and the containers' name servers.
    fn has_unsaved_servers(&self) -> bool {
        let Some(saver) = &self.saver else { return false };
        saver.lacks(&self.saved_server()) || self.containers.values().any(ServedContainer::has_new_settings)
    }

    fn is_retry_due(&self, now: Instant) -> bool {
        self.retry_at <= now && !self.faults.is_empty()
    }

    /// Whether [`update`](Self::update) must run even though nothing has changed: a TTL is due to return to normal,
    /// queries have waited long enough for the region's records, a failed step is due again, or name servers have changed.
    pub fn is_due(&self, now: Instant) -> bool {
        self.zones.is_due(now)
            || self.is_retry_due(now)
            || self.has_unsaved_servers()
            || self.waiting_until.is_some_and(|until| until <= now)
    }

    fn scope(&self, visible: &Visible) -> Scope {
        let all = self.zones.current();
        let zones = visible.networks.iter().filter_map(|network| all.get(network)).cloned().collect();
        let mut scope = visible.stable.apply(scope(&self.dns, zones, self.is_synced, visible.forward));
        if let Some(app) = &visible.asking {
            scope = scope.noting(self.missing.of(app));
        }
        if let Some(domains) = &visible.guest_domains {
            scope = scope.for_guest(domains.iter().map(String::as_str));
        }

        scope
            .in_project(visible.project.as_ref().map(Name::as_str))
            .in_namespace(visible.namespace.as_deref(), visible.namespace_names.iter().map(Name::as_str))
            .hiding(visible.hidden.iter().map(Name::as_str))
    }
}

/// The names that a container can resolve. `forward` says whether all its networks allow forwarding.
pub fn scope(dns: &Dns, zones: Vec<Arc<Zone>>, is_synced: bool, forward: bool) -> Scope {
    let zones = if is_synced { ScopeZones::Ready(zones) } else { ScopeZones::NotReady };
    Scope::new(&dns.zone, dns.listen, zones, dns.forward && forward)
        .unwrap_or_else(|error| unreachable!("the configuration checks the zone: {error}"))
}

fn read_saved_names(store: &dyn NameStore) -> Option<SavedNames> {
    let log = store.read().transpose()?;
    let names = log.map_err(anyhow::Error::from).and_then(|log| SavedNames::read(&log));
    names.inspect_err(|error| tracing::warn!("cannot read the previous agent's names: {error:#}")).ok()
}
