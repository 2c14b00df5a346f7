//! Changes to the records of networks. No I/O.

use std::iter;

use gossip::View;
use gossip::id::{IdOrName, NetworkId};
use gossip::record::{COUNTER_MAX, MemberState, NetworkRecord, Toggle};
use ipnet::{IpNet, Ipv4Net};
use node_state::error::Error;
use node_state::host::allocation::allocator::AddressRequirement;
use node_state::host::allocation::networks::setting_counter_bound;
use node_state::host::allocation::{Attempt, Requirements};
use node_state::host::model::{Entry, Journal};
use node_state::host::{EventKind, HostState, limit};

use super::allocate::{Blocked, Round, allocate};
use super::capacity;
use super::change::NetworkChange;
use super::heirs::{has_keeper, has_live_keeper, inherit, keep_settings};
use super::subnets::{self, nets_of_hosts};

/// One round of creating a network. If the network already exists with the same subnet, it is reused, and `ipv6`
/// can enable its AAAA records.
pub(super) fn create_network(
    local: &mut HostState,
    written: IdOrName<NetworkId>,
    subnet: Option<Ipv4Net>,
    ipv6: bool,
    change: &NetworkChange,
    attempt: &mut Attempt,
) -> Round<NetworkRecord> {
    let network = written.id(&local.here.region);

    local.check_host_is_unique()?;
    if let Some(reason) = local.not_joined() {
        return Err(Blocked::retry(local, reason));
    }
    capacity::check_creation(local, network)?;

    let requirements = Requirements {
        network,
        subnet: subnet.unwrap_or_else(|| new_subnet(local, &written, iter::empty())),
        address: AddressRequirement::None,
        ordinal: None,
    };
    let mut record = with_name(allocate(local, &requirements, attempt)?.network, &written);
    record.ipv6 |= ipv6;
    record.created = record.created.and(Some(true));
    // No host may see a new internal network without this setting, not even for a moment.
    if change.internal == Some(true) && local.resources().ledger.networks.get(network).is_none() {
        record.settings.internal = Some(Toggle { counter: setting_counter(local, &record), disabled: false });
    }
    if let Some(subnet) = subnet.filter(|subnet| *subnet != record.subnet) {
        let message = format!("{written} already has the subnet {}, not {subnet}", record.subnet);
        return Err(Error::conflict(message)
            .hint(
                "the subnet of a network cannot change: use another network, or detach all containers, remove the \
                 network with `warren network rm` and create it again when the addresses have cooled down",
            )
            .into());
    }

    report_creation(local, &written, &record);
    if has_removal(local.view(), &local.journal, network) {
        local.announce_removals().networks.undo(network);
    }
    local.networks_mut().set_inherited(network, false);
    local.networks_mut().create(network, record.clone());
    Ok(record)
}

fn report_creation(local: &mut HostState, written: &IdOrName<NetworkId>, record: &NetworkRecord) {
    let network = written.id(&local.here.region);
    if !local.journal.has_created(network) {
        let internal = if record.is_internal() { ", internal" } else { "" };
        let ipv6 = if record.ipv6 { ", with IPv6" } else { "" };
        let what = format!("network {written} created: {}{internal}{ipv6}", record.subnet);
        local.events.add(EventKind::NetworkCreated, what);
    } else if let Some(before) = local.resources().ledger.networks.get(network) {
        local.report_settings(network, &before, record);
    }
}

fn has_removal(view: &View, journal: &Journal, network: NetworkId) -> bool {
    // The record of the host that has removed the network arrives before its list of removals.
    let is_announced = view.hosts.values().any(|host| host.records.host.removed_networks.contains(&network));
    is_announced || journal.region.removals.networks.get(&network).is_some()
}

pub(super) fn is_wanted(view: &View, network: NetworkId) -> bool {
    view.is_in_use(network) || view.hosts.values().any(|host| host.records.keeps(network))
}

/// Whether a network was removed, and nobody has created or used it since.
pub(crate) fn is_removed(view: &View, journal: &Journal, network: NetworkId) -> bool {
    has_removal(view, journal, network) && !is_wanted(view, network)
}

/// Whether a network was removed, even if a keeper that is down has not learned of that yet.
pub fn is_ending(view: &View, journal: &Journal, network: NetworkId, record: &NetworkRecord) -> bool {
    let is_listed = journal.region.removals.networks.get(&network) == Some(record.counter);
    is_removed(view, journal, network)
        || (is_listed
            && !has_live_keeper(view, network)
            && view.members_in(network).all(|(.., member)| member.state == MemberState::Released))
}

/// The record of a network whose settings this host can change.
pub(super) fn own_record(local: &HostState, written: &IdOrName<NetworkId>) -> Result<NetworkRecord, Error> {
    let network = written.id(&local.here.region);
    limit::check(&local.here, local.view(), network)?;
    let own = local.journal.live_in(network).next().map(|e| &e.claim);
    if let Some(record) = own.or(local.journal.created_networks().get(&network)) {
        return Ok(record.clone());
    }

    let record = local.resources().ledger.networks.get(network);
    let record = record
        .filter(|record| !is_ending(local.view(), &local.journal, network, record))
        .ok_or_else(|| not_found(written))?;
    let obstacle = if local.here.limit.is_set() {
        "is limited"
    } else if !local.is_joined() {
        "has not joined the region"
    } else if !capacity::can_inherit(&local.journal) {
        "keeps too many other networks"
    } else {
        return Ok(record);
    };
    Err(Error::not_found(format!("{written} has no members on this host, which {obstacle}"))
        .hint("run the command on another host"))
}

pub(super) fn not_found(network: &IdOrName<NetworkId>) -> Error {
    Error::not_found(format!("network {network} not found")).hint("`warren networks` lists all networks")
}

/// Changes the settings of a network.
pub(super) fn update_network(
    local: &mut HostState,
    written: &IdOrName<NetworkId>,
    change: &NetworkChange,
) -> Result<(), Error> {
    let network = written.id(&local.here.region);
    let record = own_record(local, written)?;
    let counter = setting_counter(local, &record);
    check_counter(local, written, counter)?;
    if change.internal == Some(false) && record.is_internal() && local.here.limit.is_set() {
        let message = format!("a limited host cannot open the internal network {written}");
        return Err(Error::permission_denied(message).hint("run the command on a host without a limit"));
    }

    let before = record.clone();
    let record = change.apply_names(record, counter)?;
    let mut record = with_forwarding(local, network, record, change.forward);
    if let Some(observe) = change.requests.filter(|observe| *observe != record.observes_requests()) {
        record.settings.requests = Some(Toggle { counter, disabled: !observe });
        local.report_requests(network, observe);
    }
    if let Some(balance) = change.balance.filter(|balance| *balance != record.balances()) {
        record.settings.balance = Some(Toggle { counter, disabled: !balance });
    }
    if let Some(internal) = change.internal.filter(|internal| *internal != record.is_internal()) {
        record.settings.internal = Some(Toggle { counter, disabled: !internal });
    }
    // A network without a keeper ends with its last member, and a command that changes nothing must leave it so.
    if has_keeper(local.view(), network) && !local.here.limit.is_set() {
        change.confirm(&mut record, counter);
    }

    local.report_settings(network, &before, &record);
    replace_network_record(local, network, &record);
    keep_settings(local, network, record);
    Ok(())
}

/// The counter for a new setting. The time puts it above the settings that an old disk lacks.
fn setting_counter(local: &HostState, record: &NetworkRecord) -> u64 {
    let next = local.resources().ledger.setting_counter(record);
    if local.clock.is_doubted() {
        return next;
    }
    next.max(local.events.now_ms().min(COUNTER_MAX / 4))
}

/// Fails if a setting with this counter would not take effect on all hosts.
fn check_counter(local: &HostState, written: &IdOrName<NetworkId>, counter: u64) -> Result<(), Error> {
    let is_limited = local.here.limit.is_set();
    let error = Error::conflict(format!(
        "the change would have no effect: a host has used up the counter of the settings of {written}"
    ));
    if counter >= setting_counter_bound(is_limited) {
        return Err(error.hint(match is_limited {
            true => "run the command on a host without a limit",
            false => "revoke the hosts that you do not trust; then remove the network, and create it again",
        }));
    }

    // Older agents know no bound, and keep the setting with the highest counter.
    let network = written.id(&local.here.region);
    for (id, host) in
        local.live_hosts().filter(|(_, host)| !host.is_limited() && host.records.host.removals.is_none())
    {
        if host.records.networks.get(&network).is_some_and(|record| record.settings_counter() > counter) {
            return Err(error.hint(format!("upgrade warren on {id}, and run this again")));
        }
    }
    Ok(())
}

/// Returns the network's record with the given forwarding setting, and applies that record to all local members.
pub(crate) fn with_forwarding(
    local: &mut HostState,
    network: NetworkId,
    mut record: NetworkRecord,
    forward: Option<bool>,
) -> NetworkRecord {
    let Some(forward) = forward.filter(|forward| *forward != record.forwards()) else { return record };
    record.settings.forwarding =
        Some(Toggle { counter: setting_counter(local, &record), disabled: !forward });
    replace_network_record(local, network, &record);
    local.report_forwarding(network, forward);
    record
}

fn replace_network_record(local: &mut HostState, network: NetworkId, record: &NetworkRecord) {
    let own: Vec<Entry> = local.journal.live_in(network).cloned().collect();
    let reaches_keeper = !own.is_empty() && has_live_keeper(local.view(), network);
    for entry in own {
        local.change_entry(Entry { claim: record.clone(), ..entry });
    }

    if local.journal.created_networks().contains_key(&network) {
        local.networks_mut().create(network, record.clone());
    } else if !reaches_keeper && has_keeper(local.view(), network) {
        // The keeper would miss this change.
        inherit(local, network, record.clone());
    }
}

/// Chooses the subnet for a network that no host publishes yet, avoiding `occupied` and the hosts' networks.
pub fn new_subnet(
    local: &HostState,
    network: &IdOrName<NetworkId>,
    occupied: impl Iterator<Item = IpNet>,
) -> Ipv4Net {
    let hosts = nets_of_hosts(local.view(), &local.facts);
    let id = network.id(&local.here.region);
    subnets::new_subnet(network, id, &local.resources().ledger.networks, occupied.chain(hosts))
}

/// Fills in the record's name, if it is missing and the request referred to the network by name.
pub(crate) fn with_name(record: NetworkRecord, network: &IdOrName<NetworkId>) -> NetworkRecord {
    let name = record.name.clone().or_else(|| network.name().cloned());
    NetworkRecord { name, ..record }
}
