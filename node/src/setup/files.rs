//! The files outside of the state directory that `warren up` has created. `warren down` removes these and no others.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use node_agent::store::{create_directories, create_directory, gone, sync_name, write_whole};
use rustix::fs::{StatVfsMountFlags, statvfs};

const CHUNK_BYTES: usize = 64 * 1024;

/// A list of paths, one per line.
pub struct InstalledFiles {
    list: PathBuf,
    has_written: Cell<bool>,
}

impl InstalledFiles {
    /// Uses the list that is stored in `state_dir`.
    pub fn new(state_dir: &Path) -> InstalledFiles {
        InstalledFiles { list: state_dir.join("installed"), has_written: Cell::new(false) }
    }

    /// Whether a file or a link was written through this value.
    pub fn has_written(&self) -> bool {
        self.has_written.get()
    }

    /// The listed files.
    pub fn paths(&self) -> Vec<PathBuf> {
        fs::read_to_string(&self.list).unwrap_or_default().lines().map(PathBuf::from).collect()
    }

    fn is_own(&self, path: &Path) -> bool {
        self.paths().iter().any(|own| own == path)
    }

    /// Whether the file exists and was not created by `warren up`.
    pub fn is_foreign(&self, path: &Path) -> bool {
        path.symlink_metadata().is_ok() && !self.is_own(path)
    }

    /// Writes a file that is missing or belongs to `warren up`. Returns whether it has changed.
    pub fn write(&self, path: &Path, bytes: &[u8], mode: u32) -> io::Result<bool> {
        if self.is_own(path) && has_content(path, bytes) {
            return Ok(false);
        }
        self.claim(path)?;
        write_whole(path, bytes, mode, true)?;
        Ok(true)
    }

    /// Creates a symbolic link, unless a foreign file is in its place.
    pub fn link(&self, target: &Path, path: &Path) -> io::Result<()> {
        if self.is_foreign(path) || fs::read_link(path).is_ok_and(|there| there == target) {
            return Ok(());
        }
        self.claim(path)?;
        gone(fs::remove_file(path))?;
        symlink(target, path)?;
        sync_name(path)
    }

    /// Adds a path to the list before the file is created, so that a crash cannot leave an unlisted file behind.
    fn claim(&self, path: &Path) -> io::Result<()> {
        if path.parent().is_some_and(is_read_only) {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }

        self.has_written.set(true);
        if !self.is_own(path) {
            // A host with an operator's certificates has no state directory before the agent's first start.
            self.list.parent().map_or(Ok(()), create_directory)?;
            let mut list = File::options().append(true).create(true).open(&self.list)?;
            writeln!(list, "{}", path.display())?;
            list.sync_all()?;
            sync_name(&self.list)?;
        }
        path.parent().map_or(Ok(()), |directory| create_directories(directory, 0o755))
    }

    /// Removes all listed files, and then the list itself. Returns those that stay, because their directory is read-only.
    pub fn remove_all(&self) -> io::Result<Vec<PathBuf>> {
        let mut kept = Vec::new();
        // On a read-only file system, even the removal of a missing file fails.
        for path in self.paths().iter().chain([&self.list]).filter(|path| path.symlink_metadata().is_ok()) {
            if path.parent().is_some_and(is_read_only) {
                kept.push(path.clone());
                continue;
            }

            let removed = gone(fs::remove_file(path)).and_then(|()| sync_name(path));
            removed.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))?;
        }
        Ok(kept)
    }
}

/// Whether a file is readable and has exactly these bytes. It is read in chunks, because it may be the whole binary.
pub fn has_content(path: &Path, bytes: &[u8]) -> bool {
    let Ok(mut file) = File::open(path) else { return false };
    let mut buffer = vec![0; CHUNK_BYTES];

    for expected in bytes.chunks(CHUNK_BYTES) {
        let found = &mut buffer[..expected.len()];
        if file.read_exact(found).is_err() || found != expected {
            return false;
        }
    }

    matches!(file.read(&mut buffer), Ok(0))
}

/// How the file system is mounted that has this path, or would get it.
pub fn mount_flags(path: &Path) -> StatVfsMountFlags {
    let file_system = path.ancestors().find_map(|path| statvfs(path).ok());
    file_system.map_or(StatVfsMountFlags::empty(), |file_system| file_system.f_flag)
}

/// Whether not even root can write to this path.
pub fn is_read_only(path: impl AsRef<Path>) -> bool {
    mount_flags(path.as_ref()).contains(StatVfsMountFlags::RDONLY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_is_compared_to_its_last_byte() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        assert!(!has_content(&path, b""), "the file is missing");

        for length in [1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES] {
            let mut bytes = vec![7; length];
            fs::write(&path, &bytes).unwrap();
            assert!(has_content(&path, &bytes), "{length} bytes");
            assert!(!has_content(&path, &bytes[1..]), "{length} bytes are too many");
            assert!(!has_content(&path, &vec![7; length + 1]), "{length} bytes are too few");

            bytes[length - 1] = 8;
            assert!(!has_content(&path, &bytes), "the last of {length} bytes differs");
        }
    }

    #[test]
    fn only_own_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let files = InstalledFiles::new(dir.path());
        let [own, foreign] = ["sub/own", "foreign"].map(|name| dir.path().join(name));
        fs::write(&foreign, "theirs").unwrap();
        assert!(files.is_foreign(&foreign) && !files.is_foreign(&own));
        assert!(files.write(&own, b"1", 0o644).unwrap());
        assert!(!files.write(&own, b"1", 0o644).unwrap(), "the file is up to date");
        assert!(files.write(&own, b"2", 0o644).unwrap());
        assert!(!files.is_foreign(&own));
        let link = dir.path().join("sub/link");
        files.link(&own, &link).unwrap();
        files.link(&foreign, &link).unwrap();
        assert_eq!(fs::read_link(&link).unwrap(), foreign);
        files.link(&own, &foreign).unwrap();
        files.remove_all().unwrap();
        assert_eq!(fs::read_to_string(&foreign).unwrap(), "theirs");
        assert!(!own.exists() && link.symlink_metadata().is_err() && !dir.path().join("installed").exists());
        files.remove_all().unwrap();
    }
}
