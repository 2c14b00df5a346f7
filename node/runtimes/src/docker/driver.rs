//! The network driver: creates members whose interface Docker itself moves into the container.

use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::id::{IdOrName, IfnamePrefix, NetworkId};
use netplumb::netlink::remove_returned_interface;
use node_agent::store::{DockerNetwork, Store as _};
use node_features::members::attach::{EndpointBinding, MemberSpec};
use node_state::error::{Error, ErrorKind};
use node_state::host::model::Entry;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::engine::{self, Network};
use super::{Driver, ipam, labels, options, wire};

/// How long a call waits for Docker's own API, which is not available while Docker is starting.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(2);

/// What CreateEndpoint says about an endpoint, and Join does not.
#[derive(Clone)]
pub(super) struct CreatedEndpoint {
    address: Ipv4Addr,
    ifname_prefix: Option<IfnamePrefix>,
}

/// The options of a new Docker network. It must use warren's IPAM driver: addresses from another driver would not be
/// claimed in the region.
fn requested_network(asked: &wire::CreateNetwork) -> Result<DockerNetwork, Error> {
    let pools = asked.ipv4.iter().flatten();
    if !pools.clone().any(|pool| pool.address_space == ipam::ADDRESS_SPACE) {
        return Err(Error::invalid("the network does not use warren's IPAM driver")
            .hint("run `warren network create NAME` instead, and in a Compose file write `{ name: NAME, external: true }`; \
                 or add --ipam-driver warren --ipam-opt network=NAME"));
    }
    let generic = asked.options.as_ref().and_then(|options| options.get(wire::GENERIC));
    let option = |key: &str| generic?.get(key)?.as_str();
    let named = option(engine::NETWORK)
        .ok_or_else(|| Error::invalid("no private network specified").hint("add --opt network=NAME"))?;
    let network = named.parse().map_err(|e| Error::invalid(format!("{e}")))?;
    Ok(DockerNetwork {
        network,
        ifname_prefix: option(options::IFNAME_PREFIX).and_then(|prefix| prefix.parse().ok()),
    })
}

impl Driver {
    /// Saves which private network the Docker network maps to. The driver cannot rely on looking this up later, because
    /// Docker's API is unavailable while Docker restarts its containers.
    pub(super) async fn create_network(&self, asked: wire::CreateNetwork) -> Result<Value, Error> {
        let network = requested_network(&asked)?;
        self.save_network(&asked.network, &network).await?;
        Ok(json!({}))
    }

    async fn save_network(&self, id: &str, network: &DockerNetwork) -> Result<(), Error> {
        let written = self.api.agent.store.put_docker_network(id, network).await;
        written.map_err(|e| Error::failed(e.to_string()))
    }

    /// Also creates the network again if the region still has it, so that it exists when `docker network prune` returns.
    /// Docker already treats the old network's name as free.
    pub(super) async fn delete_network(&self, asked: wire::DeleteNetwork) -> Result<Value, Error> {
        let removed = self.api.agent.store.remove_docker_network(&asked.network).await;
        removed.map_err(|e| Error::failed(e.to_string()))?;
        if !*self.api.runtime_networks.is_removing.borrow() {
            self.api.runtime_networks.update().await;
        }
        Ok(json!({}))
    }

    /// Only stores the address and the options for Join. The container cannot be identified until Join, whose request lacks the
    /// address.
    pub(super) fn create_endpoint(&self, asked: wire::CreateEndpoint) -> Result<Value, Error> {
        let address = asked.interface.as_ref().and_then(wire::Interface::address).ok_or_else(|| {
            Error::invalid("the endpoint has no address").hint("create the network with --ipam-driver warren")
        })?;
        if asked.interface.is_some_and(|interface| !interface.mac.is_empty()) {
            return Err(Error::invalid("an interface in a private network has no MAC address, because it is WireGuard")
                .hint("omit --mac-address (in Compose: mac_address), or set it for a bridge network of the container"));
        }
        let ifname = asked.options.as_ref().and_then(|all| all.get(options::IFNAME)?.as_str());
        let endpoint = CreatedEndpoint { address, ifname_prefix: ifname.and_then(options::prefix_for) };
        self.created.send_modify(|created| _ = created.insert(asked.endpoint, endpoint));
        Ok(json!({ "Interface": {} }))
    }

    pub(super) async fn join(&self, asked: wire::JoinRequest) -> Result<Value, Error> {
        let started = Instant::now();
        let joined = self.bound(asked).await;
        self.api.metrics.attached("docker", started.elapsed(), joined.is_ok());
        joined
    }

    async fn bound(&self, asked: wire::JoinRequest) -> Result<Value, Error> {
        let created = self.created.borrow().get(&asked.endpoint).cloned();
        self.created.send_modify(|created| _ = created.remove(&asked.endpoint));
        let written = self.api.agent.store.docker_network(&asked.network).ok().flatten();
        let address = created.as_ref().map(|created| created.address);
        let binding =
            self.binding(&asked, written.as_ref().map(|written| written.network.clone()), address).await?;
        let prefix = created.and_then(|created| created.ifname_prefix).or_else(|| written?.ifname_prefix);
        let members = self.api.agent.members.clone();
        let (entry, _) = super::detached(async move { members.bind_endpoint(binding).await }).await?;
        let prefix = prefix.as_ref().map_or(entry.claim.ifname_prefix(), IfnamePrefix::as_str);
        let joined = json!({
            // The interface's name on the host, and the prefix of its name in the container.
            "InterfaceName": { "SrcName": entry.ifname, "DstPrefix": prefix },
            "StaticRoutes": [{ "Destination": entry.claim.subnet, "RouteType": wire::CONNECTED, "NextHop": "" }],
            // Keeps the container out of `docker_gwbridge`, also if the Docker network is older than the setting.
            "DisableGatewayService": entry.claim.is_internal(),
        });
        // Docker moves the interface after this response, and before the container's first process starts.
        tokio::spawn(self.api.agent.members.clone().follow_sandbox(entry));
        Ok(joined)
    }

    /// The member to create. While Docker is starting, the member's container cannot be identified; the watcher
    /// identifies it later.
    async fn binding(
        &self,
        asked: &wire::JoinRequest,
        written: Option<IdOrName<NetworkId>>,
        created: Option<Ipv4Addr>,
    ) -> Result<EndpointBinding, Error> {
        let silent = || Error::timeout("Docker did not say which container the endpoint belongs to");
        let endpoint_details = tokio::time::timeout(ENGINE_TIMEOUT, self.endpoint_details(asked))
            .await
            .unwrap_or_else(|_| Err(silent()));
        let (network, address, naming) = match (endpoint_details, written.clone(), created) {
            (Ok((network, address, naming)), ..) => (network, address, Some(naming)),
            (Err(error), Some(network), Some(address)) if is_no_response(&error) => (network, address, None),
            (Err(error), ..) => return Err(error),
        };
        if written.is_none() {
            self.save_network(
                &asked.network,
                &DockerNetwork { network: network.clone(), ifname_prefix: None },
            )
            .await?;
        }
        let (endpoint, sandbox) = (asked.endpoint.clone(), asked.sandbox.clone());
        Ok(EndpointBinding { network, address, endpoint, sandbox, spec: naming })
    }

    /// Asks Docker which container is joining, because the Join request does not say. Inspecting the container would
    /// block, because Docker holds the container's lock during the call, but listing endpoints and containers does not.
    async fn endpoint_details(
        &self,
        asked: &wire::JoinRequest,
    ) -> Result<(IdOrName<NetworkId>, Ipv4Addr, MemberSpec), Error> {
        let network = self.engine.network(&asked.network).await?;
        let id = private_network(&network)?;
        let endpoint = network.containers.values().find(|e| e.endpoint == asked.endpoint);
        let endpoint = endpoint.ok_or_else(|| {
            let detail = format!("Docker has no endpoint {} in {}", asked.endpoint, network.name);
            Error::not_found(detail)
        })?;
        let address = endpoint
            .address()
            .ok_or_else(|| Error::invalid(format!("container {} has no address", endpoint.name)))?;
        let listed = self.engine.listed(&endpoint.name).await?;
        let known = self.api.state.borrow().journal.host.inventories.image_labels(&listed.image).cloned();
        let of_image = self.engine.image_labels(&listed.image, &listed.labels, known).await?;
        let labels = labels::own(&listed.labels, of_image.as_ref());
        Ok((id, address, labels::naming(&endpoint.name, &labels)?))
    }

    /// After Leave, Docker moves the interface back to the host, unless the agent was faster in removing it.
    pub(super) async fn delete_endpoint(&self, asked: wire::Leave) -> Result<Value, Error> {
        let journal = self.api.state.borrow().journal.clone();
        let member =
            journal.all().find(|e| e.endpoint_id() == Some(&asked.endpoint)).map(|e| e.member.clone());
        let answer = self.leave(asked).await;

        if let Some(member) = member {
            tokio::task::spawn_blocking(move || {
                let ifname = Entry::ifname_on_host(&member);
                if let Err(error) = remove_returned_interface(member.as_str(), &ifname) {
                    tracing::warn!("cannot remove the interface {ifname} from the host: {error}");
                }
            });
        }
        answer
    }

    /// Detaches the member.
    pub(super) async fn leave(&self, asked: wire::Leave) -> Result<Value, Error> {
        self.created.send_modify(|created| _ = created.remove(&asked.endpoint));
        let entry = {
            let state = self.api.state.borrow();
            state.journal.live().find(|e| e.endpoint_id() == Some(&asked.endpoint)).cloned()
        };
        if let Some(entry) = entry {
            super::detached(self.api.agent.members.clone().detach(entry)).await?;
        }
        Ok(json!({}))
    }
}

/// Whether Docker failed to respond at all, rather than responding with an error.
fn is_no_response(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Timeout | ErrorKind::Failed)
}

/// The private network of a Docker network.
fn private_network(network: &Network) -> Result<IdOrName<NetworkId>, Error> {
    let (addresses, links) =
        (network.ipam.options.get(engine::NETWORK), network.options.get(engine::NETWORK));
    let named = addresses
        .or(links)
        .ok_or_else(|| Error::invalid(format!("Docker network {} has no private network", network.name)))?;
    if let (Some(addresses), Some(links)) = (addresses, links)
        && addresses != links
    {
        let detail = format!(
            "Docker network {} has two private networks: {addresses} for --ipam-opt, {links} for --opt",
            network.name
        );
        return Err(Error::invalid(detail).hint("create it again with the same network for both"));
    }
    named.parse().map_err(|e| Error::invalid(format!("{}: {e}", network.name)))
}
