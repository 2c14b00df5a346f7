//! The conditions of the network, and when they changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use gossip::testing::{Link, MemoryNetwork};
use tokio::time::Instant;

use super::underlay::{Impairments, Underlay};

/// The loss rate above which a live host may be declared dead.
const LOSS_MAX: f64 = 0.11;

/// Directed pairs of machines, with their addresses.
type Pairs = BTreeMap<(usize, usize), (SocketAddr, SocketAddr)>;

/// The network with its current faults, and the fault history that the invariant checks need.
pub struct NetworkConditions {
    /// The network itself.
    pub network: MemoryNetwork,
    /// The quality of all links, except for cuts and delayed hosts.
    links: Link,
    /// The directed pairs that have a distance of their own.
    pub(super) round_trips: BTreeMap<(usize, usize), Duration>,
    pub(super) impairments: Impairments,
    /// Directed links that drop all messages.
    cuts: BTreeSet<(usize, usize)>,
    /// Those of them that are injected faults.
    faults: BTreeSet<(usize, usize)>,
    /// Those of them that need a relay and have none.
    unrelayed: Pairs,
    /// When the last cut ended. `None` while a link is cut.
    connected_since: Option<Instant>,
    /// When the link between two machines last changed, keyed by their numbers in ascending order.
    link_changes: BTreeMap<(usize, usize), Instant>,
    /// The extra message delay of each slow machine.
    delayed: BTreeMap<usize, Duration>,
    /// The machines that lose pushed changes.
    dropping_pushes: BTreeSet<usize>,
    /// Last change of any link.
    last_change: Option<Instant>,
    /// Last time at which delayed messages could arrive.
    last_late_delivery: Option<Instant>,
    /// The last time at which loss was high enough for live hosts to be declared dead.
    last_heavy_loss: Option<Instant>,
    last_disturbance: Instant,
}

impl NetworkConditions {
    pub(super) fn new(network: MemoryNetwork) -> NetworkConditions {
        NetworkConditions {
            network,
            links: Link::default(),
            round_trips: BTreeMap::new(),
            impairments: Impairments::new(),
            cuts: BTreeSet::new(),
            faults: BTreeSet::new(),
            unrelayed: Pairs::new(),
            connected_since: Some(Instant::now()),
            link_changes: BTreeMap::new(),
            delayed: BTreeMap::new(),
            dropping_pushes: BTreeSet::new(),
            last_change: None,
            last_late_delivery: None,
            last_heavy_loss: None,
            last_disturbance: Instant::now(),
        }
    }

    /// Records an event that could replace a coordinator or hide a claim. A join does not count, because its handover
    /// is safe: the old coordinator stops at once, and the new one waits before it takes over.
    pub fn disturb(&mut self) {
        self.last_disturbance = Instant::now();
    }

    /// The time of the last such event.
    pub fn last_disturbance(&self) -> Instant {
        self.last_disturbance
    }

    /// Whether there are no faults.
    pub fn are_normal(&self) -> bool {
        !self.have_bad_links() && self.cuts.is_empty()
    }

    /// Whether any link loses, delays or reorders messages. Cut links do not count.
    pub fn have_bad_links(&self) -> bool {
        self.links != Link::default() || !self.delayed.is_empty() || !self.dropping_pushes.is_empty()
    }

    /// Whether, within the last `time`, loss was high enough for live hosts to be declared dead.
    pub fn were_lossy_within(&self, time: Duration) -> bool {
        self.has_heavy_loss() || self.last_heavy_loss.is_some_and(|at| at.elapsed() < time)
    }

    fn has_heavy_loss(&self) -> bool {
        self.links.loss_delay.is_none() && self.links.loss > LOSS_MAX
    }

    /// Drops all messages from one machine to another.
    pub fn cut(&mut self, (from, source): (usize, SocketAddr), (to, destination): (usize, SocketAddr)) {
        self.faults.insert((from, to));
        self.drop_messages((from, to), (source, destination));
    }

    /// The network as packets find it, without its machines.
    pub(super) fn underlay(&self) -> Underlay {
        Underlay {
            cuts: self.faults.clone(),
            round_trips: self.round_trips.clone(),
            loss: self.links.loss,
            impairments: self.impairments.clone(),
            ..Underlay::default()
        }
    }

    /// Sets the pairs that lack a relay.
    pub(super) fn set_unrelayed(&mut self, pairs: Pairs) {
        for (pair, (source, destination)) in std::mem::take(&mut self.unrelayed) {
            if !pairs.contains_key(&pair) && !self.faults.contains(&pair) {
                self.network.mend(source, destination);
                self.cuts.remove(&pair);
                self.link_changed(pair.0, pair.1);
                self.last_late_delivery = Some(Instant::now());
            }
        }
        pairs.iter().for_each(|(pair, addresses)| self.drop_messages(*pair, *addresses));
        if self.cuts.is_empty() {
            self.connected_since.get_or_insert_with(Instant::now);
        }
        self.unrelayed = pairs;
    }

    fn drop_messages(&mut self, (from, to): (usize, usize), (source, destination): (SocketAddr, SocketAddr)) {
        self.network.cut(source, destination);
        let was_connected = self.is_connected(from, to);
        self.cuts.insert((from, to));
        self.connected_since = None;
        if was_connected {
            self.link_changed(from, to);
        }
    }

    /// Ends all cuts. Loss and delays stay.
    pub fn reconnect(&mut self) {
        self.network.heal();
        self.faults.clear();
        self.unrelayed.clear();
        self.connected_since.get_or_insert_with(Instant::now);
        for (from, to) in std::mem::take(&mut self.cuts) {
            self.link_changed(from, to);
            self.last_late_delivery = Some(Instant::now());
        }
    }

    fn link_changed(&mut self, a: usize, b: usize) {
        self.link_changes.insert((a.min(b), a.max(b)), Instant::now());
        self.last_change = Some(Instant::now());
        self.disturb();
    }

    /// Sets the quality of all links.
    pub fn set_links(&mut self, links: Link) {
        self.network.set_links(links.clone());
        if self.has_heavy_loss() {
            self.last_heavy_loss = Some(Instant::now());
        }
        self.links = links;
        self.all_changed();
    }

    /// Delays all messages from and to a machine. 0 removes the delay.
    pub fn set_delay(&mut self, (host, address): (usize, SocketAddr), delay: Duration) {
        if delay.is_zero() {
            self.network.set_slow(address, None);
            self.delayed.remove(&host);
        } else {
            self.network.set_slow(address, Some(delay));
            self.delayed.insert(host, delay);
        }
        self.all_changed();
    }

    pub(super) fn set_dropping_pushes(&mut self, host: usize, drops: bool) {
        if drops {
            self.dropping_pushes.insert(host);
        } else {
            self.dropping_pushes.remove(&host);
        }
        self.all_changed();
    }

    fn all_changed(&mut self) {
        (self.last_change, self.last_late_delivery) = (Some(Instant::now()), Some(Instant::now()));
        self.disturb();
    }

    /// Whether messages pass in both directions between two machines.
    pub fn is_connected(&self, a: usize, b: usize) -> bool {
        !self.cuts.contains(&(a, b)) && !self.cuts.contains(&(b, a))
    }

    /// When the link between two machines last changed; `Some(None)` if it never did. `None` while the link is cut or
    /// either machine is delayed.
    pub fn link_since(&self, a: usize, b: usize) -> Option<Option<Instant>> {
        let is_delayed = self.delayed.contains_key(&a) || self.delayed.contains_key(&b);
        let is_good = self.is_connected(a, b) && !is_delayed;
        is_good.then(|| self.link_changes.get(&(a.min(b), a.max(b))).copied())
    }

    /// When the link between two machines was last cut or mended.
    pub fn link_changed_at(&self, a: usize, b: usize) -> Option<Instant> {
        self.link_changes.get(&(a.min(b), a.max(b))).copied()
    }

    /// When all machines last became connected. `None` while a link is cut.
    pub fn connected_since(&self) -> Option<Instant> {
        self.connected_since
    }

    /// The last time at which delayed messages, such as heartbeats of dead hosts, could arrive.
    pub fn last_late_delivery(&self) -> Option<Instant> {
        self.last_late_delivery
    }

    /// When any link last changed.
    pub fn last_change(&self) -> Option<Instant> {
        self.last_change
    }
}
