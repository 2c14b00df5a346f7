//! The rows, findings and metrics of this host's guests. No I/O.

use std::collections::BTreeMap;

use gossip::id::NetworkId;
use netplumb::gate::TunnelActivity;
use netplumb::state::PublicKey;
use node_agent::AgentState;
use node_state::config::Config;
use node_state::error::Error;
use node_state::finding::{Finding, Impact};
use node_state::host::model::{Guest, GuestNetwork};
use node_state::metrics::Samples;

use super::access::GuestAccess;
use super::builder::missing_networks;
use super::endpoint::own_addresses;
use super::entrance::{EntranceStatus, GuestSighting};
use super::row::{GuestRow, GuestState, SILENCE_MAX_S, remove_command};

/// All that is known about this host's guests at one moment.
pub(super) struct GuestReport<'a> {
    pub(super) config: &'a Config,
    pub(super) state: &'a AgentState,
    pub(super) entrance: EntranceStatus,
    /// By guest id.
    pub(super) failures: BTreeMap<String, Error>,
    pub(super) now_s: u64,
}

impl GuestReport<'_> {
    pub(super) fn rows(&self) -> Vec<GuestRow> {
        self.state.journal.host.guests().map(|guest| self.row(guest)).collect()
    }

    pub(super) fn row(&self, guest: &Guest) -> GuestRow {
        let saved_sighting = self.entrance.sightings.get(&guest.id()).copied();
        let sighting = GuestSighting::at_gate(&self.entrance.activity, guest).or(saved_sighting);
        let last_seen_s = sighting.map(|sighting| sighting.at_s).or(guest.last_seen_s);
        let reason = self.cut_off_reason(guest);

        let state = if self.access(guest) == GuestAccess::Expired {
            GuestState::Expired
        } else if reason.is_some() {
            GuestState::CutOff
        } else if self.tunnel(guest).silence.is_some_and(|silence| silence.as_secs() <= SILENCE_MAX_S) {
            GuestState::Connected
        } else if last_seen_s.is_some() {
            GuestState::Offline
        } else {
            GuestState::NeverConnected
        };

        GuestRow {
            networks: guest.networks.iter().map(|joined| joined.network.clone()).collect(),
            served_networks: self.served_networks(guest),
            state,
            reason,
            endpoint: Some(guest.endpoint.clone()),
            device: sighting.map(|sighting| sighting.path.remote),
            last_seen_s,
            expires_s: guest.expires_s,
            ..GuestRow::named(&guest.name, &self.config.host)
        }
    }

    fn access(&self, guest: &Guest) -> GuestAccess {
        GuestAccess::of(guest, self.state, self.now_s)
    }

    fn tunnel(&self, guest: &Guest) -> TunnelActivity {
        self.entrance.activity.tunnels.get(&PublicKey(guest.public_key.0)).copied().unwrap_or_default()
    }

    fn cut_off_reason(&self, guest: &Guest) -> Option<String> {
        match self.access(guest) {
            GuestAccess::Expired => None,
            GuestAccess::OutsideRegion => Some("its host is no longer in the region".to_owned()),
            GuestAccess::WrongClock => {
                Some("it may have expired, and its host's clock is in doubt".to_owned())
            }
            GuestAccess::Open => {
                if let Some(error) = self.entrance.error.as_ref().or(self.failures.get(&guest.id())) {
                    return Some(error.message.clone());
                }
                if let Some(missing) = missing_networks(guest, self.state).first() {
                    return Some(format!("it is not attached to {} yet", missing.network));
                }
                guest.networks.iter().find_map(|joined| self.changed_subnet(joined))
            }
        }
    }

    fn served_networks(&self, guest: &Guest) -> Vec<NetworkId> {
        if self.access(guest) != GuestAccess::Open || self.entrance.error.is_some() {
            return Vec::new();
        }

        let missing = missing_networks(guest, self.state);
        guest
            .networks
            .iter()
            .filter(|joined| !missing.contains(joined) && self.changed_subnet(joined).is_none())
            .map(|joined| joined.network.id(&self.config.region))
            .collect()
    }

    fn changed_subnet(&self, GuestNetwork { network, subnet, .. }: &GuestNetwork) -> Option<String> {
        let id = network.id(&self.config.region);
        let current = self.state.journal.live_in(id).next()?.claim.subnet;
        if subnet.contains(&current) {
            return None;
        }
        Some(format!("the subnet of {network} has changed from {subnet} to {current}"))
    }

    /// What has changed since a guest's file was written.
    fn change_since_file(&self, guest: &Guest) -> Option<String> {
        if guest.port != self.config.guests.port {
            return Some(format!(
                "`guests.port` has changed from {} to {}",
                guest.port, self.config.guests.port
            ));
        }
        if let Some(address) = guest.detected_address
            && !own_addresses(self.config, self.state).contains(&address)
        {
            return Some(format!("this host's address is no longer {address}"));
        }
        if guest.has_dns && !self.config.dns.forward {
            return Some("`dns.forward` is off now, so the device resolves no public names".to_owned());
        }
        guest.networks.iter().find_map(|joined| self.changed_subnet(joined))
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        if let Some(error) = &self.entrance.error {
            let fix = error.hint.as_deref().unwrap_or_default();
            findings.push(Finding::problem(
                "guest-port-taken",
                Impact::Containers,
                &self.config.host,
                &error.message,
                fix,
            ));
        }
        findings.extend(self.state.journal.host.guests().filter_map(|guest| self.finding(guest)));
        findings
    }

    fn finding(&self, guest: &Guest) -> Option<Finding> {
        let name = &guest.name;
        let remove = remove_command(name);
        match self.access(guest) {
            GuestAccess::Open => {}
            GuestAccess::Expired | GuestAccess::OutsideRegion => return None,
            GuestAccess::WrongClock => {
                let what = format!(
                    "the guest {name} is refused, because this host's clock cannot tell whether it has expired"
                );
                let fix = if self.state.clock.is_doubted() {
                    "correct the wrong clock, here or on the hosts that contradict this one".to_owned()
                } else {
                    format!(
                        "correct the clock; if it was wrong when the guest was added, run `{remove}` and add it again"
                    )
                };
                return Some(Finding::problem("guest-clock", Impact::Containers, name, what, fix));
            }
        }

        if let Some(error) = self.failures.get(&guest.id()) {
            let what = format!("the guest {name} is cut off: {}", error.message);
            let fix =
                format!("{}; or run `{remove}`", error.hint.as_deref().unwrap_or("see the agent's log"));
            let finding =
                Finding::problem("guest-cut-off", Impact::Containers, name, what, fix).with_semicolon();
            return Some(
                finding.repaired_by(&self.config.host, remove).only_if(format!("{name} needs no access")),
            );
        }

        let what =
            format!("the file of the guest {name} is outdated, because {}", self.change_since_file(guest)?);
        let fix = format!("undo that, or run `{remove}` and add the guest again");
        Some(Finding::warning("guest-outdated", name, what, fix))
    }

    pub(super) fn sample(&self, samples: &mut Samples) {
        use GuestState::{Connected, CutOff, Expired, NeverConnected, Offline};
        let rows = self.rows();
        for state in [Connected, Offline, NeverConnected, Expired, CutOff] {
            let count = rows.iter().filter(|row| row.state == state).count();
            samples.add("guests", &[("state", &state.to_string())], count as f64);
        }

        for guest in self.state.journal.host.guests() {
            let labels = [("guest", guest.name.as_str())];
            samples.add("guest_receive_bytes_total", &labels, self.tunnel(guest).received as f64);
            samples.add("guest_transmit_bytes_total", &labels, self.tunnel(guest).sent as f64);
        }
        for (reason, count) in &self.entrance.activity.drops {
            samples.add("guest_drops_total", &[("reason", reason)], *count as f64);
        }
    }
}
