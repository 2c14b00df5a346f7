//! Which hosts the agents have suspected. A suspicion may last only a moment, so this reads their logs.

use crate::host::Host;

/// Makes an agent log each change of liveness from its next start, and gossip at the default interval.
pub fn log_suspicions(host: &Host) {
    host.set("gossip.interval_ms", "500");
    host.set_log_filter("info,gossip::replication::merge=debug");
}

/// The logs of some hosts from one moment on.
pub struct SuspicionWatch<'a> {
    hosts: &'a [Host],
    log_lengths: Vec<usize>,
}

/// One agent has stopped taking a host to be alive.
#[derive(Debug)]
pub struct Suspicion {
    /// The host whose agent has.
    pub observer: String,
    /// The other host.
    pub suspect: String,
}

impl<'a> SuspicionWatch<'a> {
    /// Begins now. The agents must have started with [`log_suspicions`].
    pub fn start(hosts: &'a [Host]) -> Self {
        Self { hosts, log_lengths: hosts.iter().map(|host| host.log().len()).collect() }
    }

    /// All suspicions so far.
    pub fn suspicions(&self) -> Vec<Suspicion> {
        let mut suspicions = Vec::new();
        for (host, length) in self.hosts.iter().zip(&self.log_lengths) {
            for line in host.log()[*length..].lines().filter(|line| line.contains(r#"from="alive""#)) {
                let Some((_, fields)) = line.split_once("liveness changed host=") else { continue };
                let suspect = fields.split(' ').next().unwrap_or_default().to_owned();
                suspicions.push(Suspicion { observer: host.name().to_owned(), suspect });
            }
        }
        suspicions
    }
}
