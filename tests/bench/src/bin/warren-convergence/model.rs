//! The conditions of a sample: link delay and eager push.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use gossip::testing::{Delay, Link};

use super::gossip_cluster::Settings;

/// The gossip interval.
const INTERVAL: Duration = Duration::from_millis(500);

/// Delay of all links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Links {
    /// No delay, as in NetworkDB's test.
    Instant,
    /// 0.3 to 1.5 ms, as in a metropolitan area.
    Metro,
}

impl fmt::Display for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Links::Instant => "instant",
            Links::Metro => "metro",
        })
    }
}

/// How changes spread in a sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Model {
    /// Delay of all links.
    pub links: Links,
    /// Whether changes are pushed immediately.
    pub eager_push: bool,
}

/// All models. The first one is compared with NetworkDB.
pub const MODELS: [Model; 4] = [
    Model { links: Links::Instant, eager_push: true },
    Model { links: Links::Metro, eager_push: true },
    Model { links: Links::Instant, eager_push: false },
    Model { links: Links::Metro, eager_push: false },
];

impl Model {
    /// The settings of a region with these conditions.
    pub fn settings(self) -> Settings {
        let links = match self.links {
            Links::Instant => Link::of(Delay::Fixed(Duration::ZERO)),
            Links::Metro => Link::default(),
        };
        Settings { links, eager_push: self.eager_push, interval: INTERVAL }
    }
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} links, {}", self.links, if self.eager_push { "eager push" } else { "gossip only" })
    }
}
