//! What guests need besides their members: the gate, their namespaces, and a file that tells the next agent where they are.
//! Everything here may block.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::{fs, io};

use netplumb::gate::{AdmittedGuest, Gate, GateActivity, UdpPath};
use netplumb::netlink::guest::{GuestNamespace, GuestNamespaces};
use netplumb::state::{NetnsRef, PrivateKey, PublicKey};
use node_agent::Handle;
use node_agent::store::{gone, write_whole};
use node_state::config::Config;
use node_state::error::Error;
use node_state::host::model::Guest;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::access::open_guests;
use super::now_s;

const SIGHTINGS: &str = "sightings.json";

/// How old the time of a saved sighting may get.
const SIGHTING_PRECISION_S: u64 = 10;

/// Where and when a device was last heard.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct GuestSighting {
    pub(super) path: UdpPath,
    pub(super) at_s: u64,
}

/// The state of the entrance at one moment.
pub(super) struct EntranceStatus {
    pub(super) activity: GateActivity,
    /// By guest id. They include those of earlier agents since the boot.
    pub(super) sightings: BTreeMap<String, GuestSighting>,
    /// Why the gate does not work.
    pub(super) error: Option<Error>,
}

pub(super) struct Entrance {
    handle: Handle,
    directory: PathBuf,
    port: u16,
    name_server: SocketAddrV4,
    /// By guest id.
    namespaces: Mutex<BTreeMap<String, GuestNamespace>>,
    state: Mutex<EntranceState>,
}

#[derive(Default)]
struct EntranceState {
    gate: Option<KeyedGate>,
    error: Option<Error>,
    sightings: BTreeMap<String, GuestSighting>,
}

struct KeyedGate {
    key: PrivateKey,
    gate: Gate,
}

fn directory(run_dir: &Path) -> PathBuf {
    run_dir.join("guests")
}

/// Removes the guests' namespaces and files from a host whose agent has stopped.
pub fn remove_namespaces(run_dir: &Path) -> Result<(), Error> {
    remove_all_but(&directory(run_dir), &BTreeSet::new())
}

fn remove_all_but(directory: &Path, ids: &BTreeSet<String>) -> Result<(), Error> {
    let mounts = GuestNamespaces::new(directory);
    for id in mounts.names().map_err(|error| Error::from(&error))? {
        if !ids.contains(&id) {
            mounts.remove(&id).map_err(|error| Error::from(&error))?;
        }
    }

    if ids.is_empty() {
        gone(fs::remove_dir_all(directory))
            .map_err(|error| Error::failed(format!("cannot remove {}: {error}", directory.display())))?;
    }
    Ok(())
}

impl Entrance {
    pub(super) fn new(handle: &Handle, config: &Config) -> Entrance {
        Entrance {
            handle: handle.clone(),
            directory: directory(&config.run_dir),
            port: config.guests.port,
            name_server: config.dns.listener(),
            namespaces: Mutex::default(),
            state: Mutex::default(),
        }
    }

    /// Without the file, devices reconnect by themselves, only later.
    pub(super) fn load_sightings(&self) {
        let bytes = fs::read(self.directory.join(SIGHTINGS)).unwrap_or_default();
        self.state.lock().sightings = serde_json::from_slice(&bytes).unwrap_or_default();
    }

    pub(super) fn status(&self) -> EntranceStatus {
        let state = self.state.lock();
        let activity = state.gate.as_ref().map(|open| open.gate.activity()).unwrap_or_default();
        EntranceStatus { activity, sightings: state.sightings.clone(), error: state.error.clone() }
    }

    /// A guest's namespace, if it is open.
    pub(super) fn netns(&self, guest: &Guest) -> Option<NetnsRef> {
        self.namespaces.lock().get(&guest.id()).map(|open| open.netns.clone())
    }

    /// Creates a guest's namespace, repairs it, or takes it over from the previous agent.
    pub(super) fn open_namespace(&self, guest: &Guest) -> Result<(), Error> {
        let id = guest.id();
        if self.namespaces.lock().get(&id).is_some_and(GuestNamespace::is_intact) {
            return Ok(());
        }

        tracing::debug!(id, "opening a guest's namespace");
        self.namespaces.lock().remove(&id);
        let name_server = guest.has_dns.then_some(self.name_server);
        let namespace = GuestNamespaces::new(&self.directory).open(&id, guest.gateway, name_server);
        self.namespaces.lock().insert(id, namespace.map_err(|error| Error::from(&error))?);
        Ok(())
    }

    /// Removes the namespaces of all other guests.
    pub(super) fn retain_namespaces(&self, ids: &BTreeSet<String>) -> Result<(), Error> {
        self.namespaces.lock().retain(|id, _| ids.contains(id));
        remove_all_but(&self.directory, ids)
    }

    /// Makes the gate admit exactly the guests that may connect now. It is closed if there are none.
    pub(super) fn update_gate(&self) {
        // The snapshot is taken under the lock, so that an older one cannot admit a removed guest again.
        let mut state = self.state.lock();
        let agent = self.handle.snapshot();
        let guests = open_guests(&agent, now_s());

        let error = match &agent.journal.host.guest_book {
            Some(book) if !guests.is_empty() => self.admit(&mut state, &book.key, &guests).err(),
            _ => {
                state.gate = None;
                None
            }
        };
        let error = error.map(|error| {
            Error::conflict(format!("cannot use UDP port {} for guests: {error}", self.port)).hint(format!(
                "stop the program that `ss -ulpn sport = {}` shows, or set `guests.port` and restart the agent",
                self.port
            ))
        });
        if let Some(error) = &error
            && state.error.is_none()
        {
            tracing::warn!("{error}");
        }
        state.error = error;

        let sightings = state.latest_sightings(agent.journal.host.guests());
        if sightings != state.sightings {
            let bytes = serde_json::to_vec(&sightings).expect("plain fields are serializable");
            if let Err(error) = write_whole(&self.directory.join(SIGHTINGS), &bytes, 0o600, true) {
                tracing::debug!(%error, "cannot save where the guests are");
            }
            state.sightings = sightings;
        }
    }

    fn admit(&self, state: &mut EntranceState, key: &PrivateKey, guests: &[&Guest]) -> io::Result<()> {
        let open = match state.gate.take().filter(|open| open.key == *key) {
            Some(open) => open,
            None => KeyedGate { key: key.clone(), gate: Gate::open(self.port, key)? },
        };

        let mut admitted = BTreeMap::new();
        for guest in guests {
            let id = guest.id();
            let Some(tun) = self.namespaces.lock().get(&id).map(|namespace| namespace.tun.clone()) else {
                continue;
            };
            let former_path = state.sightings.get(&id).map(|sighting| sighting.path);
            admitted.insert(
                PublicKey(guest.public_key.0),
                AdmittedGuest { address: guest.address(), tun, former_path },
            );
        }
        state.gate.insert(open).gate.admit(&admitted)
    }
}

impl EntranceState {
    fn latest_sightings<'g>(
        &self,
        guests: impl Iterator<Item = &'g Guest>,
    ) -> BTreeMap<String, GuestSighting> {
        let activity = self.gate.as_ref().map(|open| open.gate.activity()).unwrap_or_default();
        let mut sightings = BTreeMap::new();
        for guest in guests {
            let mut sighting = self.sightings.get(&guest.id()).copied();
            if let Some(new) = GuestSighting::at_gate(&activity, guest)
                && sighting.is_none_or(|old| {
                    old.path != new.path || old.at_s.abs_diff(new.at_s) >= SIGHTING_PRECISION_S
                })
            {
                sighting = Some(new);
            }
            sightings.extend(sighting.map(|sighting| (guest.id(), sighting)));
        }
        sightings
    }
}

impl GuestSighting {
    /// None if this gate has not heard the guest.
    pub(super) fn at_gate(activity: &GateActivity, guest: &Guest) -> Option<GuestSighting> {
        let tunnel = activity.tunnels.get(&PublicKey(guest.public_key.0))?;
        Some(GuestSighting { path: tunnel.path?, at_s: now_s().saturating_sub(tunnel.silence?.as_secs()) })
    }
}
