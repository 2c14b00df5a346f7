//! What is missing from the catalog, and what to do about it.

use std::collections::{BTreeMap, BTreeSet};

use gossip::id::HostId;
use node_agent::AgentState;
use node_state::config::CatalogSettings;
use node_state::finding::{Finding, Impact, Severity};
use node_state::host::projection::Readiness;
use node_state::text::some_names;

use super::description::{COMPOSE_ONE_OFF, COMPOSE_PROJECT, COMPOSE_SERVICE};
use super::listing::{ListedContainer, Listing, Omission};
use super::local::NamespaceOwner;
use super::readers::{members_of, reading_hosts};
use super::shared::Catalog;
use super::sources::SourceFault;
use super::traefik::conflicts;
use super::traefik::constraints::Constraint;

/// Why something is not listed, for people.
pub(super) struct ListingAdvice {
    pub(super) reason: String,
    pub(super) fix: String,
}

impl ListingAdvice {
    pub(super) fn new(reason: impl Into<String>, fix: impl Into<String>) -> ListingAdvice {
        ListingAdvice { reason: reason.into(), fix: fix.into() }
    }

    pub(super) fn for_host(fault: SourceFault, host: &HostId, here: &HostId) -> ListingAdvice {
        match fault {
            SourceFault::Untrusted => ListingAdvice::new(
                format!("{host} is a limited host"),
                format!(
                    "if it may configure the whole proxy, add it to catalog.limited_hosts on {here}, and restart that agent"
                ),
            ),
            SourceFault::Refuses => ListingAdvice::new(
                format!("{host} gives no labels to the limited host {here}"),
                format!("add {here} to catalog.limited_hosts on {host}, and restart that agent"),
            ),
            SourceFault::TooOld => ListingAdvice::new(
                format!("the agent on {host} is too old"),
                format!("upgrade warren on {host}"),
            ),
            SourceFault::Silent => ListingAdvice::new(
                format!("the agent on {host} does not answer"),
                format!("run `warren status` on {host}"),
            ),
        }
    }

    pub(super) fn for_member(omission: &Omission, host: &HostId) -> ListingAdvice {
        match omission {
            Omission::Unready(Readiness::Drained) => ListingAdvice::new(
                "it is drained",
                format!("`warren drain --off CONTAINER` on {host} undoes that"),
            ),
            Omission::Unready(readiness) => {
                ListingAdvice::new(readiness.explained(), format!("see `warren ps -o wide` on {host}"))
            }
            Omission::LastResort => ListingAdvice::new(
                format!("the agent or the tunnel of {host} is silent, so its replicas get the requests"),
                "run `warren status`",
            ),
            Omission::AddressLost => ListingAdvice::new(
                "it has lost its address in a conflict",
                format!("if this lasts, run `warren status` on {host}"),
            ),
            Omission::Undescribed => ListingAdvice::new(
                "neither Docker nor Podman has described it yet",
                format!(
                    "if it is a container of Podman, run `systemctl enable --now podman.socket` on {host}. Pods, \
                     allocations, and the processes of `warren forward` and `warren run` are never listed"
                ),
            ),
            Omission::Unlabelled => ListingAdvice::new(
                "it is an exposed service without labels",
                format!(
                    "on {host}, remove it with `warren expose rm`, and expose it again with a --label KEY=VALUE for each label"
                ),
            ),
            Omission::Withheld(withholding) => ListingAdvice::new(withholding.reason(), withholding.fix()),
            Omission::IdTaken(other) => ListingAdvice::new(
                format!("a container on {other} has the same id, as on a cloned machine"),
                "create one of the two containers again",
            ),
        }
    }
}

pub(super) fn all(catalog: &Catalog, state: &AgentState) -> Vec<Finding> {
    let listing = catalog.listing.borrow().clone();
    let mut findings = withheld_containers(catalog, state);

    for (host, fault) in &listing.faults {
        // To leave a limited host out is the default, and a dead host has a finding of its own.
        let is_up = state.view.hosts.get(host).is_some_and(|host| host.liveness.is_up());
        if is_up && *fault != SourceFault::Untrusted {
            let advice = ListingAdvice::for_host(*fault, host, &state.here.host);
            let what = format!("the catalog may lack containers, because {}", advice.reason);
            findings.push(Finding::warning("catalog-host-missing", host, what, advice.fix));
        }
    }

    for (key, omission) in &listing.omissions {
        if matches!(omission, Omission::IdTaken(_)) {
            let advice = ListingAdvice::for_member(omission, &key.host);
            findings.push(missing_container(&format!("{} on {}", key.member, key.host), advice));
        }
    }

    // Several proxies may see the same containers.
    let mut reported = BTreeSet::new();
    for cookie in catalog.readers.proxies() {
        let found = of_proxy(catalog, state, &listing, cookie).into_iter();
        findings
            .extend(found.filter(|finding| reported.insert(format!("{} {}", finding.code, finding.subject))));
    }
    findings
}

/// What goes wrong in the proxy with this namespace.
fn of_proxy(catalog: &Catalog, state: &AgentState, listing: &Listing, cookie: u64) -> Vec<Finding> {
    let networks = members_of(&state.journal, cookie).map(|entry| entry.network).collect();
    let containers: Vec<_> = listing.visible(&networks).collect();
    let inode = members_of(&state.journal, cookie).next().map(|entry| entry.inode);

    let mut findings = Vec::new();
    let mut constraint = None;
    for proxy in inode.map(|inode| catalog.local.in_namespace(inode)).unwrap_or_default() {
        if matches!(proxy.owner, NamespaceOwner::Process(pid) if catalog.proxy_files.has_file(pid)) {
            continue;
        }

        for key in &proxy.proxy_settings.referred_labels {
            findings.extend(unshared_label(&proxy.description.name, key, listing, &containers));
        }
        if let Some(text) = &proxy.proxy_settings.constraints {
            constraint = Constraint::parse(text);
        }
    }

    if let Some(constraint) = constraint {
        findings.extend(conflicts_among(&containers, |container| constraint.admits(&container.labels())));
    } else {
        let mut other_readers =
            BTreeSet::from_iter(networks.iter().flat_map(|network| reading_hosts(&state.view, *network)));
        other_readers.remove(&state.here.host);
        findings.extend(conflicts_with_unknown_constraints(&containers, &other_readers));
    }
    findings
}

fn conflicts_among(
    containers: &[ListedContainer],
    is_used: impl Fn(&ListedContainer) -> bool,
) -> Vec<Finding> {
    let used = containers.iter().filter(|container| is_used(container));
    conflicts::findings(used.map(ListedContainer::for_traefik).collect())
}

/// The proxy may leave the containers of `other_readers` to the proxies on those hosts, so conflicts with them are only warnings.
fn conflicts_with_unknown_constraints(
    containers: &[ListedContainer],
    other_readers: &BTreeSet<&HostId>,
) -> Vec<Finding> {
    let certain = conflicts_among(containers, |container| !other_readers.contains(&container.host));
    if other_readers.is_empty() {
        return certain;
    }

    let mut findings = conflicts_among(containers, |_| true);
    for finding in &mut findings {
        if finding.severity == Severity::Problem
            && certain.iter().all(|other| other.subject != finding.subject)
        {
            let what = format!(
                "warren cannot read the proxy's constraints. Unless they exclude one of these containers, {}",
                finding.what
            );
            *finding = Finding::warning("catalog-conflict-possible", &finding.subject, what, &finding.fix);
        }
    }
    findings
}

/// A proxy takes a label that is not shared for one that is not set.
fn unshared_label(
    proxy: &str,
    key: &str,
    listing: &Listing,
    containers: &[ListedContainer],
) -> Option<Finding> {
    if [COMPOSE_PROJECT, COMPOSE_SERVICE, "warren.host"].contains(&key) {
        return None;
    }

    let mut hosts: BTreeSet<&HostId> = containers.iter().map(|container| &container.host).collect();
    hosts.retain(|host| match listing.shared_labels.get(*host) {
        Some(labels) => !CatalogSettings { labels: labels.clone(), ..CatalogSettings::default() }.shares(key),
        None => {
            let is_seen =
                containers.iter().any(|of| of.host == **host && of.description.labels.contains_key(key));
            !is_seen && !CatalogSettings::default().shares(key)
        }
    });
    let first = *hosts.first()?;

    let mut labels =
        listing.shared_labels.get(first).cloned().unwrap_or_else(|| CatalogSettings::default().labels);
    labels.retain(|label| label != COMPOSE_ONE_OFF);
    labels.push(key.to_owned());
    let what = format!(
        "the proxy {proxy} depends on the label {key}, but does not get it from {}, so it may publish containers that it should skip",
        some_names(&hosts)
    );
    let mut fix = format!(
        "On each of these hosts, add the label under [catalog] in /etc/warren/agent.toml, as in `labels = {labels:?}`, and run `warren up --no-token`"
    );
    if hosts.iter().any(|host| !listing.shared_labels.contains_key(*host)) {
        fix += ". If the finding stays, upgrade warren there";
    }
    Some(Finding::problem("catalog-label-unshared", Impact::Security, key, what, fix))
}

/// This host's containers that a reader misses.
fn withheld_containers(catalog: &Catalog, state: &AgentState) -> Vec<Finding> {
    if catalog.local.containers.borrow().values().flatten().all(|local| local.description.withheld.is_none())
    {
        return Vec::new();
    }

    // A container may be in several networks.
    let mut findings = BTreeMap::new();
    for (member, containers) in catalog.local.by_member(&state.journal) {
        let Some(entry) = state.journal.get(&member) else { continue };
        for container in containers {
            if let Some(withholding) = container.description.withheld
                && reading_hosts(&state.view, entry.network).next().is_some()
            {
                let name = &container.description.name;
                let advice = ListingAdvice::new(withholding.reason(), withholding.fix());
                findings.insert(name.clone(), missing_container(name, advice));
            }
        }
    }
    findings.into_values().collect()
}

fn missing_container(name: &str, advice: ListingAdvice) -> Finding {
    let what = format!("container {name} is not in the catalog, because {}", advice.reason);
    Finding::warning("catalog-container-missing", name, what, advice.fix)
}
