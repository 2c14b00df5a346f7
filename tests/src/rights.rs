//! What tests need from the kernel. Each right is tried, because root in a container lacks them too.
//!
//! `.ci/schedule` recognises the message of a missing right, and lists the test as skipped. The tests of the other crates
//! include this file.

use std::process::Command;

/// Something that a machine may forbid.
pub struct Right {
    /// Completes "the right to".
    pub what: &'static str,
    /// A program and its arguments. It succeeds with the right, and changes nothing.
    pub trial: &'static [&'static str],
    /// The programs that the trial and all tests with this right use.
    pub programs: &'static [&'static str],
}

/// What every test with real packets needs.
pub const NAMESPACES: Right = Right {
    what: "create network namespaces and devices (root, with CAP_SYS_ADMIN, CAP_NET_ADMIN and /dev/net/tun)",
    // Without a shell, because that of BusyBox prefers its own `ip`, which has no `tuntap`.
    trial: &["unshare", "--net", "--mount", "ip", "tuntap", "add", "trial", "mode", "tun"],
    programs: &["unshare", "ip", "nft", "ping"],
};

impl Right {
    /// Ends the test unless this process has the right.
    #[track_caller]
    pub fn require(&self) {
        super::needs::need(self.programs);

        let output = Command::new(self.trial[0]).args(&self.trial[1..]).output();
        let output = output.unwrap_or_else(|error| panic!("cannot run {}: {error}", self.trial[0]));
        assert!(
            output.status.success(),
            "this test lacks the right to {}\n{}Run `make test`: it uses sudo if it can, and otherwise skips such tests.",
            self.what,
            String::from_utf8_lossy(&output.stderr)
        );
    }
}
