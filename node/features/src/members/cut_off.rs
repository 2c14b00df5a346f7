//! What users are told about a container that bypasses the kernel's network stack. The reconciler has cut it off, because
//! no rule would apply to it.

use gossip::id::MemberId;
use node_agent::Handle;
use node_state::error::Error;
use node_state::finding::{Finding, Impact};
use node_state::host::model::Journal;

/// Follows the name of the container.
pub(crate) const REASON: &str = "bypasses the kernel's network stack, as gVisor (runsc) does by default, so private names and \
                                 rules cannot work in it";
pub(crate) const ADVICE: &str = "Use another runtime, or give runsc the option `--network=host` (for Docker: `runtimeArgs` in \
                                 daemon.json), and create the container again. With that option it keeps its own network \
                                 namespace, but gVisor no longer shields the host kernel's network code from it";

pub(super) fn findings(journal: &Journal) -> Vec<Finding> {
    let mut findings = Vec::new();
    for entry in journal.live().filter(|entry| entry.is_cut_off) {
        let what = format!("container {} is cut off from {}: it {REASON}", entry.container, entry.network());
        findings.push(Finding::problem(
            "container-cut-off",
            Impact::Containers,
            &entry.container,
            what,
            ADVICE,
        ));
    }
    findings
}

/// Refuses the attach of a member that the reconciler has found to be such a container.
pub(super) fn check(handle: &Handle, member: &MemberId, container: &str) -> Result<(), Error> {
    if handle.kernel_status.borrow().cut_off.contains(member) {
        return Err(Error::conflict(format!("container {container} {REASON}")).hint(ADVICE));
    }
    Ok(())
}
