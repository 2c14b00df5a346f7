//! The changes in a runtime that the watcher has not handled yet. Pure.

use std::collections::VecDeque;

use crate::docker::engine::RuntimeEvent;

/// Holds each container and each of its signals once, so it cannot overflow however far the watcher falls behind.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Backlog(VecDeque<RuntimeEvent>);

impl Backlog {
    pub(super) fn push(&mut self, event: RuntimeEvent) {
        let is_signal = |event: &RuntimeEvent| matches!(event, RuntimeEvent::Signalled(..));
        if matches!(event, RuntimeEvent::Started(_)) {
            self.0.retain(|queued| !is_signal(queued) || queued.container() != event.container());
        }
        let is_same = |queued: &RuntimeEvent| match is_signal(queued) || is_signal(&event) {
            true => *queued == event,
            false => queued.container() == event.container(),
        };
        match self.0.iter_mut().find(|queued| is_same(queued)) {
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

    #[test]
    fn a_signal_is_kept_until_the_container_starts_again() {
        let (mut backlog, signal) = (Backlog::default(), || RuntimeEvent::Signalled("a".into(), 15));
        [RuntimeEvent::Changed("a".into()), signal(), signal()]
            .into_iter()
            .for_each(|event| backlog.push(event));
        assert_eq!(backlog.0, [RuntimeEvent::Changed("a".into()), signal()]);
        backlog.push(RuntimeEvent::Started("a".into()));
        assert_eq!(backlog.0, [RuntimeEvent::Started("a".into())]);
    }
}
