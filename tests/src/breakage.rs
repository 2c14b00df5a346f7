//! Ways in which an installation on a [`Server`] breaks, so that its agent cannot start.

use crate::rack::{INSTALLED, Server};

/// A binary that works while the installation is broken.
pub const SPARE: &str = "/root/warren";

/// Why the agent cannot start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Breakage {
    /// The configuration has an unknown key.
    MistypedKey,
    /// The host's private key is gone.
    MissingKey,
    /// Somebody has deleted the binary.
    MissingBinary,
    /// The binary was copied incompletely, and crashes.
    TruncatedBinary,
    /// The program never gets ready.
    Hang,
}

impl Breakage {
    /// All kinds.
    pub const ALL: [Breakage; 5] = [
        Breakage::MistypedKey,
        Breakage::MissingKey,
        Breakage::MissingBinary,
        Breakage::TruncatedBinary,
        Breakage::Hang,
    ];

    /// Breaks the files. A running agent goes on.
    #[track_caller]
    pub fn cause(self, server: &Server) {
        let command = match self {
            Breakage::MistypedKey => "sed -i '1i ungarded = false' /etc/warren/agent.toml".to_owned(),
            Breakage::MissingKey => "mv /var/lib/warren/host.key /root".to_owned(),
            Breakage::MissingBinary => format!("rm {INSTALLED}"),
            Breakage::TruncatedBinary => format!("head -c 99999 {SPARE} | install /dev/stdin {INSTALLED}"),
            Breakage::Hang => {
                format!(r"printf '#!/bin/sh\nexec sleep 999\n' | install /dev/stdin {INSTALLED}")
            }
        };
        server.run(&format!("ln -f {INSTALLED} {SPARE} && {command}")).ok();
    }

    /// Repairs the files, and starts nothing.
    #[track_caller]
    pub fn repair(self, server: &Server) {
        let command = match self {
            Breakage::MistypedKey => "sed -i /ungarded/d /etc/warren/agent.toml".to_owned(),
            Breakage::MissingKey => "mv /root/host.key /var/lib/warren".to_owned(),
            Breakage::MissingBinary | Breakage::TruncatedBinary | Breakage::Hang => {
                format!("ln -f {SPARE} {INSTALLED}")
            }
        };
        server.run(&command).ok();
    }

    /// Words that tell a user the cause.
    pub fn words(self) -> &'static str {
        match self {
            Breakage::MistypedKey => "did you mean `unguarded`",
            Breakage::MissingKey => "host.key",
            Breakage::MissingBinary => "program is missing",
            Breakage::TruncatedBinary => "it crashes",
            Breakage::Hang => "it hangs",
        }
    }
}
