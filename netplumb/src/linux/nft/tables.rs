//! A member's tables that follow its network: the [`balancer`] and the [`filter`].
//!
//! Both have fixed chains, and a verdict map that leads from an address to a shared chain. A change of members changes
//! only set elements, without reading the table: this module remembers what it has installed.

mod balancer;
mod change;
mod direction;
pub(super) mod expressions;
mod filter;
pub(crate) mod translations;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, mpsc};

use netlink_packet_netfilter::nftables::NfTablesMessage;
use parking_lot::Mutex;

use self::change::TableChange;
use super::content::{FoundTable, NamedChain, TableContent, TableListing};
use super::messages::{Element, discard_table};
use super::socket::foreign::ForeignChanges;
use super::socket::{BatchEnd, NftSocket};
use super::{BALANCER, FILTER, NftError, READ, TABLE, flows, intact_guard, nft_error};
use crate::error::Error;
use crate::model::state::GuardRules;
use crate::model::tables::{Balancer, DeniedPackets, Filter, Installed, RulesVersion};

/// An empty chain with this prefix holds the table's version in its name.
const VERSION: &str = "version-";

/// Where a table is installed.
#[derive(Clone, Copy)]
struct Place<'a> {
    /// The member's interface.
    ifname: &'a str,
    /// Whether rules may change packets. Current kernels refuse that in a container's own user namespace.
    may_rewrite: bool,
    /// Whether the kernel has `CONFIG_NF_CONNTRACK_TIMEOUT`.
    has_timeouts: bool,
}

impl Place<'_> {
    fn of<'a>(socket: &mut NftSocket, ifname: &'a str) -> Place<'a> {
        let (may_rewrite, has_timeouts) = (!socket.is_in_user_namespace(), balancer::has_timeouts(socket));
        Place { ifname, may_rewrite, has_timeouts }
    }
}

/// How a value becomes a table.
trait Layout {
    /// The start of the table's name. The member's id follows.
    const PREFIX: &str;
    /// What the table is for, and the kernel modules that it needs.
    const NEEDS: [&str; 2];
    /// The sets that hold the elements.
    const SETS: &[&str];
    type Entry: PartialEq;
    /// What a shared chain is built from.
    type Shared: Ord;

    /// Tables with the same version have the same fixed chains.
    fn version(&self) -> RulesVersion;
    /// Creates the sets and objects.
    fn declarations(table: &str, place: Place<'_>) -> Vec<NfTablesMessage>;
    fn fixed_chains(&self, place: Place<'_>) -> Vec<NamedChain>;
    /// Runs after the whole table was written.
    fn finish(_: &mut NftSocket, table: &str, place: Place<'_>, before: &FoundTable);
    fn shared(&self) -> BTreeSet<Self::Shared>;
    fn shared_chain(shared: &Self::Shared) -> NamedChain;
    fn entries(&self) -> &BTreeMap<Ipv4Addr, Self::Entry>;
    /// The elements of an entry that `other`, a different entry for the same address, does not have.
    fn elements(&self, address: Ipv4Addr, entry: &Self::Entry, other: Option<&Self::Entry>) -> Vec<Element>;
}

/// What this process knows about a table.
enum Remembered<T> {
    /// It has written this content.
    Written(Arc<T>),
    /// An earlier agent has left the table like this.
    Inherited(FoundTable),
    /// Another program has changed the table, or a write has failed.
    Altered,
}

/// The tables of one kind.
struct Contents<T> {
    by_member: BTreeMap<String, Remembered<T>>,
    /// The next member is likely to need the same.
    last_change: Option<TableChange<T>>,
}

impl<T: Layout> Contents<T> {
    fn new() -> Contents<T> {
        Contents { by_member: BTreeMap::new(), last_change: None }
    }

    fn change(&mut self, old: &Arc<T>, new: &Arc<T>) -> &TableChange<T> {
        self.last_change.take_if(|change| !change.is_between(old, new));
        self.last_change.get_or_insert_with(|| TableChange::between(old, new))
    }
}

/// The tables that this process has installed, by member. Its methods work in the calling thread's namespace.
pub(crate) struct MemberTables {
    balancers: Mutex<Contents<Balancer>>,
    filters: Mutex<Contents<Filter>>,
    /// What other programs had done when each member's tables were last checked.
    checked: Mutex<BTreeMap<String, ForeignChanges>>,
    /// Closing a socket after a transaction waits for an RCU grace period, so another thread does it.
    closer: mpsc::Sender<NftSocket>,
}

/// What a container has of a member's tables.
pub(crate) struct FoundTables {
    pub(crate) guard: Option<GuardRules>,
    pub(crate) has_flows: bool,
    pub(crate) balancer: Option<Installed<Balancer>>,
    pub(crate) filter: Option<Installed<Filter>>,
}

impl MemberTables {
    /// Call this in the host's namespace: its thread would keep a container's alive.
    pub(crate) fn new() -> io::Result<MemberTables> {
        let (closer, sockets) = mpsc::channel();
        std::thread::Builder::new()
            .name("nft-close".into())
            .spawn(move || sockets.into_iter().for_each(drop))?;
        Ok(MemberTables {
            balancers: Mutex::new(Contents::new()),
            filters: Mutex::new(Contents::new()),
            checked: Mutex::default(),
            closer,
        })
    }

    pub(crate) fn set_balancer(
        &self,
        member: &str,
        ifname: &str,
        balancer: &Arc<Balancer>,
    ) -> Result<(), Error> {
        let set = self.with_socket(|socket| {
            let former = set(&self.balancers, socket, member, ifname, balancer)?;
            translations::end_outdated(socket, &format!("{BALANCER}{member}"), former.as_deref(), balancer)
        });
        set.map_err(error::<Balancer>)
    }

    pub(crate) fn set_filter(&self, member: &str, ifname: &str, filter: &Arc<Filter>) -> Result<(), Error> {
        self.with_socket(|socket| set(&self.filters, socket, member, ifname, filter).map(drop))
            .map_err(error::<Filter>)
    }

    pub(crate) fn remove_balancer(&self, member: &str) -> Result<(), Error> {
        self.with_socket(|socket| remove(&self.balancers, socket, member)).map_err(error::<Balancer>)
    }

    pub(crate) fn remove_filter(&self, member: &str) -> Result<(), Error> {
        self.with_socket(|socket| remove(&self.filters, socket, member)).map_err(error::<Filter>)
    }

    /// Forgets a member whose tables are gone.
    pub(crate) fn forget(&self, member: &str) {
        self.checked.lock().remove(member);
        self.balancers.lock().by_member.remove(member);
        self.filters.lock().by_member.remove(member);
    }

    /// Checks the content of all tables of the members in one container. `ifnames` has their interfaces, by member.
    pub(crate) fn observe<'a>(
        &self,
        ifnames: &BTreeMap<&'a str, &str>,
    ) -> Result<BTreeMap<&'a str, FoundTables>, NftError> {
        let found = self.with_socket(|socket| {
            let changes = socket.foreign_changes()?;
            for member in ifnames.keys() {
                self.checked.lock().insert((*member).to_owned(), changes.clone());
            }
            let listing = TableListing::read(socket)?;
            let guards = listing.table(socket, TABLE, &[])?;

            let mut found = BTreeMap::new();
            for (member, ifname) in ifnames {
                let tables = FoundTables {
                    guard: intact_guard(&guards, member),
                    has_flows: flows::are_intact(socket, &listing, member, ifname)?,
                    balancer: observe(&self.balancers, socket, &listing, member, ifname)?,
                    filter: observe(&self.filters, socket, &listing, member, ifname)?,
                };
                found.insert(*member, tables);
            }
            Ok(found)
        });
        match found.map_err(|error| nft_error(READ, error)) {
            // A kernel without nf_tables has no rules.
            Err(NftError::Unsupported(_)) => Ok(BTreeMap::new()),
            found => found,
        }
    }

    /// Whether no other program has changed any table since the last [check](Self::observe) of this member.
    pub(crate) fn are_untouched(&self, member: &str) -> bool {
        let now = self.with_socket(|socket| socket.foreign_changes()).ok();
        self.checked.lock().get(member) == now.as_ref()
    }

    pub(crate) fn take_denied(&self, member: &str) -> io::Result<Vec<DeniedPackets>> {
        self.with_socket(|socket| filter::take_denied(socket, &format!("{FILTER}{member}")))
    }

    fn with_socket<T>(&self, work: impl FnOnce(&mut NftSocket) -> io::Result<T>) -> io::Result<T> {
        let mut socket = NftSocket::open()?;
        let result = work(&mut socket);
        // If the thread has ended, the socket is closed here.
        let _ = self.closer.send(socket);
        result
    }
}

fn error<T: Layout>(source: io::Error) -> Error {
    match nft_error("change firewall rules", source) {
        NftError::Unsupported(source) => {
            Error::NoTable { feature: T::NEEDS[0], modules: T::NEEDS[1], source }
        }
        error => error.into(),
    }
}

/// Changes a table in one batch. Returns its former content, if that is known.
fn set<T: Layout>(
    contents: &Mutex<Contents<T>>,
    socket: &mut NftSocket,
    member: &str,
    ifname: &str,
    new: &Arc<T>,
) -> io::Result<Option<Arc<T>>> {
    let table = format!("{}{member}", T::PREFIX);
    let mut former = match contents.lock().by_member.insert(member.to_owned(), Remembered::Altered) {
        Some(Remembered::Written(former)) if former.version() == new.version() => Some(former),
        _ => None,
    };

    if let Some(old) = &former {
        // Other threads change other members, so the lock ends before the transaction.
        let requests = contents.lock().change(old, new).requests(&table);
        if socket.batch(requests, BatchEnd::Commit).is_err() {
            former = None;
        }
    }
    if former.is_none() {
        let found = FoundTable::read(socket, &table, T::SETS)?;
        let place = Place::of(socket, ifname);
        content(&table, &**new, place).write(socket, &found)?;
        T::finish(socket, &table, place, &found);
    }
    contents.lock().by_member.insert(member.to_owned(), Remembered::Written(new.clone()));
    Ok(former)
}

fn remove<T: Layout>(contents: &Mutex<Contents<T>>, socket: &mut NftSocket, member: &str) -> io::Result<()> {
    contents.lock().by_member.remove(member);
    socket.batch(discard_table(&format!("{}{member}", T::PREFIX)), BatchEnd::Commit)
}

fn observe<T: Layout>(
    contents: &Mutex<Contents<T>>,
    socket: &mut NftSocket,
    listing: &TableListing,
    member: &str,
    ifname: &str,
) -> io::Result<Option<Installed<T>>> {
    let table = format!("{}{member}", T::PREFIX);
    let mut contents = contents.lock();
    let found = listing.table(socket, &table, T::SETS)?;
    if !found.exists {
        contents.by_member.remove(member);
        return Ok(None);
    }
    let remembered =
        contents.by_member.entry(member.to_owned()).or_insert_with(|| Remembered::Inherited(found.clone()));
    Ok(Some(match remembered {
        Remembered::Written(value)
            if content(&table, &**value, Place::of(socket, ifname)).is_intact(&found) =>
        {
            Installed::Known(value.clone())
        }
        Remembered::Inherited(first) if *first == found && !found.is_dormant => {
            let versions = found.chains.keys().filter_map(|name| name.strip_prefix(VERSION)?.parse().ok());
            Installed::Unknown(versions.min().unwrap_or(0))
        }
        _ => {
            *remembered = Remembered::Altered;
            Installed::Unknown(0)
        }
    }))
}

fn content<T: Layout>(table: &str, value: &T, place: Place<'_>) -> TableContent {
    let mut chains = value.fixed_chains(place);
    chains.extend(value.shared().iter().map(T::shared_chain));
    chains.push(NamedChain {
        name: format!("{VERSION}{}", value.version()),
        base: Vec::new(),
        rules: Vec::new(),
    });
    let elements = value.entries().iter().flat_map(|(address, entry)| value.elements(*address, entry, None));
    let (name, declarations) = (table.to_owned(), T::declarations(table, place));
    TableContent { name, declarations, chains, sets: T::SETS, elements: elements.collect() }
}
