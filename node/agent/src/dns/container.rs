//! A container that is served, and the names that it can resolve.

use std::collections::BTreeSet;
use std::sync::Arc;

use gossip::id::{Name, NetworkId};
use node_state::config::Dns;
use node_state::host::model::{Entry, Journal};
use resolver::{Listener, Scope, ServerList};
use tokio::sync::watch;

use super::DnsService;
use super::missing_names::AskingApp;
use super::resolv_conf::ResolverSettings;
use super::saved::SavedContainer;
use super::stable::StableScope;

pub(super) struct ServedContainer {
    pub(super) visible: Visible,
    pub(super) has_resolv_conf: bool,
    /// What that file says.
    pub(super) settings: Option<ResolverSettings>,
    pub(super) scope: watch::Sender<Arc<Scope>>,
    // Dropped when the container leaves its last network, because an open socket keeps its namespace alive.
    pub(super) _listener: Option<Listener>,
}

impl ServedContainer {
    /// The agent carries a guest's packets, so the engine need not answer it.
    pub(super) fn is_saved(&self) -> bool {
        self.visible.guest_domains.is_none()
    }

    pub(super) fn has_new_settings(&self) -> bool {
        self.settings.as_ref().is_some_and(ResolverSettings::has_changed)
    }

    pub(super) fn saved(&self, dns: &Dns) -> SavedContainer {
        let Visible {
            networks,
            forward,
            project,
            namespace,
            namespace_names,
            hidden,
            stable,
            guest_domains: _,
            asking: _,
        } = &self.visible;
        let mut saved = SavedContainer {
            networks: networks.clone(),
            forward: dns.forward && *forward,
            project: project.as_ref().map(ToString::to_string),
            namespace: namespace.clone(),
            namespace_names: namespace_names.iter().map(ToString::to_string).collect(),
            hidden: hidden.iter().map(ToString::to_string).collect(),
            balanced: stable.balanced_networks(),
            own_names: stable.own_names(),
            own_servers: ServerList::default(),
            search_domains: Vec::new(),
        };
        if let Some(settings) = &self.settings {
            saved.own_servers = ServerList(settings.upstreams.borrow().clone());
            saved.search_domains = settings.search_domains.borrow().clone();
        }
        saved
    }
}

/// The names that a container can resolve.
#[derive(PartialEq)]
pub(super) struct Visible {
    pub(super) networks: BTreeSet<NetworkId>,
    /// Whether other names are forwarded. Each network of the container has to allow it.
    pub(super) forward: bool,
    /// For a guest, the public domains that its device may search.
    pub(super) guest_domains: Option<BTreeSet<String>>,
    pub(super) project: Option<Name>,
    pub(super) namespace: Option<String>,
    pub(super) namespace_names: BTreeSet<Name>,
    /// Short names that do not resolve to other projects' members.
    pub(super) hidden: BTreeSet<Name>,
    pub(super) stable: StableScope,
    pub(super) asking: Option<AskingApp>,
}

impl Visible {
    pub(super) fn of(entry: &Entry, dns: &DnsService) -> Visible {
        let mut visible = Visible {
            networks: BTreeSet::new(),
            forward: true,
            guest_domains: None,
            project: None,
            namespace: None,
            namespace_names: BTreeSet::new(),
            hidden: BTreeSet::new(),
            stable: StableScope::default(),
            asking: AskingApp::of(entry),
        };
        visible.add(entry, dns);
        visible
    }

    pub(super) fn add(&mut self, entry: &Entry, dns: &DnsService) {
        self.networks.insert(entry.network);
        self.project = self.project.take().or_else(|| entry.discovery.project.clone());
        self.namespace = self.namespace.take().or_else(|| entry.namespace().map(str::to_owned));
        self.forward &= entry.resolves_public_names();
        if entry.discovery.guest {
            self.guest_domains.get_or_insert_default().extend(entry.claim.domains().map(ToString::to_string));
        }
        if let Some(hidden) = dns.hidden.get(&entry.network) {
            self.hidden.extend(hidden.for_member(entry));
        }
        self.namespace_names.extend(dns.namespaces.for_member(entry));
        self.stable.add(entry, &dns.reachable);
    }

    /// A guest's file keeps the domains that its networks no longer list.
    pub(super) fn add_domains_of_file(&mut self, entry: &Entry, journal: &Journal) {
        if let Some(domains) = &mut self.guest_domains
            && let Some(guest) = journal.host.guests().find(|guest| guest.name == entry.process)
        {
            domains.extend(guest.networks.iter().flat_map(|network| network.domains.clone()));
        }
    }
}
