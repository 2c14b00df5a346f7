//! Gets this release's binary for another architecture. Nothing else in warren calls the release's address.

use std::process::Command;

use node_state::error::Error;
use node_state::text::one_line;

/// `install.sh` has the same functions. curl and wget know the host's proxy and its certificate authorities.
const DOWNLOAD: &str = include_str!("scripts/download.sh");
/// What the wget of BusyBox prints if it accepts any server.
const UNVERIFIED_TLS: &str = "TLS certificate validation not implemented";

/// Where this binary was published, if `make dist` was told.
pub fn release_url() -> Option<&'static str> {
    option_env!("WARREN_RELEASE_URL").filter(|url| !url.is_empty())
}

/// Downloads a binary, and verifies its checksum.
pub fn binary(url: &str, architecture: &str) -> Result<Vec<u8>, Error> {
    let script = format!("{DOWNLOAD}download \"$@\"");
    let why = match Command::new("sh").args(["-c", &script, "sh", url, architecture]).output() {
        // The checksums have come over the same connection.
        Ok(output) if String::from_utf8_lossy(&output.stderr).contains(UNVERIFIED_TLS) => {
            "this host's wget cannot verify the release's server; install curl".to_owned()
        }
        Ok(output) if output.status.success() => return Ok(output.stdout),
        Ok(output) => one_line(&output.stderr).replace("error: ", ""),
        Err(error) => format!("cannot run sh: {error}"),
    };
    Err(Error::unavailable(why).hint(format!(
        "or get {url}/warren-{architecture} in another way, and add `--binary warren-{architecture}`"
    )))
}
