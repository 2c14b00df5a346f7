//! A bounded queue whose senders never wait: when it is full, it drops an item.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug)]
pub(crate) struct Queue<T> {
    capacity: usize,
    drops: Drop,
    state: Mutex<State<T>>,
    changed: Notify,
}

/// The item that a full queue drops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Drop {
    Oldest,
    Newest,
}

#[derive(Debug)]
struct State<T> {
    waiting: VecDeque<T>,
    closed: bool,
}

impl<T> Queue<T> {
    /// Creates a queue that drops its oldest item when full, for messages that quickly become outdated.
    pub(crate) fn new(capacity: usize) -> Self {
        Self::with(capacity, Drop::Oldest)
    }

    /// Creates a queue that drops the new item when full, for messages that stay useful while queued.
    pub(crate) fn patient(capacity: usize) -> Self {
        Self::with(capacity, Drop::Newest)
    }

    fn with(capacity: usize, drops: Drop) -> Self {
        let state = State { waiting: VecDeque::new(), closed: false };
        Self { capacity, drops, state: Mutex::new(state), changed: Notify::new() }
    }

    /// Appends an item. Returns the dropped one, if any. A closed queue accepts nothing.
    pub(crate) fn push(&self, item: T) -> Option<T> {
        let mut state = self.state.lock();
        if state.closed {
            return Some(item);
        }
        let full = state.waiting.len() >= self.capacity;
        if full && self.drops == Drop::Newest {
            return Some(item);
        }
        let dropped = if full { state.waiting.pop_front() } else { None };
        state.waiting.push_back(item);
        drop(state);
        self.changed.notify_one();
        dropped
    }

    /// Like [`push`](Self::push), but drops the item if its sender already occupies a quarter of the queue, so that no
    /// sender crowds out the others.
    pub(crate) fn push_fairly(&self, item: T, is_same_sender: impl Fn(&T) -> bool) -> Option<T> {
        let state = self.state.lock();
        let waiting = state.waiting.iter().filter(|other| is_same_sender(other)).count();
        drop(state);
        if 4 * waiting >= self.capacity { Some(item) } else { self.push(item) }
    }

    /// Waits for the first item; `None` once closed. Cancel-safe.
    pub(crate) async fn pop(&self) -> Option<T> {
        loop {
            {
                let mut state = self.state.lock();
                if state.closed {
                    return None;
                }
                if let Some(item) = state.waiting.pop_front() {
                    return Some(item);
                }
            }
            self.changed.notified().await;
        }
    }

    /// Drops all items and returns how many were dropped.
    pub(crate) fn clear(&self) -> usize {
        let mut state = self.state.lock();
        std::mem::take(&mut state.waiting).len()
    }

    /// Closes the queue and wakes its receiver.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        state.waiting.clear();
        drop(state);
        self.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_queue_can_drop_the_new_item() {
        let queue = Queue::patient(2);
        assert_eq!((queue.push(1), queue.push(2), queue.push(3)), (None, None, Some(3)));
        assert_eq!((queue.pop().await, queue.pop().await), (Some(1), Some(2)));
        assert_eq!(queue.push(4), None);
    }

    #[tokio::test]
    async fn a_full_queue_drops_its_oldest_item() {
        let queue = Queue::new(2);
        assert_eq!(queue.push(1), None);
        assert_eq!(queue.push(2), None);
        assert_eq!(queue.push(3), Some(1));
        assert_eq!((queue.pop().await, queue.pop().await), (Some(2), Some(3)));
        queue.push(4);
        assert_eq!(queue.clear(), 1);
        queue.close();
        assert_eq!(queue.push(5), Some(5));
        assert_eq!(queue.pop().await, None);
    }
}
