//! Aborts TCP connections to addresses that have been released. If the container at the other end could not close them,
//! as after a power cut, they would hang for a quarter of an hour. The addresses of a host that is only silent stay held.

mod probation;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use gossip::View;
use gossip::id::{MemberId, NetworkId};
use gossip::record::MemberState;
use netplumb::kernel::{ConnectedPeers, Kernel};
use node_agent::{AgentState, Handle, Registry, TICK, interval};
use node_state::error::Error;
use node_state::finding::Finding;
use node_state::host::model::Entry;
use node_state::host::projection;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::probation::Probation;
use super::recover::Recovery;

/// Listing a container's sockets scans those of the whole host. A pause after each round keeps that cheap on a full host.
const PAUSE_FACTOR: u32 = 50;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// A member whose connections the kernel could not abort.
#[derive(Clone)]
struct FailedAbort {
    member: MemberId,
    finding: Finding,
}

/// What a view says about the addresses of a network.
#[derive(Default)]
struct KnownAddresses {
    held: BTreeSet<Ipv4Addr>,
    released: BTreeSet<Ipv4Addr>,
    /// Whether an address without a record is free.
    is_complete: bool,
}

impl KnownAddresses {
    fn of(state: &AgentState, network: NetworkId) -> KnownAddresses {
        let listed = state.view.hosts.values().flat_map(|host| host.records.members_in(network));
        // A host that has lost its journal may recover its members.
        let vanished = state.view.vanished_members.iter().filter(|((_, of, _), _)| *of == network);

        let mut known =
            KnownAddresses { is_complete: state.gossiped.is_conclusive(), ..KnownAddresses::default() };
        for record in listed.map(|(_, record)| record).chain(vanished.map(|(_, vanished)| &vanished.record)) {
            if record.state == MemberState::Released {
                known.released.insert(record.address);
            } else {
                known.held.insert(record.address);
            }
        }
        known
    }

    fn may_have_lost_any(&self, before: &KnownAddresses) -> bool {
        !before.held.is_subset(&self.held)
            || !self.released.is_subset(&before.released)
            || (self.is_complete && !before.is_complete)
    }

    /// Whether a member's peer is an address of its network that nobody holds.
    fn is_gone(&self, entry: &Entry, peer: IpAddr, probation: Option<&Probation>) -> bool {
        let address = match peer {
            IpAddr::V4(address) => address,
            IpAddr::V6(address) if projection::ula(entry.network).contains(&address) => {
                Ipv4Addr::from_bits(address.to_bits() as u32)
            }
            IpAddr::V6(_) => return false,
        };
        entry.claim.subnet.contains(&address)
            && !self.held.contains(&address)
            && (self.is_complete || self.released.contains(&address))
            && !probation.is_some_and(|probation| probation.spares(entry.network, address))
    }
}

/// The addresses of this host's networks, with the view that they were last taken from.
#[derive(Default)]
struct AddressBook {
    view: Arc<View>,
    is_complete: bool,
    networks: BTreeMap<NetworkId, KnownAddresses>,
}

impl AddressBook {
    /// Follows the view. Returns the networks that may have lost an address.
    fn update(&mut self, state: &AgentState) -> BTreeSet<NetworkId> {
        let old_view = std::mem::replace(&mut self.view, state.view.clone());
        let was_complete = std::mem::replace(&mut self.is_complete, state.gossiped.is_conclusive());

        let mut changed = BTreeSet::new();
        for host in self.view.host_changes_since(&old_view) {
            changed.extend(host.members().map(|change| change.key.0));
        }
        if self.view.vanished_members != old_view.vanished_members {
            let vanished = self.view.vanished_members.keys().chain(old_view.vanished_members.keys());
            changed.extend(vanished.map(|(_, network, _)| *network));
        }
        if self.is_complete != was_complete {
            changed.extend(self.networks.keys());
        }

        let mut shrunk = BTreeSet::new();
        for network in changed {
            let before = self.networks.remove(&network);
            if state.journal.live_in(network).next().is_none() {
                continue;
            }

            let known = KnownAddresses::of(state, network);
            if before.is_none_or(|before| known.may_have_lost_any(&before)) {
                shrunk.insert(network);
            }
            self.networks.insert(network, known);
        }
        shrunk
    }
}

pub(super) fn start<K: Kernel>(
    handle: &Handle,
    registry: &mut Registry,
    kernel: &Arc<K>,
    recovery: Arc<Recovery<K>>,
) {
    let (failure, failed) = watch::channel(None::<FailedAbort>);
    registry.findings.add(move |state, _| {
        // A restarted container has the same name, but is another member.
        let current =
            failed.borrow().clone().filter(|of| state.journal.live().any(|e| e.member == of.member));
        Vec::from_iter(current.map(|of| of.finding))
    });
    registry.spawn(follow(handle.clone(), kernel.clone(), recovery, failure));
}

async fn follow<K: Kernel>(
    handle: Handle,
    kernel: Arc<K>,
    recovery: Arc<Recovery<K>>,
    failure: watch::Sender<Option<FailedAbort>>,
) -> Result<(), Error> {
    // Like the member of a host that has lost its journal, an unknown one may still turn up.
    let claim_retention = handle.change(|local| local.settings.timings.claim_retention).await?;
    let mut probation = Some(Probation::until(Instant::now() + claim_retention));
    let mut tick = interval(TICK);
    let mut book = AddressBook::default();
    let mut is_recovering = recovery.is_pending();
    loop {
        tick.tick().await;
        // Recovered members have missed the rounds so far.
        if is_recovering && !recovery.is_pending() {
            is_recovering = false;
            book = AddressBook::default();
        }

        // So have the connections that the probation has spared.
        if probation.take_if(|probation| probation.ends_at <= Instant::now()).is_some() {
            book = AddressBook::default();
        }

        if Arc::ptr_eq(&handle.state.borrow().view, &book.view) {
            continue;
        }

        let state = handle.snapshot();
        let started = Instant::now();
        let shrunk = book.update(&state);
        if let Some(probation) = &mut probation {
            probation.witness(&state.view, |network| book.networks.contains_key(network));
        }

        let members = shrunk.into_iter().flat_map(|network| state.journal.in_network(network));
        let ready = members.filter(|member| member.is_active() && member.entry.state == MemberState::Ready);
        let entries = Vec::from_iter(ready.map(|member| &member.entry));
        for (entry, peers) in entries.iter().zip(connected_peers(&*kernel, &entries).await) {
            let mut peers = match peers {
                Ok(peers) => peers,
                Err(error) => {
                    if kernel.netns_exists(&entry.netns, entry.inode).await {
                        tracing::warn!(container = entry.container, "cannot list connections: {error}");
                    }
                    continue;
                }
            };
            peers.retain(|peer| book.networks[&entry.network].is_gone(entry, *peer, probation.as_ref()));
            if !peers.is_empty() {
                // A member may have joined and connected since the snapshot.
                let latest = KnownAddresses::of(&handle.snapshot(), entry.network);
                peers.retain(|peer| latest.is_gone(entry, *peer, probation.as_ref()));
                let result = kernel.abort_connections(&entry.netns, &peers).await;
                failure.send_replace(result.err().map(|error| FailedAbort {
                    member: entry.member.clone(),
                    finding: finding(entry, &error),
                }));
            }
        }
        sleep((started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
    }
}

async fn connected_peers(kernel: &impl Kernel, entries: &[&Entry]) -> Vec<ConnectedPeers> {
    if entries.is_empty() {
        return Vec::new();
    }

    let containers = entries.iter().map(|entry| entry.netns.clone()).collect();
    let listed = kernel.connected_peers(containers).await;
    listed.inspect_err(|error| tracing::warn!("cannot list connections: {error}")).unwrap_or_default()
}

fn finding(entry: &Entry, error: &netplumb::Error) -> Finding {
    let what = format!(
        "connections of container {} may hang, because their other end is gone: {error}",
        entry.container
    );
    let fix = "restart the container, and give its connections TCP keepalives or a timeout; aborting them needs a kernel \
               with CONFIG_INET_DIAG_DESTROY, which Raspberry Pi OS and early releases of RHEL 9 lack";
    Finding::warning("connections-hang", &entry.container, what, fix)
}
