//! Checks the request for a new guest. No I/O.

use std::net::{Ipv4Addr, SocketAddr};

use gossip::id::{IdOrName, NetworkId, ProcessType};
use gossip::record::{MemberState, PublicKey};
use ipnet::Ipv4Net;
use node_agent::AgentState;
use node_state::config::Config;
use node_state::error::Error;
use node_state::host::model::{Guest, GuestNetwork};
use node_state::host::{ClockStanding, limit};
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::access::{GuestAccess, clock_tolerance_s};
use super::{endpoint, moving};
use crate::members::attach::web;
use crate::networks::records::is_removed;

/// How many guests one host takes. Expired ones count until they are removed.
pub const GUESTS_MAX: usize = 128;

const NETWORKS_MAX: usize = 8;
const LIFETIME_MAX_S: u64 = 3660 * 86_400;

/// The addresses inside tunnels. No LAN or private network has this range (RFC 2544).
const TUNNEL_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15);

/// A guest to add.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GuestRequest {
    /// Its name. Rules call it `NAME.guest`.
    #[schemars(with = "schema::ProcessType")]
    pub name: ProcessType,
    /// The networks that it may reach: 1 to 8.
    #[schemars(with = "Vec<schema::Network>")]
    pub networks: Vec<IdOrName<NetworkId>>,
    /// The name or address at which the device reaches this host, with an optional port. Default: this host's address.
    #[serde(default)]
    pub endpoint: Option<String>,
    /// The seconds until its access ends. Default: no end.
    #[serde(default)]
    pub lifetime_s: Option<u64>,
    /// Whether the device keeps its own name servers, and so resolves no private names.
    #[serde(default)]
    pub no_dns: bool,
}

impl GuestRequest {
    pub(super) fn check(
        self,
        config: &Config,
        state: &AgentState,
        public_key: PublicKey,
        now_s: u64,
    ) -> Result<Guest, Error> {
        check_host(config, state)?;
        let networks = self.check_networks(state)?;
        self.check_name(state, now_s)?;
        self.check_lifetime(state)?;
        if !self.no_dns && !config.dns.forward {
            return Err(Error::conflict(
                "the device could resolve no public names, because `dns.forward` is off on this host",
            )
            .hint("add --no-dns, or add the guest on another host"));
        }

        let port = config.guests.port;
        let mut detected_address = None;
        let endpoint = match &self.endpoint {
            Some(text) => endpoint::parse(text, port)?,
            None => {
                let address = endpoint::detect(config, state)?;
                detected_address = Some(address);
                SocketAddr::new(address, port).to_string()
            }
        };

        let guest = Guest {
            name: self.name,
            public_key,
            networks,
            gateway: random_gateway(),
            endpoint,
            detected_address,
            port,
            has_dns: !self.no_dns,
            added_s: now_s,
            expires_s: self.lifetime_s.map(|lifetime_s| now_s + lifetime_s),
            has_expired: false,
            last_seen_s: None,
        };
        check_namesakes(&guest, state)?;
        Ok(guest)
    }

    fn check_networks(&self, state: &AgentState) -> Result<Vec<GuestNetwork>, Error> {
        if !(1..=NETWORKS_MAX).contains(&self.networks.len()) {
            return Err(Error::invalid(format!(
                "a guest needs 1 to {NETWORKS_MAX} networks, not {}",
                self.networks.len()
            ))
            .hint("name each with --network, and add a second guest for the others"));
        }

        let known = &state.networks;
        let mut networks: Vec<GuestNetwork> = Vec::new();
        for written in &self.networks {
            let id = written.id(&state.here.region);
            limit::check(&state.here, &state.view, id)?;
            let Some(record) = known.get(id).filter(|_| !is_removed(&state.view, &state.journal, id)) else {
                return Err(Error::not_found(format!("network {written} not found"))
                    .hint("`warren networks` lists all networks"));
            };

            let domains = record.domains().map(ToString::to_string).collect();
            let new = GuestNetwork { network: known.written(id), subnet: record.subnet, domains };
            match networks
                .iter()
                .find(|other| other.subnet.contains(&new.subnet) || new.subnet.contains(&other.subnet))
            {
                None => networks.push(new),
                Some(other) if *other == new => {}
                Some(other) => {
                    return Err(Error::conflict(format!(
                        "the subnets of {} and {written} overlap",
                        other.network
                    ))
                    .hint("add one guest for each, and switch between their tunnels"));
                }
            }
        }
        Ok(networks)
    }

    /// An expired guest of this host gives its name to the new one.
    fn check_name(&self, state: &AgentState, now_s: u64) -> Result<(), Error> {
        let name = &self.name;
        if *name == web() {
            return Err(Error::invalid("a guest cannot be called web: its name would be shortened to `guest`, which means all guests")
                .hint("choose another name"));
        }

        let namesake = state.journal.host.guests().find(|guest| guest.name == *name);
        if namesake.is_some_and(|guest| GuestAccess::of(guest, state, now_s) != GuestAccess::Expired) {
            return Err(Error::conflict(format!(
                "the guest {name} exists, and its file cannot be shown again"
            ))
            .hint(format!("give each device its own name, or run `warren guest rm {name}` first")));
        }
        if namesake.is_none() && state.journal.host.guests().count() >= GUESTS_MAX {
            return Err(Error::conflict(format!("this host has reached the limit of {GUESTS_MAX} guests"))
                .hint("remove one with `warren guest rm`, or add this one on another host"));
        }
        Ok(())
    }

    fn check_lifetime(&self, state: &AgentState) -> Result<(), Error> {
        let Some(lifetime_s) = self.lifetime_s else { return Ok(()) };
        if !(1..=LIFETIME_MAX_S).contains(&lifetime_s) {
            return Err(Error::invalid("a guest's time must be between a second and ten years")
                .hint("leave out --for if it has no end"));
        }
        if let ClockStanding::Doubted { others_ahead_s } = state.clock
            && others_ahead_s.unsigned_abs() > clock_tolerance_s(lifetime_s)
        {
            return Err(Error::conflict(
                "the guest would expire at the wrong time, because other hosts contradict this host's clock",
            )
            .hint("correct the clock, or leave out --for"));
        }
        Ok(())
    }
}

/// Fails if one of the guest's networks has a member of its name that it does not replace.
fn check_namesakes(guest: &Guest, state: &AgentState) -> Result<(), Error> {
    let name = &guest.name;
    let replaced = moving::replaced_by(guest, state);
    for GuestNetwork { network, .. } in &guest.networks {
        for (host, _, record) in state.view.members_in(network.id(&state.here.region)) {
            let has_name = record.process_type == *name
                && record.app_name.as_ref().is_some_and(|app| app.as_str() == Guest::APP);
            let is_replaced = *host == state.here.host || replaced.iter().any(|former| former.host == *host);
            if !has_name || record.state == MemberState::Released || (record.discovery.guest && is_replaced) {
                continue;
            }

            let mut hint = "choose another name, or remove that one there".to_owned();
            if !state.view.hosts[host].liveness.is_up() {
                hint += &format!("; if {host} is lost, run `warren region revoke {host}` on an issuer");
            }
            return Err(Error::conflict(format!("{network} already has {name}.guest, on {host}")).hint(hint));
        }
    }
    Ok(())
}

fn check_host(config: &Config, state: &AgentState) -> Result<(), Error> {
    if state.is_revoked || state.is_leaving() {
        return Err(
            Error::conflict("this host is no longer in its region").hint("add the guest on another host")
        );
    }
    // VXLAN takes its port only with the first member.
    if config.guests.port == config.underlay.vxlan_port {
        return Err(Error::conflict(format!("`guests.port` is {}, which VXLAN needs", config.guests.port))
            .hint("set it to a free UDP port, and restart the agent"));
    }
    Ok(())
}

/// Guests may have the same address, because they share no router. It is random so that one laptop can have several tunnels.
fn random_gateway() -> Ipv4Addr {
    let block = rand::random::<u32>() & TUNNEL_RANGE.hostmask().to_bits() & !0b11;
    Ipv4Addr::from_bits(TUNNEL_RANGE.network().to_bits() + block + 1)
}
