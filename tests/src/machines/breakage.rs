//! Ways in which an installation on a [`Server`] breaks, so that its agent cannot start.

use crate::machines::rack::{INSTALLED, Server};

/// A binary that works while the installation is broken.
pub const SPARE: &str = "/root/warren";
const DROP_INS: &str = "/etc/systemd/system/warren.service.d";
const DEPENDENCY: &str = "/etc/systemd/system/vpn.service";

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
    /// The state directory is a link to a disk that is not mounted.
    MissingDisk,
    /// A drop-in names an environment file that is gone.
    MissingEnvironment,
    /// A drop-in requires a unit that fails.
    FailedDependency,
}

impl Breakage {
    /// All kinds.
    pub const ALL: [Breakage; 8] = [
        Breakage::MistypedKey,
        Breakage::MissingKey,
        Breakage::MissingBinary,
        Breakage::TruncatedBinary,
        Breakage::Hang,
        Breakage::MissingDisk,
        Breakage::MissingEnvironment,
        Breakage::FailedDependency,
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
            Breakage::MissingDisk => {
                "mv /var/lib/warren /root/disk && ln -sT /mnt/disk/warren /var/lib/warren".to_owned()
            }
            Breakage::MissingEnvironment => {
                server.write(
                    &format!("{DROP_INS}/lab.conf"),
                    "[Service]\nEnvironmentFile=/etc/default/proxy\n",
                );
                "systemctl daemon-reload".to_owned()
            }
            Breakage::FailedDependency => {
                server.write(DEPENDENCY, "[Service]\nType=oneshot\nExecStart=false\n");
                server.write(
                    &format!("{DROP_INS}/lab.conf"),
                    "[Unit]\nRequires=vpn.service\nAfter=vpn.service\n",
                );
                "systemctl daemon-reload".to_owned()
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
            Breakage::MissingDisk => "rm /var/lib/warren && mv /root/disk /var/lib/warren".to_owned(),
            Breakage::MissingEnvironment | Breakage::FailedDependency => {
                format!("rm -rf {DROP_INS} {DEPENDENCY} && systemctl daemon-reload")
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
            Breakage::MissingDisk => "cannot set up /var/lib/warren",
            Breakage::MissingEnvironment => "Failed to load environment files",
            Breakage::FailedDependency => "it needs vpn.service",
        }
    }
}
