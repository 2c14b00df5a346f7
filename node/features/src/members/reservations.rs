//! The journal entry of a member whose runtime requests an address first, and names the container later. No I/O.

use std::time::Duration;

use gossip::id::MemberId;
use gossip::record::{MemberState, PublicKey};
use node_agent::dns::ReachableNames;
use node_state::error::Error;
use node_state::host::HostState;
use node_state::host::allocation::allocator::{AddressRequirement, OrdinalRequirement};
use node_state::host::allocation::ledger::ClaimState;
use node_state::host::allocation::{Attempt, Requirements};
use node_state::host::model::{Entry, RuntimeEndpoint};

use super::add::{address_requirement, check_accepts_members};
use super::attach::{EndpointBinding, MemberSpec, OrdinalRequest, Reservation, web};
use super::capacity;
use super::listeners::reports_start_and_stop;
use crate::networks::allocate::{Blocked, Round, allocate};
use crate::networks::records::{new_subnet, with_name};

/// How long a reserved address or its interface is kept if no container uses it, and its runtime does not renew it.
pub(super) const UNUSED_TIMEOUT: Duration = Duration::from_secs(60);

/// One round of reserving an address.
pub(super) fn reserve_address(
    local: &mut HostState,
    asked: Reservation,
    attempt: &mut Attempt,
) -> Round<Entry> {
    let network = asked.network.id(&local.here.region);
    if let Some(reason) = check_accepts_members(local, network, attempt)? {
        return Err(Blocked::retry(local, reason));
    }
    let known = local.resources().ledger.networks.get(network).map(|record| record.subnet);
    let requirements = Requirements {
        network,
        subnet: known
            .or(asked.subnet)
            .unwrap_or_else(|| new_subnet(local, &asked.network, std::iter::empty())),
        address: address_requirement(local, network, asked.address, asked.container.as_deref()),
        ordinal: None,
    };
    let allocation = allocate(local, &requirements, attempt)?;
    let address = allocation.address.ok_or_else(|| Error::failed("no address was allocated"))?;
    let private_key = netplumb::state::PrivateKey::generate();
    let member = MemberId::random();
    let entry = Entry {
        container: format!("reserved-{address}"),
        network,
        claim: with_name(allocation.network, &asked.network),
        app: Entry::unidentified_app(),
        app_name: None,
        discovery: Default::default(),
        process: web(),
        ordinal: None,
        ordinal_chosen: false,
        netns: asked.host.netns,
        inode: asked.host.inode,
        boot: local.settings.boot_id.clone(),
        ifname: Entry::ifname_on_host(&member),
        member,
        address,
        address6: None,
        ipv6: false,
        public_key: PublicKey(private_key.public().0),
        key_since_ms: local.events.now_ms(),
        private_key,
        ports: Vec::new(),
        state: MemberState::Joining,
        counter: local.resources().claim_counter(local.view(), network, Some(address), None),
        endpoint: Some(RuntimeEndpoint::Reserved),
        resolv_conf: None,
        container_id: None,
        stable_name: asked.container,
        placement: None,
        is_reported: false,
        is_cut_off: false,
        warnings: Vec::new(),
    };
    capacity::insert(local, entry.clone());
    Ok(entry)
}

/// One round of binding a reserved address. Binding it again to the same endpoint changes nothing.
pub(super) fn bind_endpoint(
    local: &mut HostState,
    binding: EndpointBinding,
    attempt: &mut Attempt,
) -> Round<Entry> {
    let (network, address) = (binding.network.id(&local.here.region), binding.address);
    let entry = local.journal.live().find(|e| e.network == network && e.address == address).cloned();
    let entry = match entry {
        Some(entry) if entry.endpoint == Some(RuntimeEndpoint::Reserved) => entry,
        Some(entry) if entry.endpoint_id() == Some(&binding.endpoint) => return Ok(entry),
        Some(entry) => {
            return Err(Error::conflict(format!("container {} has {address}", entry.container)).into());
        }
        None => {
            let seconds = UNUSED_TIMEOUT.as_secs();
            let message = format!("{address} was not reserved within the last {seconds} s");
            return Err(Error::not_found(message).hint("start the container again").into());
        }
    };
    let entry = match binding.spec {
        Some(spec) => identified(local, &entry, spec, attempt)?,
        None => Entry { container: format!("endpoint-{:.12}", binding.endpoint), ..entry },
    };
    let endpoint = RuntimeEndpoint::Created { id: binding.endpoint, sandbox: binding.sandbox };
    let mut entry = Entry { endpoint: Some(endpoint), ..entry };
    // Until the watcher can ask Docker whether the container has a health check.
    entry.discovery.starting = reports_start_and_stop(&ReachableNames::of(local), local.view(), &entry);
    local.change_entry(entry.clone());
    Ok(entry)
}

/// One round of identifying a member. The member keeps its ordinal unless its app changes.
pub(super) fn identify_member(
    local: &mut HostState,
    member: &MemberId,
    spec: MemberSpec,
    attempt: &mut Attempt,
) -> Round<Entry> {
    let entry = local.journal.live().find(|e| e.member == *member).cloned();
    let entry = entry.ok_or_else(|| Error::not_found("the member was detached"))?;
    let spec = MemberSpec { discovery: spec.discovery.keeping(&entry.discovery), ..spec };
    let entry = if entry.app == spec.app.id(entry.network) {
        Entry { container: spec.container, discovery: spec.discovery, ..entry }
    } else {
        identified(local, &entry, spec, attempt)?
    };
    local.change_entry(entry.clone());
    Ok(entry)
}

/// Allocates an ordinal, and returns the entry with that ordinal and the app and name from `spec`.
fn identified(local: &mut HostState, entry: &Entry, spec: MemberSpec, attempt: &mut Attempt) -> Round<Entry> {
    let app = spec.app.id(entry.network);
    // During a partition, each side considers the other dead. The ordinal of a member on a dead host is therefore
    // taken over only if the user explicitly requested it.
    let claims = local.resources().ledger.claims(entry.network);
    let is_on_dead_host = |ordinal: &u32| {
        let claims = claims.ordinal_claims(app, &spec.process, *ordinal);
        claims.iter().any(|c| c.is_dead && c.state != ClaimState::Released)
    };
    let chosen = spec.ordinal.filter(|ordinal| spec.ordinal_required || !is_on_dead_host(ordinal));
    let wanted = OrdinalRequirement { app, process: spec.process.clone(), chosen };
    let numbering = OrdinalRequest { network: entry.network, wanted, is_takeover: spec.discovery.takeover };
    let requirements = Requirements {
        network: entry.network,
        subnet: entry.claim.subnet,
        address: AddressRequirement::None,
        ordinal: numbering.requirement(),
    };
    let ordinal = numbering.ordinal(&allocate(local, &requirements, attempt)?);
    let counter = numbering.counter(local, None, ordinal).min(entry.counter);
    Ok(Entry {
        counter,
        container: spec.container,
        stable_name: None,
        app,
        app_name: spec.app.name().cloned(),
        process: spec.process,
        ordinal,
        ordinal_chosen: spec.ordinal_required && spec.ordinal.is_some(),
        ports: spec.ports,
        discovery: spec.discovery,
        ..entry.clone()
    })
}

/// Records that the runtime has moved the interface. `joined` holds the new namespace and interface name.
pub(super) fn interface_moved(local: &mut HostState, joined: Entry, ipv6: bool) {
    let address6 = local.ipv6_address(joined.network, joined.address, ipv6);
    let Entry { netns, inode, ifname, endpoint, .. } = joined;
    local.members_mut().change(&joined.member, |e| {
        if e.is_awaiting_runtime() {
            (e.netns, e.inode, e.ifname) = (netns, inode, ifname);
            (e.endpoint, e.address6, e.ipv6) = (endpoint, address6, ipv6);
        }
    });
    local.defer_update();
}
