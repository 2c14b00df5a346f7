//! Rewords errors for the tool that the user typed into. The agent names the flags of `warren attach`, which users of a
//! container runtime never see. Pure.

use node_state::error::Error;

/// The way in which a user asked for a member.
#[derive(Debug, Clone, Copy)]
pub(super) enum Caller {
    /// A Docker network, or labels.
    Docker,
    /// A Podman network.
    Podman,
    /// The OCI hook, by annotation or CDI device.
    Hook,
    /// A CNI runtime.
    Cni,
}

impl Caller {
    /// The error, with the caller's own options in place of warren's flags.
    pub(super) fn reword(self, error: Error) -> Error {
        let phrases = self.phrases();
        let reword =
            |text: String| phrases.iter().fold(text, |text, (ours, theirs)| text.replace(ours, theirs));
        Error { message: reword(error.message), hint: error.hint.map(reword), ..error }
    }

    /// Phrases in warren's errors, and their replacements.
    fn phrases(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Caller::Docker => &[
                ("--address", "--ip (in Compose: ipv4_address)"),
                ("--ordinal", "the label warren.ordinal"),
                ("--takeover", "the label warren.takeover=true"),
                ("--ifname", "the driver option com.docker.network.endpoint.ifname"),
                (OTHER_ID, "rename the container"),
                (NAME_THE_APP, "with the label warren.app"),
            ],
            Caller::Podman => &[
                ("--address", "--ip"),
                ("--ordinal", "the ordinal from the container's network alias"),
                (OR_TAKE_OVER, ""),
                (OMIT_IFNAME, "choose another name with --network NETWORK:interface_name=NAME"),
                ("--ifname", "--network NETWORK:interface_name=NAME"),
                (OTHER_ID, "rename the container"),
                (NAME_THE_APP, "with --network NETWORK:alias=APP"),
                ("with --socket", "in WARREN_SOCKET, in Podman's environment"),
            ],
            Caller::Hook => &[
                ("--ordinal", "the annotation warren.ordinal"),
                ("--takeover", "the annotation warren.takeover=true"),
                ("choose another name with --ifname", "start the container again"),
                (OTHER_ID, "rename the container"),
                ("with --socket", "in the hook's arguments"),
            ],
            Caller::Cni => &[
                ("--ordinal", "WARREN_ORDINAL or the annotation warren.ordinal"),
                (OR_TAKE_OVER, ""),
                (
                    OMIT_IFNAME,
                    "chain warren after the plugin that created it, with a free \"ifname\" or none",
                ),
                ("--ifname", "\"ifname\" in the configuration"),
                (OTHER_ID, "use another container id"),
                ("with --socket", "as \"socket\" in the configuration"),
            ],
        }
    }
}

const OMIT_IFNAME: &str = "omit --ifname to get a free name";
const OR_TAKE_OVER: &str = ", or add --takeover to replace that container";
const OTHER_ID: &str = "choose another --id";
const NAME_THE_APP: &str = "with --app, with the label warren.app, or in the configuration";

#[cfg(test)]
mod tests {
    use super::*;

    /// The files with errors that an attach can return.
    const SOURCES: [&str; 9] = [
        include_str!("../../api/src/client.rs"),
        include_str!("../../features/src/members/add.rs"),
        include_str!("../../features/src/members/attach.rs"),
        include_str!("../../features/src/members/attaching.rs"),
        include_str!("../../features/src/members/endpoints.rs"),
        include_str!("../../features/src/members/reservations.rs"),
        include_str!("../../features/src/networks/allocate.rs"),
        include_str!("../../state/src/host/allocation/allocator/error.rs"),
        include_str!("../../../netplumb/src/error.rs"),
    ];

    #[test]
    fn no_flag_of_warren_reaches_a_runtime() {
        for (caller, flags) in [
            (Caller::Docker, &["--address", "--ordinal", "--ifname", "--id", "--app"][..]),
            (Caller::Podman, &["--address", "--ordinal", "--ifname", "--id", "--app", "--socket"]),
            (Caller::Hook, &["--ordinal", "--id", "--socket"]),
            (Caller::Cni, &["--ordinal", "--ifname", "--id", "--socket"]),
        ] {
            let lines =
                SOURCES.iter().flat_map(|text| text.lines()).filter(|line| !line.trim().starts_with("//"));
            for flag in flags.iter().chain(&["--takeover"]) {
                let hints: Vec<&str> = lines.clone().filter(|line| line.contains(flag)).collect();
                assert!(!hints.is_empty(), "no error names {flag}");
                for hint in hints {
                    let error = caller.reword(Error::failed(hint).hint(hint));
                    assert!(!format!("{error:?}").contains(flag), "{caller:?}: {error:?}");
                }
            }
        }
    }
}
