//! The merged records of all hosts. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::ability::Ability;
use super::liveness::Liveness;
use super::record::{
    CERTIFICATE_KEY, HostRecord, Keeper, Key, MemberRecord, MemberState, NetworkRecord, Record, SEAL_KEY,
    Seal,
};
use super::shared_map::{MapChange, SharedMap};
use crate::id::{HostId, MemberId, NetworkId};
use crate::trust::certificate::CertificateDer;
use crate::trust::limit::Limit;

/// The version whose agents cannot talk to any later one.
pub const FIRST_RELEASE: &str = "0.1.0";

/// All records of one host's current generation.
#[derive(Debug, Clone, PartialEq)]
pub struct HostRecords {
    /// The host's own record.
    pub host: HostRecord,
    /// The networks it has members in.
    pub networks: SharedMap<NetworkId, NetworkRecord>,
    /// Its members, including released ones.
    pub members: SharedMap<(NetworkId, MemberId), MemberRecord>,
    /// The host's certificate, and its signature over all of these records.
    pub seal: Option<Seal>,
    /// The limit in its certificate. The records contain nothing beyond it.
    pub limit: Limit,
}

impl HostRecords {
    /// All records; the `host` record is last.
    pub fn iter(&self) -> impl Iterator<Item = Record> + '_ {
        let networks =
            self.networks.iter().map(|(network, record)| Record::Network(*network, record.clone()));
        let members = self
            .members
            .iter()
            .map(|((network, member), record)| Record::Member(*network, member.clone(), record.clone()));
        networks.chain(members).chain(std::iter::once_with(|| Record::Host(self.host.clone())))
    }

    /// Its members in one network, including released ones.
    pub fn members_in(&self, network: NetworkId) -> impl Iterator<Item = (&MemberId, &MemberRecord)> {
        let from_first = self.members.range((network, MemberId::lower_bound())..);
        from_first
            .take_while(move |((of, _), _)| *of == network)
            .map(|((_, member), record)| (member, record))
    }

    /// All records and the seal in wire format.
    pub(crate) fn key_values(&self) -> BTreeMap<String, String> {
        let records = self.iter().map(|record| (record.key().to_string(), record.encode()));
        let seal = self.seal.iter().flat_map(|Seal { certificate, signature }| {
            let signature = signature.clone().map(|signature| (SEAL_KEY.to_owned(), signature));
            [(CERTIFICATE_KEY.to_owned(), certificate.clone())].into_iter().chain(signature)
        });
        records.chain(seal).collect()
    }

    /// Whether a network was created on this host. An older agent does not say so, but has no other reason to publish a
    /// network without members.
    pub fn has_created(&self, network: NetworkId) -> bool {
        let Some(record) = self.networks.get(&network) else { return false };
        match self.host.removals {
            Some(_) => {
                matches!(&record.keeper, Some(Keeper::Creator(host)) if *host == self.host.name.node_id())
            }
            None => self.members_in(network).next().is_none(),
        }
    }

    /// Whether this host has created or inherited a network.
    pub fn keeps(&self, network: NetworkId) -> bool {
        let keeper = self.networks.get(&network).and_then(|record| record.keeper.as_ref());
        self.has_created(network)
            || matches!(keeper, Some(Keeper::Heir(host)) if *host == self.host.name.node_id())
    }

    /// Whether the records have a signature that other hosts can verify.
    pub fn is_sealed(&self) -> bool {
        self.seal.as_ref().is_some_and(|seal| seal.signature.is_some())
    }
}

/// How the latest version of a host's records arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordSource {
    /// Eagerly pushed by the host.
    Push,
    /// In a gossip round. Also used for this host's own records.
    Gossip,
    /// In the snapshot fetched while joining.
    Snapshot,
    /// From this host's disk, or from a snapshot that seems to be just as outdated.
    Disk,
}

/// Whether packets from this host reach another host's containers. That needs no agent there, unless a link carries them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelState {
    /// No probe has a result that matters.
    Unknown,
    /// Probes are answered.
    Answers,
    /// Probes are lost.
    Silent,
}

/// What probes have found wrong with a tunnel that answers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LineFaults {
    /// Whether the line loses packets or keeps failing, while those to other hosts do not.
    pub is_bad: bool,
    /// The networks in which no packets pass.
    pub silent_networks: BTreeSet<NetworkId>,
}

/// One host. Equality ignores `source`, because other agents may have received the same records another way.
#[derive(Debug, Clone)]
pub struct Host {
    /// The records' generation.
    pub generation: u64,
    /// The records are complete up to this version of the generation.
    pub version: u64,
    /// Its gossip address.
    pub address: SocketAddr,
    /// Whether it is alive.
    pub liveness: Liveness,
    /// When it stopped being [up](Liveness::is_up).
    pub down_since: Option<Instant>,
    /// Gossip leaves this unknown. The agent fills it in from its probes.
    pub tunnel: TunnelState,
    /// The agent fills these in too. None if there are none.
    pub line: Option<Arc<LineFaults>>,
    /// How this version of the records arrived.
    pub source: RecordSource,
    /// Its records. Views share them until they change.
    pub records: Arc<HostRecords>,
}

impl Host {
    /// Whether its members are peers in this host's kernel. They outlast its expiry while its tunnel is still probed.
    pub fn has_datapath(&self) -> bool {
        self.liveness != Liveness::Expired || self.tunnel != TunnelState::Unknown
    }

    /// Whether calls avoid it because of [its line](LineFaults::is_bad).
    pub fn has_bad_line(&self) -> bool {
        self.line.as_ref().is_some_and(|line| line.is_bad)
    }

    /// Whether no packets reach it in this network, although they do in others.
    pub fn is_silent_in(&self, network: NetworkId) -> bool {
        self.line.as_ref().is_some_and(|line| line.silent_networks.contains(&network))
    }

    /// Whether its agent has announced a restart, and the next one has published nothing yet. That agent answers
    /// requests before its heartbeats make the host alive.
    pub fn is_stopped(&self) -> bool {
        self.liveness == Liveness::Restarting && self.records.host.restart_window_s.is_some()
    }

    /// Its certificate.
    pub fn certificate(&self) -> Option<CertificateDer<'static>> {
        self.records.seal.as_ref()?.certificate()
    }

    /// Whether other hosts reach it only over links.
    pub fn is_remote(&self) -> bool {
        super::stand_in::is_stand_in(self.address)
    }

    /// Whether it may use only some networks. Such a host is always remote.
    pub fn is_limited(&self) -> bool {
        self.records.limit.is_set()
    }

    /// Leaves a member out of these records, in a way that is safe to save: the lower version lets gossip replace them,
    /// and without a signature, no snapshot has them.
    pub fn leave_out_member(&mut self, key: &(NetworkId, MemberId)) {
        self.version = self.version.saturating_sub(1).max(1);

        let records = Arc::make_mut(&mut self.records);
        records.members.remove(key);
        if let Some(seal) = &mut records.seal {
            seal.signature = None;
        }
    }

    /// The MTU that it imposes on the region. A limited host imposes none: links carry what its line cannot.
    pub fn imposed_mtu(&self) -> Option<u32> {
        (!self.is_limited()).then_some(self.records.host.mtu)
    }

    /// The addresses at which it is a relay.
    pub fn relay_addresses(&self) -> &[SocketAddr] {
        if self.is_limited() { &[] } else { self.link_addresses() }
    }

    /// The addresses at which it takes links from outside.
    pub fn link_addresses(&self) -> &[SocketAddr] {
        let addresses = self.records.host.links.as_deref().unwrap_or_default();
        &addresses[..addresses.len().min(super::record::RELAY_ADDRESSES_MAX)]
    }

    /// The version of its agent. The first two releases published none, but only the second sealed its records.
    pub fn release(&self) -> Option<&str> {
        let HostRecords { host, seal, .. } = &*self.records;
        let has_room = || {
            let bare = HostRecord { stopped_services: Default::default(), ..host.clone() };
            bare.with_version("10.10.10-rc.10").version.is_some()
        };
        let guess = || if seal.is_some() { has_room().then_some("0.2.0") } else { Some(FIRST_RELEASE) };
        host.version.as_deref().or_else(guess)
    }

    /// Whether it last ran [`FIRST_RELEASE`], and has not been heard from since.
    pub fn is_outdated(&self) -> bool {
        self.source == RecordSource::Disk && self.release() == Some(FIRST_RELEASE)
    }

    /// Whether its agent has an ability.
    pub fn supports(&self, ability: Ability) -> bool {
        // A limited host must not hold the region back by claiming an early version.
        if (self.is_limited() && ability.comes_with_limits())
            || (ability == Ability::Rules && self.records.host.rules.is_some())
        {
            return true;
        }
        self.release().is_none_or(|release| ability.is_in_release(release))
    }
}

impl PartialEq for Host {
    fn eq(&self, other: &Self) -> bool {
        (self.generation, self.version, self.address, self.liveness, self.down_since)
            == (other.generation, other.version, other.address, other.liveness, other.down_since)
            && self.tunnel == other.tunnel
            && self.line == other.line
            && (Arc::ptr_eq(&self.records, &other.records) || self.records == other.records)
    }
}

/// A member that disappeared without being released: its record was deleted, or its host's next generation does not
/// include it. The container may still be running, so its address and ordinal are retained for a while.
///
/// Equality ignores `since`, which differs from agent to agent.
#[derive(Debug, Clone)]
pub struct VanishedMember {
    /// The member's last record.
    pub record: MemberRecord,
    /// When this agent noticed that the member was missing.
    pub since: Instant,
}

impl PartialEq for VanishedMember {
    fn eq(&self, other: &Self) -> bool {
        self.record == other.record
    }
}

/// A claim that is kept for a while after the member's host has expired or its record has vanished.
#[derive(Debug, Clone, Copy, PartialEq)]
#[cfg(feature = "testing")]
pub struct RetainedClaim<'a> {
    /// The member's host.
    pub host: &'a HostId,
    /// The member's network.
    pub network: &'a NetworkId,
    /// The member.
    pub member: &'a MemberId,
    /// Its last record.
    pub record: &'a MemberRecord,
    /// When it went missing.
    pub since: Instant,
}

/// All hosts that this agent knows, including itself.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct View {
    /// The hosts by name. Successive views share the unchanged ones.
    pub hosts: OrdMap<HostId, Host>,
    /// Members that vanished less than [`Timings::claim_retention`](crate::Timings::claim_retention) ago.
    pub vanished_members: BTreeMap<(HostId, NetworkId, MemberId), VanishedMember>,
    /// Dead hosts that an operator has removed, with their last records. `hosts` lists them as expired and without
    /// members.
    pub removed_hosts: BTreeMap<HostId, Arc<HostRecords>>,
    /// Whether this agent has the records of the whole region: a live host has sent them, or there is no other host.
    /// Until then, nothing is deleted merely because it is missing from the view.
    pub complete: bool,
    /// There are seeds, but no other host has responded since this agent started. The region may have hosts and
    /// records that this agent has never seen.
    pub seeds_unreachable: bool,
    /// Some unexpired host's records come from this host's disk only and may be outdated. Such records never cause
    /// deletions.
    pub stale: bool,
    /// No other host is reachable, in a region of three or more: this host is the one that is cut off. Its DNS answers
    /// do not change.
    pub isolated: bool,
    /// Hosts that have sent forged records of other hosts in the last hour.
    pub forgers: BTreeSet<HostId>,
    /// Address of a newer live agent with this host's name. This agent must stop serving.
    pub duplicate_host: Option<SocketAddr>,
}

/// What the agent remembers of its region for longer than records last.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RegionMemory {
    /// Removed hosts by node id, each with the newest generation to remove.
    pub removed_hosts: BTreeMap<String, u64>,
    /// Removed networks. A removed host's record no longer keeps them in the view.
    pub removed_networks: BTreeSet<NetworkId>,
    /// Gossip addresses of hosts that the view has forgotten, but that may return.
    pub absent_hosts: Vec<SocketAddr>,
}

/// How one host changed between two views.
#[derive(Debug, Clone, Copy)]
pub struct HostChange<'v> {
    /// The host.
    pub host: &'v HostId,
    /// The host in the old view; `None` if it is new.
    pub old: Option<&'v Host>,
    /// The host in the new view; `None` if it was forgotten.
    pub new: Option<&'v Host>,
}

impl HostChange<'_> {
    /// The host's member records that differ.
    pub fn members(&self) -> impl Iterator<Item = MapChange<'_, (NetworkId, MemberId), MemberRecord>> {
        static NONE: LazyLock<SharedMap<(NetworkId, MemberId), MemberRecord>> = LazyLock::new(SharedMap::new);
        let old = self.old.map_or(&*NONE, |host| &host.records.members);
        let new = self.new.map_or(&*NONE, |host| &host.records.members);
        new.changes_since(old)
    }

    /// The host's network records that differ.
    pub fn networks(&self) -> impl Iterator<Item = MapChange<'_, NetworkId, NetworkRecord>> {
        static NONE: LazyLock<SharedMap<NetworkId, NetworkRecord>> = LazyLock::new(SharedMap::new);
        let old = self.old.map_or(&*NONE, |host| &host.records.networks);
        let new = self.new.map_or(&*NONE, |host| &host.records.networks);
        new.changes_since(old)
    }
}

impl View {
    /// Whether the view is complete and current, so that a record that it lacks does not exist.
    pub fn is_conclusive(&self) -> bool {
        self.complete && !self.seeds_unreachable && !self.stale && !self.isolated
    }

    /// Whether a host publishes this network for any reason other than addresses in cool-down.
    pub fn is_in_use(&self, network: NetworkId) -> bool {
        self.hosts.values().filter(|host| host.records.networks.contains_key(&network)).any(|host| {
            let mut members = host.records.members_in(network).peekable();
            members.peek().is_none() || members.any(|(_, member)| member.state != MemberState::Released)
        })
    }

    /// The hosts that changed since an older view, in order. Parts that both views share are skipped.
    pub fn host_changes_since<'v>(&'v self, old: &'v View) -> impl Iterator<Item = HostChange<'v>> {
        old.hosts.diff(&self.hosts).map(|item| match item {
            DiffItem::Add(host, new) => HostChange { host, old: None, new: Some(new) },
            DiffItem::Update { old: (_, old), new: (host, new) } => {
                HostChange { host, old: Some(old), new: Some(new) }
            }
            DiffItem::Remove(host, old) => HostChange { host, old: Some(old), new: None },
        })
    }

    /// All hosts that no operator has removed.
    pub fn remaining_hosts(&self) -> impl Iterator<Item = (&HostId, &Host)> {
        self.hosts.iter().filter(|(host, _)| !self.removed_hosts.contains_key(host))
    }

    /// The hosts that can issue certificates, except those that were removed or have expired.
    pub fn issuers(&self) -> impl Iterator<Item = (&HostId, &Host)> {
        self.remaining_hosts()
            .filter(|(_, host)| host.records.host.issues && host.liveness != Liveness::Expired)
    }

    /// The hosts whose agents are up.
    pub fn hosts_up(&self) -> impl Iterator<Item = (&HostId, &Host)> {
        self.hosts.iter().filter(|(_, host)| host.liveness.is_up())
    }

    /// The members of all hosts that have a datapath, including released members.
    pub fn members(&self) -> impl Iterator<Item = (&HostId, Liveness, &NetworkId, &MemberId, &MemberRecord)> {
        self.hosts.iter().filter(|(_, host)| host.has_datapath()).flat_map(|(id, host)| {
            host.records
                .members
                .iter()
                .map(move |((network, member), record)| (id, host.liveness, network, member, record))
        })
    }

    /// Those of them that are in one network. The cost does not grow with the other networks.
    pub fn members_in(
        &self,
        network: NetworkId,
    ) -> impl Iterator<Item = (&HostId, &MemberId, &MemberRecord)> {
        let hosts = self.hosts.iter().filter(|(_, host)| host.has_datapath());
        hosts.flat_map(move |(id, host)| {
            host.records.members_in(network).map(move |(member, record)| (id, member, record))
        })
    }

    /// The retained claims: unreleased members of expired hosts, and vanished members.
    #[cfg(feature = "testing")]
    pub fn retained_claims(&self) -> impl Iterator<Item = RetainedClaim<'_>> {
        let gone = self.hosts.iter().filter(|(_, host)| host.liveness == Liveness::Expired);
        let of_gone = gone.filter_map(|(id, host)| Some((id, host, host.down_since?)));
        let of_gone = of_gone.flat_map(|(id, host, since)| {
            let live =
                host.records.members.iter().filter(|(_, record)| record.state != MemberState::Released);
            live.map(move |((network, member), record)| RetainedClaim {
                host: id,
                network,
                member,
                record,
                since,
            })
        });
        let vanished = self.vanished_members.iter().map(|((host, network, member), vanished)| {
            RetainedClaim { host, network, member, record: &vanished.record, since: vanished.since }
        });
        of_gone.chain(vanished)
    }

    /// The hosts other than `own`, in their on-disk form.
    pub fn known_hosts(&self, own: &HostId, now: Instant) -> Vec<KnownHost> {
        self.hosts.keys().filter(|id| *id != own).filter_map(|id| self.known_host(id, now)).collect()
    }

    /// One host in its on-disk form.
    pub fn known_host(&self, id: &HostId, now: Instant) -> Option<KnownHost> {
        let (host, removed) = (self.hosts.get(id)?, self.removed_hosts.get(id));
        // A removed host is stored without its members, but with its certificate: its key may still be revoked.
        let seal = removed.and_then(|last| last.seal.as_ref());
        let mut key_values = host.records.key_values();
        key_values.extend(seal.map(|seal| (CERTIFICATE_KEY.to_owned(), seal.certificate.clone())));
        Some(KnownHost {
            host: id.clone(),
            address: host.address,
            generation: host.generation,
            // Version 0 ensures that a removed host's members are read again if it returns.
            version: if removed.is_some() { 0 } else { host.version },
            down_ms: host.down_since.map(|since| milliseconds(since, now)),
            key_values,
        })
    }
}

/// A host as stored on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownHost {
    /// The host.
    pub host: HostId,
    /// Its gossip address.
    pub address: SocketAddr,
    /// The records' generation.
    pub generation: u64,
    /// The records are complete up to this version of the generation.
    #[serde(default)]
    pub version: u64,
    /// How long it had been down when it was stored, in milliseconds.
    pub down_ms: Option<u64>,
    /// Its records in wire format, by key.
    pub key_values: BTreeMap<String, String>,
}

impl KnownHost {
    /// Whether it may use only some networks.
    pub(crate) fn is_limited(&self) -> bool {
        self.key_values.get(CERTIFICATE_KEY).is_some_and(|certificate| Seal::limit_in(certificate).is_set())
    }

    /// Whether it was stored as removed.
    pub(crate) fn is_removed(&self) -> bool {
        self.version == 0 && self.down_ms.is_some()
    }

    /// Its readable records.
    pub fn records(&self) -> impl Iterator<Item = Record> {
        let node_id = self.host.node_id();
        self.key_values.iter().filter_map(move |(key, value)| Record::decode(&node_id, key, value).ok())
    }

    /// Its `host` record, if that is readable.
    pub fn host_record(&self) -> Option<HostRecord> {
        let value = self.key_values.get(&Key::Host.to_string())?;
        match Record::decode(&self.host.node_id(), &Key::Host.to_string(), value) {
            Ok(Record::Host(record)) => Some(record),
            _ => None,
        }
    }

    /// Its tunnel endpoint's address.
    pub fn vtep(&self) -> Option<IpAddr> {
        self.host_record().map(|record| record.vtep)
    }
}

/// `now` minus a number of milliseconds.
pub(crate) fn ago(milliseconds: u64, now: Instant) -> Instant {
    now.checked_sub(Duration::from_millis(milliseconds)).unwrap_or(now)
}

/// The milliseconds from `since` to `now`.
pub(crate) fn milliseconds(since: Instant, now: Instant) -> u64 {
    u64::try_from((now - since).as_millis()).unwrap_or(u64::MAX)
}
