//! Breaks something, and checks that the agent reports it for as long as it is broken.

use std::time::Duration;

use node::finding::{Finding, Severity};
use serde_json::Value;

use crate::cli::Outcome;
use crate::host::Host;
use crate::wait::{eventually, want};

/// The findings in a host's status.
#[track_caller]
pub fn findings(host: &Host) -> Vec<Finding> {
    let status = host.api("GET", "/v1/status", "", b"").expect("the agent responds").json();
    findings_in(&status)
}

#[track_caller]
fn findings_in(status: &Value) -> Vec<Finding> {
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

/// Runs a finding's command on the host that it names, which must be one of `hosts`.
#[track_caller]
pub fn run_repair(finding: &Finding, hosts: &[&Host]) -> Outcome {
    let Some(repair) = &finding.repair else { panic!("the finding has no command: {finding:?}") };
    assert!(finding.message.contains(&repair.command), "users are not shown the command: {finding:?}");

    let Some(host) = hosts.iter().find(|host| host.name() == repair.host) else {
        panic!("the command is for an unexpected host: {finding:?}")
    };
    host.shell(&repair.command)
}

/// For machines and servers, which `run` a line in their own shell: waits for a finding, runs its command there, and waits
/// until the finding has gone. Returns the command's outcome.
#[track_caller]
pub fn repair_in_shell(code: &str, timeout: Duration, run: impl Fn(&str) -> Outcome) -> Outcome {
    let status = eventually(timeout, &format!("the status has {code}"), || {
        let status = run("warren status -o json").json();
        want(finding_in(&status, code).is_some(), &status).map(|()| status)
    });
    let finding = finding_in(&status, code).expect("the status has the finding");
    let Some(repair) = &finding.repair else { panic!("the finding has no command: {finding:?}") };
    assert!(finding.message.contains(&repair.command), "users are not shown the command: {finding:?}");
    assert_eq!(status["host"], repair.host, "the command is for another host");

    let outcome = run(&repair.command).ok().clone();
    // Other subjects have commands of their own.
    eventually(timeout, &format!("the status has no {code} for {}", finding.subject), || {
        let left = findings_in(&run("warren status -o json").json());
        want(left.iter().all(|of| of.code != code || of.subject != finding.subject), left)
    });
    outcome
}

/// The first finding with this code in the output of `warren status -o json`.
#[track_caller]
pub fn finding_in(status: &Value, code: &str) -> Option<Finding> {
    findings_in(status).into_iter().find(|finding| finding.code == code)
}

/// Causes a fault, waits until the first of `hosts` reports it, runs the finding's command, and waits until the finding
/// has gone. `expected` is the finding's code and some words of its message. `timeout` applies to each wait.
#[track_caller]
pub fn break_and_repair<B>(
    hosts: &[&Host],
    expected: (&str, &str),
    timeout: Duration,
    cause: impl FnOnce() -> B,
) -> B {
    wait_for_no_finding(hosts[0], expected.0, timeout);
    let fault = cause();
    let finding = wait_for_finding(hosts[0], expected, timeout);

    run_repair(&finding, hosts).ok();
    wait_for_no_finding(hosts[0], expected.0, timeout);
    fault
}

/// Like [`break_and_repair`], for a fault that no command of the finding repairs, such as a closed port.
#[track_caller]
pub fn break_and_undo<B, R>(
    host: &Host,
    expected: (&str, &str),
    timeout: Duration,
    cause: impl FnOnce() -> B,
    undo: impl FnOnce(B) -> R,
) -> R {
    wait_for_no_finding(host, expected.0, timeout);
    let fault = cause();
    let finding = wait_for_finding(host, expected, timeout);
    let has_command = finding.repair.as_ref().is_some_and(|repair| repair.only_if.is_none());
    assert!(!has_command, "the test must run the finding's command: {finding:?}");

    let undone = undo(fault);
    wait_for_no_finding(host, expected.0, timeout);
    undone
}

fn counted(host: &Host, code: &str) -> f64 {
    host.metric("warren_findings", &[&format!("code=\"{code}\"")])
}
