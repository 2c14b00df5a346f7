//! The part of a state directory that is worth taking to another machine.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use node_state::host::model::ItemFile;

use super::directory::{
    DISPLACED, DRAINING, EVENTS, LIMITED_MACHINES, PUBLISHED, REACHED_ADDRESS, STATEMENTS, STATEMENTS_COPY,
    VIEW, files_in,
};
use super::file::if_found;

/// Reads those files, by their paths in the directory. Members are left out, because they end with their machine. On
/// the same machine, the agent recovers them from its published records.
pub fn read_lasting_files(dir: &Path) -> io::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut names = vec![
        VIEW,
        EVENTS,
        STATEMENTS,
        STATEMENTS_COPY,
        DRAINING,
        DISPLACED,
        REACHED_ADDRESS,
        LIMITED_MACHINES,
        PUBLISHED,
        "generation",
    ];
    names.extend(ItemFile::all().into_iter().map(|file| file.name));

    let mut paths = Vec::from_iter(names.into_iter().map(PathBuf::from));
    for file in files_in(&dir.join("networks"))? {
        if file.extension().is_some_and(|end| end == "json") {
            paths.extend(file.strip_prefix(dir).map(Path::to_owned));
        }
    }

    let mut files = BTreeMap::new();
    for path in paths {
        if let Some(bytes) = if_found(fs::read(dir.join(&path)))? {
            files.insert(path, bytes);
        }
    }
    Ok(files)
}

/// Whether a file changes all day. No other file has to match such a one.
pub fn is_busy_file(path: &Path) -> bool {
    let busy = ItemFile::BUSY.map(|file| file.name);
    busy.iter().chain(&[VIEW, PUBLISHED, EVENTS]).any(|name| path.ends_with(name))
}
