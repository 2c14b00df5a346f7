//! Shards are runtimes that run in parallel. Actions on another shard are deferred until all shards are idle.

use std::fmt;
use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::delivery::{self, InFlight, Next};
use super::{Agent, Delivered, Network, Payload};

/// An action on another shard.
pub(super) type Deferred = Box<dyn FnOnce(&Arc<Network>) + Send>;

/// One runtime's agents, and the messages in flight to them.
pub(super) struct Shard {
    /// The shard's runtime. `None` means the caller's runtime.
    runtime: Option<Handle>,
    pub(super) in_flight: Mutex<InFlight>,
    /// Notified when a new message is due earlier than all other messages in flight.
    pub(super) earlier: Notify,
    /// Actions on other shards.
    deferred: Mutex<Vec<Deferred>>,
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard").field("in_flight", &self.in_flight).finish_non_exhaustive()
    }
}

impl Shard {
    pub(super) fn new(runtime: Option<Handle>) -> Self {
        Self { runtime, in_flight: Mutex::default(), earlier: Notify::new(), deferred: Mutex::default() }
    }

    pub(super) fn deferred(&self) -> Vec<Deferred> {
        mem::take(&mut *self.deferred.lock())
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match &self.runtime {
            Some(runtime) => drop(runtime.spawn(task)),
            None => drop(tokio::spawn(task)),
        }
    }
}

impl Network {
    /// Runs an action on shard `to`: immediately if that is the caller's shard, otherwise at the next exchange.
    pub(super) fn in_shard(
        self: &Arc<Self>,
        from: usize,
        to: usize,
        act: impl FnOnce(&Arc<Network>) + Send + 'static,
    ) {
        if from == to { act(self) } else { self.shards[from].deferred.lock().push(Box::new(act)) }
    }

    /// Runs an action on state that all shards share. With several shards, it is deferred until the next exchange.
    pub(super) fn in_all_shards(
        self: &Arc<Self>,
        from: usize,
        act: impl FnOnce(&Arc<Network>) + Send + 'static,
    ) {
        if self.shards.len() == 1 { act(self) } else { self.shards[from].deferred.lock().push(Box::new(act)) }
    }

    /// Sends a message within the receiver's shard.
    pub(super) fn send(
        self: &Arc<Self>,
        shard: usize,
        at: Instant,
        from: Arc<Agent>,
        to: SocketAddr,
        message: Payload,
    ) {
        let Shard { in_flight, earlier, .. } = &self.shards[shard];
        let next = in_flight.lock().add(at, from, to, message);
        match next {
            Next::Wait => {}
            Next::Wake => earlier.notify_one(),
            Next::Carry => self.shards[shard].spawn(delivery::carry(self.clone(), shard)),
        }
    }
}

/// Relays the response to a request from another shard.
pub(super) fn relay(
    network: &Arc<Network>,
    shard: usize,
    asking: usize,
    delivery: &mut oneshot::Sender<Delivered>,
) {
    let (sender, delivered) = oneshot::channel::<Delivered>();
    let delivery = mem::replace(delivery, sender);
    let handed = network.clone();
    network.shards[shard].spawn(async move {
        let back = |act: Deferred| handed.in_shard(shard, asking, act);
        match delivered.await {
            Ok(Ok(answer)) => {
                let (reply, replied) = oneshot::channel();
                back(Box::new(move |_| drop(delivery.send(Ok(replied)))));
                let answer = answer.await;
                back(Box::new(move |_| drop(answer.map(|answer| reply.send(answer)))));
            }
            Ok(Err(refusal)) => back(Box::new(move |_| drop(delivery.send(Err(refusal))))),
            // There is no receiver.
            Err(_) => back(Box::new(move |_| drop(delivery))),
        }
    });
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use tokio::runtime::{Builder, Runtime};
    use tokio::time::{sleep, timeout};

    use super::super::{MemoryNetwork, MemoryWire};
    use crate::transport::wire::Wire as _;

    const SECOND: Duration = Duration::from_secs(1);

    fn runtime() -> Runtime {
        Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
    }

    fn wire(network: &MemoryNetwork, name: &str, last: u8) -> MemoryWire {
        network.wire(&"test".parse().unwrap(), &name.parse().unwrap(), ([192, 0, 2, last], 7946).into())
    }

    #[test]
    fn a_message_between_shards_waits_for_the_exchange() {
        let (here, there) = (runtime(), runtime());
        let network = MemoryNetwork::sharded([there.handle().clone()]);
        let (one, other) = (wire(&network, "a", 1), wire(&network.shard(1), "b", 2));
        let to = other.advertise();

        here.block_on(async { one.push(to, Bytes::from_static(b"frame")) });
        assert!(there.block_on(async { timeout(SECOND, other.recv_frame()).await }).is_err());
        network.exchange();
        assert_eq!(there.block_on(other.recv_frame()).unwrap().frame, b"frame"[..]);

        let ask = async |question: &[u8]| timeout(SECOND, one.request(to, question.to_vec())).await;
        let (asked, answered) = here.block_on(async {
            let mut asking = std::pin::pin!(ask(b"question"));
            let early = timeout(SECOND / 2, &mut asking).await;
            network.exchange();
            // The other runtime has a thread of its own, as shards do.
            let answering = || {
                there.block_on(async {
                    let question = other.recv_request().await.unwrap();
                    question.reply.send([&question.body[..], b", answered"].concat()).unwrap();
                    sleep(SECOND).await;
                });
            };
            std::thread::scope(|scope| scope.spawn(answering).join().unwrap());
            network.exchange();
            (early, asking.await)
        });
        assert!(asked.is_err());
        assert_eq!(answered.unwrap().unwrap(), b"question, answered");

        // A crashed agent does not respond and is removed.
        drop(other);
        network.exchange();
        assert!(here.block_on(ask(b"anybody")).is_err());
    }
}
