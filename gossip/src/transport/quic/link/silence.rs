//! When a link is asked whether it still works, and when it is given up. Pure.
//!
//! An idle link to a remote host only has QUIC's rare keep-alives. So its silence says nothing, unless something that was
//! sent is waiting for an answer.

use std::time::Duration;

use tokio::time::Instant;

/// How long a link may leave packets unanswered. Links are sampled four times a second, so traffic pauses for 3 s at most.
const UNANSWERED_MAX: Duration = Duration::from_millis(2750);
/// The same in round trips, for a slow line.
const UNANSWERED_ROUND_TRIPS: u32 = 5;
/// A link that is busy, or costs nothing, is pinged after this much silence.
const PING_PAUSE: Duration = Duration::from_secs(1);
/// A link is busy while containers' packets arrive at most this far apart. The single packets of probes do not count.
const BUSY_GAP_MAX: Duration = Duration::from_secs(3);

/// The counters of a link's connection.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LinkSample {
    /// All frames that have arrived.
    pub(super) received: u64,
    /// Those with containers' packets.
    pub(super) received_packets: u64,
    /// The frames that were sent and need an acknowledgement.
    pub(super) sent: u64,
    pub(super) rtt: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkAction {
    Ping,
    Close,
}

#[derive(Debug)]
pub(super) struct SilenceWatch {
    /// Whether one end is a remote host, whose line may be metered.
    is_metered: bool,
    last: LinkSample,
    heard_at: Instant,
    packets_at: Option<Instant>,
    busy_until: Option<Instant>,
    /// Since when the other end has owed an answer.
    unanswered_since: Option<Instant>,
}

impl SilenceWatch {
    pub(super) fn new(is_metered: bool, now: Instant) -> Self {
        Self {
            is_metered,
            last: LinkSample::default(),
            heard_at: now,
            packets_at: None,
            busy_until: None,
            unanswered_since: None,
        }
    }

    pub(super) fn update(&mut self, sample: LinkSample, now: Instant) -> Option<LinkAction> {
        let last = std::mem::replace(&mut self.last, sample);
        if sample.received_packets > last.received_packets {
            if self.packets_at.is_some_and(|at| now <= at + BUSY_GAP_MAX) {
                self.busy_until = Some(now + BUSY_GAP_MAX);
            }
            self.packets_at = Some(now);
        }

        // A packet that was sent after the last one arrived is not overlooked: QUIC soon repeats it.
        if sample.received > last.received {
            self.heard_at = now;
            self.unanswered_since = None;
            return None;
        }

        if let Some(since) = self.unanswered_since {
            let bound = UNANSWERED_MAX.max(UNANSWERED_ROUND_TRIPS * sample.rtt);
            return (now >= since + bound).then_some(LinkAction::Close);
        }

        // A host that only replies would otherwise notice a dead link 3 s after the other one has.
        let is_watched = !self.is_metered || self.busy_until.is_some_and(|until| now < until);
        let silence = now - self.heard_at;
        if is_watched && silence >= PING_PAUSE {
            self.unanswered_since = Some(now - PING_PAUSE);
            return Some(LinkAction::Ping);
        }
        if sample.sent > last.sent {
            self.unanswered_since = Some(if is_watched { self.heard_at } else { now });
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(250);

    /// One end of a link.
    struct LinkEnd {
        watch: SilenceWatch,
        sample: LinkSample,
        now: Instant,
    }

    impl LinkEnd {
        fn new(is_metered: bool) -> Self {
            let now = Instant::now();
            Self { watch: SilenceWatch::new(is_metered, now), sample: LinkSample::default(), now }
        }

        fn tick(&mut self) -> Option<LinkAction> {
            self.now += TICK;
            self.watch.update(self.sample, self.now)
        }

        fn receive_packet(&mut self) {
            self.sample.received += 1;
            self.sample.received_packets += 1;
            assert_eq!(self.tick(), None);
        }

        /// The actions in a minute in which nothing arrives, each with its time in milliseconds.
        fn actions_in_silence(&mut self) -> Vec<(u32, LinkAction)> {
            let mut actions = Vec::new();
            for tick in 1..=240 {
                let Some(action) = self.tick() else { continue };
                actions.push((250 * tick, action));
                if action == LinkAction::Close {
                    break;
                }
            }
            actions
        }
    }

    #[test]
    fn an_idle_link_to_a_remote_host_is_left_alone_also_after_a_probe() {
        let mut end = LinkEnd::new(true);
        for _ in 0..2 {
            end.receive_packet();
            assert_eq!(end.actions_in_silence(), []);
        }
    }

    #[test]
    fn an_idle_link_closes_three_seconds_after_its_first_unanswered_packet() {
        let mut end = LinkEnd::new(true);
        assert_eq!(end.actions_in_silence(), []);
        end.sample.sent += 1;
        assert_eq!(end.actions_in_silence(), [(3000, LinkAction::Close)]);
    }

    #[test]
    fn a_host_that_only_receives_notices_a_dead_link_as_soon_as_the_sender() {
        let mut sender = LinkEnd::new(true);
        let mut receiver = LinkEnd::new(true);
        for end in [&mut sender, &mut receiver] {
            end.receive_packet();
            end.receive_packet();
        }

        sender.sample.sent += 1;
        assert_eq!(sender.actions_in_silence(), [(2750, LinkAction::Close)]);
        assert_eq!(receiver.actions_in_silence(), [(1000, LinkAction::Ping), (2750, LinkAction::Close)]);
    }

    #[test]
    fn a_link_between_ordinary_hosts_is_pinged_every_second() {
        let mut end = LinkEnd::new(false);
        for _ in 0..3 {
            assert_eq!([(); 4].map(|()| end.tick()), [None, None, None, Some(LinkAction::Ping)]);
            end.sample.received += 1;
            assert_eq!(end.tick(), None);
        }
    }

    #[test]
    fn a_stall_of_this_host_closes_no_link() {
        let mut end = LinkEnd::new(false);
        end.now += Duration::from_secs(10);
        assert_eq!(end.actions_in_silence(), [(250, LinkAction::Ping), (2000, LinkAction::Close)]);
    }

    /// n0-computer/iroh#2169: a slow path was given up although it worked.
    #[test]
    fn a_slow_line_gets_five_round_trips() {
        let mut end = LinkEnd::new(true);
        end.sample.rtt = Duration::from_secs(2);
        end.sample.sent += 1;
        assert_eq!(end.actions_in_silence(), [(10_250, LinkAction::Close)]);
    }
}
