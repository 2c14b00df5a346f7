//! A member of this host, as recorded in the journal.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use gossip::id::{AppId, IdOrName, MemberId, Name, NetworkId, ProcessType};
use gossip::port::Port;
use gossip::record::{Discovery, MemberRecord, MemberState, NetworkRecord, PublicKey};
use netplumb::state::{NetnsRef, PrivateKey};
use serde::{Deserialize, Serialize};

/// A member of this host, from the claim of its address until the end of the address's cool-down. It identifies
/// everything that the agent owns in the kernel.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The member.
    pub member: MemberId,
    /// The container's id, as the caller gave it.
    pub container: String,
    /// The runtime's id for the container, which a rename does not change.
    #[serde(default)]
    pub container_id: Option<String>,
    /// The name under which this host remembers the address, if that is not `container`.
    #[serde(default)]
    pub stable_name: Option<String>,
    /// The pod or allocation whose readiness the member follows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<PlacementId>,
    /// Whether the orchestrator has ever reported that readiness.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reported: bool,
    /// What the runtime was asked for but warren cannot do, for `warren status`.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The member's network.
    pub network: NetworkId,
    /// The network's record, as last published.
    pub claim: NetworkRecord,
    /// The member's app.
    pub app: AppId,
    /// The app's name, if the app was given by name.
    #[serde(default)]
    pub app_name: Option<Name>,
    /// The member's process type.
    pub process: ProcessType,
    /// The member's ordinal.
    pub ordinal: Option<u32>,
    /// Whether the caller chose the ordinal.
    pub ordinal_chosen: bool,
    /// The container's network namespace.
    pub netns: NetnsRef,
    /// The inode of the namespace. The kernel does not reuse it while the DNS sockets are open.
    pub inode: u64,
    /// The ID of the boot that the namespace belongs to.
    pub boot: String,
    /// The container's resolv.conf, if the agent maintains it.
    #[serde(default)]
    pub resolv_conf: Option<PathBuf>,
    /// The interface in the container.
    pub ifname: String,
    /// The claimed address.
    pub address: Ipv4Addr,
    /// The IPv6 address, if the member has one.
    pub address6: Option<Ipv6Addr>,
    /// Whether the container accepts IPv6 addresses. The region's MTU has to allow them too.
    #[serde(default)]
    pub ipv6: bool,
    /// The WireGuard private key, in base64. Only root can read the file.
    #[serde(with = "private_key")]
    pub private_key: PrivateKey,
    /// The public key. Stored because deriving it is slow.
    pub public_key: PublicKey,
    /// When the keys were generated, in milliseconds since 1970; 0 if release 0.1.0 generated them.
    #[serde(default)]
    pub key_since_ms: u64,
    /// The ports that the member publishes.
    #[serde(default)]
    pub ports: Vec<Port>,
    /// The member's other names, and its health.
    #[serde(default)]
    pub discovery: Discovery,
    /// The state that is published, unless the member is cut off.
    pub state: MemberState,
    /// Whether it gets no packets, because its container bypasses the kernel's network stack. It is published as joining.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut_off: bool,
    /// The counter of the claim.
    pub counter: u64,
    /// The state of the endpoint, for runtimes with libnetwork's protocol.
    #[serde(default)]
    pub endpoint: Option<RuntimeEndpoint>,
}

/// An orchestrator's id for the containers that share a network namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PlacementId {
    /// The id of a Nomad allocation.
    Allocation(String),
    /// The UID of a Kubernetes pod.
    Pod(String),
}

/// An endpoint in libnetwork's protocol. The runtime reserves an address, creates the endpoint, and then moves the
/// interface into the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RuntimeEndpoint {
    /// The address is reserved. The member is not known yet.
    Reserved,
    /// The interface exists in the host's namespace.
    #[serde(alias = "held")]
    Created {
        /// The runtime's id for the endpoint.
        id: String,
        /// The path where the container's namespace will appear.
        sandbox: PathBuf,
    },
    /// The runtime has moved the interface into the container.
    #[serde(alias = "taken")]
    Joined {
        /// The runtime's id for the endpoint.
        id: String,
    },
}

impl Entry {
    /// The name of a member's interface while Docker has it in the host's namespace.
    pub fn ifname_on_host(member: &MemberId) -> String {
        format!("wh{:.12}", member.as_str())
    }

    /// The record that this host publishes.
    pub fn record(&self) -> MemberRecord {
        let state = match self.state {
            MemberState::Ready if self.is_cut_off => MemberState::Joining,
            state => state,
        };

        MemberRecord {
            counter: self.counter,
            state,
            app: self.app,
            app_name: self.app_name.clone(),
            process_type: self.process.clone(),
            ordinal: self.ordinal,
            ordinal_chosen: self.ordinal_chosen,
            address: self.address,
            address6: self.address6,
            key: self.public_key,
            ports: self.ports.iter().map(Port::to_string).collect(),
            discovery: self.discovery.clone().fit(&self.ports),
            unknown: BTreeMap::new(),
        }
    }

    /// The network, by name if it has one.
    pub fn network(&self) -> IdOrName<NetworkId> {
        IdOrName::new(self.network, self.claim.name.clone())
    }

    /// Whether its name server may forward queries. Most guests send all of theirs, and have their own Internet access.
    pub fn resolves_public_names(&self) -> bool {
        self.claim.forwards() || self.discovery.guest
    }

    /// The app, by name if it has one.
    pub fn app(&self) -> IdOrName<AppId> {
        IdOrName::new(self.app, self.app_name.clone())
    }

    /// The runtime's id for the container. Release 3d01b4c stored Podman's only in `<id>/userdata/resolv.conf`.
    pub fn container_id(&self) -> Option<&str> {
        let in_path = || self.resolv_conf.as_ref()?.ancestors().nth(2)?.file_name()?.to_str();
        self.container_id.as_deref().or_else(in_path)
    }

    /// Whether `text` names the member's pod or allocation.
    pub fn is_placement(&self, text: &str) -> bool {
        self.placement.is_some()
            && crate::text::placement_names::alias(text)
                .is_some_and(|alias| self.discovery.aliases.contains(&alias))
    }

    /// The namespace of a pod or an allocation, as it ends the name of its app. None if its app has a plain name.
    pub fn namespace(&self) -> Option<&str> {
        self.placement.as_ref()?;
        let (_, namespace) = self.app_name.as_ref()?.as_str().split_once(resolver::IN_NAMESPACE)?;
        Some(namespace)
    }

    /// The name under which this host remembers the address. None while the container is not known.
    pub fn stable_name(&self) -> Option<&str> {
        self.stable_name
            .as_deref()
            .or(self.is_identified().then_some(&self.container))
            .filter(|name| !name.is_empty())
    }

    /// Whether the interface is still in the host's namespace, waiting for the runtime to move it.
    pub fn is_awaiting_runtime(&self) -> bool {
        matches!(self.endpoint, Some(RuntimeEndpoint::Created { .. }))
    }

    /// Whether the runtime has reported the member's app.
    pub fn is_identified(&self) -> bool {
        self.app != Entry::unidentified_app()
    }

    /// Whether the interface is in the container, but the member is not published as ready.
    pub fn is_unfinished(&self) -> bool {
        self.state == MemberState::Joining && matches!(self.endpoint, Some(RuntimeEndpoint::Joined { .. }))
    }

    /// The placeholder app for a member whose runtime has not reported the app yet.
    pub fn unidentified_app() -> AppId {
        "ap-00000000-0000-0000-0000-000000000000".parse().expect("a nil UUID is a valid id")
    }

    /// The runtime's id for the endpoint.
    pub fn endpoint_id(&self) -> Option<&str> {
        match &self.endpoint {
            Some(RuntimeEndpoint::Created { id, .. } | RuntimeEndpoint::Joined { id }) => Some(id),
            Some(RuntimeEndpoint::Reserved) | None => None,
        }
    }
}

pub(super) mod private_key {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use netplumb::state::PrivateKey;
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub fn serialize<S: Serializer>(key: &PrivateKey, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(key.0))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<PrivateKey, D::Error> {
        let text = String::deserialize(from)?;
        let bytes = STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(PrivateKey).ok_or_else(|| D::Error::custom("private key is not 32 bytes of base64"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_docker_endpoints_of_the_first_release_are_read() {
        let read = |text| serde_json::from_str::<RuntimeEndpoint>(text).unwrap();
        let created = RuntimeEndpoint::Created { id: "e".into(), sandbox: "/run/s".into() };
        assert_eq!(read(r#"{"held":{"id":"e","sandbox":"/run/s"}}"#), created);
        assert_eq!(read(r#"{"taken":{"id":"e"}}"#), RuntimeEndpoint::Joined { id: "e".into() });
    }
}
