//! The intended differences between a bridge and a private network: the table "Differences from a bridge" in
//! `docs/guides/docker.md`.

use super::steps::{DOMAIN, NETWORKS};
use super::survey::{Answerers, Containers, Listed, Question};

/// Turns the answer that `asker` got on the bridge into the one that it must get on warren, whose containers are given.
///
/// This applies the first three rows. Addresses are compared only when a single container starts, the steps avoid names
/// that are taken on the other host, and a prune creates the bridge again.
pub fn expected(
    mut answer: Answerers,
    asker: &Listed,
    question: &Question,
    containers: &Containers,
) -> Answerers {
    let name = question.text(containers);
    let has_dot = name.contains('.') && !name.ends_with(DOMAIN);
    if has_dot || name.bytes().all(|byte| byte.is_ascii_digit()) {
        answer.retain(|answerer| containers[answerer].host == asker.host);
    } else if let Some((project, _)) = &asker.service {
        let is_own = |container: &Listed| container.service.as_ref().is_some_and(|(of, _)| of == project);
        let has_name = |(own_name, container): (&String, &Listed)| {
            answer.contains(own_name) || container.aliases.iter().any(|alias| alias == name)
        };
        if containers.iter().filter(|(_, container)| is_own(container)).any(has_name) {
            answer.retain(|answerer| is_own(&containers[answerer]));
        }
    }
    // In the projects' own network, both sides know the service's name.
    if !asker.networks.contains_key(NETWORKS[0]) {
        let connected = containers.iter().filter(|(_, container)| {
            container.service.as_ref().is_some_and(|(_, service)| service == name)
                && container.pid != 0
                && container.networks.contains_key(NETWORKS[1])
        });
        answer.extend(connected.map(|(name, _)| name.clone()));
    }
    answer
}
