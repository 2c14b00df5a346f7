//! Delivers messages in the order of their arrival.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{self, Instant};

use super::link::Transfer;
use super::{Agent, Network, Payload};

/// A message in flight.
#[derive(Debug)]
pub(super) struct Flight {
    pub(super) at: Instant,
    /// Sequence number. Messages that arrive at the same time are delivered in the order they were sent.
    pub(super) number: u64,
    /// Boxed because the heap moves its entries often.
    pub(super) letter: Box<Letter>,
}

/// Sender, receiver and content.
#[derive(Debug)]
pub(super) struct Letter {
    pub(super) from: Arc<Agent>,
    pub(super) to: SocketAddr,
    pub(super) message: Payload,
}

impl Flight {
    fn order(&self) -> (Instant, u64) {
        (self.at, self.number)
    }
}

impl PartialEq for Flight {
    fn eq(&self, other: &Self) -> bool {
        self.order() == other.order()
    }
}

impl Eq for Flight {}

impl PartialOrd for Flight {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Flight {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.order().cmp(&other.order())
    }
}

/// All messages in flight in a shard.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    waiting: BinaryHeap<Reverse<Flight>>,
    numbered: u64,
    /// Whether the delivery task is running. The task exits when no messages are left.
    is_carried: bool,
}

/// What to do after adding a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Nothing: the task wakes up in time.
    Wait,
    /// Wake the task: the new message arrives before all others.
    Wake,
    /// Start the task.
    Carry,
}

impl InFlight {
    pub(super) fn add(&mut self, at: Instant, from: Arc<Agent>, to: SocketAddr, message: Payload) -> Next {
        self.numbered += 1;
        let is_first = self.first().is_none_or(|first| at < first);
        let letter = Box::new(Letter { from, to, message });
        self.waiting.push(Reverse(Flight { at, number: self.numbered, letter }));
        match (std::mem::replace(&mut self.is_carried, true), is_first) {
            (false, _) => Next::Carry,
            (true, true) => Next::Wake,
            (true, false) => Next::Wait,
        }
    }

    /// The next message that has arrived by now.
    fn landed(&mut self, now: Instant) -> Option<Flight> {
        if self.first()? > now {
            return None;
        }
        self.waiting.pop().map(|Reverse(flight)| flight)
    }

    /// When the next message arrives.
    fn first(&self) -> Option<Instant> {
        self.waiting.peek().map(|Reverse(flight)| flight.at)
    }
}

/// Delivers a shard's messages until there are none.
pub(super) async fn carry(network: Arc<Network>, shard: usize) {
    let (in_flight, earlier) = (&network.shards[shard].in_flight, &network.shards[shard].earlier);
    let landed = |now| in_flight.lock().landed(now);
    loop {
        let now = Instant::now();
        while let Some(flight) = landed(now) {
            network.deliver(shard, flight);
        }
        let next = {
            let mut in_flight = in_flight.lock();
            let next = in_flight.first();
            in_flight.is_carried = next.is_some();
            next
        };
        let Some(next) = next else { return };
        tokio::select! {
            biased;
            () = earlier.notified() => {}
            () = time::sleep_until(next) => {}
        }
    }
}

impl Network {
    fn deliver(self: &Arc<Self>, shard: usize, flight: Flight) {
        // Agents that have crashed or moved to another shard get nothing.
        let Letter { from, to, message } = *flight.letter;
        let Some(receiver) = self.agent(to).filter(|receiver| receiver.shard == shard) else { return };
        if let Some(answer) = receiver.receive(&from, message) {
            let transfer =
                Transfer { from: to, to: from.address, bytes: answer.len(), patience: Duration::ZERO };
            if let Some(at) = self.travel(transfer).first {
                self.send_at(at, &receiver, from.address, Payload::Frame(answer));
            }
        }
    }
}
