//! Describes a service of `warren expose` as a container. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use blake2::{Blake2s256, Digest as _};
use node_state::error::Error;
use node_state::host::model::{Entry, Forward, PortAddress};

use super::description::{ContainerDescription, ExposedPort, LABEL_BYTES_MAX, label_bytes};
use super::local::{LocalContainer, NamespaceOwner};
use super::traefik::settings::ProxySettings;

/// The errors quote no label, because it may hold a password.
pub fn check_labels(forward: &Forward) -> Result<(), Error> {
    if forward.labels.keys().any(|key| key.is_empty() || key.contains(char::is_whitespace)) {
        return Err(Error::invalid("the key of a label is empty, or has a space")
            .hint("write KEY=VALUE, such as traefik.enable=true"));
    }
    if label_bytes(&forward.labels) > LABEL_BYTES_MAX {
        return Err(Error::invalid("the labels take more than 16 kB")
            .hint("move long settings into the proxy's own configuration"));
    }
    Ok(())
}

/// None for a service without labels. A proxy that publishes all containers by default must not publish a database.
pub(crate) fn describe(entry: &Entry, forward: &Forward) -> Option<Arc<LocalContainer>> {
    if !entry.discovery.exposed || forward.labels.is_empty() {
        return None;
    }

    let mut ports = BTreeSet::new();
    for port in &forward.ports {
        if let PortAddress::Ip { port: number, .. } = port.listen {
            ports.insert(ExposedPort { number, protocol: if port.udp { "udp" } else { "tcp" }.to_owned() });
        }
    }

    let description = ContainerDescription {
        id: hex::encode(Blake2s256::digest(entry.member.as_str())),
        name: forward.app.to_string(),
        labels: forward.labels.clone(),
        ports,
        ..ContainerDescription::default()
    };
    Some(Arc::new(LocalContainer {
        owner: NamespaceOwner::Member(entry.member.clone()),
        inode: entry.inode,
        description: Arc::new(description),
        unshared_labels: Vec::new(),
        proxy_settings: ProxySettings::default(),
    }))
}
