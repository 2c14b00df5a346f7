//! The most recent events on this host. Their numbering continues after a restart. No I/O.

use std::collections::VecDeque;
use std::sync::Arc;

use gossip::WallClock;
use gossip::id::HostId;
use gossip::record::MemberState;
use gossip::view::{Host, HostChange};
use time::UtcOffset;

use super::event::{Event, EventKind, Operator, rfc3339};
use crate::host::allocation::ViewChanges;
use crate::text::printable;

/// How many events of each group are kept.
const EVENTS_MAX: usize = 256;
/// Maximum number of host names listed in one event.
const NAMED_MAX: usize = 8;

/// An event pushes out only one of its own group, so that neither containers nor other hosts can erase this host's history.
#[derive(PartialEq)]
enum EventGroup {
    Access,
    /// One token can admit a thousand ephemeral hosts.
    Admission,
    Remote,
    Other,
}

impl EventGroup {
    fn of(event: &Event) -> EventGroup {
        match event.kind {
            EventKind::HostAdmitted => EventGroup::Admission,
            EventKind::RemoteChange => EventGroup::Remote,
            _ if event.changes_access() => EventGroup::Access,
            _ => EventGroup::Other,
        }
    }
}

/// A bounded log of events.
pub struct EventLog {
    clock: WallClock,
    log: Arc<VecDeque<Event>>,
    operator: Option<Operator>,
}

impl EventLog {
    /// Continues the log of the previous run.
    pub fn new(clock: WallClock, log: Arc<VecDeque<Event>>) -> EventLog {
        EventLog { clock, log, operator: None }
    }

    /// Sets the user of this host who causes the events that follow.
    pub fn set_user(&mut self, host: &HostId, user: Option<String>) {
        self.operator = user.map(|user| Operator { host: host.clone(), user });
    }

    /// Adds an event with the current time. A change of access is also logged.
    pub fn add(&mut self, kind: EventKind, detail: String) {
        self.push(kind, detail, self.operator.clone());
    }

    /// Adds what a user of another host has changed.
    pub fn add_remote(&mut self, host: HostId, user: String, detail: String) {
        self.push(EventKind::RemoteChange, detail, Some(Operator { host, user }));
    }

    fn push(&mut self, kind: EventKind, detail: String, by: Option<Operator>) {
        let number = self.log.back().map_or(0, |event| event.number) + 1;
        let at_ms = self.now_ms();
        let event = Event { number, at: rfc3339(at_ms, UtcOffset::UTC), at_ms, kind, detail, by };
        let group = EventGroup::of(&event);
        if group != EventGroup::Other {
            tracing::info!(event = %kind, "{}", printable(&event.to_string()));
        }

        let log = Arc::make_mut(&mut self.log);
        let places = Vec::from_iter((0..log.len()).filter(|place| EventGroup::of(&log[*place]) == group));
        if places.len() >= EVENTS_MAX {
            log.remove(places[0]);
        }
        log.push_back(event);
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

    #[test]
    fn only_changes_of_access_push_out_a_change_of_access() {
        let mut events = EventLog::new(Arc::new(|| 0), Arc::default());
        events.add(EventKind::RulesChanged, "first".to_owned());
        for _ in 0..2 * EVENTS_MAX {
            events.add(EventKind::KeyRotated, String::new());
            events.add(EventKind::NetworkRemoved, String::new());
            events.add(EventKind::HostAdmitted, String::new());
            events.add_remote("b".parse().unwrap(), "root".to_owned(), String::new());
        }
        assert_eq!(events.log()[0].detail, "first");

        for _ in 0..EVENTS_MAX {
            events.add(EventKind::GuestAdded, String::new());
        }
        assert_ne!(events.log()[0].detail, "first");
        assert_eq!(events.log().len(), 4 * EVENTS_MAX);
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
