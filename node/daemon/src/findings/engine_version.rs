//! Reports an engine that has outlived an upgrade or a downgrade. Its hello has no version, so the binaries are compared.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use netplumb::engine::EngineClient;
use node_agent::Findings;
use node_state::finding::Finding;
use parking_lot::Mutex;

const CHUNK_BYTES: usize = 64 << 10;

/// The result for one process. Anyone can ask for the findings, by reading the metrics.
struct ComparedEngine {
    pid: u32,
    is_outdated: bool,
}

pub(super) fn report(findings: &Findings, engine: Arc<EngineClient>) {
    let compared = Mutex::new(None::<ComparedEngine>);
    findings.add(move |state, _| {
        let Some((pid, _)) = engine.status().process else { return Vec::new() };
        let mut compared = compared.lock();
        compared.take_if(|last| last.pid != pid);
        if !compared.get_or_insert_with(|| compare(pid)).is_outdated {
            return Vec::new();
        }

        let host = &state.here.host;
        let command = format!("kill {pid}");
        let what = "the engine still runs the version of warren that was installed before";
        let fix = format!("replace it with `{command}`; connections continue");
        vec![Finding::warning("engine-outdated", host, what, fix).repaired_by(host, command)]
    });
}

fn compare(pid: u32) -> ComparedEngine {
    let result = runs_former_binary(pid)
        .inspect_err(|error| tracing::debug!(pid, "cannot read the engine's binary: {error}"));
    ComparedEngine { pid, is_outdated: result.unwrap_or(false) }
}

fn runs_former_binary(pid: u32) -> io::Result<bool> {
    let own = File::open("/proc/self/exe")?;
    let engine = File::open(format!("/proc/{pid}/exe"))?;
    let own_file = own.metadata()?;
    let engine_file = engine.metadata()?;

    let is_same_file = own_file.dev() == engine_file.dev() && own_file.ino() == engine_file.ino();
    let is_agent_outdated = own_file.nlink() == 0 && engine_file.nlink() > 0;
    if is_same_file || is_agent_outdated {
        return Ok(false);
    }
    Ok(own_file.len() != engine_file.len() || !have_same_content(own, engine)?)
}

/// The files must have the same length.
fn have_same_content(mut one: File, mut other: File) -> io::Result<bool> {
    let mut expected = vec![0; CHUNK_BYTES];
    let mut found = vec![0; CHUNK_BYTES];
    loop {
        let length = one.read(&mut expected)?;
        if length == 0 {
            return Ok(true);
        }

        other.read_exact(&mut found[..length])?;
        if expected[..length] != found[..length] {
            return Ok(false);
        }
    }
}
