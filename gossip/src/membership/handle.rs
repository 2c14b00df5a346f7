//! The handle to a joined region.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time;

use super::task::{Command, GossipTask};
use crate::error::{PublishError, PublishErrors};
use crate::id::HostId;
use crate::pause::pausable;
use crate::records::record::Key;
use crate::records::view::{RegionMemory, View};
use crate::replication::own::Change;
use crate::transport::counters::Counters;
use crate::transport::request::RequestKind;
use crate::transport::spread;
use crate::transport::wire::{Request, RequestError, Wire};
use crate::trust::TrustStore;
use crate::trust::limit::Limit;

/// Capacity of the command queue. Callers wait when it is full.
const COMMANDS_WAITING_MAX: usize = 256;
/// Capacity of the node's request queue. Further requests get no response.
const REQUESTS_WAITING_MAX: usize = 256;

/// This host's membership in its region, returned by [`JoinAttempt::join`](crate::JoinAttempt::join).
///
/// All clones share one membership. [`leave`](Self::leave) notifies the other hosts; dropping the last clone looks like
/// a crash to them.
#[derive(Clone)]
pub struct Gossip {
    membership: Arc<Membership>,
}

struct Membership {
    host: HostId,
    wire: Arc<dyn Wire>,
    views: watch::Receiver<Arc<View>>,
    generation: Arc<AtomicU64>,
    commands: mpsc::Sender<Command>,
    requests: mpsc::Sender<NodeRequest>,
    /// Aborted on drop.
    _tasks: JoinSet<()>,
}

/// A request from another host, for the `node` crate to handle. Dropping `reply` tells the sender that there is no
/// response.
#[derive(Debug)]
pub struct NodeRequest {
    /// The host in the sender's certificate.
    pub from: HostId,
    /// The limit in that certificate. A host's requests to itself have none.
    pub limit: Limit,
    /// The request in the node's own encoding.
    pub body: Vec<u8>,
    /// The channel for the response.
    pub reply: oneshot::Sender<Vec<u8>>,
}

impl Gossip {
    /// Spawns the gossip task. Returns the handle and a receiver for the requests that the `node` crate handles.
    pub(crate) fn spawn(
        host: HostId,
        wire: Arc<dyn Wire>,
        task: GossipTask,
        mut tasks: JoinSet<()>,
    ) -> (Self, mpsc::Receiver<NodeRequest>) {
        let (views, generation) = (task.views(), task.generation());
        let (trust, interval) = (task.trust(), task.interval());
        let (commands, queued_commands) = mpsc::channel(COMMANDS_WAITING_MAX);
        let (requests, queued_requests) = mpsc::channel(REQUESTS_WAITING_MAX);
        tasks.spawn(pausable(task.run(queued_commands)));
        tasks.spawn(route_requests(wire.clone(), trust.clone(), commands.clone(), requests.clone()));
        tasks.spawn(pausable(spread::compare_with_all(wire.clone(), trust, views.clone(), interval)));
        let membership = Membership { host, wire, views, generation, commands, requests, _tasks: tasks };
        (Self { membership: Arc::new(membership) }, queued_requests)
    }

    /// The merged records of all hosts. The receiver is notified of each change.
    pub fn view(&self) -> watch::Receiver<Arc<View>> {
        self.membership.views.clone()
    }

    /// Changes this host's records and pushes the changes to some other hosts. The local view includes the changes by
    /// the time this function returns.
    ///
    /// # Errors
    /// Lists the changes that failed; all others took effect.
    pub async fn publish(&self, changes: Vec<Change>) -> Result<(), PublishErrors> {
        let (done, published) = oneshot::channel();
        let keys: Vec<Key> = changes.iter().map(Change::key).collect();
        self.send(Command::Publish { changes, done }).await;
        let ended = |_| Err(PublishErrors(keys.into_iter().map(|key| (key, PublishError::Ended)).collect()));
        published.await.unwrap_or_else(ended)
    }

    /// Sends a [`NodeRequest`] to a host and waits up to `timeout` for the response.
    pub async fn request(
        &self,
        host: &HostId,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, RequestError> {
        let response = async {
            if *host == self.membership.host {
                return self.request_own_node(body).await;
            }
            let address = self.address(host).ok_or_else(|| RequestError::UnknownHost(host.clone()))?;
            self.membership.wire.request(address, RequestKind::Node.wrap(body)).await
        };
        time::timeout(timeout, response).await.unwrap_or(Err(RequestError::Timeout))
    }

    /// What to add to a timeout, because this host is far away.
    pub fn allowance(&self, host: &HostId) -> Duration {
        self.address(host).map(|address| self.membership.wire.allowance(address)).unwrap_or_default()
    }

    /// Fetches the latest records directly from a host, instead of waiting for gossip to deliver them.
    pub fn pull(&self, host: &HostId) {
        if let Some(address) = self.address(host) {
            // If the queue is full, the records arrive by gossip.
            _ = self.membership.commands.try_send(Command::Pull { node_id: host.node_id(), address });
        }
    }

    /// Replaces what gossip knows beyond the records.
    pub async fn remember(&self, memory: RegionMemory) {
        self.send(Command::Remember(memory)).await;
    }

    /// Leaves the region, within 1 s. This host's members stay in DNS for `restart_window_s` seconds; with `None` they
    /// are removed at once.
    pub async fn leave(self, restart_window_s: Option<u32>) {
        let (done, left) = oneshot::channel();
        self.send(Command::Leave { restart_window_s, done }).await;
        // Ignore the error, which only means that another clone of this handle has already left the region.
        _ = left.await;
    }

    /// The generation that this host publishes its records in.
    pub fn generation(&self) -> u64 {
        self.membership.generation.load(Ordering::Relaxed)
    }

    /// The transport and gossip counters.
    pub fn counters(&self) -> Arc<Counters> {
        self.membership.wire.counters()
    }

    /// Sends a command to the gossip task. If the task has ended, the command is dropped, which closes its reply
    /// channel.
    async fn send(&self, command: Command) {
        _ = self.membership.commands.send(command).await;
    }

    async fn request_own_node(&self, body: Vec<u8>) -> Result<Vec<u8>, RequestError> {
        let no_response = || RequestError::NoResponse("the local agent is not accepting requests".into());
        let (reply, response) = oneshot::channel();
        let request =
            NodeRequest { from: self.membership.host.clone(), limit: Limit::default(), body, reply };
        self.membership.requests.send(request).await.map_err(|_| no_response())?;
        response.await.map_err(|_| no_response())
    }

    fn address(&self, host: &HostId) -> Option<SocketAddr> {
        self.membership.views.borrow().hosts.get(host).map(|host| host.address)
    }
}

/// Passes incoming requests to the gossip task or to the node.
async fn route_requests(
    wire: Arc<dyn Wire>,
    trust: TrustStore,
    commands: mpsc::Sender<Command>,
    requests: mpsc::Sender<NodeRequest>,
) {
    while let Some(mut request) = wire.recv_request().await {
        let kind = RequestKind::unwrap(&mut request);
        let Request { from, limit, address, body, reply } = request;
        let accepted = match kind {
            Some(RequestKind::Probe) => {
                commands.try_send(Command::AnswerProbe { from, address, reply }).is_ok()
            }
            Some(RequestKind::Snapshot) => {
                commands.try_send(Command::ServeSnapshot { to: address, body, reply }).is_ok()
            }
            Some(RequestKind::Records) => commands.try_send(Command::AnswerPull { body, reply }).is_ok(),
            Some(RequestKind::Node) => requests.try_send(NodeRequest { from, limit, body, reply }).is_ok(),
            Some(RequestKind::Statements) => reply.send(spread::answer(&trust.current(), &body)).is_ok(),
            None => false,
        };
        if !accepted {
            wire.counters().dropped("request");
        }
    }
}
