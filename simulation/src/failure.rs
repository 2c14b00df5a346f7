//! Explains a failed run: the violated invariant, the hosts, and the events that led to it.

use std::fmt::Write as _;

use crate::cluster::{Cluster, Host};
use crate::invariants::Invariant;

/// Describes the failure of a run. Prints at most `events_max` events: all operations and the events of the hosts that
/// the error names.
pub fn describe(seed: u64, error: &anyhow::Error, cluster: &Cluster, events_max: usize) -> String {
    let invariant = error.downcast_ref::<Invariant>();
    let sentence = invariant.map(ToString::to_string);
    let causes: Vec<String> =
        error.chain().map(ToString::to_string).filter(|cause| Some(cause) != sentence.as_ref()).collect();
    let is_named = |host: &&Host| causes.iter().any(|cause| names(cause, &host.label()));
    let hosts: Vec<&Host> = cluster.hosts.iter().filter(is_named).collect();

    let mut text = events(&hosts, &cluster.trace.last(), events_max);
    let at = cluster.trace.elapsed().as_secs_f64();
    let _ = match sentence {
        Some(sentence) => writeln!(text, "seed {seed}: after {at:.3} virtual s, violated {sentence}"),
        None => writeln!(text, "seed {seed}: failed after {at:.3} virtual s"),
    };
    for cause in causes {
        let _ = writeln!(text, "  {}", cause.replace('\n', "\n  "));
    }
    for host in hosts {
        let _ = writeln!(text, "  {} at that time: agent {}", host.label(), host.state);
    }
    text
}

/// The last events that are relevant for these hosts.
fn events(hosts: &[&Host], trace: &[String], max: usize) -> String {
    let is_relevant = |event: &&String| {
        hosts.is_empty()
            || event.contains(" s  operation ")
            || hosts.iter().any(|host| names(event, &host.label()))
    };
    let relevant: Vec<&String> = trace.iter().filter(is_relevant).collect();
    let last = &relevant[relevant.len().saturating_sub(max)..];
    last.iter().map(|event| format!("{event}\n")).collect()
}

/// Whether the text contains this exact host name: `host-12` does not match `host-1`.
fn names(text: &str, host: &str) -> bool {
    let ends = text.match_indices(host).map(|(at, _)| at + host.len());
    ends.into_iter().any(|end| !text[end..].starts_with(|next: char| next.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;
    use crate::cluster::{RegionPlan, Timers};
    use crate::trace::Trace;

    #[test]
    fn a_host_name_does_not_match_longer_ones() {
        assert!(names("host-1 crashes", "host-1") && names("to host-12 and host-1", "host-1"));
        assert!(!names("host-12 crashes", "host-1"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_names_the_invariant_the_cause_and_the_events_of_its_hosts() {
        let cluster =
            Cluster::new(RegionPlan::numbered(3, Timers::Short, 0).unwrap(), Trace::begin(100)).unwrap();
        for event in ["operation Crash(1)", "host-1 crashes", "host-2 starts"] {
            cluster.trace.add(event);
        }
        let error = anyhow!("host-0 still sees host-1 as up").context(Invariant::DeadHostsLeaveDns);
        let text = describe(7, &error.context("during Settle"), &cluster, 60);
        let expected = "    0.000000 s  operation Crash(1)
    0.000000 s  host-1 crashes
seed 7: after 0.000 virtual s, violated invariant 10: A dead host leaves DNS within the detection time.
  during Settle
  host-0 still sees host-1 as up
  host-0 at that time: agent never started
  host-1 at that time: agent never started
";
        assert_eq!(text, expected);
    }
}
