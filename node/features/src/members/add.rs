//! The first step of an attach: allocates a member's resources, and adds it to the journal as joining. No I/O.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use gossip::id::{MemberId, NetworkId};
use gossip::port::Port;
use gossip::record::{DEFAULT_IFNAME_PREFIX, Discovery, MemberState, NetworkRecord, PublicKey};
use ipnet::Ipv4Net;
use netplumb::kernel::Container;
use netplumb::state::PrivateKey;
use node_state::error::Error;
use node_state::host::allocation::allocator::{AddressRequirement, OrdinalRequirement};
use node_state::host::allocation::{Attempt, Requirements};
use node_state::host::model::Entry;
use node_state::host::policy::{RULES_WAIT, RuleMode, RuleStanding};
use node_state::host::{HostState, Standing};

use super::attach::{AttachOptions, AttachRequest, Balance, OrdinalRequest, PODMAN_RESOLV_CONF, interface};
use super::capacity;
use crate::networks::allocate::{Blocked, Round, allocate};
use crate::networks::records::{new_subnet, with_forwarding, with_name};
use crate::networks::subnets::{SubnetCheck, nets};

/// The result of adding a member.
pub(super) enum AddOutcome {
    /// The container is already a member of the network.
    Existing(Box<Entry>),
    /// The member is published as joining.
    New(Box<Entry>),
    /// The container still has interfaces left by an earlier member that is not in the journal.
    Leftovers,
    /// An earlier member is still being removed from the container.
    Leaving,
    /// A member in another namespace has the container's name.
    NameTaken(Box<Entry>),
}

/// Runs one allocation round for a new member, and adds the member to the journal if the round succeeds.
pub(super) fn add_member(
    local: &mut HostState,
    request: AttachRequest,
    container: Container,
    attempt: &mut Attempt,
) -> Round<AddOutcome> {
    let (network, app) = (request.network.id(&local.here.region), request.app());
    let AttachRequest { network: written, container: name, options } = request;
    let existing = members_in(local, &container).find(|e| e.network == network).cloned();
    if let Some(entry) = existing {
        return add_again(local, entry, &name, &options);
    }
    if let Some(entry) = local.journal.find(network, &name) {
        return Ok(AddOutcome::NameTaken(Box::new(entry.clone())));
    }
    if let Some(reason) = check_accepts_members(local, network, attempt)? {
        return Err(Blocked::retry(local, reason));
    }
    let known = local.resources().ledger.networks.get(network);
    let subnet =
        known.as_ref().map_or_else(|| new_subnet(local, &written, nets(&container)), |record| record.subnet);
    if has_leaving_member(local, &container, subnet) {
        return Ok(AddOutcome::Leaving);
    }
    if container.has_leftovers && members_in(local, &container).next().is_none() {
        return Ok(AddOutcome::Leftovers);
    }
    subnet_check(local, &container).check(&written, network, subnet)?;
    let ifname = ifname(local, options.ifname.as_deref(), known.as_ref(), &container)?;
    let app = app?;
    let app_id = app.id(network);
    let stable_name = options.stable_name.as_deref().unwrap_or(&name);
    let address = address_requirement(local, network, options.address, Some(stable_name));
    let wanted =
        OrdinalRequirement { app: app_id, process: options.process.clone(), chosen: options.ordinal };
    let numbering = OrdinalRequest { network, wanted, is_takeover: options.takeover };
    let allocation = allocate(
        local,
        &Requirements { network, subnet, address, ordinal: numbering.requirement() },
        attempt,
    )?;
    let address = allocation.address.ok_or_else(|| Error::failed("no address was allocated"))?;
    subnet_check(local, &container).check(&written, network, allocation.network.subnet)?;
    let (private_key, discovery, resolv_conf) =
        (PrivateKey::generate(), discovery(&options), resolv_conf(&options));
    let ordinal = numbering.ordinal(&allocation);
    let entry = Entry {
        counter: numbering.counter(local, Some(address), ordinal),
        member: MemberId::random(),
        container: name,
        container_id: options.container_id,
        stable_name: options.stable_name,
        warnings: options.warnings,
        network,
        claim: with_forwarding(local, network, with_name(allocation.network, &written), options.forward),
        app: app_id,
        app_name: app.name().cloned(),
        process: options.process,
        ordinal,
        ordinal_chosen: options.ordinal.is_some(),
        netns: container.netns,
        inode: container.inode,
        boot: local.settings.boot_id.clone(),
        ifname,
        address,
        address6: local.ipv6_address(network, address, container.ipv6),
        ipv6: container.ipv6,
        public_key: PublicKey(private_key.public().0),
        key_since_ms: local.events.now_ms(),
        private_key,
        ports: options.ports,
        discovery,
        state: MemberState::Joining,
        endpoint: None,
        resolv_conf,
        placement: options.placement,
        is_reported: false,
        is_cut_off: false,
    };
    capacity::insert(local, entry.clone());
    Ok(AddOutcome::New(Box::new(entry)))
}

fn discovery(options: &AttachOptions) -> Discovery {
    let [plain, stable] = [Balance::Off, Balance::Always].map(|value| options.balance == Some(value));
    // A placement is pending until its orchestrator reports on it.
    let unhealthy = options.placement.is_some();
    let starting = options.is_starting || unhealthy;
    Discovery {
        aliases: options.aliases.clone(),
        dotted_names: options.dotted_names.clone(),
        exposed: options.exposed,
        guest: options.is_guest,
        takeover: options.takeover,
        plain,
        stable,
        starting,
        unhealthy,
        ..Discovery::default()
    }
}

fn resolv_conf(options: &AttachOptions) -> Option<PathBuf> {
    let end = if options.placement.is_some() { "resolv.conf" } else { PODMAN_RESOLV_CONF };
    options.resolv_conf.clone().filter(|path| path.ends_with(end))
}

/// The name of a new member's interface. `network` is None if no host publishes the network yet.
fn ifname(
    local: &HostState,
    asked: Option<&str>,
    network: Option<&NetworkRecord>,
    container: &Container,
) -> Result<String, Error> {
    let prefix = network.map_or(DEFAULT_IFNAME_PREFIX, NetworkRecord::ifname_prefix);
    interface(asked, prefix, container, |name| members_in(local, container).any(|e| e.ifname == name))
}

/// The address to allocate: the chosen one, or else the one that this name had last, or else any.
pub(super) fn address_requirement(
    local: &HostState,
    network: NetworkId,
    chosen: Option<Ipv4Addr>,
    name: Option<&str>,
) -> AddressRequirement {
    match (chosen, name.and_then(|name| local.journal.former_address(network, name))) {
        (Some(chosen), _) => AddressRequirement::Chosen(chosen),
        (None, Some((address, released))) => AddressRequirement::Former(address, released),
        (None, None) => AddressRequirement::Any,
    }
}

/// Handles a container that is already a member of the network: an identical attach changes nothing, and a
/// different one fails.
fn add_again(local: &mut HostState, entry: Entry, name: &str, options: &AttachOptions) -> Round<AddOutcome> {
    if entry.state != MemberState::Ready {
        let reason = "another call is attaching this container".to_owned();
        return Err(Blocked::retry(local, reason));
    }
    check_same(&entry, name, options)?;
    let claim = with_forwarding(local, entry.network, entry.claim.clone(), options.forward);
    Ok(AddOutcome::Existing(Box::new(Entry { claim, ..entry })))
}

/// Checks whether this host accepts new members. Returns a reason if the attach has to wait.
pub(super) fn check_accepts_members(
    local: &HostState,
    network: NetworkId,
    attempt: &mut Attempt,
) -> Result<Option<String>, Error> {
    if let Standing::Revoked { hint, .. } = local.standing {
        let message = format!("host {} was revoked and accepts no members", local.here.host);
        return Err(Error::conflict(message).hint(format!("start the container on another host; {hint}")));
    }
    local.check_host_is_unique()?;
    check_not_draining(local)?;
    if let Some(reason) = local.not_joined() {
        return Ok(Some(reason));
    }
    if let Some(reason) = capacity::check(&local.journal)? {
        return Ok(Some(reason));
    }
    if local.here.guard.is_none() && local.journal.region.rules.mode(network) == RuleMode::Enforce {
        let (host, network) = (&local.here.host, local.resources().ledger.networks.written(network));
        return Err(Error::conflict(format!(
            "{network} enforces rules, which the unguarded host {host} cannot do"
        ))
        .hint("start the container on another host, or remove `unguarded` from this host's configuration"));
    }
    check_has_rules(local, network, local.now < attempt.began(local.now) + RULES_WAIT)
}

/// Returns a reason to wait for rules. After the wait, a host goes on with the rules that it has, if it has any.
fn check_has_rules(local: &HostState, network: NetworkId, may_wait: bool) -> Result<Option<String>, Error> {
    let unverified = local
        .rules
        .unverified()
        .remove(&network)
        .filter(|_| local.journal.region.rules.policy(network).is_none());
    let reason = match (unverified, local.rule_standing()) {
        (Some(host), _) => format!(
            "no issuer has signed the network's rules, which host {host} has; start an issuer's agent"
        ),
        (_, RuleStanding::Missing { holder, .. }) => {
            format!("this host has not received the region's rules; check the agent of host {holder}")
        }
        // A change to the rules waits only for the hosts that have members.
        (_, RuleStanding::Fetching(host))
            if may_wait && local.journal.live().all(|entry| entry.network != network) =>
        {
            format!("this host is fetching the rules of host {host}")
        }
        _ => return Ok(None),
    };
    if may_wait { Ok(Some(reason)) } else { Err(Error::unavailable(reason)) }
}

/// Fails while this host is being drained.
fn check_not_draining(local: &HostState) -> Result<(), Error> {
    if !local.journal.host.draining {
        return Ok(());
    }
    let message = format!("host {} is being drained and accepts no new members", local.here.host);
    Err(Error::conflict(message)
        .hint("start the container on another host, or end the drain with `warren drain --host --off`"))
}

/// This host's members in a container.
fn members_in<'a>(local: &'a HostState, container: &Container) -> impl Iterator<Item = &'a Entry> {
    let cookie = container.netns.cookie;
    local.journal.live().filter(move |e| e.netns.cookie == cookie && e.boot == local.settings.boot_id)
}

/// Whether the container still holds the kernel objects of a released member whose subnet overlaps `subnet`.
fn has_leaving_member(local: &HostState, container: &Container, subnet: Ipv4Net) -> bool {
    let overlaps = |e: &Entry| e.claim.subnet.contains(&subnet) || subnet.contains(&e.claim.subnet);
    local.journal.in_kernel().any(|e| {
        e.state == MemberState::Released
            && (e.netns.cookie, &e.boot) == (container.netns.cookie, &local.settings.boot_id)
            && overlaps(e)
    })
}

fn subnet_check<'a>(local: &'a HostState, container: &'a Container) -> SubnetCheck<'a> {
    let members = members_in(local, container).map(|e| (e.network(), e.claim.subnet)).collect();
    SubnetCheck { container, members, networks: &local.resources().ledger.networks }
}

/// Fails if an attach requests values that differ from the existing member's. Omitted values are not compared.
fn check_same(entry: &Entry, name: &str, options: &AttachOptions) -> Result<(), Error> {
    let app = options.app.as_ref().filter(|app| app.id(entry.network) != entry.app);
    let difference = |what: &str, current: String, asked: Option<String>| {
        let asked = asked.filter(|asked| *asked != current)?;
        Some(format!("its {what} is {current}, not {asked}"))
    };
    // The container name of a recovered member is unknown, and that of a container with an id may have changed.
    let has_same_id = options.container_id.as_deref().is_some_and(|id| entry.container_id() == Some(id));
    let name = (entry.container != entry.member.as_str() && !has_same_id).then(|| name.to_owned());
    let ordinal = entry.ordinal.map_or_else(|| "none".to_owned(), |ordinal| ordinal.to_string());
    let ports = |ports: &[Port]| {
        let mut ports: Vec<String> = ports.iter().map(Port::to_string).collect();
        ports.sort();
        (!ports.is_empty()).then(|| ports.join(","))
    };
    let differences: Vec<String> = [
        difference("id", entry.container.clone(), name),
        app.and_then(|app| difference("app", entry.app().to_string(), Some(app.to_string()))),
        difference("type", entry.process.to_string(), Some(options.process.to_string())),
        difference("ordinal", ordinal, options.ordinal.map(|ordinal| ordinal.to_string())),
        difference("address", entry.address.to_string(), options.address.map(|address| address.to_string())),
        difference(
            "list of ports",
            ports(&entry.ports).unwrap_or_else(|| "empty".to_owned()),
            ports(&options.ports),
        ),
        difference("interface", entry.ifname.clone(), options.ifname.clone()),
    ]
    .into_iter()
    .flatten()
    .collect();
    if differences.is_empty() {
        return Ok(());
    }
    let (network, ifname) = (entry.network(), &entry.ifname);
    let differences = differences.join("; ");
    Err(Error::conflict(format!("the container is already in {network} as {ifname}: {differences}"))
        .hint("detach it first to change a value, or omit the value to keep it"))
}
