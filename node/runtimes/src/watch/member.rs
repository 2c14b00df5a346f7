//! The member that a container should have. Pure.

use std::collections::BTreeMap;

use gossip::id::{IdOrName, NetworkId};
use node_features::members::attach::{AttachOptions, AttachRequest, MemberSpec, Netns, app_of_container};
use node_state::error::Error;
use node_state::host::model::Entry;

use crate::docker::engine::Container;
use crate::docker::labels;
use crate::podman;

/// The label that names the private network.
pub(super) const NETWORK: &str = "warren.network";

/// The desired member for the container's current state.
pub(super) fn current_spec(
    entry: &Entry,
    container: &Container,
    labels: &BTreeMap<String, String>,
) -> Result<MemberSpec, Error> {
    let (name, network) = (container.name(), entry.network().to_string());
    let settings = container.settings(entry.endpoint_id().unwrap_or(podman::network_name(&network)));
    let mut discovery = labels::discovery(name, settings.map_or(&[], |settings| settings.names()), labels);
    discovery = discovery.keeping(&entry.discovery);
    discovery.unhealthy = container.is_unhealthy();
    // Docker reports a health check only once the container runs.
    discovery.starting =
        if container.state.pid == 0 { entry.discovery.starting } else { container.is_starting() };
    // With both flags, it would count as pending.
    discovery.starting &= !discovery.unhealthy;
    discovery.stopping = entry.discovery.stopping;
    discovery.has_volume = container.writes_named_volume() && labels::expects_single_volume(labels);
    let has_label = labels.get(NETWORK).is_some_and(|of| *of == network || *of == entry.network.to_string());
    if entry.container != name && (entry.endpoint.is_some() || has_label) {
        let spec = labels::naming(name, labels)?;
        discovery.takeover |= spec.discovery.takeover;
        return Ok(MemberSpec { discovery, ..spec });
    }
    let mut spec = MemberSpec { discovery, ..MemberSpec::of(entry) };
    // Only a member of a Podman network follows a rename. Other callers detach the member by its original name.
    if entry.endpoint.is_none() && settings.is_some() {
        // An alias `[<ordinal>.]<type>.<app>` describes the member, and is not a name in a domain.
        let described = format!("{}.{}", entry.process, entry.app()).parse();
        spec.discovery.dotted_names.retain(|name| !described.as_ref().is_ok_and(|of| name.is_in(of)));
        if entry.container != name && entry.container_id() == Some(&container.id) {
            if app_of_container(&entry.container).is_ok_and(|app| app == entry.app()) {
                (spec.app, spec.ordinal) = (app_of_container(name).unwrap_or(spec.app), None);
            }
            name.clone_into(&mut spec.container);
        }
    }
    Ok(spec)
}

/// Builds an attach request from a container's labels. Returns `None` if the container has no such labels or has
/// stopped.
pub(super) fn request(
    container: &Container,
    labels: &BTreeMap<String, String>,
) -> Result<Option<AttachRequest>, Error> {
    let name = container.name();
    if container.state.pid == 0 {
        return Ok(None);
    }
    let Some(network) = labels.get(NETWORK) else {
        if !container.config.labels.contains_key(NETWORK) {
            return Ok(None);
        }
        let detail = format!("container {name} has the label {NETWORK} from its image, which is ignored");
        return Err(
            Error::invalid(detail).hint("add the label to the container itself, or use `warren attach`")
        );
    };
    if container.host_config.network_mode == "host" {
        let detail = format!("container {name} uses the host's network");
        return Err(Error::invalid(detail).hint("start it without --network host"));
    }
    let network: IdOrName<NetworkId> =
        network.parse().map_err(|e| Error::invalid(format!("label {NETWORK} of container {name}: {e}")))?;
    let spec = labels::naming(name, labels)?;
    let request = AttachOptions {
        app: Some(spec.app),
        process: spec.process,
        ordinal: spec.ordinal.filter(|_| spec.ordinal_required),
        takeover: spec.discovery.takeover,
        ports: spec.ports,
        balance: labels::balance(labels),
        is_starting: container.is_starting(),
        resolv_conf: container.resolv_conf_path.clone(),
        container_id: Some(container.id.clone()),
        ..AttachOptions::new(Netns::Pid { id: container.state.pid, inode: None })
    };
    Ok(Some(AttachRequest { network, container: name.to_owned(), options: request }))
}

#[cfg(test)]
mod tests {
    use node_state::error::ErrorKind;

    use super::*;

    const PN: &str = "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";
    const AP: &str = "ap-a71da13f-7c70-4c00-a644-eee8558d8053";

    fn of(mode: &str, pid: u32, labels: &[(&str, &str)]) -> Result<Option<AttachRequest>, Error> {
        let labels: BTreeMap<String, String> =
            labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let container = serde_json::json!({
            "Id": "4f66", "Name": "/front", "State": { "Pid": pid }, "HostConfig": { "NetworkMode": mode },
            "Config": { "Labels": labels },
        });
        request(&serde_json::from_value(container).unwrap(), &labels)
    }

    #[test]
    fn labels_become_an_attach_request() {
        let labels = [(NETWORK, PN), ("warren.app", AP), ("warren.type", "worker"), ("warren.ordinal", "3")];
        let call = of("bridge", 7, &labels).unwrap().unwrap();
        assert_eq!((call.network.to_string().as_str(), call.container.as_str()), (PN, "front"));
        assert_eq!((call.options.process.as_str(), call.options.ordinal), ("worker", Some(3)));
        let named = of("bridge", 7, &[(NETWORK, "shop")]).unwrap().unwrap();
        assert_eq!(
            (named.network.to_string(), named.app().unwrap().to_string()),
            ("shop".into(), "front".into())
        );
        let compose = [(NETWORK, PN), ("warren.app", AP), ("com.docker.compose.container-number", "2")];
        assert_eq!(
            of("bridge", 7, &compose).unwrap().unwrap().options.ordinal,
            None,
            "Compose numbers are not unique in the region"
        );
    }

    #[test]
    fn containers_without_labels_are_ignored_and_invalid_labels_are_errors() {
        assert!(of("bridge", 7, &[("warren.app", AP)]).unwrap().is_none(), "no network label");
        assert!(of("bridge", 0, &[(NETWORK, PN), ("warren.app", AP)]).unwrap().is_none(), "not running");
        for (mode, labels, says) in [
            ("host", vec![(NETWORK, PN), ("warren.app", AP)], "host's network"),
            ("bridge", vec![(NETWORK, "Shop"), ("warren.app", AP)], "warren.network of container front"),
        ] {
            let error = of(mode, 7, &labels).unwrap_err();
            assert!(error.kind == ErrorKind::Invalid && error.message.contains(says), "{error}");
        }
    }
}
