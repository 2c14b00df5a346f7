//! A tar archive in one zstd frame, whose checksum shows any damage.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Component, PathBuf};

/// The limit for the unpacked archive.
const BYTES_MAX: usize = 256 << 20;

pub(super) type ArchiveFiles = BTreeMap<PathBuf, Vec<u8>>;

pub(super) fn pack(files: &ArchiveFiles, time_s: u64) -> io::Result<Vec<u8>> {
    let mut encoder = zstd::Encoder::new(Vec::new(), 0)?;
    encoder.include_checksum(true)?;

    let mut archive = tar::Builder::new(encoder);
    for (path, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(time_s);
        archive.append_data(&mut header, path, bytes.as_slice())?;
    }

    // An archive that could not be restored must not count as a backup.
    let packed = archive.into_inner()?.finish()?;
    unpack(packed.as_slice())?;
    Ok(packed)
}

pub(super) fn unpack(packed: impl Read) -> io::Result<ArchiveFiles> {
    // The checksum comes last, after the point at which tar would stop reading.
    let mut archive = Vec::new();
    zstd::Decoder::new(packed)?.take(BYTES_MAX as u64 + 1).read_to_end(&mut archive)?;
    if archive.len() > BYTES_MAX {
        return Err(io::Error::other(format!("it holds more than {} MiB", BYTES_MAX >> 20)));
    }

    // tar's errors quote the content, which may be a key.
    read_entries(&archive).map_err(|_| io::Error::other("it is not an archive of plain files"))
}

fn read_entries(archive: &[u8]) -> io::Result<ArchiveFiles> {
    let mut files = ArchiveFiles::new();
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        let kind = entry.header().entry_type();
        if kind.is_dir() {
            continue;
        }

        let path = PathBuf::from_iter(entry.path()?.components().filter(|part| *part != Component::CurDir));
        if !kind.is_file() || !path.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes)?;
        files.insert(path, bytes);
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cut_and_no_flipped_bit_gives_other_files() {
        let files = ArchiveFiles::from([
            ("state/a.json".into(), b"{\"a\":1}".to_vec()),
            ("empty".into(), Vec::new()),
        ]);
        let packed = pack(&files, 1).unwrap();
        assert_eq!(unpack(packed.as_slice()).unwrap(), files);

        for length in 1..packed.len() {
            assert!(unpack(&packed[..length]).is_err(), "cut after {length} bytes");
        }
        for bit in 0..packed.len() * 8 {
            let mut damaged = packed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(unpack(damaged.as_slice()).ok().is_none_or(|read| read == files), "bit {bit}");
        }
    }

    #[test]
    fn a_path_cannot_leave_its_directory() {
        for path in ["state/../../etc/passwd", "/etc/passwd"] {
            let mut header = tar::Header::new_old();
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_size(0);
            header.set_cksum();
            assert_eq!(read_entries(header.as_bytes()).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}
