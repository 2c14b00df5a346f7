//! The most recent events on this host. Their numbering continues after a restart. No I/O.

use std::collections::VecDeque;
use std::sync::Arc;

use gossip::WallClock;
use gossip::id::HostId;
use gossip::record::MemberState;
use gossip::view::{Host, HostChange};
use time::UtcOffset;

use super::event::{Event, EventKind, rfc3339};
use crate::host::allocation::ViewChanges;

/// How many events are kept.
const EVENTS_MAX: usize = 256;
/// Maximum number of host names listed in one event.
const NAMED_MAX: usize = 8;

/// A bounded log of events.
pub struct EventLog {
    clock: WallClock,
    log: Arc<VecDeque<Event>>,
}

impl EventLog {
    /// Continues the log of the previous run.
    pub fn new(clock: WallClock, log: Arc<VecDeque<Event>>) -> EventLog {
        EventLog { clock, log }
    }

    /// Adds an event with the current time.
    pub fn add(&mut self, kind: EventKind, detail: String) {
        let number = self.log.back().map_or(0, |event| event.number) + 1;
        let at_ms = self.now_ms();
        let log = Arc::make_mut(&mut self.log);
        if log.len() >= EVENTS_MAX {
            log.pop_front();
        }
        log.push_back(Event { number, at: rfc3339(at_ms, UtcOffset::UTC), at_ms, kind, detail });
    }

    /// Records and logs which hosts have died and which are alive again. Each group gets one event, because half of a
    /// region may die at once.
    pub(crate) fn add_host_changes(&mut self, changes: &ViewChanges<'_>) {
        let (mut dead, mut alive) = (Vec::new(), Vec::new());
        for HostChange { host, old, new } in &changes.hosts {
            let (Some(old), Some(new)) = (old, new) else { continue };
            match (old.liveness.is_up(), new.liveness.is_up()) {
                (true, false) => dead.push((*host, *new)),
                (false, true) => alive.push((*host, *new)),
                _ => {}
            }
        }
        if !dead.is_empty() {
            let what = format!("{} dead: no heartbeats; members there: {}", names(&dead), members(&dead));
            tracing::warn!("{what}");
            self.add(EventKind::HostDead, what);
        }
        if !alive.is_empty() {
            let what = format!("{} alive again; members there: {}", names(&alive), members(&alive));
            tracing::info!("{what}");
            self.add(EventKind::HostAlive, what);
        }
    }

    /// Milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        (self.clock)() / 1_000_000
    }

    /// The events, the oldest first.
    pub fn log(&self) -> Arc<VecDeque<Event>> {
        self.log.clone()
    }
}

fn members(hosts: &[(&HostId, &Host)]) -> usize {
    let members = hosts.iter().flat_map(|(_, host)| host.records.members.values());
    members.filter(|record| record.state != MemberState::Released).count()
}

fn names(hosts: &[(&HostId, &Host)]) -> String {
    if let [(host, _)] = hosts {
        return format!("host {host} is");
    }
    let mut names: Vec<&str> = hosts.iter().take(NAMED_MAX).map(|(host, _)| host.as_str()).collect();
    if hosts.len() > NAMED_MAX {
        names.push("…");
    }
    format!("{} hosts ({}) are", hosts.len(), names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::projection::fixtures::{entry, view};
    use gossip::Liveness;

    #[test]
    fn the_log_keeps_the_last_events() {
        let mut events = EventLog::new(Arc::new(|| 5_000_000), Arc::default());
        for i in 0..EVENTS_MAX + 3 {
            events.add(EventKind::Joined, i.to_string());
        }
        let log = events.log();
        assert_eq!((log.len(), log[0].number, log[0].at_ms), (EVENTS_MAX, 4, 5));
        assert_eq!(log[0].at, "1970-01-01T00:00:00.005Z");
        assert_eq!(log.back().unwrap().detail, (EVENTS_MAX + 2).to_string());
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_of_the_view_makes_one_event_for_all_dead_hosts_and_one_for_all_that_returned() {
        use Liveness::{Alive, Dead, Expired, Restarting, Suspect};
        let members = [entry(1, MemberState::Ready), entry(2, MemberState::Released)];
        let mut events = EventLog::new(Arc::new(|| 0), Arc::default());
        let mut added = |before: Liveness, after: Liveness, others: usize| {
            let names: Vec<String> = (0..others).map(|n| format!("o{n}")).collect();
            let all = |liveness| {
                let others = names.iter().map(|name| (name.as_str(), liveness, &[][..]));
                view(&[("b", liveness, &members[..])].into_iter().chain(others).collect::<Vec<_>>())
            };
            let (old, new) = (all(before), all(after));
            let count = events.log().len();
            events.add_host_changes(&ViewChanges::between(&old, &new));
            let log = events.log();
            log.iter().skip(count).map(|event| (event.kind, event.detail.clone())).collect::<Vec<_>>()
        };
        let dead = "host b is dead: no heartbeats; members there: 1".to_owned();
        assert_eq!(added(Suspect, Dead, 0), [(EventKind::HostDead, dead.clone())]);
        assert_eq!(added(Restarting, Dead, 0), [(EventKind::HostDead, dead)]);
        let alive = "host b is alive again; members there: 1".to_owned();
        assert_eq!(added(Dead, Alive, 0), [(EventKind::HostAlive, alive)]);
        assert_eq!(added(Alive, Suspect, 0), []);
        assert_eq!(added(Dead, Expired, 0), []);
        let many = added(Alive, Dead, 20);
        assert_eq!(many.len(), 1);
        assert!(
            many[0].1.starts_with("21 hosts (b, o0, o1, o10, o11, o12, o13, o14, …) are dead"),
            "{many:?}"
        );
    }
}
