//! A host's limit, in words. Pure.

use gossip::id::{IdOrName, NetworkId};
use gossip::{Limit, View};

use super::allocation::networks::Networks;
use super::projection::LocalHost;
use crate::error::Error;

/// The networks of a limit, by name where that is known.
pub fn names(limit: &Limit, view: &View) -> Vec<String> {
    let mut names = Vec::from_iter(limit.networks().map(|id| written(id, view).to_string()));
    names.sort();
    names
}

fn written(id: NetworkId, view: &View) -> IdOrName<NetworkId> {
    IdOrName::new(id, Networks::settings(view, id).and_then(|record| record.name))
}

/// Explains why this host may not use a network. The other hosts enforce that by themselves.
pub fn check(here: &LocalHost, view: &View, network: NetworkId) -> Result<(), Error> {
    if here.limit.allows(network) {
        return Ok(());
    }
    let other = Networks::settings(view, network)
        .map_or("other networks".to_owned(), |_| written(network, view).to_string());
    let message = format!(
        "host {} is limited to {}, and cannot use {other}",
        here.host,
        names(&here.limit, view).join(", ")
    );
    Err(Error::permission_denied(message).hint(
        "use another host, or add this one again from an issuer: `warren hosts add` or `warren invite`, with --network for \
         each of its networks",
    ))
}
