//! Guests: laptops and phones with the stock WireGuard app. Each has a namespace that is attached like a container, and the
//! gate connects the device to it. See docs/design/guests.md.

mod access;
mod book;
mod builder;
mod endpoint;
mod entrance;
mod file;
mod listing;
mod moving;
mod notes;
mod report;
mod request;
mod row;

use std::sync::Arc;
use std::time::Duration;

use gossip::id::{HostId, ProcessType};
use gossip::record::PublicKey;
use netplumb::kernel::Kernel;
use netplumb::state::PrivateKey;
use node_agent::{AgentState, Handle, Registry, TICK, lost_at_restart, stopping};
use node_state::config::Config;
use node_state::error::Error;
use node_state::host::model::{Guest, ItemFile, ItemId};
use node_state::metrics::Samples;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use self::access::open_guests;
use self::builder::{GuestBuilder, expired_or_removed};
use self::entrance::Entrance;
pub use self::entrance::remove_namespaces;
pub use self::listing::GuestList;
use self::listing::ListGuests;
use self::report::GuestReport;
pub use self::request::{GUESTS_MAX, GuestRequest};
pub use self::row::{GuestRow, GuestState};
use crate::access::wait_until_compared;
use crate::members::Members;

/// How late an expiry may take effect.
const GATE_INTERVAL: Duration = Duration::from_millis(500);

/// The pause after a guest could not be built.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A new guest.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AddedGuest {
    /// The guest as it is listed.
    #[serde(flatten)]
    pub row: GuestRow,
    /// The file for the device's WireGuard app. It has the device's private key, which the host does not keep.
    pub file: String,
    /// The UDP port that this host's firewall has to admit.
    pub port: u16,
    /// What the operator should know.
    pub notes: Vec<String>,
}

/// The guests of this host.
pub struct Guests<K> {
    handle: Handle,
    config: Config,
    entrance: Arc<Entrance>,
    builder: GuestBuilder<K>,
    /// Held while the builder works. Ending a guest's access does not wait for it.
    turn: tokio::sync::Mutex<()>,
}

/// The wall clock, in seconds since 1970.
pub fn now_s() -> u64 {
    gossip::unix_ns() / 1_000_000_000
}

impl<K: Kernel> Guests<K> {
    pub(crate) fn start(
        handle: &Handle,
        registry: &mut Registry,
        config: &Config,
        members: Arc<Members<K>>,
    ) -> Arc<Guests<K>> {
        let entrance = Arc::new(Entrance::new(handle, config));
        let builder = GuestBuilder {
            handle: handle.clone(),
            members,
            entrance: entrance.clone(),
            failures: Mutex::default(),
        };
        let guests = Arc::new(Guests {
            handle: handle.clone(),
            config: config.clone(),
            entrance,
            builder,
            turn: tokio::sync::Mutex::default(),
        });

        let source = guests.clone();
        registry.findings.add(move |state, _| source.report(state).findings());
        registry.answer(&guests, async |guests: Arc<Self>, _, ListGuests| Some(guests.rows()));
        guests
    }

    /// Serves the stored guests until the agent stops.
    pub async fn run(self: Arc<Self>) {
        self.entrance.load_sightings();
        // Both fail only while the agent stops.
        _ = tokio::join!(self.keep_built(), self.keep_gate_current());
    }

    /// Saves where the devices are now, so that the next agent calls them there.
    pub async fn save_sightings(&self) -> Result<(), Error> {
        self.update_gate().await
    }

    /// Adds a guest. A failure leaves nothing behind.
    pub async fn add(self: Arc<Self>, request: GuestRequest) -> Result<AddedGuest, Error> {
        let _turn = self.turn.lock().await;
        let device_key = PrivateKey::generate();
        let guest = request.check(
            &self.config,
            &self.handle.snapshot(),
            PublicKey(device_key.public().0),
            now_s(),
        )?;

        let replaced = moving::replaced_by(&guest, &self.handle.snapshot());
        let stored = guest.clone();
        let gate_key = self.handle.change(|local| book::insert(local, stored)).await?;
        if let Err(error) = self.build_new(&guest).await {
            self.handle.change(move |local| book::remove(local, &guest.name)).await?;
            self.update_namespaces().await;
            return Err(error);
        }

        let state = self.handle.snapshot();
        let mut notes = Vec::from_iter(replaced.iter().filter_map(|former| former.note(&state)));
        notes.extend(notes::about(&guest, &self.config, &state));
        if !replaced.is_empty() {
            self.handle.change(move |local| moving::withdraw(local, &replaced)).await?;
            // The new guest exists, so its file has to be shown.
            let saved = self.handle.wait_for_disk(ItemId::Host(ItemFile::ACCESS)).await;
            notes.extend(saved.err().map(|error| error.one_line()));
        }

        let known = &state.networks;
        let networks = Vec::from_iter(
            guest.networks.iter().filter_map(|joined| known.get(joined.network.id(&state.here.region))),
        );
        Ok(AddedGuest {
            row: self.report(&state).row(&guest),
            file: file::text(&guest, &device_key, gate_key, &networks),
            port: guest.port,
            notes,
        })
    }

    async fn build_new(&self, guest: &Guest) -> Result<(), Error> {
        self.handle.wait_for_disk(ItemId::Host(ItemFile::GUESTS)).await?;
        self.builder.update_namespaces().await?;
        if let Some(error) = self.entrance.status().error {
            return Err(error);
        }
        self.builder.complete(guest).await?;

        if guest.expires_s.is_some_and(|expires_s| now_s() >= expires_s) {
            return Err(expired_or_removed(guest));
        }
        Ok(())
    }

    /// Ends a guest's access, and then removes the rest.
    pub async fn remove(self: Arc<Self>, name: ProcessType) -> Result<(), Error> {
        let removed = name.clone();
        if !self.handle.change(move |local| book::remove(local, &removed)).await? {
            return Err(self.not_here(&name).await);
        }
        self.update_gate().await?;

        let _turn = self.turn.lock().await;
        self.update_namespaces().await;
        self.handle.wait_for_disk(ItemId::Host(ItemFile::GUESTS)).await.map_err(lost_at_restart)
    }

    async fn not_here(&self, name: &ProcessType) -> Error {
        let hint = match self.list().await.guests.iter().find(|guest| guest.name == *name) {
            Some(guest) => format!("run `{}` on {}", guest.remove_command, guest.host),
            None => "`warren guest ls` lists all guests".to_owned(),
        };
        Error::not_found(format!("this host has no guest {name}")).hint(hint)
    }

    /// The guests of all hosts.
    pub async fn list(&self) -> GuestList {
        listing::of_region(&self.handle, self.rows()).await
    }

    /// One guest of any host.
    pub async fn find(&self, host: &HostId, name: &ProcessType) -> Option<GuestRow> {
        let rows = if *host == self.handle.host {
            self.rows()
        } else {
            listing::of_host(&self.handle, &self.handle.snapshot(), host.clone()).await.guests
        };
        rows.into_iter().find(|guest| guest.name == *name)
    }

    /// Adds the metrics.
    pub fn sample(&self, samples: &mut Samples, state: &AgentState) {
        self.report(state).sample(samples);
    }

    fn rows(&self) -> Vec<GuestRow> {
        self.report(&self.handle.snapshot()).rows()
    }

    fn report<'a>(&'a self, state: &'a AgentState) -> GuestReport<'a> {
        let failures = self.builder.failures.lock().clone();
        GuestReport {
            config: &self.config,
            state,
            entrance: self.entrance.status(),
            failures,
            now_s: now_s(),
        }
    }

    async fn keep_built(&self) -> Result<(), Error> {
        // Guests that are still attached need not wait.
        let turn = self.turn.lock().await;
        self.update_namespaces().await;
        drop(turn);
        wait_until_compared(&self.handle).await?;

        loop {
            let turn = self.turn.lock().await;
            self.update_namespaces().await;
            drop(turn);

            // One at a time, so that at a boot the containers do not wait behind all guests.
            let mut pause = TICK;
            for guest in open_guests(&self.handle.snapshot(), now_s()) {
                let _turn = self.turn.lock().await;
                if self.builder.complete(guest).await.is_err() {
                    pause = RETRY_INTERVAL;
                }
            }

            self.wait_for_guests().await?;
            sleep(pause).await;
        }
    }

    async fn keep_gate_current(&self) -> Result<(), Error> {
        loop {
            self.wait_for_guests().await?;
            sleep(GATE_INTERVAL).await;
            self.update_gate().await?;

            let sightings = self.entrance.status().sightings;
            let journal = self.handle.state.borrow().journal.clone();
            if journal.host.guests().any(|guest| book::is_stale(guest, &sightings, now_s())) {
                self.handle.change(move |local| book::update(local, &sightings)).await?;
            }
        }
    }

    async fn wait_for_guests(&self) -> Result<(), Error> {
        self.handle.state.clone().wait_for(has_guests).await.map(drop).map_err(|_| stopping())
    }

    async fn update_gate(&self) -> Result<(), Error> {
        let entrance = self.entrance.clone();
        spawn_blocking(move || entrance.update_gate()).await.map_err(|_| stopping())
    }

    async fn update_namespaces(&self) {
        if let Err(error) = self.builder.update_namespaces().await {
            tracing::warn!("cannot remove all that a former guest has left: {error}");
        }
    }
}

/// Members outlive their guests if `guests.json` is lost.
fn has_guests(state: &AgentState) -> bool {
    state.journal.host.guests().any(|guest| !guest.has_expired)
        || state.journal.live().any(|entry| entry.discovery.guest)
}
