//! The format of a state directory. It rises only when an older agent would misread the directory. Directories of 0.1.0
//! and 0.2.0 record none, and are read as they are.

use std::fs;
use std::io;
use std::path::Path;

use super::file::write_whole;

const FILE: &str = "format";
/// The newest format that this release reads.
pub const FORMAT: u32 = 2;

/// Refuses a directory of a newer version before anything in it changes, and marks any other with this format.
pub(super) fn check(dir: &Path) -> io::Result<()> {
    let path = dir.join(FILE);
    match fs::read_to_string(&path).ok().and_then(|text| text.trim().parse::<u32>().ok()) {
        Some(FORMAT) => Ok(()),
        Some(newer) if newer > FORMAT => Err(io::Error::other(format!(
            "a newer warren has written it in format {newer}, and version {} reads up to format {FORMAT}; nothing was \
             changed: install the newer version again",
            env!("CARGO_PKG_VERSION")
        ))),
        _ => {
            // The agent must start on a full disk too. It tries again next time.
            let _ = write_whole(&path, format!("{FORMAT}\n").as_bytes(), 0o600, true);
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::DirStore;

    #[test]
    fn a_directory_of_a_newer_version_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        drop(DirStore::open(dir.path()).unwrap());
        assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), "2\n");
        let files = [(FILE, "3\n"), ("view.json", "another form"), ("view.new", "unfinished")];
        files.iter().for_each(|(name, text)| fs::write(dir.path().join(name), text).unwrap());
        let error = DirStore::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("format 3") && error.contains("install the newer version"), "{error}");
        for (name, text) in files {
            assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), text);
        }
    }
}
