//! Reads the labels that describe a member. Pure.

use std::collections::BTreeMap;

use gossip::id::{AppId, IdOrName, Name};
use gossip::record::Discovery;
use node_features::catalog::description::{COMPOSE_ONE_OFF, COMPOSE_PROJECT, COMPOSE_SERVICE};
use node_features::members::attach::{Balance, MemberSpec, app_of_container};
use node_state::error::Error;
use node_state::host::model::RuntimeLabels;

use crate::spelling;

/// The label with a container's replica number in its Compose service.
const COMPOSE_NUMBER: &str = "com.docker.compose.container-number";

/// The label that Compose gives to its containers, but not to the images that it builds.
const COMPOSE_HASH: &str = "com.docker.compose.config-hash";

/// The label that is `per-host` if a service is meant to have its own volumes on each host.
const VOLUMES: &str = "warren.volumes";

/// The label that says what the catalog does with the labels of a container's image: `share` or `ignore`.
pub(crate) const IMAGE_LABELS: &str = "warren.image-labels";

/// Whether warren reads this label.
pub(crate) fn is_read(key: &str) -> bool {
    key.starts_with("warren.")
        || [COMPOSE_NUMBER, COMPOSE_SERVICE, COMPOSE_PROJECT, COMPOSE_ONE_OFF, COMPOSE_HASH].contains(&key)
}

/// Warnings about labels that look like warren's, but are not. The caller must remove the image's labels first.
pub(crate) fn unknown(container: &str, labels: &RuntimeLabels) -> Vec<String> {
    let known = [
        "warren.network",
        "warren.app",
        "warren.type",
        "warren.ordinal",
        "warren.takeover",
        "warren.publish",
        "warren.balance",
        VOLUMES,
        IMAGE_LABELS,
    ];
    let unknown = spelling::unknown("label", labels.keys(), "warren.", &known);
    unknown.into_iter().map(|text| format!("container {container}: {text}")).collect()
}

/// The labels of a container without those of its image. Runtimes merge both, but an image's author must not decide
/// which network a container joins. A label with the same value in both counts as the image's, and so does every label
/// of warren's if the image is unknown. Compose's labels are kept if Compose created the container, because Compose also
/// writes the project and the service into the images that it builds.
pub(crate) fn own(labels: &RuntimeLabels, of_image: Option<&RuntimeLabels>) -> RuntimeLabels {
    let differs = |key: &str| labels.get(key) != of_image.and_then(|of_image| of_image.get(key));
    let is_from_compose = labels.contains_key(COMPOSE_HASH) && differs(COMPOSE_HASH);
    let is_own =
        |key: &str| (of_image.is_some() && differs(key)) || (is_from_compose && !key.starts_with("warren."));
    let own = labels.iter().filter(|(key, _)| is_read(key) && is_own(key));
    own.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// The project and the service of a container of Compose, as its user wrote them. None for one of `compose run`.
pub(crate) fn compose_service(labels: &RuntimeLabels) -> Option<(&str, &str)> {
    let is_one_off = labels.get(COMPOSE_ONE_OFF).is_some_and(|value| value == "True");
    (!is_one_off).then_some((labels.get(COMPOSE_PROJECT)?, labels.get(COMPOSE_SERVICE)?))
}

/// Whether these are the labels of a Compose service whose volumes should exist on one host only.
pub(crate) fn expects_single_volume(labels: &RuntimeLabels) -> bool {
    compose_service(labels).is_some() && labels.get(VOLUMES).is_none_or(|value| value != "per-host")
}

/// The label `warren.balance`, if it is valid.
pub(crate) fn balance(labels: &RuntimeLabels) -> Option<Balance> {
    labels.get("warren.balance")?.parse().ok()
}

/// Reads a label that is on or off. Without a value, it is on.
pub(crate) fn parse_switch(value: &str) -> Result<bool, String> {
    match value.trim().to_ascii_lowercase().as_str() {
        "" | "on" | "true" | "yes" | "1" => Ok(true),
        "off" | "false" | "no" | "0" => Ok(false),
        _ => Err(format!("{value:?} is not true or false")),
    }
}

/// A container's aliases and Compose project, without names that are invalid in DNS. The result is marked healthy.
pub(crate) fn discovery(name: &str, aliases: &[String], labels: &BTreeMap<String, String>) -> Discovery {
    let mut discovery = Discovery {
        project: labels.get(COMPOSE_PROJECT).and_then(|project| project_name(project)),
        plain: balance(labels) == Some(Balance::Off),
        stable: balance(labels) == Some(Balance::Always),
        ..Discovery::default()
    };
    let names = std::iter::once(name).chain(aliases.iter().map(String::as_str));
    for name in names.map(str::to_ascii_lowercase) {
        if name.contains('.') {
            let name = name.trim_end_matches('.').parse().ok();
            let name = name.filter(|name| !discovery.dotted_names.contains(name));
            discovery.dotted_names.extend(name);
        } else {
            let name = name.parse().ok().filter(|name| !discovery.aliases.contains(name));
            discovery.aliases.extend(name);
        }
    }
    discovery
}

/// Derives a valid name from one that only Docker and Compose accept, such as `2024` or `web_`.
fn escaped(name: &str) -> String {
    if name.len() <= 61 {
        return format!("x{name}x");
    }
    // Include a hash, so that long names with a common prefix remain distinct after truncation.
    let hash = <blake2::Blake2s256 as blake2::Digest>::digest(name);
    format!("x{name:.53}-{:08x}", u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]))
}

fn project_name(project: &str) -> Option<Name> {
    project.parse().ok().filter(|_| !Name::has_id_prefix(project)).or_else(|| escaped(project).parse().ok())
}

/// Reads the labels of the container `name`. The caller must remove the image's labels first. Without `warren.app`, the
/// app is named after the Compose service, or else after the container.
///
/// # Errors
/// A label is invalid.
pub(crate) fn naming(name: &str, labels: &BTreeMap<String, String>) -> Result<MemberSpec, Error> {
    let label = |key: &str| labels.get(&format!("warren.{key}")).map(String::as_str);
    let unread = |key: &str, error: &dyn std::fmt::Display| {
        Error::invalid(format!("label warren.{key} of container {name}: {error}"))
    };
    let app = match (label("app"), labels.get(COMPOSE_SERVICE)) {
        (Some(app), _) => app.parse().map_err(|e| unread("app", &e))?,
        (None, service) => {
            let name = service.map_or(name, String::as_str);
            // Release 3d01b4c escaped names such as `ap-proxy`. The app keeps that name; the alias has the plain one.
            let is_escaped =
                |app: &IdOrName<AppId>| app.name().is_some_and(|app| Name::has_id_prefix(app.as_str()));
            let plain = app_of_container(name).ok().filter(|app| !is_escaped(app));
            plain.map_or_else(|| app_of_container(&escaped(name)), Ok)?
        }
    };
    // A one-off container inherits its service's labels. Give it the process type `run`, so that it does not receive
    // requests meant for the service.
    let is_one_off = labels.get(COMPOSE_ONE_OFF).is_some_and(|value| value == "True");
    let process = if is_one_off { "run" } else { label("type").unwrap_or("web") };
    let ordinal = label("ordinal")
        .filter(|_| !is_one_off)
        .map(|n| n.parse().map_err(|e| unread("ordinal", &e)))
        .transpose()?;
    let of_compose = || labels.get(COMPOSE_NUMBER).and_then(|n| n.parse().ok()).filter(|n| *n > 0);
    let ports = label("publish").unwrap_or_default().split(',').map(str::trim).filter(|p| !p.is_empty());
    label("balance").map(str::parse::<Balance>).transpose().map_err(|e| unread("balance", &e))?;
    let takeover = label("takeover").map(parse_switch).transpose().map_err(|e| unread("takeover", &e))?;
    if takeover == Some(true) && label("ordinal").is_none() {
        return Err(unread("takeover", &"it needs the label warren.ordinal too"));
    }

    Ok(MemberSpec {
        container: name.to_owned(),
        app,
        discovery: Discovery {
            takeover: takeover == Some(true) && !is_one_off,
            ..discovery(name, &[], labels)
        },
        process: process.parse().map_err(|e| unread("type", &e))?,
        ordinal: ordinal.or_else(of_compose),
        ordinal_required: ordinal.is_some(),
        ports: ports.map(|p| p.parse().map_err(|e| unread("publish", &e))).collect::<Result<_, _>>()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const APP: &str = "ap-a71da13f-7c70-4c00-a644-eee8558d8053";

    fn of(labels: &[(&str, &str)]) -> Result<MemberSpec, Error> {
        naming("c", &labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect())
    }

    #[test]
    fn only_compose_can_give_a_container_the_labels_of_its_image() {
        let labels = |keys: &[&str]| keys.iter().map(|key| ((*key).to_owned(), "x".to_owned())).collect();
        let (project, hash) = (COMPOSE_PROJECT, COMPOSE_HASH);
        let (image, container) = (labels(&[project, "warren.app"]), labels(&[project, hash, "warren.app"]));
        assert_eq!(own(&container, Some(&image)), labels(&[project, hash]));
        assert_eq!(own(&container, Some(&container)), labels(&[]), "an image cannot pose as Compose");
        assert_eq!(own(&container, Some(&labels(&[]))), container);
        assert_eq!(own(&container, None), labels(&[project, hash]), "the image may have set warren.app");
        assert_eq!(own(&image, None), labels(&[]));
    }

    #[test]
    fn labels_describe_a_member() {
        let app = ("warren.app", APP);
        let bare = of(&[app]).unwrap();
        assert_eq!(
            (bare.process.as_str(), bare.ordinal, bare.ordinal_required, bare.ports.len()),
            ("web", None, false, 0)
        );
        let full = [
            app,
            ("warren.type", "worker"),
            ("warren.ordinal", "3"),
            ("warren.publish", "tcp/3000:http, udp/53"),
            (COMPOSE_NUMBER, "2"),
        ];
        let full = of(&full).unwrap();
        assert_eq!(
            (full.process.as_str(), full.ordinal, full.ordinal_required, full.ports.len()),
            ("worker", Some(3), true, 2)
        );
        let compose = of(&[app, (COMPOSE_NUMBER, "2")]).unwrap();
        assert_eq!(
            (compose.ordinal, compose.ordinal_required),
            (Some(2), false),
            "a preferred ordinal, because other hosts also count from 1"
        );
    }

    #[test]
    fn a_container_without_labels_runs_the_app_with_its_name() {
        let app = |name: &str, labels: &[(&str, &str)]| {
            let labels = labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
            naming(name, &labels).map(|spec| spec.app.to_string()).map_err(|error| error.message)
        };
        assert_eq!(app("quirky_einstein", &[]).unwrap(), "quirky_einstein");
        assert_eq!(app("My.App", &[]).unwrap(), "my-app");
        assert_eq!(app("shop-db-1", &[(COMPOSE_SERVICE, "db")]).unwrap(), "db");
        assert_eq!(app("c", &[("warren.app", "api"), (COMPOSE_SERVICE, "db")]).unwrap(), "api");
        assert_eq!(app("2048", &[]).unwrap(), "x2048x");
        let [one, other] = [1, 2].map(|n| app(&format!("{}{n}", "a".repeat(70)), &[]).unwrap());
        assert_ne!(one, other);
    }

    #[test]
    fn errors_name_the_invalid_label() {
        let app = ("warren.app", APP);
        for (labels, says) in [
            (vec![("warren.app", "Shop")], "warren.app of container c"),
            (vec![app, ("warren.type", "Web!")], "warren.type"),
            (vec![app, ("warren.balance", "maybe")], "warren.balance"),
            (vec![app, ("warren.ordinal", "first")], "warren.ordinal"),
            (vec![app, ("warren.takeover", "true")], "needs the label warren.ordinal"),
            (vec![app, ("warren.ordinal", "1"), ("warren.takeover", "later")], "not true or false"),
            (vec![app, ("warren.publish", "8080:80")], "warren.publish"),
        ] {
            let error = of(&labels).unwrap_err();
            assert!(error.message.contains(says), "{labels:?}: {error}");
        }
    }
}
