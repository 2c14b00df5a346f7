//! A guest as the API lists it. Pure.

use std::fmt;
use std::net::SocketAddr;

use gossip::id::{HostId, IdOrName, NetworkId, ProcessType};
use node_state::text::{duration, schema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::file::KEEPALIVE_S;

/// A connected device may lose one keepalive.
pub(super) const SILENCE_MAX_S: u64 = 2 * KEEPALIVE_S + 10;

/// A laptop or a phone that may connect to a host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct GuestRow {
    /// Its name.
    #[schemars(with = "schema::ProcessType")]
    pub name: ProcessType,
    /// The host that it connects to.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// Its networks.
    #[schemars(with = "Vec<schema::Network>")]
    pub networks: Vec<IdOrName<NetworkId>>,
    /// The ids of those networks in which its host serves it now.
    #[serde(default)]
    #[schemars(with = "Vec<schema::NetworkId>")]
    pub served_networks: Vec<NetworkId>,
    /// The state of its tunnel. If that is unknown, its addresses and times are null.
    pub state: GuestState,
    /// Why it is cut off, or why its state is unknown.
    pub reason: Option<String>,
    /// The name or address and the port in its file.
    pub endpoint: Option<String>,
    /// The address and port from which the device has last sent, since its host's boot.
    pub device: Option<SocketAddr>,
    /// When the device has last sent a packet, in seconds since 1970. After its host's boot, up to an hour too early.
    pub last_seen_s: Option<u64>,
    /// When its access ends, in seconds since 1970.
    pub expires_s: Option<u64>,
    /// The command that removes it, to be run on its host.
    pub remove_command: String,
}

/// The state of a guest's tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum GuestState {
    /// The device has sent a packet within the last minute.
    Connected,
    /// The device has connected before.
    Offline,
    /// The device has never completed a handshake.
    NeverConnected,
    /// Its time is over.
    Expired,
    /// Its host cannot serve it, or not in all of its networks.
    CutOff,
    /// Its host has not answered.
    #[serde(other)]
    Unknown,
}

/// The name in JSON.
impl fmt::Display for GuestState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

pub(super) fn remove_command(name: &ProcessType) -> String {
    format!("warren guest rm {name}")
}

impl GuestRow {
    /// A guest of which only the name is known.
    pub(super) fn named(name: &ProcessType, host: &HostId) -> GuestRow {
        GuestRow {
            name: name.clone(),
            host: host.clone(),
            networks: Vec::new(),
            served_networks: Vec::new(),
            state: GuestState::Unknown,
            reason: None,
            endpoint: None,
            device: None,
            last_seen_s: None,
            expires_s: None,
            remove_command: remove_command(name),
        }
    }

    /// The same guest, without the trouble that it has only in other networks.
    pub(crate) fn within(&self, network: NetworkId, now_s: u64) -> GuestRow {
        if self.state != GuestState::CutOff || !self.served_networks.contains(&network) {
            return self.clone();
        }

        let state = match self.last_seen_s {
            Some(seen_s) if now_s.saturating_sub(seen_s) <= SILENCE_MAX_S => GuestState::Connected,
            Some(_) => GuestState::Offline,
            None => GuestState::NeverConnected,
        };
        GuestRow { state, reason: None, ..self.clone() }
    }

    /// Its state as a sentence.
    pub fn summary(&self, now_s: u64) -> String {
        let name = &self.name;
        let reason = self.reason.as_deref().unwrap_or_default();
        let silence = duration(now_s.saturating_sub(self.last_seen_s.unwrap_or(now_s)));
        match self.state {
            GuestState::Connected => format!("{name} is connected, and was last seen {silence} ago"),
            GuestState::Offline => format!("{name} is offline, and was last seen {silence} ago"),
            GuestState::NeverConnected => format!("{name} has never connected"),
            GuestState::Expired => format!("{name} has expired"),
            GuestState::CutOff => format!("{name} is cut off: {reason}"),
            GuestState::Unknown => format!("the state of {name} is unknown: {reason}"),
        }
    }

    /// What to do if the device should be connected.
    pub fn advice(&self) -> String {
        let host = &self.host;
        match self.state {
            GuestState::Connected | GuestState::Offline | GuestState::NeverConnected => format!(
                "switch its tunnel on, and let UDP reach {} through the firewalls of {host} and of its provider; \
                 `warren status` there says if its file is outdated",
                self.endpoint.as_deref().unwrap_or_default()
            ),
            GuestState::Expired => format!("add it again on {host}, and give the device the new file"),
            GuestState::CutOff | GuestState::Unknown => format!("run `warren status` on {host}"),
        }
    }
}
