//! Finds the labels that work on each host alone, but not together. Pure.

use std::collections::{BTreeMap, BTreeSet};

use node_state::finding::{Finding, Impact};

use super::config::{ObjectName, ObjectOptions, TraefikContainer, TraefikRoute, comparable};
use crate::catalog::description::COMPOSE_PROJECT;

/// The options that decide which of two routers gets a request.
const MATCHING_OPTIONS: [&str; 4] = ["rule", "entrypoints", "priority", "tls"];

/// What one container says about a name or a rule.
struct LabelClaim<'a, T> {
    container: &'a TraefikContainer<'a>,
    value: T,
}

type LabelClaims<'a, K, T> = BTreeMap<K, Vec<LabelClaim<'a, T>>>;

/// The findings for the containers that one proxy sees.
pub(in crate::catalog) fn findings(mut containers: Vec<TraefikContainer<'_>>) -> Vec<Finding> {
    // The proxy's setting may be in a file. If any container opts in, those without routers probably have to as well.
    let is_default_on = containers.iter().all(|container| container.config.is_enabled != Some(true));
    containers.retain(|container| {
        container.config.is_enabled.unwrap_or(is_default_on || container.config.declares_router())
    });
    containers.sort_by_key(|container| (container.host, &container.description.name));

    [routers(&containers), services(&containers), middlewares(&containers), missing_middlewares(&containers)]
        .concat()
}

fn routers(containers: &[TraefikContainer<'_>]) -> Vec<Finding> {
    let mut by_name = LabelClaims::new();
    let mut by_rule = LabelClaims::new();
    for container in containers {
        for name in container.config.routers.keys() {
            let route = container.config.route_of(name);
            let mut matching = route.options.clone();
            matching.retain(|option, _| MATCHING_OPTIONS.contains(&option.as_str()));

            by_name.entry(name).or_default().push(LabelClaim { container, value: route.clone() });
            by_rule
                .entry(matching)
                .or_default()
                .push(LabelClaim { container, value: NamedRoute { name, route } });
        }
    }

    let mut findings = Vec::new();
    for (name, claims) in &by_name {
        if let Some(both) = find_rivals(claims, |one, other| one.value != other.value) {
            findings.push(contradiction("router", name, &both));
        }
    }
    for (matching, claims) in &by_rule {
        if let Some(rule) = matching.get("rule")
            && let Some(both) =
                find_rivals(claims, |one, other| are_different_routers(&one.value, &other.value))
        {
            let what = format!(
                "{both} have different routers with the rule {rule}, so Traefik sends all its requests to one of them"
            );
            let fix = "Change the rule or the priority of one router. If they are replicas, give both the same router and service";
            findings.push(conflict(&format!("rule {rule}"), &what, fix));
        }
    }
    findings
}

struct NamedRoute<'a> {
    name: &'a ObjectName,
    route: TraefikRoute,
}

fn are_different_routers(one: &NamedRoute<'_>, other: &NamedRoute<'_>) -> bool {
    one.name != other.name && one.route != other.route
}

/// A service in one container.
struct ServiceUse {
    /// Those that all of its containers have to agree on.
    options: BTreeMap<String, String>,
    /// The routes in the container's labels that lead to it.
    routes: BTreeSet<TraefikRoute>,
}

impl ServiceUse {
    fn new(container: &TraefikContainer<'_>, name: &ObjectName, options: &ObjectOptions<'_>) -> ServiceUse {
        let mut options = comparable(options);
        options.retain(|option, value| {
            let is_default = option == "loadbalancer.passhostheader" && value == "true";
            !is_default && !option.starts_with("loadbalancer.server.")
        });

        let declared = container.config.routers.iter().filter(|(_, options)| !options.is_empty());
        let routes = declared.map(|(router, _)| container.config.route_of(router));
        ServiceUse { options, routes: routes.filter(|route| route.service.as_ref() == Some(name)).collect() }
    }

    /// Whether both containers get the requests of one router. If neither has one, it is in a file.
    fn is_shared_with(&self, other: &ServiceUse) -> bool {
        self.routes == other.routes || !self.routes.is_disjoint(&other.routes)
    }
}

fn services(containers: &[TraefikContainer<'_>]) -> Vec<Finding> {
    let mut by_name = LabelClaims::new();
    for container in containers {
        for (name, options) in &container.config.services {
            // Such a container declares a service only because Traefik demands a port.
            if !container.config.only_has_middlewares() {
                let value = ServiceUse::new(container, name, options);
                by_name.entry(name).or_default().push(LabelClaim { container, value });
            }
        }
    }

    let mut findings = Vec::new();
    for (name, claims) in &by_name {
        if let Some(both) = find_rivals(claims, |one, other| {
            (one.value.is_shared_with(&other.value) || are_replicas_with_one_router(one, other))
                && one.value.options != other.value.options
        }) {
            findings.push(contradiction("service", name, &both));
        } else if let Some(both) = find_rivals(claims, are_different_apps) {
            let what = format!(
                "{both} are different apps, but both call their Traefik service {}. Their own routers stay apart, but any other \
                 router would reach both",
                name.name
            );
            findings.push(conflict(&format!("service {}", name.name), &what, &renaming("service", name)));
        } else if let Some(both) = find_rivals(claims, is_one_unrouted) {
            let what = format!(
                "{both} share the Traefik service {}, but only one has a router for it, and only that one gets its requests",
                name.name
            );
            let fix = "If they are replicas, give both the router's labels. Otherwise, rename the service in one of them";
            findings.push(Finding::warning("catalog-replica-unrouted", &name.name, what, fix));
        }
    }
    findings
}

fn are_different_apps(one: &LabelClaim<'_, ServiceUse>, other: &LabelClaim<'_, ServiceUse>) -> bool {
    // Outside of Compose, replicas have names of their own, and so count as different apps.
    let is_compose =
        [one, other].iter().all(|claim| claim.container.description.labels.contains_key(COMPOSE_PROJECT));
    let is_meant = one.value.is_shared_with(&other.value) && !(is_compose && one.value.routes.is_empty());
    !is_meant
        && !one.container.is_same_app(other.container)
        && !one.container.is_declared_replica_of(other.container)
}

fn is_one_unrouted(one: &LabelClaim<'_, ServiceUse>, other: &LabelClaim<'_, ServiceUse>) -> bool {
    one.value.routes.is_empty() != other.value.routes.is_empty() && !are_replicas_with_one_router(one, other)
}

fn are_replicas_with_one_router(
    one: &LabelClaim<'_, ServiceUse>,
    other: &LabelClaim<'_, ServiceUse>,
) -> bool {
    one.container.config.declares_router() != other.container.config.declares_router()
        && one.container.is_declared_replica_of(other.container)
}

fn middlewares(containers: &[TraefikContainer<'_>]) -> Vec<Finding> {
    let mut by_name = LabelClaims::new();
    for container in containers {
        for (name, options) in &container.config.middlewares {
            by_name.entry(name).or_default().push(LabelClaim { container, value: comparable(options) });
        }
    }

    let mut findings = Vec::new();
    for (name, claims) in &by_name {
        if let Some(both) = find_rivals(claims, |one, other| one.value != other.value) {
            findings.push(contradiction("middleware", name, &both));
        }
    }
    findings
}

fn missing_middlewares(containers: &[TraefikContainer<'_>]) -> Vec<Finding> {
    let defined: BTreeSet<_> =
        containers.iter().flat_map(|container| container.config.middlewares.keys()).collect();

    let mut findings = Vec::new();
    for container in containers {
        for ObjectName { name, .. } in
            container.config.used_middlewares().filter(|name| !defined.contains(name))
        {
            let what = format!(
                "{container} uses the Traefik middleware {name}, which no container in the catalog defines, so that route fails"
            );
            let fix = "Move the labels of that middleware to the proxy's own container, or see with `warren catalog` why its \
                       container is not listed";
            findings.push(Finding::warning("catalog-middleware-missing", name, what, fix));
        }
    }
    findings
}

/// Names two containers of different hosts whose claims collide. What collides within one host did so without warren too.
fn find_rivals<'a, T>(
    claims: &[LabelClaim<'a, T>],
    collide: impl Fn(&LabelClaim<'a, T>, &LabelClaim<'a, T>) -> bool,
) -> Option<String> {
    for (position, one) in claims.iter().enumerate() {
        for other in &claims[position + 1..] {
            if one.container.host != other.container.host && collide(one, other) {
                return Some(format!("{} and {}", one.container, other.container));
            }
        }
    }
    None
}

fn contradiction(kind: &str, name: &ObjectName, both: &str) -> Finding {
    let subject = format!("{kind} {}", name.name);
    let what = format!("{both} define the {subject} differently, so Traefik drops it with its routes");
    conflict(&subject, &what, &renaming(kind, name))
}

fn renaming(kind: &str, name: &ObjectName) -> String {
    format!(
        "Give the {kind} another name in one of them, in the labels {} and where they are referred to. If they are replicas, \
         give both the same labels, including traefik.{}.services.NAME.loadbalancer.server.port: without that, Traefik names \
         each one's service after its container",
        name.label(&format!("{kind}s"), "*"),
        name.protocol
    )
}

fn conflict(subject: &str, what: &str, fix: &str) -> Finding {
    Finding::problem("catalog-conflict", Impact::Containers, subject, what, fix)
}
