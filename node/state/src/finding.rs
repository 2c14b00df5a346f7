//! Something that is wrong, and what to do about it. Each feature reports its own findings; `status`, `doctor`, `up`,
//! the page and the metrics show them. Pure.

use std::collections::BTreeSet;
use std::fmt::{self, Display};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Something that is wrong, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    /// The kind of finding, such as `host-dead`. Codes are stable, and the troubleshooting page lists them.
    pub code: String,
    /// How serious it is.
    pub severity: Severity,
    /// What it is about: the name of a host, network, container or file, or a client and its server.
    pub subject: String,
    /// What is wrong.
    pub what: String,
    /// What to do.
    pub fix: String,
    /// The finding as one text, as it appears in `problems` or `warnings`.
    pub message: String,
    /// The command in `fix`, if that command is the whole repair.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repair: Option<RepairCommand>,
    #[serde(skip)]
    impact: Impact,
    #[serde(skip)]
    silence: Option<SilenceRole>,
}

/// A command that ends a finding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RepairCommand {
    /// The host to run it on, as root.
    pub host: String,
    /// The command, for a POSIX shell.
    pub command: String,
    /// What a person has to confirm first, such as "host-b is gone for good". Null if the command is always right.
    pub only_if: Option<String>,
}

/// How serious a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something in warren is broken. `warren status --check` fails.
    Problem,
    /// Something needs attention.
    Warning,
}

/// The name in JSON.
impl Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// What a problem affects. Problems are listed in this order, so that a cause comes before its effects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impact {
    /// Hosts refuse each other, and so look dead or firewalled.
    Trust,
    /// This host is not ready.
    Readiness,
    /// All containers on this host.
    Host,
    /// Another host may be compromised.
    Security,
    /// Containers that are still in DNS cannot be reached.
    Datapath,
    /// Some containers.
    Containers,
    /// Running containers work, but new ones may fail.
    NewContainers,
    /// No container, but the metrics.
    Monitoring,
    /// Nothing that lasts: the agents repair it.
    #[default]
    Passing,
}

/// How a finding relates to other hosts that do not respond.
#[derive(Debug, Clone, PartialEq, Eq)]
enum SilenceRole {
    Cause,
    /// The cause for these hosts only.
    CauseFor(Vec<String>),
    Symptom,
    /// A symptom that any other finding about the same subject says more about.
    Fallback,
}

impl Finding {
    /// A finding that needs attention. A `fix` that starts with a capital is a sentence of its own.
    pub fn warning(
        code: &'static str,
        subject: impl Display,
        what: impl Display,
        fix: impl Display,
    ) -> Finding {
        let (what, fix) = (what.to_string(), fix.to_string());
        let separator = if fix.starts_with(char::is_uppercase) { ". " } else { ": " };
        Finding {
            code: code.to_owned(),
            severity: Severity::Warning,
            subject: subject.to_string(),
            message: format!("{what}{separator}{fix}"),
            what,
            fix,
            repair: None,
            impact: Impact::default(),
            silence: None,
        }
    }

    /// Like [`warning`](Self::warning), for something that is broken.
    pub fn problem(
        code: &'static str,
        impact: Impact,
        subject: impl Display,
        what: impl Display,
        fix: impl Display,
    ) -> Finding {
        Finding { severity: Severity::Problem, impact, ..Finding::warning(code, subject, what, fix) }
    }

    /// Adds the command that the fix quotes. It must have no placeholder.
    pub fn repaired_by(self, host: impl Display, command: impl Display) -> Finding {
        let command = command.to_string();
        debug_assert!(self.fix.contains(&format!("`{command}`")), "{} does not print `{command}`", self.code);

        let repair = RepairCommand { host: host.to_string(), command, only_if: None };
        Finding { repair: Some(repair), ..self }
    }

    /// Says what a person has to confirm before running that command.
    pub fn only_if(mut self, condition: impl Display) -> Finding {
        if let Some(repair) = &mut self.repair {
            repair.only_if = Some(condition.to_string());
        }
        self
    }

    /// Puts a semicolon before the fix in the message.
    pub fn with_semicolon(self) -> Finding {
        Finding { message: format!("{}; {}", self.what, self.fix), ..self }
    }

    /// Leaves a general fix out of the message, for a text from elsewhere that may end with advice of its own.
    pub fn without_fix_in_message(self) -> Finding {
        Finding { message: self.what.clone(), ..self }
    }

    /// Marks the reason why no other host responds.
    pub fn explains_silence(self) -> Finding {
        Finding { silence: Some(SilenceRole::Cause), ..self }
    }

    /// Marks the reason why these hosts do not respond.
    pub fn explains_silence_of(self, hosts: impl IntoIterator<Item: Display>) -> Finding {
        let hosts = hosts.into_iter().map(|host| host.to_string()).collect();
        Finding { silence: Some(SilenceRole::CauseFor(hosts)), ..self }
    }

    /// Marks a finding that only guesses why other hosts do not respond. It is left out if another one knows.
    pub fn follows_from_silence(self) -> Finding {
        Finding { silence: Some(SilenceRole::Symptom), ..self }
    }

    /// Like [`follows_from_silence`](Self::follows_from_silence), but any other finding about its subject replaces it too.
    pub fn only_as_fallback(self) -> Finding {
        Finding { silence: Some(SilenceRole::Fallback), ..self }
    }

    fn is_symptom(&self) -> bool {
        matches!(self.silence, Some(SilenceRole::Symptom | SilenceRole::Fallback))
    }
}

/// Puts the most important findings first, and drops the symptoms of a known cause.
pub fn ranked(mut findings: Vec<Finding>) -> Vec<Finding> {
    if findings.iter().any(|finding| finding.silence == Some(SilenceRole::Cause)) {
        findings.retain(|finding| !finding.is_symptom());
    }

    let mut explained = Vec::new();
    for finding in &findings {
        if let Some(SilenceRole::CauseFor(hosts)) = &finding.silence {
            explained.extend_from_slice(hosts);
        }
    }
    findings.retain(|finding| !finding.is_symptom() || !explained.contains(&finding.subject));

    let specific = findings.iter().filter(|finding| finding.silence != Some(SilenceRole::Fallback));
    let subjects = BTreeSet::from_iter(specific.map(|finding| finding.subject.clone()));
    findings.retain(|finding| {
        finding.silence != Some(SilenceRole::Fallback) || !subjects.contains(&finding.subject)
    });

    findings.sort_by_key(|finding| (finding.severity, finding.impact));
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_come_first_and_hide_their_symptoms() {
        let codes = |all: &[Finding]| Vec::from_iter(ranked(all.to_vec()).into_iter().map(|of| of.code));
        let all = [
            Finding::warning("slow", "b", "what", "fix"),
            Finding::problem("disk", Impact::NewContainers, "a", "what", "fix"),
            Finding::problem("dead", Impact::Containers, "b", "what", "fix").follows_from_silence(),
            Finding::problem("expired", Impact::Trust, "a", "what", "fix").explains_silence(),
        ];
        assert_eq!(codes(&all[..3]), ["dead", "disk", "slow"]);
        assert_eq!(codes(&all), ["expired", "disk", "slow"]);
    }
}
