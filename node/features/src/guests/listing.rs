//! The guests of other hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use gossip::id::{HostId, IdOrName};
use gossip::record::MemberState;
use gossip::view::Host;
use node_agent::{AgentState, Handle, HostRequest};
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::request::GUESTS_MAX;
use super::row::{GuestRow, remove_command};

const TIMEOUT: Duration = Duration::from_secs(3);

/// How many hosts are asked at a time.
const CONCURRENCY: usize = 256;

#[derive(Serialize, Deserialize)]
pub(super) struct ListGuests;

impl HostRequest for ListGuests {
    const NAME: &'static [&'static str] = &["list-guests"];
    type Response = Vec<GuestRow>;
}

/// The region's guests.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct GuestList {
    /// The guests, by name.
    pub guests: Vec<GuestRow>,
    /// The hosts that have not answered, and may have more guests.
    #[schemars(with = "Vec<schema::HostId>")]
    pub silent_hosts: Vec<HostId>,
    /// Whether this is a limited host, which lists only its own guests.
    pub limited: bool,
}

/// Adds the guests of all other hosts to this host's own.
pub(super) async fn of_region(handle: &Handle, own: Vec<GuestRow>) -> GuestList {
    let state = handle.snapshot();
    let mut list = GuestList { guests: own, silent_hosts: Vec::new(), limited: state.here.limit.is_set() };
    if list.limited {
        return list;
    }

    let mut hosts = BTreeSet::from_iter(state.journal.region.absent.keys().cloned());
    hosts.extend(
        state.view.remaining_hosts().filter(|(_, host)| may_have_guests(host)).map(|(id, _)| id.clone()),
    );
    hosts.remove(&handle.host);

    let mut parts = stream::iter(hosts).map(|host| of_host(handle, &state, host)).buffered(CONCURRENCY);
    while let Some(part) = parts.next().await {
        list.guests.extend(part.guests);
        list.silent_hosts.extend(part.silent_hosts);
    }
    list.guests.sort_by(|a, b| a.name.cmp(&b.name));
    list
}

fn may_have_guests(host: &Host) -> bool {
    let minor_version =
        host.release().and_then(|release| release.strip_prefix("0.")?.split('.').next()?.parse().ok());
    minor_version.is_none_or(|minor: u32| minor >= 8)
}

/// Asks another host for its guests. If it is silent, its records say which were attached.
pub(super) async fn of_host(handle: &Handle, state: &AgentState, id: HostId) -> GuestList {
    let host = state.view.hosts.get(&id);
    let answer = match host {
        Some(host) if host.liveness.is_up() => handle.ask(&id, &ListGuests, TIMEOUT).await,
        _ => Err(format!("{id} is dead, or out of reach")),
    };

    match answer {
        Ok(mut guests) => {
            // A limited host must not choose a command that an operator runs.
            guests.truncate(GUESTS_MAX);
            for guest in &mut guests {
                guest.host = id.clone();
                guest.remove_command = remove_command(&guest.name);
            }
            GuestList { guests, ..GuestList::default() }
        }
        Err(reason) => {
            let guests = host.map(|host| from_records(&id, host, &reason)).unwrap_or_default();
            GuestList { guests, silent_hosts: vec![id], limited: false }
        }
    }
}

fn from_records(id: &HostId, host: &Host, reason: &str) -> Vec<GuestRow> {
    let mut rows = BTreeMap::new();
    for ((network, _), record) in &host.records.members {
        if record.discovery.guest && record.state != MemberState::Released {
            let row =
                rows.entry(&record.process_type).or_insert_with(|| GuestRow::named(&record.process_type, id));
            let name = host.records.networks.get(network).and_then(|record| record.name.clone());
            row.networks.push(IdOrName::new(*network, name));
            row.reason = Some(reason.to_owned());
        }
    }
    rows.into_values().collect()
}
