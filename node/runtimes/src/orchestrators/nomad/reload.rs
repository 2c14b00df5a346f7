//! Reloads Nomad, which reads its network modes only then. A reload also applies its configuration, and can end it. So the
//! agent leaves it to the operator if that configuration has changed since Nomad last loaded it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use node_agent::TICK;
use node_state::config::Config;
use node_state::finding::Finding;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

use crate::processes::{self, HostProcess};

/// How long Nomad may take to start, if its API cannot tell.
const START: Duration = Duration::from_secs(120);
/// The keys that name the files of TLS.
const TLS_KEYS: [&str; 3] = ["ca_file", "cert_file", "key_file"];

/// The Nomad agents on this host.
pub(super) fn agents() -> Vec<HostProcess> {
    let mut agents = processes::named("nomad");
    agents.retain(|process| process.arguments.first().is_some_and(|word| word == "agent"));
    agents
}

/// The file that warren's script among the CNI plugins writes. Nomad runs that script when it starts or reloads.
pub(super) fn load_marker(config: &Config) -> PathBuf {
    config.socket().with_file_name("nomad-loaded")
}

/// The processes that may have read older modes, by pid.
#[derive(Default)]
pub(super) struct NomadReloads(BTreeMap<i32, PendingReload>);

struct PendingReload {
    not_before: Instant,
    modes_written: SystemTime,
}

impl NomadReloads {
    pub(super) fn note_new_modes(&mut self) {
        let modes_written = SystemTime::now();
        for agent in agents() {
            let pending = PendingReload { not_before: Instant::now() + START, modes_written };
            self.0.entry(agent.pid).or_insert(pending).modes_written = modes_written;
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.0.is_empty()
    }

    /// SIGHUP kills a Nomad that is still starting. It serves its API just before it handles signals.
    pub(super) fn note_api_answers(&mut self) {
        for pending in self.0.values_mut() {
            pending.not_before = pending.not_before.min(Instant::now() + 2 * TICK);
        }
    }

    /// Reloads the processes that are due. Returns a finding for each that the operator has to reload.
    pub(super) fn reload(&mut self, config: &Config) -> Vec<Finding> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let agents = agents();
        self.0.retain(|pid, _| agents.iter().any(|agent| agent.pid == *pid));
        let last_load = changed_at(&load_marker(config));

        let mut findings = Vec::new();
        for agent in &agents {
            let Some(pending) = self.0.get(&agent.pid).filter(|pending| pending.not_before <= Instant::now())
            else {
                continue;
            };
            let has_operator_reloaded = last_load.is_some_and(|at| at > pending.modes_written);

            match try_reload(agent, last_load, config) {
                Err(error) if !has_operator_reloaded => findings.push(reload_needed(config, &error)),
                Ok(()) | Err(_) => _ = self.0.remove(&agent.pid),
            }
        }
        findings
    }
}

fn reload_needed(config: &Config, error: &anyhow::Error) -> Finding {
    let what = format!("Nomad does not know the current networks, and warren does not reload it: {error:#}");
    let fix = "check Nomad's configuration and certificates, and then reload or restart Nomad";
    Finding::warning("nomad-reload-needed", &config.host, what, fix).with_semicolon()
}

fn try_reload(agent: &HostProcess, last_load: Option<SystemTime>, config: &Config) -> anyhow::Result<()> {
    ensure!(config.nomad.reload, "nomad.reload is off");
    ensure!(agent.listens_on_tcp(), "it has not finished starting");
    let started = agent.started_at().context("cannot tell when it has started")?;
    let loaded_at = last_load.map_or(started, |at| at.max(started));
    let directory = agent.working_directory().context("cannot read its working directory")?;
    check_unchanged(&agent.arguments, &directory, loaded_at)?;

    tracing::info!(pid = agent.pid, "reloading Nomad, because its networks have changed");
    let pid = Pid::from_raw(agent.pid).context("its pid is invalid")?;
    kill_process(pid, Signal::HUP).context("cannot send it SIGHUP")
}

/// Fails if a Nomad with these arguments would not load what it has loaded before.
fn check_unchanged(arguments: &[String], directory: &Path, loaded_at: SystemTime) -> anyhow::Result<()> {
    let mut paths = configuration_paths(arguments, directory);
    for path in paths.clone() {
        // This is empty for a directory.
        let text = fs::read_to_string(&path).unwrap_or_default();
        paths.extend(tls_files(&text).into_iter().map(|file| directory.join(file)));
    }

    for path in paths {
        let changed = changed_at(&path).with_context(|| format!("{} is missing", path.display()))?;
        ensure!(changed <= loaded_at, "{} has changed since Nomad last loaded it", path.display());
    }
    Ok(())
}

/// The files that Nomad reads, and the directories that it lists: a file may have been removed from one.
fn configuration_paths(arguments: &[String], directory: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for pair in arguments.windows(2).filter(|pair| ["-config", "--config"].contains(&pair[0].as_str())) {
        let path = directory.join(&pair[1]);
        for entry in fs::read_dir(&path).into_iter().flatten().flatten() {
            if entry.path().extension().is_some_and(|extension| extension == "hcl" || extension == "json") {
                paths.push(entry.path());
            }
        }
        paths.push(path);
    }
    paths
}

/// When a file, or the link to it, was last changed or replaced. Programs can set the time of modification, but not this.
fn changed_at(path: &Path) -> Option<SystemTime> {
    let mut latest = SystemTime::UNIX_EPOCH;
    for metadata in [fs::metadata(path).ok()?, fs::symlink_metadata(path).ok()?] {
        let since_1970 =
            Duration::new(metadata.ctime().try_into().ok()?, metadata.ctime_nsec().try_into().ok()?);
        latest = latest.max(SystemTime::UNIX_EPOCH + since_1970);
    }
    Some(latest)
}

/// The files of TLS that a configuration in HCL or JSON names.
fn tls_files(text: &str) -> Vec<&str> {
    let mut files = Vec::new();
    for line in text.lines().map(str::trim_start).filter(|line| !line.starts_with(['#', '/'])) {
        for key in TLS_KEYS {
            let Some((_, rest)) = line.split_once(key) else { continue };
            let value = rest.trim_start_matches('"').trim_start().strip_prefix(['=', ':']);
            files.extend(value.and_then(|value| value.split('"').nth(1)).filter(|file| !file.is_empty()));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_tls_are_found_in_hcl_and_json() {
        let hcl = "tls { ca_file = \"ca.pem\", cert_file=\"/a b.pem\"\n  # key_file = \"old.pem\"\n key_file = \"\" }";
        assert_eq!(tls_files(hcl), ["ca.pem", "/a b.pem"]);
        assert_eq!(tls_files(r#"{"tls": {"key_file" : "key.pem"}}"#), ["key.pem"]);
    }

    #[test]
    fn only_an_unchanged_and_complete_configuration_is_loaded_again() {
        let dir = tempfile::tempdir().unwrap();
        let arguments = ["agent", "-config", "."].map(str::to_owned);
        let file = dir.path().join("tls.hcl");
        fs::write(&file, "tls { cert_file = \"cert.pem\" }").unwrap();
        let before = changed_at(&file).unwrap() - Duration::from_millis(1);
        let after = before + Duration::from_secs(3600);

        let changed = check_unchanged(&arguments, dir.path(), before).unwrap_err();
        assert!(changed.to_string().contains("tls.hcl has changed"), "{changed}");

        let incomplete = check_unchanged(&arguments, dir.path(), after).unwrap_err();
        assert!(incomplete.to_string().contains("cert.pem is missing"), "{incomplete}");

        fs::write(dir.path().join("cert.pem"), "").unwrap();
        check_unchanged(&arguments, dir.path(), after).unwrap();
    }
}
