//! What an operator should know about a new guest. Pure.

use gossip::stand_in::is_private;
use node_agent::AgentState;
use node_state::config::Config;
use node_state::host::model::{Guest, GuestNetwork};
use node_state::host::policy::RuleMode;
use node_state::text::some_names;

pub(super) fn about(guest: &Guest, config: &Config, state: &AgentState) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(address) = guest.detected_address.filter(|address| is_private(*address)) {
        notes.push(format!(
            "{address} is a private address: to connect from the Internet, remove the guest, and add it with --endpoint"
        ));
    }
    if config.ephemeral {
        notes.push("this host is ephemeral, and the guest ends with it".to_owned());
    }

    for network in &guest.networks {
        notes.push(rules_note(guest, network, state));
    }
    if guest.has_dns {
        notes.push(
            "while the tunnel is on but dead, most devices resolve no names at all: switch it off then"
                .to_owned(),
        );
    }
    notes
}

/// A rule for all apps, or one that an earlier guest of this name has left, may come as a surprise.
fn rules_note(guest: &Guest, GuestNetwork { network, .. }: &GuestNetwork, state: &AgentState) -> String {
    let name = &guest.name;
    let id = network.id(&state.here.region);
    let Some(policy) =
        state.journal.region.rules.policy(id).filter(|policy| policy.mode() == RuleMode::Enforce)
    else {
        return format!("{network} enforces no rules, so {name} reaches every port in it");
    };

    let selector = format!("{name}.{}", Guest::APP).parse().expect("a type and an app are a selector");
    let rules = Vec::from_iter(policy.rules().iter().filter(|rule| rule.from.covers(&selector, id)));
    if rules.is_empty() {
        return format!(
            "no rule of {network} admits {name} yet: run `warren allow --network {network} {selector} APP:PORT`"
        );
    }
    format!("these rules of {network} admit {name}: {}", some_names(rules))
}
