//! Networks: creating, changing and removing them, and allocating their resources. A network that was created exists
//! even when it has no members.

pub(crate) mod allocate;
mod capacity;
mod change;
mod findings;
mod fullness;
mod heirs;
pub mod records;
pub mod removal;
pub mod subnets;
mod usage;

use gossip::id::{IdOrName, NetworkId};
use ipnet::Ipv4Net;
use node_agent::{Handle, Registry, TICK, interval, lost_at_restart};
use node_state::error::Error;
use node_state::host::EventKind;
use node_state::host::model::ItemId;

pub use change::NetworkChange;

use self::allocate::run_rounds;

/// Changes the networks of this host.
pub struct NetworkAdmin {
    handle: Handle,
}

impl NetworkAdmin {
    pub(crate) fn start(handle: &Handle, registry: &mut Registry) -> NetworkAdmin {
        registry.answer(handle, allocate::coordinate);
        registry.answer(handle, removal::answer);
        registry.findings.add(findings::all);
        registry.spawn(expire_removals(handle.clone()));
        registry.spawn(heirs::keep_networks(handle.clone()));
        NetworkAdmin { handle: handle.clone() }
    }

    /// Creates a network, with the given subnet or an automatically chosen one. It is on disk when this returns.
    pub async fn create(
        &self,
        network: IdOrName<NetworkId>,
        subnet: Option<Ipv4Net>,
        ipv6: bool,
        change: NetworkChange,
    ) -> Result<(), Error> {
        check_network_name(&network.to_string())?;
        let id = network.id(&self.handle.region);
        let is_new = !self.handle.snapshot().journal.created_networks().contains_key(&id);
        let (written, settings) = (network.clone(), change.clone());
        run_rounds(&self.handle, move |local, attempt| {
            settings
                .domains(local.resources().ledger.networks.get(written.id(&local.here.region)).as_ref())?;
            records::create_network(local, written, subnet, ipv6, &settings, attempt)
        })
        .await?;
        if let Err(error) = self.handle.wait_for_disk(ItemId::Network(id)).await {
            if is_new {
                // Other hosts may keep the network too, so this is no removal for the region.
                self.handle.change(move |local| local.networks_mut().remove(id)).await?;
                let what = format!("network {network} could not be saved, so its creation was undone");
                self.handle.record(EventKind::NetworkRemoved, what).await;
            }
            return Err(error);
        }
        if change == NetworkChange::default() { Ok(()) } else { self.update(network, change).await }
    }

    /// Removes a network without members.
    pub async fn remove(&self, network: IdOrName<NetworkId>) -> Result<(), Error> {
        removal::remove(&self.handle, network).await
    }

    /// Fails if [`update`](Self::update) would refuse this change.
    pub async fn check_update(
        &self,
        network: IdOrName<NetworkId>,
        change: NetworkChange,
    ) -> Result<(), Error> {
        self.handle
            .change(move |local| change.domains(Some(&records::own_record(local, &network)?)).map(drop))
            .await?
    }

    /// Changes the settings of a network.
    pub async fn update(&self, network: IdOrName<NetworkId>, change: NetworkChange) -> Result<(), Error> {
        let id = network.id(&self.handle.region);
        self.handle.change(move |local| records::update_network(local, &network, &change)).await??;
        // Each member is stored with the settings of its network.
        let journal = self.handle.snapshot().journal;
        for entry in journal.live_in(id) {
            self.handle.wait_for_disk(ItemId::Member(entry.member.clone())).await.map_err(lost_at_restart)?;
        }
        self.handle.wait_for_disk(ItemId::Network(id)).await.map_err(lost_at_restart)
    }
}

async fn expire_removals(handle: Handle) -> Result<(), Error> {
    let mut tick = interval(TICK);
    loop {
        tick.tick().await;
        handle.change(removal::expire_removed_networks).await?;
    }
}

/// Checks that a network name is not reserved.
///
/// # Errors
/// A container runtime uses the name for a network of its own, or `<name>.internal` is a well-known domain.
pub fn check_network_name(name: &str) -> Result<(), Error> {
    let why = match name {
        "bridge" | "container" | "default" | "docker_gwbridge" | "host" | "ingress" | "none" | "ns"
        | "pasta" | "podman" | "slirp4netns" | "warren-private" => "Docker or Podman uses it".to_owned(),
        "compute" | "containers" | "docker" | "ec2" | "google" => {
            format!("it would hide the domain {name}.internal")
        }
        _ => return Ok(()),
    };
    Err(Error::invalid(format!("the network name {name} is reserved: {why}")).hint("choose another name"))
}
