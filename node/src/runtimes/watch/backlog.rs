//! The changes in a runtime that the watcher has not handled yet. Pure.

use std::collections::VecDeque;

use crate::runtimes::docker::engine::RuntimeEvent;

/// Holds each container once, so it cannot overflow however far the watcher falls behind.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Backlog(VecDeque<RuntimeEvent>);

impl Backlog {
    pub(super) fn push(&mut self, event: RuntimeEvent) {
        match self.0.iter_mut().find(|queued| queued.container() == event.container()) {
            Some(queued) if matches!(event, RuntimeEvent::Started(_)) => *queued = event,
            Some(_) => {}
            None => self.0.push_back(event),
        }
    }

    pub(super) fn pop(&mut self) -> Option<RuntimeEvent> {
        self.0.pop_front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_is_not_lost_among_other_events() {
        let mut backlog = Backlog::default();
        for event in [RuntimeEvent::Changed, RuntimeEvent::Started, RuntimeEvent::Changed] {
            backlog.push(event("a".into()));
            backlog.push(RuntimeEvent::Networks);
        }
        assert_eq!(backlog.0, [RuntimeEvent::Started("a".into()), RuntimeEvent::Networks]);
    }
}
