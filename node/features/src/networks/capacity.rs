//! The limits on the networks that one host keeps. All its records have to fit into one message. Pure.

use gossip::View;
use gossip::id::{HostId, NetworkId};
use gossip::view::HostRecords;
use node_state::error::Error;
use node_state::finding::Finding;
use node_state::host::HostState;
use node_state::host::model::Journal;
use node_state::text::some_names;

const CREATED_MAX: usize = 512;
/// Separate, so that a full host can still take over from another one.
const INHERITED_MAX: usize = 512;

/// Fails unless this host has room to create a network.
pub(super) fn check_creation(local: &HostState, network: NetworkId) -> Result<(), Error> {
    let kept = local.journal.created_networks();
    if kept.contains_key(&network) || kept.len() < CREATED_MAX + local.journal.host.inherited.len() {
        return Ok(());
    }

    let others = hosts_with_room(local.view());
    let way_out = match others.is_empty() {
        true => "all live hosts have, so add a host".to_owned(),
        false => format!(
            "create it on a host with room ({}); any host can then change or remove it",
            some_names(&others)
        ),
    };
    Err(Error::conflict(format!("this host has reached the limit of {CREATED_MAX} created networks")).hint(format!(
        "{way_out}. Or remove unused ones with `warren network rm`. A network with default settings need not be created: \
         it begins with its first attach, and does not count"
    )))
}

fn hosts_with_room(view: &View) -> Vec<&HostId> {
    let hosts =
        view.hosts_up().filter(|(_, host)| !host.is_limited() && count_created(&host.records) < CREATED_MAX);
    hosts.map(|(id, _)| id).collect()
}

fn count_created(records: &HostRecords) -> usize {
    records.networks.keys().filter(|network| records.has_created(**network)).count()
}

pub(super) fn can_inherit(journal: &Journal) -> bool {
    journal.host.inherited.len() < INHERITED_MAX
        && journal.created_networks().len() < CREATED_MAX + INHERITED_MAX
}

pub(super) fn finding(journal: &Journal, here: &HostId) -> Option<Finding> {
    let what = "this host cannot keep any more networks that it has not created, so such networks may lose their settings \
                with their last container";
    let fix = "remove unused ones with `warren network rm`, or move some by running `warren network create` for them on \
               another host";
    (!can_inherit(journal)).then(|| Finding::warning("networks-full", here, what, fix))
}
