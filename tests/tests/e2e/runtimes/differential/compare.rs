//! Compares the two sides.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::intended;
use super::steps::Step;
use super::survey::{Containers, Survey};

/// Fails unless both sides have the same containers, in the same states and networks.
pub fn containers(bridge: &Containers, warren: &Containers) -> Result<(), String> {
    let [bridge, warren] = [bridge, warren].map(|containers| {
        let lines = containers.iter().map(|(name, c)| format!("{name} {} {:?}", c.state, c.networks.keys()));
        lines.collect::<Vec<_>>().join(", ")
    });
    if bridge == warren {
        Ok(())
    } else {
        Err(format!("the containers differ\nbridge: {bridge}\nwarren: {warren}"))
    }
}

/// Fails with every answer that differs without being intended to. Both sides must have the same containers.
pub fn surveys(bridge: &Survey, warren: &Survey) -> Result<(), String> {
    let mut differences = String::new();
    for (key @ (asker, question), on_bridge) in &bridge.answers {
        let asked = format!("{asker} asks for {question:?}");
        // Two sides that fail in the same way prove nothing.
        if on_bridge.iter().any(|answerer| !bridge.containers.contains_key(answerer)) {
            return Err(format!("the bridge itself fails: {asked}: {on_bridge:?}"));
        }
        let expected =
            intended::expected(on_bridge.clone(), &warren.containers[asker], question, &warren.containers);
        let on_warren = &warren.answers[key];
        if *on_warren != expected {
            differences +=
                &format!("\n{asked}: bridge {on_bridge:?}, expected {expected:?}, warren {on_warren:?}");
        }
    }
    if differences.is_empty() { Ok(()) } else { Err(differences) }
}

/// The address that each container last had on each side, by its name and network.
#[derive(Default)]
pub struct KeptAddresses(BTreeMap<(String, String), [IpAddr; 2]>);

impl KeptAddresses {
    /// Panics if the step has started a container again, and it got its address back on the bridge but not on warren.
    pub fn check(&mut self, step: &Step, [bridge, warren]: &[Survey; 2]) {
        self.0.retain(|(name, network), _| {
            warren.containers.get(name).is_some_and(|c| c.networks.contains_key(network))
        });
        for (name, container) in &bridge.containers {
            for (network, on_bridge) in &container.networks {
                let Some(now) = on_bridge.zip(warren.containers[name].networks[network]) else { continue };
                let key = (name.clone(), network.clone());
                if let Some(before) = self.0.remove(&key)
                    && step.restarted() == Some(name)
                    && before[0] == now.0
                {
                    assert_eq!(
                        before[1], now.1,
                        "{name} got its address in {network} back only on the bridge"
                    );
                }
                // Nobody has a claim to an address that another container has used since.
                self.0.retain(|_, other| other[1] != now.1);
                self.0.insert(key, now.into());
            }
        }
    }
}
