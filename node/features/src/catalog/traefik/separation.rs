//! Keeps a router from reaching another host's container that only shares the name of its service. Such a router gets a copy of
//! the service, with just the containers that it is meant for. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::id::HostId;
use node_state::host::model::RuntimeLabels;

use super::config::{ObjectName, TraefikContainer, TraefikRoute};

/// The containers that use the name of one service, by their positions.
#[derive(Default)]
struct SharedService<'a> {
    servers: Vec<usize>,
    /// The hosts on which labels declare a router for it.
    routing_hosts: BTreeSet<&'a HostId>,
    routes: BTreeMap<TraefikRoute, Vec<ContainerRouter<'a>>>,
}

struct ContainerRouter<'a> {
    position: usize,
    name: &'a ObjectName,
}

/// The ids of the containers that define or use a service whose name occurs on several hosts. Only those can need labels. This
/// looks at one container at a time, because the configurations of all would take megabytes.
pub(in crate::catalog) fn candidates<'a>(
    containers: impl Iterator<Item = TraefikContainer<'a>>,
) -> BTreeSet<String> {
    struct ServiceUser<'a> {
        host: &'a HostId,
        id: &'a str,
    }

    let mut users = BTreeMap::<ObjectName, Vec<ServiceUser<'_>>>::new();
    for TraefikContainer { host, description, config, .. } in containers {
        let used = config.routers.keys().filter_map(|router| config.route_of(router).service);
        for name in config.services.keys().cloned().chain(used).collect::<BTreeSet<_>>() {
            users.entry(name).or_default().push(ServiceUser { host, id: &description.id });
        }
    }

    users.retain(|_, all| all.iter().any(|user| user.host != all[0].host));
    users.values().flatten().map(|user| user.id.to_owned()).collect()
}

/// The labels to add to each container.
pub(in crate::catalog) fn added_labels(containers: &[TraefikContainer<'_>]) -> Vec<RuntimeLabels> {
    let mut added = vec![RuntimeLabels::new(); containers.len()];
    for (name, service) in services(containers) {
        for routers in service.routes.values() {
            let servers = meant_servers(containers, &service, routers);
            if servers.is_empty() || servers.len() == service.servers.len() {
                continue;
            }

            let router_name =
                routers.iter().map(|router| &router.name.name).min().expect("a route has a router");
            let copy =
                ObjectName { protocol: name.protocol, name: format!("{}-for-{router_name}", name.name) };
            for position in servers {
                add_copy(&containers[position], &name, &copy, &mut added[position]);
            }
            for router in routers {
                let key = service_key(&containers[router.position], router.name);
                added[router.position].insert(key, copy.name.clone());
            }
        }
    }
    added
}

fn services<'a>(containers: &'a [TraefikContainer<'_>]) -> BTreeMap<ObjectName, SharedService<'a>> {
    let mut services = BTreeMap::<ObjectName, SharedService<'_>>::new();
    for (position, TraefikContainer { config, host, .. }) in containers.iter().enumerate() {
        if config.is_enabled == Some(false) {
            continue;
        }

        for name in config.services.keys() {
            services.entry(name.clone()).or_default().servers.push(position);
        }
        for (name, options) in &config.routers {
            let route = config.route_of(name);
            if let Some(service) = route.service.clone() {
                let service = services.entry(service).or_default();
                service.routes.entry(route).or_default().push(ContainerRouter { position, name });
                if !options.is_empty() {
                    service.routing_hosts.insert(host);
                }
            }
        }
    }
    services
}

/// The servers on the hosts that have one of these routers. A server without routers of its own counts with its
/// replicas, except on hosts that have another router for them.
fn meant_servers(
    containers: &[TraefikContainer<'_>],
    service: &SharedService<'_>,
    routers: &[ContainerRouter<'_>],
) -> Vec<usize> {
    let hosts: BTreeSet<_> = routers.iter().map(|router| containers[router.position].host).collect();
    let mut near: Vec<_> = service.servers.iter().map(|position| &containers[*position]).collect();
    near.retain(|server| hosts.contains(server.host));

    let mut meant = Vec::new();
    for position in &service.servers {
        let server = &containers[*position];
        if hosts.contains(server.host)
            || (!service.routing_hosts.contains(server.host)
                && !server.config.declares_router()
                && near.iter().any(|other| shares_requests(other, server)))
        {
            meant.push(*position);
        }
    }
    meant
}

/// Whether a server without routers gets a share of the requests for `routed`.
fn shares_requests(routed: &TraefikContainer<'_>, server: &TraefikContainer<'_>) -> bool {
    routed.is_declared_replica_of(server) || (!routed.config.declares_router() && routed.is_same_app(server))
}

fn add_copy(
    container: &TraefikContainer<'_>,
    service: &ObjectName,
    copy: &ObjectName,
    added: &mut RuntimeLabels,
) {
    let options = &container.config.services[service];
    for (option, value) in options {
        added.insert(copy.label("services", option), (*value).to_owned());
    }
    if options.is_empty() {
        // A service needs some label. An empty port leaves the choice to Traefik.
        for name in [service, copy] {
            added.insert(name.label("services", "loadbalancer.server.port"), String::new());
        }
    }

    // With a second service, Traefik no longer guesses that of a router.
    for (router, options) in &container.config.routers {
        let is_guessed = options.get("service").is_none_or(|name| name.is_empty());
        if is_guessed && container.config.route_of(router).service.as_ref() == Some(service) {
            added.entry(service_key(container, router)).or_insert_with(|| service.name.clone());
        }
    }
}

/// The key of the label that names a router's service, in the container's own spelling.
fn service_key(container: &TraefikContainer<'_>, router: &ObjectName) -> String {
    let key = router.label("routers", "service");
    container.description.labels.keys().find(|own| own.eq_ignore_ascii_case(&key)).cloned().unwrap_or(key)
}
