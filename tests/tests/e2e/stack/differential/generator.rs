//! Two Compose stacks from a seed. Each works by itself, but both draw their names from the same few.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::stack::two_stacks::{SiteRequest, USERS, label_carrier, web_service};

#[derive(Debug)]
pub struct GeneratedStack {
    host: &'static str,
    pub project: &'static str,
    pub apps: Vec<GeneratedApp>,
    /// Those of its middlewares.
    users: &'static str,
}

#[derive(Debug, Clone)]
pub struct GeneratedApp {
    pub name: &'static str,
    pub kind: ContainerKind,
    /// None leaves the name to Traefik.
    service: Option<&'static str>,
    routers: Vec<GeneratedRouter>,
    has_tcp_router: bool,
}

#[derive(Debug, Clone)]
struct GeneratedRouter {
    name: String,
    domain: String,
    /// `guard` is in the proxy's labels, `shared` in those of an idle container, and `auth` in the app's own.
    middleware: Option<&'static str>,
    /// The spelling of the option, if the router names its service.
    service_option: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum ContainerKind {
    Plain,
    Scaled,
    Named,
    /// It also has a container of `compose run`.
    OneOff,
    /// It has `network_mode: service:…`.
    Sidecar,
    Healthy,
    Unhealthy,
    Exited,
    Disabled,
    /// The proxies' constraint excludes it.
    LanOnly,
}

/// A request, and the subjects of the problems that could explain another answer than the control's.
pub struct GeneratedSite {
    pub request: SiteRequest,
    pub subjects: Vec<String>,
}

pub fn stacks(seed: u64) -> [GeneratedStack; 2] {
    let rng = &mut StdRng::seed_from_u64(seed);
    let first = GeneratedStack { host: "a", project: "docker", apps: apps(rng, "a"), users: USERS[0] };
    let project = pick(rng, &["docker", "docker", "docker", "home"]);
    let mut second = GeneratedStack { host: "b", project, apps: apps(rng, "b"), users: pick(rng, &USERS) };

    let uses_guard = first.apps[0].routers.iter().any(|router| router.middleware == Some("guard"));
    if rng.random_bool(0.5) && !uses_guard {
        let mut replica =
            GeneratedApp { kind: ContainerKind::Plain, has_tcp_router: false, ..first.apps[0].clone() };
        if rng.random_bool(0.5) {
            // The next version has another domain too.
            replica.routers.push(GeneratedRouter {
                name: "beta".to_owned(),
                domain: "beta".to_owned(),
                middleware: None,
                service_option: None,
            });
        }
        second.apps.retain(|app| {
            app.name != replica.name && (app.service.is_none() || app.service != replica.service)
        });
        second.apps.push(replica);
    }
    [first, second]
}

fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(rng).unwrap()
}

fn apps(rng: &mut StdRng, host: &str) -> Vec<GeneratedApp> {
    use ContainerKind::*;

    let mut names = ["files", "my_wiki", "blog"];
    let mut services = ["web", "app"];
    names.shuffle(rng);
    services.shuffle(rng);

    let mut apps = Vec::new();
    for (name, service) in names.into_iter().zip(services) {
        let suffixes = pick(rng, &[&[][..], &[""], &[""], &[""], &["", "-admin"], &["", "-admin"]]);
        let special =
            pick(rng, &[Scaled, Named, OneOff, Sidecar, Healthy, Unhealthy, Exited, Disabled, LanOnly]);
        let kind = pick(rng, &[Plain, special]);
        apps.push(GeneratedApp {
            name,
            kind,
            // A sidecar can expose no port, so a label has to name it.
            service: (kind == Sidecar || rng.random_bool(0.4)).then_some(service),
            routers: suffixes.iter().map(|suffix| router(rng, host, &format!("{name}{suffix}"))).collect(),
            has_tcp_router: apps.is_empty() && kind != Sidecar && rng.random_bool(0.5),
        });
    }
    apps
}

fn router(rng: &mut StdRng, host: &str, name: &str) -> GeneratedRouter {
    let guard = (host == "a").then_some("guard");
    GeneratedRouter {
        name: format!("{name}{}", pick(rng, &["", host])),
        domain: format!("{name}.{}", pick(rng, &["example", host, host])),
        middleware: pick(rng, &[None, None, Some("auth"), Some("shared"), guard]),
        service_option: pick(rng, &[None, Some("service"), Some("Service")]),
    }
}

impl GeneratedStack {
    /// The services of its Compose file.
    pub fn services(&self) -> Value {
        let mut services = json!({});
        for app in &self.apps {
            let mut service =
                web_service(&format!("{}/{}/$$HOSTNAME", self.host, app.name), 80, &self.labels(app));
            match app.kind {
                ContainerKind::Scaled => service["scale"] = json!(2),
                ContainerKind::Named => service["container_name"] = json!(app.name),
                ContainerKind::Healthy => {
                    service["healthcheck"] = json!({ "test": "true", "interval": "1s" })
                }
                ContainerKind::Unhealthy => {
                    service["healthcheck"] = json!({ "test": "false", "interval": "1s", "retries": 1 })
                }
                ContainerKind::Exited => service["command"] = json!(["date"]),
                ContainerKind::Disabled => service["labels"][0] = json!("traefik.enable=false"),
                ContainerKind::Sidecar => {
                    let vpn = format!("vpn-{}", app.name);
                    service["network_mode"] = json!(format!("service:{vpn}"));
                    service["expose"] = json!([]);
                    services[vpn] = json!({ "image": service["image"], "command": "sleep 100000" });
                }
                ContainerKind::Plain | ContainerKind::OneOff | ContainerKind::LanOnly => {}
            }

            services[app.name] = service;
            if app.routers.iter().any(|router| router.middleware == Some("shared")) {
                services["labels"] = label_carrier("shared", self.users);
            }
        }
        services
    }

    fn labels(&self, app: &GeneratedApp) -> Vec<String> {
        let host = self.host;
        let mut labels = vec![format!("prometheus.io/version={host}")];
        if app.kind == ContainerKind::LanOnly {
            labels.push("zone=lan".to_owned());
        }
        if let Some(service) = app.service {
            labels.push(format!("traefik.http.services.{service}.loadBalancer.server.port=80"));
        }
        if app.has_tcp_router {
            labels.push(format!("traefik.tcp.routers.{host}.rule=HostSNI(`*`)"));
            labels.push(format!("traefik.tcp.routers.{host}.entrypoints=tcp-{host}"));
        }
        if app.routers.iter().any(|router| router.middleware == Some("auth")) {
            labels.push(format!("traefik.http.middlewares.auth.basicauth.users={}", self.users));
        }

        for GeneratedRouter { name, domain, middleware, service_option } in &app.routers {
            labels.push(format!("traefik.http.routers.{name}.rule=Host(`{domain}`)"));
            if let Some(middleware) = middleware {
                labels.push(format!("traefik.http.routers.{name}.middlewares={middleware}@docker"));
            }
            if let Some((option, service)) = service_option.zip(app.service) {
                labels.push(format!("traefik.http.routers.{name}.{option}={service}"));
            }
        }
        labels
    }

    pub fn sites(&self) -> Vec<GeneratedSite> {
        let tcp = SiteRequest { port: if self.host == "a" { 81 } else { 82 }, ..SiteRequest::to("tcp") };
        let mut sites = vec![GeneratedSite { request: tcp, subjects: Vec::new() }];
        for app in &self.apps {
            let default = format!("{}-{}", app.name.replace('_', "-"), self.project);
            sites.push(GeneratedSite {
                request: SiteRequest::to(&default),
                subjects: vec![format!("router {default}")],
            });

            for GeneratedRouter { name, domain, middleware, .. } in &app.routers {
                let mut subjects = vec![format!("router {name}"), format!("rule Host(`{domain}`)")];
                subjects.extend(middleware.map(|name| format!("middleware {name}")));
                sites.push(GeneratedSite { request: SiteRequest::to(domain), subjects });
            }
        }
        sites
    }
}
