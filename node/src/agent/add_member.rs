//! The event loop's part of an attach: allocates a member's resources and publishes the member as joining, then as
//! ready.

use std::net::{Ipv4Addr, Ipv6Addr};

use gossip::id::{IdOrName, MemberId, NetworkId};
use gossip::port::Port;
use gossip::record::{DEFAULT_IFNAME_PREFIX, Discovery, MEMBERS_MAX, MemberState, NetworkRecord, PublicKey};
use ipnet::{IpNet, Ipv4Net};
use netplumb::kernel::{Container, Kernel};

use super::EventLoop;
use super::allocate::retry_at;
use super::command::{AddOutcome, Blocked, Round};
use crate::allocation::allocator::{AddressRequirement, OrdinalRequirement};
use crate::allocation::{Attempt, Requirements};
use crate::attach::{
    AttachOptions, AttachRequest, PODMAN_RESOLV_CONF, SubnetCheck, interface, nets, nets_of_hosts, new_subnet,
};
use crate::error::Error;
use crate::model::Entry;
use crate::projection;
use crate::store::Store;

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Runs one allocation round for a new member, and adds the member to the journal if the round succeeds.
    pub(super) fn add_member(
        &mut self,
        request: AttachRequest,
        container: Container,
        attempt: Box<Attempt>,
    ) -> Round<AddOutcome> {
        let (network, app) = (request.network.id(&self.here.region), request.app());
        let AttachRequest { network: written, container: name, options } = request;
        let existing = self.members_in(&container).find(|e| e.network == network).cloned();
        if let Some(entry) = existing {
            return self.add_again(entry, &name, &options, attempt);
        }
        if let Some(entry) = self.journal.find(network, &name) {
            return Ok(AddOutcome::NameTaken(Box::new(entry.clone())));
        }
        if let Some(reason) = self.check_accepts_members()? {
            return Err(Blocked::Wait(attempt, retry_at(), reason));
        }
        let known = self.resources.ledger.networks.get(network);
        let subnet = known
            .as_ref()
            .map_or_else(|| self.new_subnet(&written, nets(&container)), |record| record.subnet);
        if self.has_leaving_member(&container, subnet) {
            return Ok(AddOutcome::Leaving(retry_at()));
        }
        if container.has_leftovers && self.members_in(&container).next().is_none() {
            return Ok(AddOutcome::Leftovers);
        }
        self.subnet_check(&container).check(&written, network, subnet)?;
        let ifname = self.ifname(options.ifname.as_deref(), known.as_ref(), &container)?;
        let app = app?;
        let app_id = app.id(network);
        let stable_name = options.stable_name.as_deref().unwrap_or(&name);
        let address = self.address_requirement(network, options.address, Some(stable_name));
        let (process, chosen) = (options.process.clone(), options.ordinal);
        let ordinal = Some(OrdinalRequirement { app: app_id, process, chosen });
        let allocation = self.allocate(&Requirements { network, subnet, address, ordinal }, attempt)?;
        let address = allocation.address.ok_or_else(|| Error::failed("no address was allocated"))?;
        self.subnet_check(&container).check(&written, network, allocation.network.subnet)?;
        let private_key = netplumb::state::PrivateKey::generate();
        let ordinal = allocation.ordinal.map(|ordinal| (app_id, &options.process, ordinal));
        let entry = Entry {
            counter: self.claim_counter(network, Some(address), ordinal),
            member: MemberId::random(),
            container: name,
            container_id: options.container_id,
            stable_name: options.stable_name,
            warnings: options.warnings,
            network,
            claim: self.with_forwarding(network, with_name(allocation.network, &written), options.forward),
            app: app_id,
            app_name: app.name().cloned(),
            process: options.process,
            ordinal: allocation.ordinal,
            ordinal_chosen: options.ordinal.is_some(),
            netns: container.netns,
            inode: container.inode,
            boot: self.settings.boot_id.clone(),
            ifname,
            address,
            address6: self.ipv6_address(network, address, container.ipv6),
            ipv6: container.ipv6,
            public_key: PublicKey(private_key.public().0),
            key_since_ms: self.events.now_ms(),
            private_key,
            ports: options.ports,
            discovery: Discovery { aliases: options.aliases, ..Discovery::default() },
            state: MemberState::Joining,
            endpoint: None,
            resolv_conf: options.resolv_conf.filter(|path| path.ends_with(PODMAN_RESOLV_CONF)),
        };
        self.journal_mut().insert(entry.clone());
        Ok(AddOutcome::New(Box::new(entry), self.hosts_in(network)))
    }

    /// The name of a new member's interface. `network` is None if no host publishes the network yet.
    fn ifname(
        &self,
        asked: Option<&str>,
        network: Option<&NetworkRecord>,
        container: &Container,
    ) -> Result<String, Error> {
        let prefix = network.map_or(DEFAULT_IFNAME_PREFIX, NetworkRecord::ifname_prefix);
        interface(asked, prefix, container, |name| self.members_in(container).any(|e| e.ifname == name))
    }

    /// The address to allocate: the chosen one, or else the one that this name had last, or else any.
    pub(super) fn address_requirement(
        &self,
        network: NetworkId,
        chosen: Option<Ipv4Addr>,
        name: Option<&str>,
    ) -> AddressRequirement {
        match (chosen, name.and_then(|name| self.journal.former_address(network, name))) {
            (Some(chosen), _) => AddressRequirement::Chosen(chosen),
            (None, Some((address, released))) => AddressRequirement::Former(address, released),
            (None, None) => AddressRequirement::Any,
        }
    }

    /// Handles a container that is already a member of the network: an identical attach changes nothing, and a
    /// different one fails.
    fn add_again(
        &mut self,
        entry: Entry,
        name: &str,
        options: &AttachOptions,
        attempt: Box<Attempt>,
    ) -> Round<AddOutcome> {
        if entry.state != MemberState::Ready {
            let reason = "another call is attaching this container".to_owned();
            return Err(Blocked::Wait(attempt, retry_at(), reason));
        }
        check_same(&entry, name, options)?;
        let claim = self.with_forwarding(entry.network, entry.claim.clone(), options.forward);
        Ok(AddOutcome::Existing(Box::new(Entry { claim, ..entry })))
    }

    /// Publishes a member as ready once its kernel objects exist, and opens its DNS listener.
    pub(super) fn mark_ready(&mut self, member: &MemberId) -> Result<Entry, Error> {
        let has_refused_ipv6 = self.handle.kernel_status.borrow().without_ipv6.contains(member);
        let entry = self.journal_mut().change(member, |e| {
            if e.is_identified() {
                e.state = MemberState::Ready;
            }
            e.ipv6 &= !has_refused_ipv6;
            e.address6 = e.address6.filter(|_| !has_refused_ipv6);
        });
        let detached = || Error::conflict("the member was detached while it was being attached");
        let entry = entry.cloned().ok_or_else(detached)?;
        // Listen only after the member is built: a socket that is bound while `lo` is down responds from another
        // address.
        self.dns.listen(&entry, &self.journal)?;
        Ok(entry)
    }

    /// Checks whether this host accepts new members. Returns a reason if the attach has to wait.
    pub(super) fn check_accepts_members(&self) -> Result<Option<String>, Error> {
        self.check_not_revoked()?;
        self.check_host_is_unique()?;
        self.check_not_draining()?;
        let not_joined = self.not_joined();
        if not_joined.is_none() {
            self.check_capacity()?;
        }
        Ok(not_joined)
    }

    /// Fails while another machine runs an agent with this host's name.
    pub(super) fn check_host_is_unique(&self) -> Result<(), Error> {
        let Some(other) = self.region.view.duplicate_host else { return Ok(()) };
        let message = format!(
            "another machine at {other} also runs as host {}: this agent makes no changes",
            self.here.host
        );
        Err(Error::conflict(message).hint("give each machine its own name and certificate"))
    }

    /// Why this host cannot allocate anything yet.
    pub(super) fn not_joined(&self) -> Option<String> {
        let reason = self.region.not_joined.as_deref().unwrap_or("the join is in progress");
        self.region.gossip.is_none().then(|| format!("this host has not joined the region: {reason}"))
    }

    fn check_capacity(&self) -> Result<(), Error> {
        if self.journal.all().count() < MEMBERS_MAX {
            return Ok(());
        }
        let live = self.journal.live().count();
        let released = MEMBERS_MAX - live;
        let message = format!(
            "this host has reached the limit of {MEMBERS_MAX} members ({live} live, {released} in cool-down)"
        );
        Err(Error::conflict(message).hint("attach again when the cool-downs are over, or use another host"))
    }

    /// A member's IPv6 address, if its container and the region's MTU allow one.
    pub(super) fn ipv6_address(&self, network: NetworkId, address: Ipv4Addr, ipv6: bool) -> Option<Ipv6Addr> {
        (ipv6 && self.desired.allows_ipv6()).then(|| projection::address6(network, address))
    }

    /// This host's members in a container.
    fn members_in(&self, container: &Container) -> impl Iterator<Item = &Entry> {
        let cookie = container.netns.cookie;
        self.journal.live().filter(move |e| e.netns.cookie == cookie && e.boot == self.settings.boot_id)
    }

    /// Whether the container still holds the kernel objects of a released member whose subnet overlaps `subnet`.
    fn has_leaving_member(&self, container: &Container, subnet: Ipv4Net) -> bool {
        let overlaps = |e: &Entry| e.claim.subnet.contains(&subnet) || subnet.contains(&e.claim.subnet);
        self.journal.in_kernel().any(|e| {
            e.state == MemberState::Released
                && (e.netns.cookie, &e.boot) == (container.netns.cookie, &self.settings.boot_id)
                && overlaps(e)
        })
    }

    /// Chooses the subnet for a network that no host publishes yet, avoiding `occupied` and the hosts' networks.
    pub(super) fn new_subnet(
        &self,
        network: &IdOrName<NetworkId>,
        occupied: impl Iterator<Item = IpNet>,
    ) -> Ipv4Net {
        let hosts = nets_of_hosts(&self.view, &self.facts);
        let id = network.id(&self.here.region);
        new_subnet(network, id, &self.resources.ledger.networks, occupied.chain(hosts))
    }

    fn subnet_check<'a>(&'a self, container: &'a Container) -> SubnetCheck<'a> {
        let members = self.members_in(container).map(|e| (e.network(), e.claim.subnet)).collect();
        SubnetCheck { container, members, networks: &self.resources.ledger.networks }
    }
}

/// Fills in the record's name, if it is missing and the request referred to the network by name.
pub(super) fn with_name(record: NetworkRecord, network: &IdOrName<NetworkId>) -> NetworkRecord {
    let name = record.name.clone().or_else(|| network.name().cloned());
    NetworkRecord { name, ..record }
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
