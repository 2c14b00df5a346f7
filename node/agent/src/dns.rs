//! The name service: a zone for each network with members on this host, and a listener for each container.

mod container;
mod engine_store;
mod faults;
mod fd_names;
mod fd_store;
mod findings;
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

use gossip::View;
use gossip::id::{MemberId, Name, NetworkId};
use gossip::record::MemberState;
use netplumb::state::NetnsRef;
use node_state::config::Dns;
use node_state::error::{Error, ErrorKind};
use node_state::host::allocation::{ChangedNetworks, Ledger};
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
pub use self::zones::build_zone;

/// How long queries wait for the region's records after a start without saved names. The persisted view may lack new
/// members, and many clients do not repeat a query after NXDOMAIN.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between two attempts at what has failed in a container.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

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

    /// Closes the sockets of all namespaces that are not in `cookies`. An open socket keeps its namespace alive.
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
    zones: Zones,
    hidden: HiddenNames,
    namespaces: NamespaceNames,
    reachable: ReachableNames,
    missing: MissingNames,
    saver: Option<NameSaver>,

    /// The containers being served, by namespace cookie.
    containers: BTreeMap<u64, ServedContainer>,
    /// The redirects of Docker's containers, by namespace cookie. Includes containers that are not served yet.
    redirects: BTreeMap<u64, Redirect>,
    /// The namespaces in which sockets may be open, served or not. None at first: the previous agent has left some.
    open_namespaces: Option<BTreeSet<u64>>,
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
            zones: Zones::new(dns, saved.map(InheritedZones::new).unwrap_or_default()),
            hidden: HiddenNames::default(),
            namespaces: NamespaceNames::default(),
            reachable: ReachableNames::default(),
            missing: MissingNames::default(),
            saver: store.map(NameSaver::new),
            containers: BTreeMap::new(),
            redirects: BTreeMap::new(),
            open_namespaces: None,
            resolv_confs: ResolvConfs::new(dns.listen, faults.clone()),
            expected: BTreeMap::new(),
            is_synced: has_names,
            waiting_until: Some(Instant::now() + if has_names { Duration::ZERO } else { SYNC_TIMEOUT }),
            faults,
            retry_at: Instant::now(),
        }
    }

    /// Lets no query wait for the region's records, because the agent does not ask for them yet.
    pub fn skip_waiting(&mut self) {
        self.waiting_until = Some(Instant::now());
    }

    /// The zones by network.
    pub fn zones(&self) -> Arc<BTreeMap<NetworkId, Arc<Zone>>> {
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
            self.note_sockets_in(netns);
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
        let is_expected = |e: &&Entry| self.expected.get(&e.member) == Some(&entry.netns.cookie);
        journal.live().filter(is_expected).for_each(|other| visible.add(other, self));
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
        self.note_sockets_in(&entry.netns);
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

    /// Updates zones and listeners after a change to the view or the journal. Rebuilds only the zones of networks in
    /// `changes`, and zones whose TTL is due to return to normal.
    pub fn update(
        &mut self,
        view: &View,
        ledger: &Ledger,
        journal: &Journal,
        changes: &ChangedNetworks,
        stable: ReachableNames,
    ) {
        self.update_names(view, ledger, journal, changes, stable);
        self.save();
    }

    fn update_names(
        &mut self,
        view: &View,
        ledger: &Ledger,
        journal: &Journal,
        changes: &ChangedNetworks,
        stable: ReachableNames,
    ) {
        // An incomplete view that includes other hosts was loaded from disk. Using it is better than not answering.
        let has_view = view.complete || view.hosts.len() > 1;
        let changed = self.zones.update(view, ledger, journal, changes);
        if changed.is_some() {
            self.namespaces.update(view, journal);
        }
        let is_retry = self.is_retry_due(Instant::now());
        let hidden = std::mem::replace(&mut self.hidden, HiddenNames::of(view, journal));
        let reachable = std::mem::replace(&mut self.reachable, stable);
        if let Some(until) = self.waiting_until {
            if !view.complete && Instant::now() < until {
                self.queue_queries(journal);
                return;
            }
            self.waiting_until = None;
        } else if changed.is_none()
            && !is_retry
            && hidden == self.hidden
            && reachable == self.reachable
            && (self.is_synced || !has_view)
        {
            return;
        }
        let is_first_view = has_view && !self.is_synced;
        self.is_synced |= has_view;
        if is_retry {
            self.retry(journal);
        }
        self.update_containers(journal, &changed.unwrap_or_default(), is_first_view);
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

    /// Repeats the steps that have failed in containers that are served.
    fn retry(&mut self, journal: &Journal) {
        self.retry_at = Instant::now() + RETRY_INTERVAL;
        for entry in journal.active() {
            let cookie = entry.netns.cookie;
            let Some(forward) = self.containers.get(&cookie).map(|container| container.visible.forward)
            else {
                continue;
            };

            if self.faults.has(cookie, SetupStep::OpenRedirect) {
                self.redirect(&entry.netns, forward);
            }
            // The listener needs what the file says, so the caller serves the container anew.
            if self.faults.has(cookie, SetupStep::WatchFile)
                && entry.resolv_conf.is_some()
                && self.adopt_resolv_conf(entry, forward).is_ok()
            {
                self.stop_serving(cookie);
            }
        }
    }

    /// Serves the containers of active members, and no others.
    fn update_containers(&mut self, journal: &Journal, changed: &BTreeSet<NetworkId>, is_first_view: bool) {
        self.expected
            .retain(|member, _| journal.get(member).is_some_and(|e| e.state == MemberState::Joining));
        // Include unfinished members: a container needs DNS even before its runtime has reported its app.
        let inside = journal.active().filter(|e| e.state == MemberState::Ready || e.is_unfinished());
        let expected =
            self.expected.iter().filter_map(|(member, cookie)| Some((*cookie, journal.get(member)?)));
        let mut wanted: BTreeMap<u64, (Visible, &Entry)> = BTreeMap::new();
        for (cookie, entry) in inside.map(|e| (e.netns.cookie, e)).chain(expected) {
            match wanted.get_mut(&cookie) {
                Some((visible, _)) => visible.add(entry, self),
                None => _ = wanted.insert(cookie, (Visible::of(entry, self), entry)),
            }
        }
        let gone =
            Vec::from_iter(self.containers.keys().copied().filter(|cookie| !wanted.contains_key(cookie)));
        for cookie in gone {
            self.stop_serving(cookie);
        }
        self.resolv_confs.retain(|cookie| wanted.contains_key(cookie));
        self.faults.retain(|cookie| wanted.contains_key(cookie));
        let ended: Vec<_> = self.redirects.extract_if(.., |cookie, _| !wanted.contains_key(cookie)).collect();
        self.close_sockets_outside(wanted.keys().copied().collect());
        // Close the redirects' sockets only after the engine's copies are closed. Closing the last copy of a socket
        // blocks, so that step must not run in the event loop.
        ended.into_iter().for_each(|(_, redirect)| redirect.remove());
        for (cookie, (mut visible, entry)) in wanted {
            visible.add_domains_of_file(entry, journal);
            self.resolv_confs.set_order(cookie, self.server_order(visible.forward));
            if let Some(redirect) = self.redirects.get(&cookie) {
                redirect.set_forwarding(self.dns.forward && visible.forward);
            }
            // The resolv.conf of a recovered pod is found only later.
            let lacks_file = self.containers.get(&cookie).is_some_and(|container| !container.has_resolv_conf);
            if lacks_file && entry.placement.is_some() && entry.resolv_conf.is_some() {
                self.stop_serving(cookie);
            }
            if !self.containers.contains_key(&cookie) {
                if entry.state == MemberState::Ready {
                    // `serve` has noted a failure.
                    _ = self.serve(entry, visible);
                }
                continue;
            }
            if !is_first_view
                && self.containers[&cookie].visible == visible
                && visible.networks.is_disjoint(changed)
            {
                continue;
            }

            if self.containers[&cookie].visible != visible {
                self.note_unsaved(cookie);
            }
            let scope = self.scope(&visible);
            if let Some(container) = self.containers.get_mut(&cookie) {
                container.visible = visible;
                container.scope.send_replace(Arc::new(scope));
            }
        }
    }

    fn note_sockets_in(&mut self, netns: &NetnsRef) {
        if let Some(open) = &mut self.open_namespaces {
            open.insert(netns.cookie);
        }
    }

    fn close_sockets_outside(&mut self, cookies: BTreeSet<u64>) {
        if self.open_namespaces.as_ref().is_none_or(|open| !open.is_subset(&cookies)) {
            self.sockets.retain(&cookies);
        }
        self.open_namespaces = Some(cookies);
    }

    /// Opens the sockets without reading them, so that queries queue up in the socket buffers.
    fn queue_queries(&mut self, journal: &Journal) {
        for entry in journal.durable().filter(|e| e.state == MemberState::Ready) {
            if let Err(error) = self.sockets.open(&entry.netns, self.dns.listener()) {
                tracing::debug!(container = %entry.container, "failed to open DNS sockets: {error}");
            } else if entry.endpoint.is_some() && !self.redirects.contains_key(&entry.netns.cookie) {
                // Take over the redirect now, or the previous agent's lease could expire while queries are queued.
                let mut members = journal.active().filter(|e| e.netns.cookie == entry.netns.cookie);
                self.redirect(&entry.netns, members.all(|e| e.claim.forwards()));
            }
        }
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
