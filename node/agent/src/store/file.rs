//! Atomic writes: readers see the old content of a file or the new content, never a partial write. A file has one
//! writer at a time, except with [`write_shared`].

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};

/// Writes a file for other programs. Creates its directory if it is missing.
///
/// # Errors
/// The file cannot be written.
pub fn write_public(path: &Path, bytes: &[u8]) -> io::Result<()> {
    stream_public(path, |out| out.write_all(bytes))
}

/// Like [`write_public`], for content that is not in one piece.
pub fn stream_public(
    path: &Path,
    write: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let new = path.with_extension("new");
    let mut out = io::BufWriter::with_capacity(64 << 10, fs::File::create(&new)?);
    write(&mut out)?;
    out.flush()?;
    fs::rename(&new, path)
}

/// Writes a file atomically and durably. Replaces an existing file only if `replace` is set.
///
/// # Errors
/// The file cannot be written. `AlreadyExists` if the file exists and `replace` is false.
pub fn write_whole(path: &Path, bytes: &[u8], mode: u32, replace: bool) -> io::Result<()> {
    write_through(path.with_added_extension("new"), path, bytes, mode, replace)
}

/// Like [`write_whole`], for a public file that the agent and a command may write at the same time.
pub fn write_shared(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_through(
        path.with_added_extension(format!("{:x}.new", rand::random::<u32>())),
        path,
        bytes,
        0o644,
        true,
    )
}

fn write_through(new: PathBuf, path: &Path, bytes: &[u8], mode: u32, replace: bool) -> io::Result<()> {
    // Remove any temporary file left by a crash instead of reusing it, because its permissions may differ from `mode`.
    gone(fs::remove_file(&new))?;
    let flags = if replace { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
    let write = || {
        let mut file = File::options().write(true).mode(mode).create_new(true).open(&new)?;
        file.write_all(bytes)?;
        file.sync_data()?;
        renameat_with(CWD, &new, CWD, path, flags)?;
        sync_name(path)
    };
    write().inspect_err(|_| drop(fs::remove_file(&new)))
}

/// What survives a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Durability {
    /// Nothing is guaranteed.
    None,
    /// The file exists with its new content.
    ContentAndName,
}

/// The maximum size of a file that is overwritten in place on a full disk. The limit is one page, because a process
/// writes a single page either completely or not at all.
const IN_PLACE_BYTES_MAX: usize = 4096;

/// Creates a directory that only its owner can read, unless it exists.
pub fn create_directory(directory: &Path) -> io::Result<()> {
    create_directories(directory, 0o700)
}

/// Creates a directory and its missing parents, durably.
pub fn create_directories(directory: &Path, mode: u32) -> io::Result<()> {
    let missing: Vec<&Path> = directory.ancestors().take_while(|path| !path.exists()).collect();
    DirBuilder::new().recursive(true).mode(mode).create(directory)?;
    missing.into_iter().try_for_each(sync_name)
}

/// Makes the creation, renaming or removal of `path` survive a power failure. Syncing a file does not do that: its name
/// is a part of its directory (fsync(2)).
pub fn sync_name(path: &Path) -> io::Result<()> {
    // The directory may have been removed too.
    let directory = path.ancestors().skip(1).find(|directory| directory.exists());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}

/// Whether a write failed for lack of space.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Writes a file atomically, and creates its directory if it is missing. On a full disk, a small existing file is
/// overwritten in place, so that the agent can still update its members.
pub(super) fn replace(path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    let new = path.with_extension("new");
    let written = write_and_rename(&new, path, bytes, durability).or_else(|error| {
        // Remove the temporary file to free its space. If this fails, the agent removes it at the next start.
        let _ = fs::remove_file(&new);
        if is_disk_full(&error) && has_room(path, bytes.len()) {
            write_in_place(path, bytes)
        } else {
            Err(error)
        }
    });
    written.map_err(|e| io::Error::new(e.kind(), format!("cannot write {}: {e}", path.display())))
}

fn write_and_rename(new: &Path, path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    path.parent().map_or(Ok(()), create_directory)?;
    let mut file = File::options().create(true).truncate(true).write(true).mode(0o600).open(new)?;
    file.write_all(bytes)?;
    if durability != Durability::None {
        file.sync_data()?;
    }
    fs::rename(new, path)?;
    match path.parent() {
        Some(parent) if durability == Durability::ContentAndName => File::open(parent)?.sync_all(),
        _ => Ok(()),
    }
}

/// Whether a file already occupies enough disk space for this many bytes.
fn has_room(path: &Path, bytes: usize) -> bool {
    bytes <= IN_PLACE_BYTES_MAX && fs::metadata(path).is_ok_and(|file| file.blocks() * 512 >= bytes as u64)
}

fn write_in_place(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_data()
}

/// Removes a file, durably. A missing file is not an error.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    gone(fs::remove_file(path))
        .and_then(|()| sync_name(path))
        .map_err(|e| io::Error::new(e.kind(), format!("cannot remove {}: {e}", path.display())))
}

/// Treats a missing file as removed.
pub fn gone(removed: io::Result<()>) -> io::Result<()> {
    if_found(removed).map(drop)
}

/// Turns the error for a missing file into `None`.
pub fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
