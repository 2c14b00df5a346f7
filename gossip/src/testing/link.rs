//! Network conditions: whether and when messages arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use rand::{Rng, RngExt as _};
use tokio::time::Instant;

/// The conditions of one direction of a link.
#[derive(Debug, Clone, PartialEq)]
pub struct Link {
    /// Latency.
    pub delay: Delay,
    /// Share of lost messages, 0 to 1.
    pub loss: f64,
    /// Extra delay of a lost message that the transport retransmits; `None` if it does not.
    pub loss_delay: Option<Duration>,
    /// Share of duplicated messages, 0 to 1. It applies to frames only: envelopes cannot be copied, and
    /// requests use one stream.
    pub duplicate: f64,
    /// Share of messages whose latency is multiplied by 11 so that others overtake them, 0 to 1.
    pub reorder: f64,
    /// Bandwidth of the network cards at both ends, in bytes per second. Each card handles one message at a time.
    /// `None`: unlimited.
    pub bandwidth: Option<u64>,
}

impl Default for Link {
    /// A link within a metropolitan area: 0.3 to 1.5 ms and no loss.
    fn default() -> Self {
        let delay = Delay::Uniform(Duration::from_micros(300)..=Duration::from_micros(1500));
        Self::of(delay)
    }
}

impl Link {
    /// A link with only latency.
    pub fn of(delay: Delay) -> Self {
        Self { delay, loss: 0.0, loss_delay: None, duplicate: 0.0, reorder: 0.0, bandwidth: None }
    }
}

/// Latency of messages. tokio's timers round it up to whole milliseconds.
#[derive(Debug, Clone, PartialEq)]
pub enum Delay {
    /// The same for all messages.
    Fixed(Duration),
    /// Uniformly distributed.
    Uniform(RangeInclusive<Duration>),
    /// `base`, and up to `tail` more for a `share` of the messages.
    LongTail {
        /// The minimum latency.
        base: Duration,
        /// The maximum additional latency.
        tail: Duration,
        /// Share of messages with additional latency, 0 to 1.
        share: f64,
    },
}

impl Delay {
    fn draw(&self, chance: &mut impl Rng) -> Duration {
        match self {
            Delay::Fixed(delay) => *delay,
            Delay::Uniform(range) => chance.random_range(range.clone()),
            Delay::LongTail { base, tail, share } if happens(*share, chance) => {
                *base + chance.random_range(Duration::ZERO..=*tail)
            }
            Delay::LongTail { base, .. } => *base,
        }
    }
}

/// Returns true with probability `share`. Skips the random draw if `share` is 0, to save time.
fn happens(share: f64, chance: &mut impl Rng) -> bool {
    share > 0.0 && chance.random_bool(share.min(1.0))
}

/// When a message and its duplicate arrive, if they do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Arrivals {
    pub(super) first: Option<Instant>,
    pub(super) second: Option<Instant>,
}

/// A message to send.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
    pub(super) bytes: usize,
    /// How long it may wait for a network card before it is dropped.
    pub(super) patience: Duration,
}

/// All links of a network.
#[derive(Debug, Default)]
pub(super) struct Links {
    pub(super) default: Link,
    /// Directed links with their own conditions.
    pub(super) special: BTreeMap<(SocketAddr, SocketAddr), Link>,
    /// Directed links that drop everything.
    pub(super) cuts: BTreeSet<(SocketAddr, SocketAddr)>,
    /// Hosts whose messages are delayed.
    pub(super) slow: BTreeMap<SocketAddr, Duration>,
    cards: BTreeMap<SocketAddr, Card>,
}

/// When a host's network card becomes idle, per direction.
#[derive(Debug, Default)]
struct Card {
    sends_until: Option<Instant>,
    receives_until: Option<Instant>,
}

impl Links {
    /// When a message sent now arrives.
    pub(super) fn travel(&mut self, now: Instant, transfer: Transfer, chance: &mut impl Rng) -> Arrivals {
        let Transfer { from, to, .. } = transfer;
        if self.cuts.contains(&(from, to)) {
            return Arrivals::default();
        }
        let link = self.special.get(&(from, to)).unwrap_or(&self.default).clone();
        let mut late = self.late(from) + self.late(to);
        if happens(link.loss, chance) {
            let Some(delay) = link.loss_delay else { return Arrivals::default() };
            late += delay;
        }
        let twice = happens(link.duplicate, chance);
        let mut arrive = || {
            let mut delay = link.delay.draw(chance);
            if happens(link.reorder, chance) {
                delay *= 11;
            }
            let at = self.pass_cards(now, &link, transfer, delay)?;
            Some(at + late)
        };
        Arrivals { first: arrive(), second: twice.then(arrive).flatten() }
    }

    fn late(&self, host: SocketAddr) -> Duration {
        self.slow.get(&host).copied().unwrap_or_default()
    }

    /// The time at which a message has passed through both network cards; `None` if it would wait too long.
    fn pass_cards(
        &mut self,
        now: Instant,
        link: &Link,
        transfer: Transfer,
        delay: Duration,
    ) -> Option<Instant> {
        let Some(bandwidth) = link.bandwidth else { return Some(now + delay) };
        let takes = Duration::from_secs_f64(transfer.bytes as f64 / bandwidth.max(1) as f64);
        let sender = &mut self.cards.entry(transfer.from).or_default().sends_until;
        let begins = sender.map_or(now, |busy| busy.max(now));
        if begins - now > transfer.patience {
            return None;
        }
        *sender = Some(begins + takes);
        let receiver = &mut self.cards.entry(transfer.to).or_default().receives_until;
        // A message's first byte may arrive while the last is still being sent.
        let begins = receiver.map_or(begins + delay, |busy| busy.max(begins + delay));
        *receiver = Some(begins + takes);
        Some(begins + takes)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn host(number: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, number], 7946))
    }

    fn transfer(from: u8, to: u8, bytes: usize) -> Transfer {
        Transfer { from: host(from), to: host(to), bytes, patience: Duration::from_secs(5) }
    }

    /// Sends the messages (from, to, bytes) all at once, and returns their arrival times in milliseconds from now.
    fn arrivals(links: &mut Links, sent: &[(u8, u8, usize)]) -> Vec<(Option<u128>, Option<u128>)> {
        let (now, mut chance) = (Instant::now(), SmallRng::seed_from_u64(1));
        let ms = |at: Option<Instant>| at.map(|at| (at - now).as_millis());
        sent.iter()
            .map(|&(from, to, bytes)| links.travel(now, transfer(from, to, bytes), &mut chance))
            .map(|arrivals| (ms(arrivals.first), ms(arrivals.second)))
            .collect()
    }

    fn fixed(change: impl FnOnce(&mut Link)) -> Links {
        let mut default = Link::of(Delay::Fixed(10 * MS));
        change(&mut default);
        Links { default, ..Links::default() }
    }

    #[test]
    fn link_settings_apply_to_each_message() {
        let once = |ms| (Some(ms), None);
        let lost = (None, None);
        let cases = [
            ("nothing", fixed(|_| ()), once(10)),
            ("no delay at all", fixed(|link| link.delay = Delay::Fixed(Duration::ZERO)), once(0)),
            ("loss", fixed(|link| link.loss = 1.0), lost),
            (
                "retransmitted loss",
                fixed(|link| (link.loss, link.loss_delay) = (1.0, Some(200 * MS))),
                once(210),
            ),
            ("duplicate", fixed(|link| link.duplicate = 1.0), (Some(10), Some(10))),
            ("reorder", fixed(|link| link.reorder = 1.0), once(110)),
            (
                "zero tail share",
                fixed(|link| link.delay = Delay::LongTail { base: 3 * MS, tail: 90 * MS, share: 0.0 }),
                once(3),
            ),
            ("bandwidth", fixed(|link| link.bandwidth = Some(1_000_000)), once(30)),
        ];
        for (case, mut links, expected) in cases {
            assert_eq!(arrivals(&mut links, &[(1, 2, 20_000)]), [expected], "{case}");
        }
    }

    #[test]
    fn tail_latency_delays_some_messages() {
        let mut links =
            fixed(|link| link.delay = Delay::LongTail { base: 3 * MS, tail: 90 * MS, share: 0.1 });
        let taken = arrivals(&mut links, &[(1, 2, 0); 1000]);
        let late = taken.iter().filter(|(first, _)| first.unwrap() > 3).count();
        assert!((60..140).contains(&late), "{late}");
        assert!(taken.iter().all(|(first, _)| (3..=93).contains(&first.unwrap())));
    }

    #[test]
    fn a_cut_is_one_way_and_slowness_is_both_ways() {
        let mut links = fixed(|_| ());
        links.cuts.insert((host(1), host(2)));
        links.slow.insert(host(3), 50 * MS);
        let taken = arrivals(&mut links, &[(1, 2, 0), (2, 1, 0), (3, 1, 0), (1, 3, 0)]);
        assert_eq!(
            taken.iter().map(|(first, _)| *first).collect::<Vec<_>>(),
            [None, Some(10), Some(60), Some(60)]
        );
    }

    #[test]
    fn a_special_link_is_directed() {
        let mut links = fixed(|_| ());
        links.special.insert((host(1), host(2)), Link::of(Delay::Fixed(70 * MS)));
        assert_eq!(arrivals(&mut links, &[(1, 2, 0), (2, 1, 0)]), [(Some(70), None), (Some(10), None)]);
    }

    /// A card sends and receives one message at a time, even if the messages involve different hosts.
    #[test]
    fn a_card_serves_one_message_at_a_time() {
        let card = || fixed(|link| link.bandwidth = Some(1_000_000));
        let second = |sent| arrivals(&mut card(), sent)[1].0;
        assert_eq!(second(&[(1, 2, 20_000), (1, 3, 20_000)]), Some(50));
        assert_eq!(second(&[(1, 3, 20_000), (2, 3, 20_000)]), Some(50));
        assert_eq!(second(&[(1, 2, 20_000), (2, 1, 20_000)]), Some(30));
        assert_eq!(second(&[(1, 2, 20_000), (3, 4, 20_000)]), Some(30));
    }

    #[test]
    fn waiting_for_a_network_card_is_bounded() {
        let mut links = fixed(|link| link.bandwidth = Some(1_000));
        let taken = arrivals(&mut links, &[(1, 2, 6_000), (1, 2, 1)]);
        assert_eq!(taken, [(Some(6010), None), (None, None)]);
    }
}
