//! Describes this host's containers to the hosts of their readers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use gossip::Limit;
use gossip::id::{HostId, MemberId};
use gossip::record::MemberState;
use netplumb::netns::inode_of_process;
use node_agent::{Handle, HostRequest};
use node_state::config::CatalogSettings;
use node_state::host::model::Journal;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::description::{COMPOSE_ONE_OFF, ContainerDescription, MemberDescription};
use super::traefik::settings::ProxySettings;

/// The size at which an answer ends, in bytes. It has to pass a slow line within the timeout.
const ANSWER_BYTES: usize = 128 * 1024;
/// How long a host may take to answer.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_secs(10);

/// Describe these members of yours, unless I have their current digest.
#[derive(Serialize, Deserialize)]
pub(super) struct DescribeMembers(pub(super) BTreeMap<MemberId, Option<u64>>);

impl HostRequest for DescribeMembers {
    const NAME: &'static [&'static str] = &["catalog", "describe"];
    type Response = Descriptions;

    /// The answer depends on this host's settings, and leaves out the members of other networks.
    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

/// A member that is missing here keeps its last description: its runtime may only be restarting.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Descriptions {
    pub(super) members: BTreeMap<MemberId, MemberDescription>,
    /// Whether further members did not fit.
    pub(super) has_more: bool,
    /// Whether the asking host is limited, and not named in the settings.
    pub(super) is_refused: bool,
    /// The setting `catalog.labels`, and the label of one-offs, which older agents do not always share. None from an agent of 0.7.0.
    pub(super) shared_labels: Option<Vec<String>>,
}

/// My containers have changed since you last asked.
#[derive(Serialize, Deserialize)]
pub(super) struct ContainersChanged;

impl HostRequest for ContainersChanged {
    const NAME: &'static [&'static str] = &["catalog", "changed"];
    type Response = ();

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

/// A running container of this host.
#[derive(PartialEq, Eq)]
pub struct LocalContainer {
    pub owner: NamespaceOwner,
    /// The inode of its network namespace.
    pub inode: u64,
    pub description: Arc<ContainerDescription>,
    /// The keys of the labels that the settings do not share.
    pub unshared_labels: Vec<String>,
    pub proxy_settings: ProxySettings,
}

/// What shows that a container still has its network namespace.
#[derive(PartialEq, Eq)]
pub enum NamespaceOwner {
    Process(u32),
    /// The process of an exposed service stays in the host's namespace.
    Member(MemberId),
}

/// The containers of this host's runtimes, and its exposed services.
pub struct LocalCatalog {
    handle: Handle,
    settings: CatalogSettings,
    /// By the runtime's socket. Exposed services are under the agent's.
    pub(super) containers: watch::Sender<BTreeMap<PathBuf, Vec<Arc<LocalContainer>>>>,
    /// The hosts that have asked since the last change.
    askers: Mutex<BTreeSet<HostId>>,
}

impl LocalCatalog {
    pub(super) fn new(handle: Handle, settings: CatalogSettings) -> LocalCatalog {
        LocalCatalog { handle, settings, containers: watch::Sender::default(), askers: Mutex::default() }
    }

    /// Replaces the containers of one runtime.
    pub fn report(&self, socket: &Path, containers: Vec<Arc<LocalContainer>>) {
        self.containers.send_if_modified(|all| {
            let before = all.insert(socket.to_owned(), containers).unwrap_or_default();
            before != all[socket]
        });
    }

    /// The containers in the network namespace with this inode.
    pub(super) fn in_namespace(&self, inode: u64) -> Vec<Arc<LocalContainer>> {
        self.containers.borrow().values().flatten().filter(|local| local.inode == inode).cloned().collect()
    }

    /// The containers of each member that has any.
    pub(super) fn by_member(&self, journal: &Journal) -> BTreeMap<MemberId, Vec<Arc<LocalContainer>>> {
        let mut by_inode = BTreeMap::<u64, Vec<_>>::new();
        for container in self.containers.borrow().values().flatten() {
            // The container may have just ended, and another one may have got its inode.
            let is_current = match &container.owner {
                NamespaceOwner::Process(pid) => inode_of_process(*pid) == Some(container.inode),
                NamespaceOwner::Member(member) => {
                    journal.get(member).is_some_and(|entry| entry.state == MemberState::Ready)
                }
            };
            if is_current {
                by_inode.entry(container.inode).or_default().push(container.clone());
            }
        }

        let mut members = BTreeMap::new();
        for entry in journal.live() {
            let is_container = entry.state == MemberState::Ready && entry.placement.is_none();
            if is_container && let Some(containers) = by_inode.get(&entry.inode) {
                members.insert(entry.member.clone(), containers.clone());
            }
        }
        members
    }

    pub(super) fn describe(&self, asker: &HostId, limit: &Limit, request: &DescribeMembers) -> Descriptions {
        if *asker != self.handle.host {
            if !self.settings.trusts(asker, limit) {
                return Descriptions { is_refused: true, ..Descriptions::default() };
            }
            self.askers.lock().insert(asker.clone());
        }

        let journal = self.handle.state.borrow().journal.clone();
        let mut shared_labels = self.settings.labels.clone();
        shared_labels.push(COMPOSE_ONE_OFF.to_owned());
        let mut answer = Descriptions { shared_labels: Some(shared_labels), ..Descriptions::default() };
        let mut bytes = 0;
        for (member, containers) in self.by_member(&journal) {
            let Some(known_digest) = request.0.get(&member) else { continue };
            let is_allowed = journal.get(&member).is_some_and(|entry| limit.allows(entry.network));
            let description =
                MemberDescription::new(containers.iter().map(|local| local.description.clone()).collect());
            if !is_allowed || *known_digest == Some(description.digest) {
                continue;
            }

            if bytes >= ANSWER_BYTES {
                answer.has_more = true;
                break;
            }
            bytes += serde_json::to_vec(&description).map_or(0, |json| json.len());
            answer.members.insert(member, description);
        }
        answer
    }

    /// Tells each host that has asked about the next change. Never returns.
    pub(super) async fn announce_changes(&self) {
        let mut changes = self.containers.subscribe();
        let mut announcements = JoinSet::new();
        while changes.changed().await.is_ok() {
            while announcements.try_join_next().is_some() {}

            for host in std::mem::take(&mut *self.askers.lock()) {
                let handle = self.handle.clone();
                // A host that misses this asks again by itself.
                announcements.spawn(async move { handle.ask(&host, &ContainersChanged, ASK_TIMEOUT).await });
            }
        }
    }
}
