//! Breaks something, and checks that the agent reports it for as long as it is broken.

use std::time::Duration;

use node::finding::{Finding, Severity};

use crate::host::Host;
use crate::wait::{eventually, want};

/// The findings in a host's status.
#[track_caller]
pub fn findings(host: &Host) -> Vec<Finding> {
    let status = host.api("GET", "/v1/status", "", b"").expect("the agent responds").json();
    serde_json::from_value(status["findings"].clone()).expect("the status has findings")
}

/// Waits for a finding with this code whose message has these words, and checks that users are shown it.
#[track_caller]
pub fn wait_for_finding(host: &Host, (code, words): (&str, &str), timeout: Duration) -> Finding {
    let finding = eventually(timeout, &format!("{} reports {code} with {words:?}", host.name()), || {
        let all = findings(host);
        all.iter().find(|of| of.code == code && of.message.contains(words)).cloned().ok_or(format!("{all:?}"))
    });
    let status = host.warren(&["status", "--check"]);
    assert!(status.stdout.contains(&format!("[{code}]")), "{status:?}");
    assert!(finding.severity == Severity::Warning || status.code == 7, "{status:?}");
    assert!(counted(host, code) >= 1.0, "the metrics lack {code}");
    finding
}

/// Waits until no finding has this code.
#[track_caller]
pub fn wait_for_no_finding(host: &Host, code: &str, timeout: Duration) {
    eventually(timeout, &format!("{} does not report {code}", host.name()), || {
        let all = findings(host);
        want(all.iter().all(|finding| finding.code != code) && counted(host, code) == 0.0, all)
    });
}

/// Causes a fault, waits for its finding, repairs the fault, and waits until the finding has gone. `expected` is the
/// finding's code and some words of its message. `timeout` applies to each wait.
#[track_caller]
pub fn break_and_repair<B, R>(
    host: &Host,
    expected: (&str, &str),
    timeout: Duration,
    cause: impl FnOnce() -> B,
    repair: impl FnOnce(B) -> R,
) -> R {
    wait_for_no_finding(host, expected.0, timeout);
    let fault = cause();
    wait_for_finding(host, expected, timeout);
    let repaired = repair(fault);
    wait_for_no_finding(host, expected.0, timeout);
    repaired
}

fn counted(host: &Host, code: &str) -> f64 {
    host.metric("warren_findings", &[&format!("code=\"{code}\"")])
}
