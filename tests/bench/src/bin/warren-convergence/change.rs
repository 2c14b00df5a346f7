//! The changes that NetworkDB's test measures, and how to recognize them in a view.

use gossip::id::{HostId, MemberId};
use gossip::record::{Key, MemberState};
use gossip::view::{HostRecords, RecordSource};
use gossip::{Change, View};

use super::gossip_cluster::{GossipCluster, member, member_id, name, network, network_record};

/// Index of the new member whose propagation is measured.
const TRACKED: usize = 63;

/// A change made in an otherwise idle region. All hosts are in the network unless noted otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrackedChange {
    /// The first host attaches a member.
    CreateEntry,
    /// The first host changes a member's record.
    UpdateEntry,
    /// The first host releases a member.
    DeleteEntry,
    /// The last host, which is already in the region, joins the network.
    JoinNetwork,
    /// The last host joins the network and attaches a member immediately.
    WriteAfterJoin,
    /// The last host joins the region and must receive all records. In NetworkDB's test, that host is already in the
    /// cluster and only joins the network. In warren that would be instant, because every host stores the records of
    /// all networks.
    JoinPopulatedNetwork,
    /// The last host releases its only member and leaves the network.
    LeaveNetwork,
    /// Like [`CreateEntry`](Self::CreateEntry), while other hosts attach 8 members every 20 ms, and the last host
    /// leaves or joins the network every 100 ms.
    CreateEntryUnderChurn,
}

use TrackedChange::*;

/// All changes, in the same order as in NetworkDB's results file.
pub const ALL: [TrackedChange; 8] = [
    CreateEntry,
    UpdateEntry,
    DeleteEntry,
    JoinNetwork,
    WriteAfterJoin,
    JoinPopulatedNetwork,
    LeaveNetwork,
    CreateEntryUnderChurn,
];

impl TrackedChange {
    /// The name in NetworkDB's test.
    pub fn name(self) -> &'static str {
        match self {
            CreateEntry => "create-entry",
            UpdateEntry => "update-entry",
            DeleteEntry => "delete-entry",
            JoinNetwork => "join-network",
            WriteAfterJoin => "write-after-join",
            JoinPopulatedNetwork => "join-populated-network",
            LeaveNetwork => "leave-network",
            CreateEntryUnderChurn => "create-entry-under-churn",
        }
    }

    /// A short description.
    pub fn about(self) -> &'static str {
        match self {
            CreateEntry => "a member is attached",
            UpdateEntry => "a member's record changes",
            DeleteEntry => "a member is released",
            JoinNetwork => "a host joins the network",
            WriteAfterJoin => "a host joins and immediately attaches a member",
            JoinPopulatedNetwork => "a new host receives all records",
            LeaveNetwork => "a host leaves the network",
            CreateEntryUnderChurn => "a member is attached amid 400 changes/s",
        }
    }

    /// Returns the change with this name.
    pub fn find(name: &str) -> Option<TrackedChange> {
        ALL.into_iter().find(|change| change.name() == name)
    }

    /// The cluster sizes of NetworkDB's test.
    pub fn sizes(self) -> &'static [usize] {
        match self {
            CreateEntry | UpdateEntry | DeleteEntry => &[2, 3, 5, 10, 25],
            JoinNetwork | WriteAfterJoin | JoinPopulatedNetwork | LeaveNetwork => &[3, 5, 10, 25],
            CreateEntryUnderChurn => &[5, 10, 25],
        }
    }

    /// The number of samples that NetworkDB's test takes per cluster size.
    pub fn repetitions(self) -> u64 {
        if self.is_churned() { 30 } else { 45 }
    }

    /// Whether the change is made during background churn. If so, the last host is not measured.
    pub fn is_churned(self) -> bool {
        self == CreateEntryUnderChurn
    }

    /// A host's initial member count. 0 means that it is not in the network, and `None` that it is not in the region.
    pub fn initial_members(self, host: usize, hosts: usize) -> Option<usize> {
        match self {
            JoinNetwork | WriteAfterJoin if host + 1 == hosts => Some(0),
            JoinPopulatedNetwork if host + 1 == hosts => None,
            _ => Some(1),
        }
    }

    /// The records that every view must contain after the change.
    pub fn expectation(self, hosts: usize) -> anyhow::Result<Expectation> {
        let last = hosts - 1;
        let (owner, records) = match self {
            CreateEntry | CreateEntryUnderChurn => (0, ExpectedRecords::member(0, TRACKED, 2, true)),
            UpdateEntry => (0, ExpectedRecords::member(0, 0, 2, true)),
            DeleteEntry => (0, ExpectedRecords::member(0, 0, 2, false)),
            JoinNetwork => (last, ExpectedRecords::Network),
            WriteAfterJoin => (last, ExpectedRecords::member(last, TRACKED, 2, true)),
            JoinPopulatedNetwork => (0, ExpectedRecords::member(0, 0, 1, true)),
            LeaveNetwork => (last, ExpectedRecords::NoNetwork),
        };
        Ok(Expectation { owner: name(owner)?, records })
    }

    /// Makes the change.
    pub async fn apply(self, cluster: &mut GossipCluster) -> anyhow::Result<()> {
        let last = cluster.instances.len() - 1;
        let put = |host, number, state| Change::Put(member(host, number, 2, state));
        let (host, changes) = match self {
            CreateEntry | CreateEntryUnderChurn => (0, vec![put(0, TRACKED, MemberState::Ready)]),
            UpdateEntry => (0, vec![put(0, 0, MemberState::Ready)]),
            DeleteEntry => (0, vec![put(0, 0, MemberState::Released)]),
            JoinNetwork => (last, vec![Change::Put(network_record())]),
            WriteAfterJoin => {
                cluster.instance(last)?.publish(vec![Change::Put(network_record())]).await?;
                (last, vec![put(last, TRACKED, MemberState::Ready)])
            }
            JoinPopulatedNetwork => {
                cluster.instances[last] = Some(cluster.join(last, 0)?.await?);
                return Ok(());
            }
            LeaveNetwork => {
                let left = Change::Delete(Key::Network(network()));
                (last, vec![put(last, 0, MemberState::Released), left])
            }
        };
        cluster.instance(host)?.publish(changes).await
    }
}

/// The records that a view has to contain.
#[derive(Debug)]
pub struct Expectation {
    /// The host that publishes them.
    pub owner: HostId,
    records: ExpectedRecords,
}

#[derive(Debug)]
enum ExpectedRecords {
    /// The member, live or released, with at least this counter.
    Member { member: MemberId, counter: u64, live: bool },
    /// The owner is in the network.
    Network,
    /// The owner is not in the network and has no live member there.
    NoNetwork,
}

impl ExpectedRecords {
    fn member(owner: usize, number: usize, counter: u64, live: bool) -> ExpectedRecords {
        ExpectedRecords::Member { member: member_id(owner, number), counter, live }
    }
}

impl Expectation {
    /// Returns how the view received the owner's expected records, or `None` if they are missing.
    pub fn check(&self, view: &View) -> Option<RecordSource> {
        let owner = view.hosts.get(&self.owner)?;
        self.is_met(&owner.records).then_some(owner.source)
    }

    fn is_met(&self, records: &HostRecords) -> bool {
        let in_network = records.networks.contains_key(&network());
        match &self.records {
            ExpectedRecords::Member { member, counter, live } => {
                let found = records.members.get(&(network(), member.clone()));
                found.is_some_and(|record| {
                    record.counter >= *counter && (record.state != MemberState::Released) == *live
                })
            }
            ExpectedRecords::Network => in_network,
            ExpectedRecords::NoNetwork => {
                !in_network && records.members.values().all(|member| member.state == MemberState::Released)
            }
        }
    }
}

/// Background changes made during a measurement, as in NetworkDB's test.
pub struct Churn {
    steps: usize,
    written: usize,
    last_in_network: bool,
}

const WRITES_PER_STEP: usize = 8;
const WRITES_MAX: usize = 2000;
const STEPS_PER_FLAP: usize = 5;
/// Index of the first churn member, chosen to avoid the indexes of the initial members.
const FIRST_NUMBER: usize = 1 << 16;

impl Churn {
    /// Creates the churn generator. The region's last host must start in the network.
    pub fn new() -> Churn {
        Churn { steps: 0, written: 0, last_in_network: true }
    }

    /// Attaches members on a host other than the first and the last. On every fifth step, the last host leaves or joins
    /// the network.
    ///
    /// # Errors
    /// A host is missing, or the last host cannot publish.
    pub async fn step(&mut self, cluster: &GossipCluster) -> anyhow::Result<()> {
        self.steps += 1;
        let last = cluster.instances.len() - 1;
        if self.written < WRITES_MAX {
            let source = 1 + self.steps % (last - 1);
            for _ in 0..WRITES_PER_STEP {
                let member = member(source, FIRST_NUMBER + self.written, 1, MemberState::Ready);
                if cluster.instance(source)?.publish(vec![Change::Put(member)]).await.is_ok() {
                    self.written += 1;
                }
            }
        }
        if self.steps.is_multiple_of(STEPS_PER_FLAP) {
            let network = match self.last_in_network {
                true => Change::Delete(Key::Network(network())),
                false => Change::Put(network_record()),
            };
            let state = if self.last_in_network { MemberState::Released } else { MemberState::Ready };
            let member = Change::Put(member(last, 0, 1 + self.steps as u64, state));
            cluster.instance(last)?.publish(vec![network, member]).await?;
            self.last_in_network = !self.last_in_network;
        }
        Ok(())
    }
}
