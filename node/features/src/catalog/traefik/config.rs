//! The routers, services and middlewares that Traefik builds for one container. Pure.

use std::collections::BTreeMap;
use std::fmt;

use gossip::id::{AppId, HostId, NetworkId};

use crate::catalog::description::{COMPOSE_PROJECT, COMPOSE_SERVICE, ContainerDescription};

const PROTOCOLS: [&str; 3] = ["http", "tcp", "udp"];

/// The name of a router, a service or a middleware.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::catalog) struct ObjectName {
    pub(super) protocol: &'static str,
    pub(super) name: String,
}

/// An object's options, by the rest of their label's key in lower case.
pub(super) type ObjectOptions<'a> = BTreeMap<String, &'a str>;
pub(super) type TraefikObjects<'a> = BTreeMap<ObjectName, ObjectOptions<'a>>;

/// An object without options is one that Traefik adds by itself.
#[derive(Default)]
pub(in crate::catalog) struct TraefikConfig<'a> {
    /// None if the proxy's default decides.
    pub(super) is_enabled: Option<bool>,
    pub(super) routers: TraefikObjects<'a>,
    pub(super) services: TraefikObjects<'a>,
    pub(super) middlewares: TraefikObjects<'a>,
    /// Names the objects that Traefik adds, and the domain of a router without a rule.
    default_name: String,
}

/// A container of the catalog, as Traefik sees it.
pub(in crate::catalog) struct TraefikContainer<'a> {
    pub(in crate::catalog) host: &'a HostId,
    pub(in crate::catalog) app: AppId,
    pub(in crate::catalog) networks: Vec<NetworkId>,
    pub(in crate::catalog) description: &'a ContainerDescription,
    pub(in crate::catalog) config: TraefikConfig<'a>,
}

/// What a router does, whatever it is called.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TraefikRoute {
    /// None for a service of another provider, and if Traefik cannot tell which one is meant.
    pub(super) service: Option<ObjectName>,
    pub(super) options: BTreeMap<String, String>,
}

impl<'a> TraefikConfig<'a> {
    pub(in crate::catalog) fn of(container: &'a ContainerDescription) -> TraefikConfig<'a> {
        let mut config = TraefikConfig { default_name: default_name(container), ..TraefikConfig::default() };
        for (key, value) in &container.labels {
            config.read_label(key, value);
        }

        let has_tcp_or_udp = config.serves("tcp") || config.serves("udp");
        let has_http = config.serves("http") || names(&config.middlewares, "http").next().is_some();
        for protocol in PROTOCOLS {
            if config.serves(protocol) || (protocol == "http" && (has_http || !has_tcp_or_udp)) {
                config.add_defaults(protocol);
            }
        }
        config
    }

    fn read_label(&mut self, key: &str, value: &'a str) {
        if key.eq_ignore_ascii_case("traefik.enable") {
            self.is_enabled = Some(["1", "t", "true"].contains(&value.to_ascii_lowercase().as_str()));
        }

        let parts: Vec<&str> = key.splitn(5, '.').collect();
        let ["traefik", protocol, kind, name, option] = parts[..] else { return };
        let Some(protocol) = PROTOCOLS.into_iter().find(|known| known.eq_ignore_ascii_case(protocol)) else {
            return;
        };
        let objects = match kind.to_ascii_lowercase().as_str() {
            "routers" => &mut self.routers,
            "services" => &mut self.services,
            "middlewares" => &mut self.middlewares,
            _ => return,
        };

        // Within one container, Traefik ignores the case of a name.
        let known = names(objects, protocol).find(|known| known.name.eq_ignore_ascii_case(name)).cloned();
        let name = known.unwrap_or_else(|| ObjectName { protocol, name: name.to_owned() });
        objects.entry(name).or_default().insert(option.to_ascii_lowercase(), value);
    }

    fn serves(&self, protocol: &str) -> bool {
        self.routers.keys().chain(self.services.keys()).any(|name| name.protocol == protocol)
    }

    fn add_defaults(&mut self, protocol: &'static str) {
        let name = ObjectName { protocol, name: self.default_name.clone() };
        let services = names(&self.services, protocol).count();
        if services == 0 {
            self.services.insert(name.clone(), ObjectOptions::new());
        }
        if protocol == "http" && services <= 1 && names(&self.routers, protocol).next().is_none() {
            self.routers.insert(name, ObjectOptions::new());
        }
    }

    /// Whether its labels have a router. Otherwise, Traefik may add one.
    pub(super) fn declares_router(&self) -> bool {
        self.routers.values().any(|options| !options.is_empty())
    }

    pub(in crate::catalog) fn has_same_middlewares(&self, other: &TraefikConfig<'_>) -> bool {
        self.middlewares.keys().eq(other.middlewares.keys())
    }

    pub(in crate::catalog) fn has_middlewares(&self) -> bool {
        !self.middlewares.is_empty()
    }

    /// Whether it defines middlewares, and none of its labels' routers leads to the container itself.
    pub(in crate::catalog) fn only_has_middlewares(&self) -> bool {
        let declared = self.routers.iter().filter(|(_, options)| !options.is_empty());
        let mut services = declared.filter_map(|(router, _)| self.route_of(router).service);
        self.has_middlewares() && services.all(|service| !self.services.contains_key(&service))
    }

    /// The middlewares from labels that its routers and chains refer to.
    pub(super) fn used_middlewares(&self) -> impl Iterator<Item = ObjectName> {
        let mut used = Vec::new();
        for (user, options) in self.routers.iter().chain(&self.middlewares) {
            let Some(list) = options.get("middlewares").or(options.get("chain.middlewares")) else {
                continue;
            };
            let references = list.split(',').map(str::trim).filter(|name| !name.is_empty());
            used.extend(references.filter_map(|name| user.referring_to(name)));
        }
        used.into_iter()
    }

    /// What one of its routers does.
    pub(super) fn route_of(&self, router: &ObjectName) -> TraefikRoute {
        let mut options = comparable(&self.routers[router]);
        if router.protocol == "http" {
            options.entry("rule".to_owned()).or_insert_with(|| format!("Host(`{}`)", self.default_name));
        }

        let own_services: Vec<_> = names(&self.services, router.protocol).collect();
        let service = match options.get("service") {
            Some(reference) => router.referring_to(reference),
            None => (own_services.len() == 1).then(|| own_services[0].clone()),
        };
        if service.is_some() {
            options.remove("service");
        }
        TraefikRoute { service, options }
    }
}

impl TraefikContainer<'_> {
    /// Whether their user has made them one app. Equal names of containers or Compose services may be chance.
    pub(super) fn is_declared_replica_of(&self, other: &TraefikContainer<'_>) -> bool {
        self.app == other.app
            && self.description.has_app_label
            && other.description.has_app_label
            && self.networks.iter().any(|network| other.networks.contains(network))
    }

    pub(super) fn is_same_app(&self, other: &TraefikContainer<'_>) -> bool {
        self.app == other.app
            && self.description.labels.get(COMPOSE_PROJECT) == other.description.labels.get(COMPOSE_PROJECT)
    }
}

impl fmt::Display for TraefikContainer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", self.description.name, self.host)
    }
}

impl ObjectName {
    /// The object that this one calls `reference`. None if that is another provider's, such as `auth@file`.
    pub(super) fn referring_to(&self, reference: &str) -> Option<ObjectName> {
        let name = reference.strip_suffix("@docker").unwrap_or(reference);
        (!name.contains('@')).then(|| ObjectName { protocol: self.protocol, name: name.to_owned() })
    }

    /// The key of a label of this object, which is one of the `kind`, such as `routers`.
    pub(super) fn label(&self, kind: &str, option: &str) -> String {
        format!("traefik.{}.{kind}.{}.{option}", self.protocol, self.name)
    }
}

/// Options without the differences of spelling that Traefik ignores.
pub(super) fn comparable(options: &ObjectOptions<'_>) -> BTreeMap<String, String> {
    let mut result = BTreeMap::new();
    for (key, value) in options {
        let value = match *value {
            "" => continue,
            "True" | "TRUE" | "False" | "FALSE" => value.to_ascii_lowercase(),
            _ if key == "rule" => (*value).to_owned(),
            _ => value.split(',').map(str::trim).collect::<Vec<_>>().join(","),
        };
        if key.starts_with("tls.") {
            result.insert("tls".to_owned(), "true".to_owned());
        }
        result.insert(key.clone(), value);
    }
    result
}

fn names<'o>(
    objects: &'o TraefikObjects<'_>,
    protocol: &'static str,
) -> impl Iterator<Item = &'o ObjectName> {
    objects.keys().filter(move |name| name.protocol == protocol)
}

fn default_name(container: &ContainerDescription) -> String {
    let name = match container.labels.get(COMPOSE_SERVICE).zip(container.labels.get(COMPOSE_PROJECT)) {
        Some((service, project)) => format!("{service}-{project}"),
        None => container.name.clone(),
    };
    let words: Vec<&str> =
        name.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
    words.join("-")
}
