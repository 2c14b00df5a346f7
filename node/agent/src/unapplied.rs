//! The findings of the agent's core.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use node_state::finding::{Finding, Impact};
use node_state::text::count;
use rustix::fs::{OFlags, StatVfsMountFlags};

use super::handle::Handle;
use super::snapshot::AgentState;

/// If ordinary users have fewer blocks left, the disk may be full.
const FEW_BLOCKS: u64 = 64;
/// Room for the files and directories that an attach may create.
const ATTACH_BYTES: usize = 16 << 10;

/// What the event loop could not apply to the kernel, to gossip or to the disk.
pub fn core_findings(handle: &Handle, state: &AgentState, state_dir: &Path) -> Vec<Finding> {
    let mut findings = Vec::new();
    for error in &handle.kernel_status.borrow().errors {
        let fix = "The agent will retry; if this persists, run `warren doctor`";
        findings.push(Finding::problem("kernel-error", Impact::Datapath, &handle.host, error, fix));
    }
    for (key, error) in &state.unpublished {
        let what = format!("cannot publish record {key}, so other hosts cannot see it: {error}");
        let fix = "remove the container or network that the record describes";
        findings.push(
            Finding::problem("record-unpublished", Impact::Containers, key, what, fix)
                .without_fix_in_message(),
        );
    }
    findings.extend(
        unsaved_journal(handle, state_dir)
            .or_else(|| full_disk(state_dir))
            .or_else(|| read_only_disk(state_dir)),
    );
    findings.extend(damaged_state(state_dir));
    findings
}

fn unsaved_journal(handle: &Handle, state_dir: &Path) -> Option<Finding> {
    let status = handle.journal_status.borrow();
    let (_, error) = status.failed.first_key_value()?;
    let changes = count(status.failed.len(), "change");
    let what = format!("cannot write the journal ({error}): restarting the agent would lose {changes}");
    let fix = "Free up space in state_dir, or make it writable";
    Some(Finding::problem("journal-unsaved", Impact::NewContainers, state_dir.display(), what, fix))
}

/// Reports a full disk before it causes a journal write to fail.
fn full_disk(state_dir: &Path) -> Option<Finding> {
    let (disk, dir) = (rustix::fs::statvfs(state_dir).ok()?, state_dir.display());
    // Some filesystems have no inode limit, and report 0 of 0.
    let is_full = disk.f_bfree == 0
        || (disk.f_ffree == 0 && disk.f_files > 0)
        || (disk.f_bavail < FEW_BLOCKS && is_write_refused(state_dir));
    let what = format!(
        "no space left in state_dir {dir}: this host's containers keep running, and new ones are refused"
    );
    is_full.then(|| Finding::problem("disk-full", Impact::NewContainers, dir, what, "Free some space"))
}

/// A file system may become read-only after an error of its disk.
fn read_only_disk(state_dir: &Path) -> Option<Finding> {
    if !rustix::fs::statvfs(state_dir).ok()?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return None;
    }

    let dir = state_dir.display();
    let what = format!(
        "state_dir {dir} is read-only: this host's containers keep running, and new ones are refused"
    );
    let fix = "Look for disk errors in `dmesg`, and mount it writable";
    Some(Finding::problem("disk-read-only", Impact::NewContainers, dir, what, fix))
}

/// Only a write shows whether root has space left: ext4 counts blocks as free that it gives to nobody.
fn is_write_refused(state_dir: &Path) -> bool {
    let file = File::options().write(true).custom_flags(OFlags::TMPFILE.bits().cast_signed()).open(state_dir);
    let written = file.and_then(|mut file| file.write_all(&[0; ATTACH_BYTES]));
    written.is_err_and(|error| crate::store::is_disk_full(&error))
}

fn damaged_state(state_dir: &Path) -> Option<Finding> {
    let files = crate::store::damaged_files(state_dir);
    let example = files.first()?.display();
    let what = format!(
        "the agent could not read {} and moved {} aside, such as {example}. It has restored what it could",
        count(files.len(), "state file"),
        if files.len() == 1 { "it" } else { "them" },
    );
    let fix = "check `warren ps` and `warren networks`, then delete the *.damaged files";
    Some(Finding::problem("state-damaged", Impact::NewContainers, example, what, fix))
}
