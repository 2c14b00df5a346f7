//! Gives each guest that may connect a namespace and its members, and takes them from all others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use gossip::record::MemberState;
use netplumb::kernel::Kernel;
use node_agent::{AgentState, Handle, stopping};
use node_state::error::Error;
use node_state::host::allocation::allocator::AllocationError;
use node_state::host::model::{Guest, GuestNetwork};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::access::open_guests;
use super::entrance::Entrance;
use super::now_s;
use crate::members::Members;
use crate::members::attach::{AttachOptions, AttachRequest, Balance, Netns};
use crate::networks::records::is_removed;

/// Calls must not overlap.
pub(super) struct GuestBuilder<K> {
    pub(super) handle: Handle,
    pub(super) members: Arc<Members<K>>,
    pub(super) entrance: Arc<Entrance>,
    /// Why guests are incomplete, by their ids.
    pub(super) failures: Mutex<BTreeMap<String, Error>>,
}

/// The networks in which a guest has no member.
pub(super) fn missing_networks<'g>(guest: &'g Guest, state: &AgentState) -> Vec<&'g GuestNetwork> {
    let members = state.journal.live().filter(|entry| entry.discovery.guest && entry.process == guest.name);
    let joined = BTreeSet::from_iter(
        members.filter(|entry| entry.state == MemberState::Ready).map(|entry| entry.network),
    );
    guest.networks.iter().filter(|wanted| !joined.contains(&wanted.network.id(&state.here.region))).collect()
}

pub(super) fn expired_or_removed(guest: &Guest) -> Error {
    Error::conflict(format!("the guest {} expired or was removed before it was ready", guest.name))
        .hint("add it again, for a longer time")
}

impl<K: Kernel> GuestBuilder<K> {
    /// Opens and removes namespaces, and detaches the members that are in none of them. This needs no other host, so
    /// connections continue soon after a restart.
    pub(super) async fn update_namespaces(&self) -> Result<(), Error> {
        let state = self.handle.snapshot();
        let entrance = self.entrance.clone();
        let unopened =
            spawn_blocking(move || open_namespaces(&entrance, &state)).await.map_err(|_| stopping())?;

        let state = self.handle.snapshot();
        let guests = open_guests(&state, now_s());
        let ids = BTreeSet::from_iter(guests.iter().map(|guest| guest.id()));
        self.failures.lock().retain(|id, _| ids.contains(id));
        for (id, error) in unopened {
            self.note_failure(id, error);
        }

        // A return to an earlier release can leave a guest's member without its flag.
        let cookies = BTreeSet::from_iter(
            guests.iter().filter_map(|guest| self.entrance.netns(guest)).map(|netns| netns.cookie),
        );
        let strays = state
            .journal
            .live()
            .filter(|entry| entry.discovery.guest != cookies.contains(&entry.netns.cookie));
        let detached = self.members.clone().detach_all(strays.cloned().collect()).await;

        let entrance = self.entrance.clone();
        spawn_blocking(move || entrance.retain_namespaces(&ids)).await.map_err(|_| stopping())??;
        detached
    }

    /// Attaches a guest's namespace to the networks that it lacks.
    pub(super) async fn complete(&self, guest: &Guest) -> Result<(), Error> {
        let Some(netns) = self.entrance.netns(guest) else {
            let failure = self.failures.lock().get(&guest.id()).cloned();
            return Err(failure.unwrap_or_else(|| expired_or_removed(guest)));
        };

        let options = AttachOptions {
            app: Some(Guest::APP.parse().expect("it is a name")),
            process: guest.name.clone(),
            // Only one host can get this ordinal, and so this name.
            ordinal: Some(1),
            balance: Some(Balance::Off),
            is_guest: true,
            ..AttachOptions::new(Netns::Path(netns.path))
        };
        let missing = missing_networks(guest, &self.handle.state.borrow());
        let results =
            join_all(missing.into_iter().map(|network| self.attach(network, options.clone()))).await;

        if let Some(error) = results.into_iter().find_map(Result::err) {
            self.note_failure(guest.id(), error.clone());
            return Err(error);
        }
        self.failures.lock().remove(&guest.id());
        Ok(())
    }

    async fn attach(
        &self,
        GuestNetwork { network, subnet, .. }: &GuestNetwork,
        options: AttachOptions,
    ) -> Result<(), Error> {
        // The attach would create the network again, without its settings.
        let state = self.handle.snapshot();
        if is_removed(&state.view, &state.journal, network.id(&state.here.region)) {
            return Err(Error::not_found(format!("the network {network} was removed"))
                .hint(format!("create it again with `warren network create {network} --subnet {subnet}`")));
        }

        let container = format!("{}.{}", options.process, Guest::APP);
        let request = AttachRequest { network: network.clone(), container, options };
        self.members.clone().attach(request).await.map_err(with_guest_hint)?;
        Ok(())
    }

    fn note_failure(&self, id: String, error: Error) {
        if self.failures.lock().insert(id.clone(), error.clone()).is_none() {
            tracing::warn!(id, "cannot set up a guest: {error}");
        }
    }
}

/// `warren guest add` has no flags for ordinals.
fn with_guest_hint(error: Error) -> Error {
    if error.hint.as_deref() != Some(AllocationError::ORDINAL_HINT) {
        return error;
    }

    let hint =
        "choose another name, or remove that guest there; if that host has lost it, try again in two minutes";
    Error { hint: Some(hint.to_owned()), ..error }
}

/// Returns the failures by guest id.
fn open_namespaces(entrance: &Entrance, state: &AgentState) -> BTreeMap<String, Error> {
    let mut failures = BTreeMap::new();
    for guest in open_guests(state, now_s()) {
        if let Err(error) = entrance.open_namespace(guest) {
            failures.insert(guest.id(), error);
        }
    }
    entrance.update_gate();
    failures
}
