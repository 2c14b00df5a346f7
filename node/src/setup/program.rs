//! Chooses the binary that systemd and container runtimes run.

use std::fs;
use std::path::{Path, PathBuf};

use node_agent::store::{gone, sync_name};
use node_state::error::Error;
use rustix::fs::StatVfsMountFlags;

use super::files::{InstalledFiles, has_content, mount_flags};

/// Directories from which a service may run programs. A binary in any other directory might belong to a user or
/// disappear on reboot, or SELinux might prevent systemd from running it.
const PROGRAMS: [&str; 3] = ["/usr", "/opt", "/nix"];
/// Where warren installs itself: in the first of these that can take a program. `find-program.sh` has the same list.
const PLACES: [&str; 3] = ["/usr/local/bin", "/opt/bin", OWN_DIRECTORY];
/// Not in the state directory, which only root can enter and `warren down` deletes.
pub const OWN_DIRECTORY: &str = "/var/lib/warren-bin";
/// The log of an agent on a machine without systemd.
pub const LOG: &str = "/var/log/warren.log";

/// Returns the path of the binary to run, and whether this call installed or updated that binary.
///
/// # Errors
/// The copy cannot be written, or another version of warren is in its place.
pub fn install(files: &InstalledFiles) -> Result<(PathBuf, bool), Error> {
    let (program, content) = choose(files)?;
    let Some(bytes) = content else { return Ok((program, false)) };
    let is_new = files.write(&program, &bytes, 0o755).map_err(|error| {
        Error::failed(format!("cannot write {}: {error}", program.display()))
            .hint("install warren in a system binary directory, and run `warren up` with that copy")
    })?;
    Ok((program, is_new))
}

/// Fails if [`install`] has no place for the binary, or another version of warren is in its way.
pub fn check(files: &InstalledFiles) -> Result<(), Error> {
    choose(files).map(drop)
}

/// This binary, unless [`remove`] would leave a part of warren behind.
pub fn removable() -> Result<PathBuf, Error> {
    let own = std::env::current_exe().unwrap_or_default();
    let Some(program) = in_place(&own) else {
        let places = PLACES.join(", ");
        return Err(Error::conflict(format!("--uninstall removes only a binary in {places}, but this is {}", own.display()))
            .hint("run `warren down`, and then remove warren as you installed it, for example with `apt purge warren`"));
    };
    if Path::new("/usr/local/share/man/man1/warren.1").exists() {
        return Err(Error::conflict("`make install` has installed warren here")
            .hint("run `warren down`, and then `make uninstall` in warren's source"));
    }
    Ok(program)
}

/// Removes what `warren hosts add` or `install.sh` has brought to this machine.
pub fn remove(program: &Path) -> Result<(), Error> {
    for file in [Path::new(LOG), program] {
        gone(fs::remove_file(file).and_then(|()| sync_name(file)))
            .map_err(|error| Error::failed(format!("cannot remove {}: {error}", file.display())))?;
    }

    // It may be missing, a mount, or hold an operator's files.
    _ = fs::remove_dir(OWN_DIRECTORY);
    Ok(())
}

/// The path by which services know this binary.
pub fn own_path() -> PathBuf {
    let own = std::env::current_exe().unwrap_or_default();
    in_place(&own).unwrap_or(own)
}

/// The usual path of a binary, if it is in one of the [`PLACES`]. These may be links, which `resolved` has none of.
fn in_place(resolved: &Path) -> Option<PathBuf> {
    let place = PLACES
        .iter()
        .find(|place| fs::canonicalize(place).is_ok_and(|directory| directory.join("warren") == resolved))?;
    Some(Path::new(place).join("warren"))
}

/// Where a copy is, or else where one can go.
fn path_of_copy() -> Result<PathBuf, Error> {
    let paths = PLACES.map(|place| Path::new(place).join("warren"));
    let obstacles = StatVfsMountFlags::RDONLY | StatVfsMountFlags::NOEXEC;
    let existing = paths.iter().find(|path| path.symlink_metadata().is_ok());
    let usable = paths.iter().find(|path| !mount_flags(path).intersects(obstacles));

    existing.or(usable).cloned().ok_or_else(|| {
        let places = PLACES.join(", ");
        Error::failed(format!(
            "no directory can take the program: {places} are read-only, or mounted with noexec"
        ))
        .hint("mount a writable file system at one of them, or run warren's image")
    })
}

/// The path of the binary to run, with its content if it is a copy that `warren up` maintains.
fn choose(files: &InstalledFiles) -> Result<(PathBuf, Option<Vec<u8>>), Error> {
    let failed = |error| Error::failed(format!("cannot read the warren binary: {error}"));
    let own = std::env::current_exe().map_err(failed)?;
    if let Some(program) = in_place(&own) {
        return Ok((program, None));
    }
    if PROGRAMS.iter().any(|dir| own.starts_with(dir)) {
        return Ok((own, None));
    }

    let copy = path_of_copy()?;
    let bytes = fs::read("/proc/self/exe").map_err(failed)?;
    if !files.is_foreign(&copy) {
        return Ok((copy, Some(bytes)));
    }
    if has_content(&copy, &bytes) {
        return Ok((copy, None));
    }

    let copy = copy.display();
    let message = format!("{copy} and {} are different versions of warren", own.display());
    Err(Error::conflict(message).hint(format!("run `{copy} up`, or remove that file first")))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_scripts_know_the_same_places() {
        let line = format!("places='{}'", super::PLACES.join(" "));
        assert!(include_str!("scripts/find-program.sh").contains(&line));
    }
}
