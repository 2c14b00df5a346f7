//! Opens the links of the plan, and closes those that it no longer has.
//!
//! Two hosts behind NAT punch holes. One sends a byte that passes its own routers but not the other's, which would take
//! the port for itself. It then asks the other host through the relay to dial, and dials too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::{self, Instant};

use super::LinkPlan;
use super::relay::update_roster;
use super::serve::open;
use super::table::{LinkTable, MessageKind};
use crate::records::stand_in::{LinkId, is_private};
use crate::transport::quic::hello::{DONE, Ended};
use crate::transport::quic::{HANDSHAKE_BOUND, Shared};
use crate::trust::certificate::SERVER_NAME;

/// How often links are checked while there are any. A relay notices a new NAT mapping within this time.
const TICK: Duration = Duration::from_millis(250);
/// Shortest time between two rosters.
const ROSTER_PAUSE: Duration = Duration::from_millis(20);
/// A link that ends sooner counts as a failed attempt.
const SETTLED: Duration = Duration::from_secs(2);
/// How long a link outlives its place in the plan.
const UNWANTED_BOUND: Duration = Duration::from_secs(60);
/// How long one address is tried alone.
const HEAD_START: Duration = Duration::from_millis(300);

/// Something to dial.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum DialTarget {
    Seed(String),
    Host(LinkId, Vec<SocketAddr>),
    /// A host that a relay sees at this address.
    Hole(LinkId, Vec<SocketAddr>),
}

impl DialTarget {
    fn all(plan: &LinkPlan, table: &LinkTable, (own, local): (LinkId, SocketAddr)) -> BTreeSet<DialTarget> {
        let relays =
            plan.relays.iter().map(|(host, addresses)| DialTarget::Host(LinkId::of(host), addresses.clone()));
        let direct = plan.direct.iter().filter(|(host, _)| !plan.relays.contains_key(*host));
        let direct = direct.map(|(host, address)| match (LinkId::of(host), address) {
            (id, Some(address)) => DialTarget::Host(id, vec![*address]),
            (id, None) => DialTarget::Hole(id, candidates(table, own, local, id)),
        });
        plan.seeds.iter().cloned().map(DialTarget::Seed).chain(relays).chain(direct).collect()
    }

    fn host(&self, table: &LinkTable) -> Option<LinkId> {
        match self {
            DialTarget::Seed(seed) => table.seeds.get(seed).map(|(_, id)| *id),
            DialTarget::Host(id, _) | DialTarget::Hole(id, _) => Some(*id),
        }
    }

    /// The pause after an attempt. The first ones are short, because the other agent may be restarting.
    fn pause(&self, attempts: u32) -> Duration {
        match (self, attempts) {
            (DialTarget::Hole(..), ..3) => Duration::from_secs(1),
            (DialTarget::Hole(..), _) => Duration::from_secs(60),
            (_, ..20) => Duration::from_millis(500),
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
    same_site.into_iter().chain(observed).filter(|at| *at != local).collect()
}

/// Follows the plan. Never returns.
pub(crate) async fn keep(shared: Arc<Shared>) {
    let state = &shared.links;
    let (mut plans, mut tables) = (state.plan.subscribe(), state.table.subscribe());
    // The number of attempts for each target without a link, and when the next is due.
    let mut attempts: BTreeMap<DialTarget, (u32, Instant)> = BTreeMap::new();
    let (mut wanted_at, mut roster) = (BTreeMap::new(), Vec::new());
    loop {
        let (plan, now) = (plans.borrow_and_update().clone(), Instant::now());
        let is_busy = {
            let table = tables.borrow_and_update();
            let targets = DialTarget::all(&plan, &table, (state.own, state.local));
            let link = |target: &DialTarget| table.direct(target.host(&table)?);
            let is_settled =
                |target: &_| link(target).is_some_and(|link| link.established.opened_at + SETTLED < now);
            attempts.retain(|target, _| targets.contains(target) && !is_settled(target));
            for target in targets.iter().filter(|target| link(target).is_none()) {
                let (count, due) = attempts.entry(target.clone()).or_insert((0, now));
                if *due <= now {
                    (*count, *due) = (*count + 1, now + target.pause(*count));
                    shared.spawn(attempt(shared.clone(), target.clone()));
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

async fn attempt(shared: Arc<Shared>, target: DialTarget) {
    match target {
        DialTarget::Seed(seed) => {
            let Ok(addresses) = lookup_host(&seed).await.map(Vec::from_iter) else { return };
            if let Some(answered) = dial_any(&shared, addresses, true).await {
                shared.links.change(|table| _ = table.seeds.insert(seed, answered));
            }
        }
        DialTarget::Host(_, addresses) => _ = dial_any(&shared, addresses, false).await,
        DialTarget::Hole(_, addresses) if addresses.is_empty() => {}
        DialTarget::Hole(host, addresses) => {
            addresses.iter().for_each(|address| shared.links.socket.open_nat(*address));
            shared.links.table.borrow().send(MessageKind::Knock, host, &[]);
        }
    }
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
        if state.table.borrow().direct(host).is_some() {
            return;
        }
        let addresses = candidates(&state.table.borrow(), state.own, state.local, host);
        if kind == MessageKind::Knock {
            state.table.borrow().send(MessageKind::Dial, host, &[]);
        }
        dial_any(&shared, addresses, false).await;
    });
}

/// Dials the addresses until one answers. Returns that one, with its host.
async fn dial_any(
    shared: &Arc<Shared>,
    addresses: Vec<SocketAddr>,
    as_seed: bool,
) -> Option<(SocketAddr, LinkId)> {
    // An IPv4 socket cannot send to IPv6.
    let usable = addresses.into_iter().filter(|address| shared.links.socket.can_send_to(*address));
    let dials = usable.zip(0..).map(|(address, position)| {
        Box::pin(async move {
            time::sleep(position * HEAD_START).await;
            let dialled = time::timeout(HANDSHAKE_BOUND, dial(shared, address, as_seed)).await;
            let dialled = dialled.unwrap_or(Err(Ended::Silent));
            dialled.map(|host| (address, host)).inspect_err(|ended| shared.report_rejection(address, ended))
        })
    });
    let dials: Vec<_> = dials.collect();
    if dials.is_empty() {
        return None;
    }
    Some(futures::future::select_ok(dials).await.ok()?.0)
}

async fn dial(shared: &Arc<Shared>, address: SocketAddr, as_seed: bool) -> Result<LinkId, Ended> {
    let connecting = shared.endpoint.connect_with(shared.links.client.clone(), address, SERVER_NAME);
    let connection = connecting.map_err(|_| Ended::Silent)?.await.map_err(Ended::from_connection)?;
    open(shared, connection, Some(as_seed)).await
}
