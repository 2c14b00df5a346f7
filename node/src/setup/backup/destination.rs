//! Keeps `warren backup` from writing over one of warren's own files, or to a name that warren will use.

use std::fs::{self, File, Metadata};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use node_runtimes::disconnections;
use node_state::config::{Config, DEFAULT_PATH};
use node_state::error::Error;
use node_state::host::model::ItemFile;

use super::{Backup, reading};
use crate::setup::files::InstalledFiles;
use crate::setup::init::units::UNITS;
use crate::setup::program;

/// The state directory's files, whether or not they exist now. It may also hold backups, as the volume of warren's image does.
const STATE_ENDINGS: [&str; 4] = ["key", "pem", "new", "damaged"];
const STATE_PREFIXES: [&str; 2] = ["pending-", "restore-"];
const STATE_NAMES: [&str; 20] = [
    "displaced",
    "docker",
    "draining",
    "events.json",
    "firewall.json",
    "format",
    "generation",
    "installed",
    "last-start.json",
    "limited-machines",
    "lock",
    "members",
    "networks",
    "published.json",
    "reached-address",
    "reused-ca-key",
    "starts",
    "statements-copy.json",
    "statements.json",
    "view.json",
];
/// What a package or `make install` puts in place, besides the binary and the units.
const PACKAGED: [&str; 3] =
    ["/etc/init.d/warren", "/usr/lib/warren/fallback", "/usr/share/containers/oci/hooks.d/warren.json"];
const PEM_STARTS: [&[u8]; 2] = [b"-----BEGIN PRIVATE KEY", b"-----BEGIN CERTIFICATE"];
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Fails if a backup must not be written to this file.
pub fn check(file: &Path, config: &Config) -> Result<(), Error> {
    let what = if is_own(file, config) {
        "is one of warren's own files"
    } else if PEM_STARTS.iter().any(|start| start_of(file).starts_with(start)) {
        // The CA's key may be in any directory.
        "holds a key or a certificate"
    } else {
        return Ok(());
    };
    Err(Error::invalid(format!("{} {what}, and the backup would replace it", file.display())).hint(
        "nothing was changed; name the new file, as in `warren backup /root/warren.backup`. It gets all keys",
    ))
}

/// Fails if `backup` would replace another host's backup with the CA's key, and lacks that key itself.
pub fn check_keeps_ca_key(file: &Path, backup: &Backup) -> Result<(), Error> {
    if backup.manifest.has_ca_key || !start_of(file).starts_with(&ZSTD_MAGIC) {
        return Ok(());
    }
    let Ok(Backup { manifest, .. }) = reading::read(file) else { return Ok(()) };
    if !manifest.has_ca_key || manifest.host == backup.manifest.host {
        return Ok(());
    }

    let message = format!(
        "{} is the backup of {}, with the region's key, which this host lacks",
        file.display(),
        manifest.host
    );
    Err(Error::invalid(message).hint("nothing was changed; give each host's backup a name of its own"))
}

fn is_own(file: &Path, config: &Config) -> bool {
    // Files are compared by their directories' inodes, because links and mounts give a directory many paths.
    let directory = directory_of(file);
    for own in own_files(config) {
        if own.file_name() == file.file_name() && is_same(&directory_of(&own), &directory) {
            return true;
        }
    }

    let state = &config.state_dir;
    let exclusive = [
        state.join("members"),
        state.join("networks"),
        state.join("docker"),
        disconnections::directory(state),
    ];
    if exclusive.iter().any(|own| is_within(&directory, own)) {
        return true;
    }

    if is_same(&directory, state) && is_state_name(file) {
        return true;
    }

    let start = start_of(file);
    is_within(&directory, &config.run_dir) && file.exists() && !start.starts_with(&ZSTD_MAGIC)
}

fn own_files(config: &Config) -> Vec<PathBuf> {
    let mut files = InstalledFiles::new(&config.state_dir).paths();
    files.extend([DEFAULT_PATH.into(), program::LOG.into(), program::own_path()]);
    files.extend([&config.tls.ca, &config.tls.cert, &config.tls.key].map(PathBuf::clone));
    files.extend(config.cdi.clone());
    files.extend(PACKAGED.map(PathBuf::from));
    for directory in ["/etc/systemd/system", "/usr/lib/systemd/system"] {
        files.extend(UNITS.iter().map(|unit| Path::new(directory).join(unit.name)));
    }

    // The configuration may name links.
    let targets = Vec::from_iter(files.iter().filter_map(|file| fs::canonicalize(file).ok()));
    files.extend(targets);
    files
}

fn is_state_name(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    STATE_NAMES.contains(&&*name)
        || ItemFile::all().iter().any(|file| file.name == name)
        || STATE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || STATE_ENDINGS.iter().any(|ending| file.extension().is_some_and(|own| own == *ending))
}

fn directory_of(file: &Path) -> PathBuf {
    Path::new(".").join(file).with_file_name("")
}

fn is_within(directory: &Path, outer: &Path) -> bool {
    fs::canonicalize(directory).is_ok_and(|path| path.ancestors().any(|ancestor| is_same(ancestor, outer)))
}

fn is_same(one: &Path, other: &Path) -> bool {
    match (fs::metadata(one), fs::metadata(other)) {
        (Ok(one), Ok(other)) => one.dev() == other.dev() && one.ino() == other.ino(),
        _ => false,
    }
}

/// The first bytes of a plain file. None of anything else, because reading a pipe would block.
fn start_of(file: &Path) -> Vec<u8> {
    let mut start = Vec::new();
    if fs::metadata(file).as_ref().is_ok_and(Metadata::is_file) {
        // A file that root cannot read has no content to protect.
        _ = File::open(file).and_then(|opened| opened.take(32).read_to_end(&mut start));
    }
    start
}
