//! Turns a seed into steps.

use std::collections::BTreeMap;
use std::fmt;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::survey::{Containers, Listed};

/// The hosts of the private networks.
pub const HOSTS: [&str; 2] = ["host-a", "host-b"];
/// The networks. Compose uses the first.
pub const NETWORKS: [&str; 2] = ["front", "rear"];
/// The `--domain` of the private networks.
pub const DOMAIN: &str = "corp.test";
/// The Compose projects, which have the same services.
pub const PROJECTS: [&str; 2] = ["shop", "blog"];
/// The image of all containers.
pub const SERVER_IMAGE: &str = "server:lab";
/// The names of containers that Compose does not manage.
const NAMES: [&str; 5] = ["one", "two", "three", "my_app", "web-1"];

/// A command, and where warren's side runs it. The bridge's side has only one host.
#[derive(Debug, Clone)]
pub struct Step {
    /// An index into [`HOSTS`], or `None` for both hosts.
    pub host: Option<usize>,
    pub action: Action,
}

#[derive(Debug, Clone)]
pub enum Action {
    /// The arguments of `docker`.
    Docker(String),
    /// A project and the arguments of Compose.
    Compose(&'static str, String),
    /// Like `Compose`, after a change to the sources of the project's image.
    Rebuild(&'static str, &'static str),
    /// The first process of this container dies.
    Crash(String),
    Prune,
    RestartDaemon,
}

impl Step {
    /// The container that this step starts again, if it starts a single one.
    pub fn restarted(&self) -> Option<&str> {
        match &self.action {
            Action::Docker(line) => line.strip_prefix("restart ").or_else(|| line.strip_prefix("start ")),
            Action::Crash(name) => Some(name),
            _ => None,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}# ", self.host.map_or("both hosts", |host| HOSTS[host]))?;
        match &self.action {
            Action::Docker(line) => write!(f, "docker {line}"),
            Action::Compose(project, line) => write!(f, "(cd {project}; docker compose {line})"),
            Action::Rebuild(project, line) => {
                write!(f, "(cd {project}; date >version; docker compose {line})")
            }
            Action::Crash(name) => write!(f, "kill -9 $(docker inspect -f '{{{{.State.Pid}}}}' {name})"),
            Action::Prune => write!(f, "docker system prune -f"),
            Action::RestartDaemon => write!(f, "systemctl restart docker"),
        }
    }
}

/// The source of a seed's steps. It looks at the existing containers, so that most commands succeed.
pub struct Script {
    rng: StdRng,
    /// The host of each project's service.
    placement: BTreeMap<(&'static str, &'static str), usize>,
}

impl Script {
    pub fn new(seed: u64) -> Script {
        Script { rng: StdRng::seed_from_u64(seed), placement: BTreeMap::new() }
    }

    /// The next step, given the containers on warren's side.
    pub fn next(&mut self, containers: &Containers) -> Step {
        let few = containers.values().filter(|container| container.state == "running").count() < 3;
        let kinds = if few && self.rng.random_bool(0.6) { 0..16 } else { 0..100 };
        let step = match self.rng.random_range(kinds) {
            0..8 => Some(self.run(containers)),
            8..16 => Some(self.up(containers)),
            16..32 => self.compose(containers),
            32..39 => self.rebuild(containers),
            39..74 => self.lifecycle(containers),
            74..81 => self.rename(containers),
            81..94 => self.connection(containers),
            94..98 => Some(Step { host: None, action: Action::Prune }),
            _ => Some(Step { host: None, action: Action::RestartDaemon }),
        };
        step.unwrap_or_else(|| self.run(containers))
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).unwrap()
    }

    /// A container that `suits`. Now and then it is any container, so that commands also fail.
    fn container<'c>(
        &mut self,
        containers: &'c Containers,
        suits: impl Fn(&Listed) -> bool,
    ) -> Option<(&'c String, &'c Listed)> {
        let any = self.rng.random_bool(0.1);
        containers.iter().filter(|(_, container)| any || suits(container)).choose(&mut self.rng)
    }

    /// `option` with an alias, or nothing. Aliases may be shared, and may equal the name of a service or a container.
    fn alias(&mut self, option: &str, network: &str) -> String {
        let (local, shared) = (format!("mail.{network}.test"), format!("mail.{DOMAIN}"));
        let alias = self.pick(&["api", "api", "db", "one", &local, &shared]);
        if self.rng.random_bool(0.5) { format!(" {option} {alias}") } else { String::new() }
    }

    fn run(&mut self, containers: &Containers) -> Step {
        let any = self.rng.random_bool(0.1);
        let free = NAMES.into_iter().filter(|name| any || !containers.contains_key(*name));
        let name = free.choose(&mut self.rng).unwrap_or(NAMES[0]);
        // Only the host that has a container refuses its name.
        let host = containers.get(name).map_or(self.pick(&[0, 1]), |container| container.host);
        let network = NETWORKS[self.pick(&[0, 0, 0, 1])];
        let alias = self.alias("--network-alias", network);
        let hostname = self.pick(&["", "", "", " --hostname node"]);
        let policy = self.pick(&[
            "",
            " --rm",
            " --restart always",
            " --restart unless-stopped",
            " --restart on-failure",
        ]);
        docker(
            host,
            format!("run -d --name {name} --network {network}{alias}{hostname}{policy} {SERVER_IMAGE}"),
        )
    }

    fn lifecycle(&mut self, containers: &Containers) -> Option<Step> {
        let (name, container) = self.container(containers, |_| true)?;
        let verbs: &[&str] = match container.state.as_str() {
            "running" if self.rng.random_bool(0.25) => {
                return Some(Step { host: Some(container.host), action: Action::Crash(name.clone()) });
            }
            // In Docker 20.10, `restart` races with the removal of such a container.
            "running" if container.is_auto_removed => &["stop", "kill", "pause"],
            "running" => {
                &["stop", "stop", "restart", "restart", "restart", "kill", "pause", "rm -f", "start"]
            }
            "paused" => &["unpause", "unpause", "unpause", "kill", "rm -f", "start"],
            _ => &["start", "start", "start", "start", "restart", "rm", "kill"],
        };
        Some(docker(container.host, format!("{} {name}", self.pick(verbs))))
    }

    fn rename(&mut self, containers: &Containers) -> Option<Step> {
        let (name, container) = self.container(containers, |container| container.service.is_none())?;
        let elsewhere = |new: &str| containers.get(new).is_some_and(|other| other.host != container.host);
        let new = NAMES.into_iter().filter(|new| !elsewhere(new)).choose(&mut self.rng)?;
        Some(docker(container.host, format!("rename {name} {new}")))
    }

    fn connection(&mut self, containers: &Containers) -> Option<Step> {
        let (name, container) = self.container(containers, |container| container.state == "running")?;
        // The containers of a project stay in its network, and have the aliases of its file.
        let network = if container.service.is_some() { NETWORKS[1] } else { self.pick(&NETWORKS) };
        let line = if container.networks.contains_key(network) == self.rng.random_bool(0.9) {
            format!("network disconnect {network} {name}")
        } else {
            let alias =
                if container.service.is_some() { String::new() } else { self.alias("--alias", network) };
            format!("network connect{alias} {network} {name}")
        };
        Some(docker(container.host, line))
    }

    fn up(&mut self, containers: &Containers) -> Step {
        let services = PROJECTS.into_iter().flat_map(|project| [(project, "db"), (project, "app")]);
        let runs = |project, service| containers.values().any(|c| c.pid != 0 && c.is_of(project, service));
        let down = services.filter(|&(project, service)| !runs(project, service));
        let (project, service) = down.choose(&mut self.rng).unwrap_or((PROJECTS[0], "db"));
        let host = self.pick(&[0, 1]);
        let host = *self.placement.entry((project, service)).or_insert(host);
        Step { host: Some(host), action: Action::Compose(project, format!("up -d {service}")) }
    }

    /// The project, the name and the host of a service that has containers and `suits`.
    fn service(
        &mut self,
        containers: &Containers,
        suits: impl Fn(&str) -> bool,
    ) -> Option<(&'static str, &'static str, usize)> {
        let exists =
            |project, service| containers.values().any(|container| container.is_of(project, service));
        let placed = self.placement.iter().map(|(&(project, service), &host)| (project, service, host));
        placed
            .filter(|&(project, service, _)| suits(service) && exists(project, service))
            .choose(&mut self.rng)
    }

    fn compose(&mut self, containers: &Containers) -> Option<Step> {
        let (project, service, host) = self.service(containers, |_| true)?;
        let line = match self.rng.random_range(0..10) {
            0 => return Some(Step { host: None, action: Action::Compose(project, "down".to_owned()) }),
            1..4 => format!("up -d --scale {service}={}", self.pick(&[1, 2, 2, 3])),
            _ => self
                .pick(&["stop", "stop", "restart", "restart", "rm -sf", "up -d --force-recreate"])
                .to_owned(),
        };
        Some(Step { host: Some(host), action: Action::Compose(project, format!("{line} {service}")) })
    }

    fn rebuild(&mut self, containers: &Containers) -> Option<Step> {
        let (project, _, host) = self.service(containers, |service| service == "db")?;
        let line = self.pick(&["build db", "up -d --build db"]);
        Some(Step { host: Some(host), action: Action::Rebuild(project, line) })
    }
}

fn docker(host: usize, line: String) -> Step {
    Step { host: Some(host), action: Action::Docker(line) }
}
