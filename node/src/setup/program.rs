//! Chooses the binary that systemd and container runtimes run.

use std::fs;
use std::path::{Path, PathBuf};

use node_agent::store::{gone, sync_name};
use node_state::error::Error;

use super::files::InstalledFiles;

/// Directories from which a service may run programs. A binary in any other directory might belong to a user or
/// disappear on reboot, or SELinux might prevent systemd from running it.
const PROGRAMS: [&str; 3] = ["/usr", "/opt", "/nix"];
const PROGRAM_COPY: &str = "/usr/local/bin/warren";
/// The log of an agent that `warren hosts add` has started on a machine without systemd.
pub const LOG: &str = "/var/log/warren.log";

/// Returns the path of the binary to run, and whether this call installed or updated that binary.
///
/// # Errors
/// The copy cannot be written, or another version of warren is in its place.
pub fn install(files: &InstalledFiles) -> Result<(PathBuf, bool), Error> {
    let (program, content) = choose(files)?;
    let Some(bytes) = content else { return Ok((program, false)) };
    let is_new = files.write(&program, &bytes, 0o755).map_err(|error| {
        Error::failed(format!("cannot write {PROGRAM_COPY}: {error}"))
            .hint("install warren in a system binary directory, and run `warren up` with that copy")
    })?;
    Ok((program, is_new))
}

/// Fails if another version of warren is in the way of [`install`].
pub fn check(files: &InstalledFiles) -> Result<(), Error> {
    choose(files).map(drop)
}

/// Fails unless [`remove`] would uninstall all of warren.
pub fn check_removable() -> Result<(), Error> {
    let own = std::env::current_exe().unwrap_or_default();
    if own != Path::new(PROGRAM_COPY) {
        return Err(Error::conflict(format!("--uninstall removes only {PROGRAM_COPY}, but this is {}", own.display()))
            .hint("run `warren down`, and then remove warren as you installed it, for example with `apt purge warren`"));
    }
    if Path::new("/usr/local/share/man/man1/warren.1").exists() {
        return Err(Error::conflict("`make install` has installed warren here")
            .hint("run `warren down`, and then `make uninstall` in warren's source"));
    }
    Ok(())
}

/// Removes what `warren hosts add` has brought to this machine.
pub fn remove() -> Result<(), Error> {
    for file in [LOG, PROGRAM_COPY] {
        gone(fs::remove_file(file).and_then(|()| sync_name(Path::new(file))))
            .map_err(|error| Error::failed(format!("cannot remove {file}: {error}")))?;
    }
    Ok(())
}

/// The path of the binary to run, with its content if it is a copy that `warren up` maintains.
fn choose(files: &InstalledFiles) -> Result<(PathBuf, Option<Vec<u8>>), Error> {
    let failed = |error| Error::failed(format!("cannot read the warren binary: {error}"));
    let own = std::env::current_exe().map_err(failed)?;
    if PROGRAMS.iter().any(|dir| own.starts_with(dir)) {
        return Ok((own, None));
    }
    let (copy, bytes) = (PathBuf::from(PROGRAM_COPY), fs::read("/proc/self/exe").map_err(failed)?);
    if !files.is_foreign(&copy) {
        return Ok((copy, Some(bytes)));
    }
    if fs::read(&copy).is_ok_and(|there| there == bytes) {
        return Ok((copy, None));
    }
    let message = format!("{PROGRAM_COPY} and {} are different versions of warren", own.display());
    Err(Error::conflict(message).hint(format!("run `{PROGRAM_COPY} up`, or remove that file first")))
}
