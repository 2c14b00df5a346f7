//! Opens the links of the plan, and closes those that it no longer has.
//!
//! Two hosts behind NAT punch holes. One sends a byte that passes its own routers but not the other's, which would take
//! the port for itself. It then asks the other host through the relay to dial, and dials too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{self, Instant};

use super::attempt::{DialAttempt, HEAD_START};
use super::relay::update_roster;
use super::table::{LinkTable, MessageKind};
use super::{Contact, LinkPlan, LinkSocket};
use crate::records::stand_in::{LinkId, is_private};
use crate::transport::quic::hello::DONE;
use crate::transport::quic::{HANDSHAKE_BOUND, Shared};

/// How often links are checked while there are any. A relay notices a new NAT mapping within this time.
const TICK: Duration = Duration::from_millis(250);
/// Shortest time between two rosters.
const ROSTER_PAUSE: Duration = Duration::from_millis(20);
/// A link that ends sooner counts as a failed attempt.
const SETTLED: Duration = Duration::from_secs(2);
/// How long a link outlives its place in the plan.
const UNWANTED_BOUND: Duration = Duration::from_secs(60);
/// How many attempts follow each other quickly, because the other agent may be restarting.
const QUICK_ATTEMPTS: u32 = 20;

/// Something to dial.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum DialTarget {
    Seed(String),
    Call(String),
    Host(LinkId, Contact),
    /// A host that had a direct link at this address.
    Former(LinkId, SocketAddr),
    /// A host that a relay sees at this address.
    Hole(LinkId, Vec<SocketAddr>),
}

impl DialTarget {
    fn all(plan: &LinkPlan, table: &LinkTable, (own, local): (LinkId, SocketAddr)) -> BTreeSet<DialTarget> {
        let relays =
            plan.relays.iter().map(|(host, contact)| DialTarget::Host(LinkId::of(host), contact.clone()));
        let direct = plan.direct.iter().filter(|(host, _)| !plan.relays.contains_key(*host));
        let direct = direct.map(|(host, address)| match (LinkId::of(host), address) {
            (id, Some(address)) => DialTarget::Host(id, at(vec![*address])),
            (id, None) => DialTarget::Hole(id, candidates(table, own, local, id)),
        });
        let former = plan.former.iter().filter(|_| !table.has_relay());
        let former = former.map(|(host, address)| DialTarget::Former(LinkId::of(host), *address));
        let calls = plan.calls.iter().cloned().map(DialTarget::Call);
        plan.seeds
            .iter()
            .cloned()
            .map(DialTarget::Seed)
            .chain(calls)
            .chain(relays)
            .chain(direct)
            .chain(former)
            .collect()
    }

    fn host(&self, table: &LinkTable) -> Option<LinkId> {
        match self {
            DialTarget::Seed(seed) | DialTarget::Call(seed) => table.seeds.get(seed).map(|(_, id)| *id),
            DialTarget::Host(id, _) | DialTarget::Former(id, _) | DialTarget::Hole(id, _) => Some(*id),
        }
    }
}

fn at(addresses: Vec<SocketAddr>) -> Contact {
    Contact { addresses, ..Contact::default() }
}

/// The attempts at one target.
#[derive(Default)]
struct Redial {
    count: u32,
    last: Option<Instant>,
    /// The socket of its settled link, whether a roster lists it, and whether there is a roster. The count starts again
    /// when one of them changes.
    situation: (Option<LinkSocket>, bool, bool),
    opening: Arc<Mutex<()>>,
}

impl Redial {
    /// The sockets to dial from, if an attempt is due.
    fn due(&mut self, target: &DialTarget, table: &LinkTable, now: Instant) -> Option<Vec<LinkSocket>> {
        let host = target.host(table);
        let link = host.and_then(|host| table.direct(host));
        if link.is_some_and(|link| link.established.opened_at + SETTLED >= now)
            || self.opening.try_lock().is_err()
        {
            return None;
        }
        let (socket, is_listed) =
            (link.map(|link| link.socket), host.and_then(|host| table.relayed_entry(host)).is_some());
        if std::mem::replace(&mut self.situation, (socket, is_listed, table.has_relay())) != self.situation {
            self.count = 0;
        }
        // A relay is the better way to find a host, so it gets some time first.
        if matches!(target, DialTarget::Former(..)) {
            self.last.get_or_insert(now);
        }
        let is_best = link.is_some_and(|link| link.socket == LinkSocket::Main || !link.established.dialled);
        if is_best || self.last.is_some_and(|last| now < last + self.pause(target)) {
            return None;
        }
        (self.count, self.last) = (self.count + 1, Some(now));
        let tries_all = matches!(target, DialTarget::Seed(_) | DialTarget::Host(..))
            && (self.count.is_multiple_of(3) || self.count > QUICK_ATTEMPTS);
        let is_tried =
            |of: &LinkSocket| socket.map_or(tries_all || *of == LinkSocket::Main, |used| *of < used);
        Some([LinkSocket::Main, LinkSocket::Spare, LinkSocket::Tcp].into_iter().filter(is_tried).collect())
    }

    /// The pause before the next attempt. An unanswered one sends about 10 kB, so it is long unless much depends on it.
    fn pause(&self, target: &DialTarget) -> Duration {
        let (socket, _, has_relay) = self.situation;
        match (target, self.count) {
            (_, count) if socket.is_some() => Duration::from_secs(1 << count.min(8)),
            (DialTarget::Hole(..), ..=3) => Duration::from_secs(1),
            (DialTarget::Former(..), ..QUICK_ATTEMPTS) => HANDSHAKE_BOUND,
            (DialTarget::Hole(..), ..=5) | (DialTarget::Former(..), _) => Duration::from_secs(60),
            (DialTarget::Hole(..), _) => Duration::from_secs(600),
            (_, ..=QUICK_ATTEMPTS) => Duration::from_millis(500),
            (DialTarget::Seed(_), _) if has_relay => Duration::from_secs(300),
            (DialTarget::Host(..), _) if has_relay => Duration::from_secs(30),
            (_, _) => HANDSHAKE_BOUND,
        }
    }
}

/// The addresses at which a host may answer, the best first. A private one means something only within one site.
fn candidates(table: &LinkTable, own: LinkId, local: SocketAddr, host: LinkId) -> Vec<SocketAddr> {
    let Some(other) = table.relayed_entry(host) else { return Vec::new() };
    let seen = table.relayed_entry(own).map_or(local, |own| own.observed).ip();
    let same_site = (seen == other.observed.ip()).then_some(other.local);
    let observed = Some(other.observed).filter(|at| is_private(seen) || !is_private(at.ip()));
    // A relay sees the hosts behind its TCP proxy at a loopback address.
    let is_usable = |at: &SocketAddr| *at != local && (local.ip().is_loopback() || !at.ip().is_loopback());
    same_site.into_iter().chain(observed).filter(is_usable).collect()
}

/// Follows the plan. Never returns.
pub(crate) async fn keep(shared: Arc<Shared>) {
    let state = &shared.links;
    let (mut plans, mut tables) = (state.plan.subscribe(), state.table.subscribe());
    let mut redials = BTreeMap::<DialTarget, Redial>::new();
    let (mut wanted_at, mut roster) = (BTreeMap::new(), Vec::new());
    loop {
        let (plan, now) = (plans.borrow_and_update().clone(), Instant::now());
        let is_busy = {
            let table = tables.borrow_and_update();
            table.check_silence(now);
            let targets = DialTarget::all(&plan, &table, (state.own, state.local));
            redials.retain(|target, _| targets.contains(target));
            for target in &targets {
                let redial = redials.entry(target.clone()).or_default();
                if let Some(sockets) = redial.due(target, &table, now) {
                    shared.spawn(attempt(shared.clone(), target.clone(), sockets, redial.opening.clone()));
                }
            }
            wanted_at.extend(targets.iter().filter_map(|target| Some((target.host(&table)?, now))));
            wanted_at.retain(|_, at| *at + UNWANTED_BOUND > now);
            let own = table.links().map(|link| (link.id, &link.established)).filter(|(_, link)| link.dialled);
            own.filter(|(id, link)| !wanted_at.contains_key(id) && link.opened_at + UNWANTED_BOUND < now)
                .for_each(|(_, link)| link.connection.close(DONE, b"unused"));
            !targets.is_empty() || table.links().next().is_some()
        };
        update_roster(&shared, &mut roster);
        tokio::select! {
            _ = plans.changed() => {}
            _ = tables.changed() => time::sleep(ROSTER_PAUSE).await,
            Some((host, kind)) = state.knocks.pop() => answer_knock(&shared, host, kind),
            () = time::sleep(TICK), if is_busy => {}
        }
    }
}

async fn attempt(shared: Arc<Shared>, target: DialTarget, sockets: Vec<LinkSocket>, opening: Arc<Mutex<()>>) {
    let tcp_port = shared.links.plan.borrow().seed_tcp_port;
    let (host, contact) = match target {
        DialTarget::Seed(seed) | DialTarget::Call(seed) => {
            (None, Contact { seed: Some(seed), tcp_port, ..Contact::default() })
        }
        DialTarget::Host(host, contact) => (Some(host), contact),
        DialTarget::Former(host, address) => (Some(host), at(vec![address])),
        DialTarget::Hole(_, addresses) if addresses.is_empty() => return,
        DialTarget::Hole(host, addresses) => {
            addresses.iter().for_each(|address| shared.links.socket.open_nat(*address));
            return shared.links.table.borrow().send(MessageKind::Knock, host, &[]);
        }
    };
    DialAttempt { shared, host, contact, sockets, opening }.run().await;
}

/// Dials a host that has opened its NAT.
fn answer_knock(shared: &Arc<Shared>, host: LinkId, kind: MessageKind) {
    let Ok(permit) = shared.links.requested_dials.clone().try_acquire_owned() else { return };
    let dialling = shared.clone();
    shared.spawn(async move {
        let (shared, _permit) = (dialling, permit);
        let state = &shared.links;
        if kind == MessageKind::Dial {
            time::sleep(HEAD_START).await;
        }
        let link = state.table.borrow().direct(host).cloned();
        if let Some(link) = link {
            // The other host has given this link up, unless its knock is older than the link.
            let is_new = link.established.opened_at.elapsed() < 2 * HANDSHAKE_BOUND;
            if link.established.answers().await || is_new {
                return;
            }
            link.established.connection.close(DONE, b"silent");
        }

        let addresses = candidates(&state.table.borrow(), state.own, state.local, host);
        if kind == MessageKind::Knock {
            state.table.borrow().send(MessageKind::Dial, host, &[]);
        }
        let (host, contact, sockets) = (Some(host), at(addresses), vec![LinkSocket::Main]);
        DialAttempt { shared, host, contact, sockets, opening: Arc::default() }.run().await;
    });
}
