//! A host's backup: its configuration, its keys and its lasting state.

mod addresses;
mod archive;
pub(crate) mod destination;
pub(crate) mod reading;
pub(crate) mod restore;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use gossip::id::{HostId, Region};
use node_agent::store::{FORMAT, if_found, is_busy_file, read_lasting_files};
use node_features::certificates::{CA_KEY, NEXT_CA_KEY};
use node_state::config::{Config, DEFAULT_PATH};
use node_state::error::Error;
use serde::{Deserialize, Serialize};

use self::archive::ArchiveFiles;
use super::pause;

const MANIFEST: &str = "backup.json";
const CONFIGURATION: &str = "agent.toml";
const CA: &str = "tls/ca.pem";
const CERTIFICATE: &str = "tls/host.pem";
const HOST_KEY: &str = "tls/host.key";
const STATE: &str = "state";

/// How often the files are read while they keep changing.
const READS_MAX: usize = 200;

/// What a backup says about itself.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupManifest {
    /// That of the state directory.
    format: u32,
    /// The release that has written it.
    pub version: String,
    pub region: Region,
    pub host: HostId,
    /// In seconds since 1970.
    created: i64,
    /// Whether it has the key of the region's CA.
    pub has_ca_key: bool,
}

pub struct Backup {
    pub manifest: BackupManifest,
    files: ArchiveFiles,
}

impl Backup {
    /// Reads this host's files, whether or not its agent is running.
    pub fn take(config: &Config) -> Result<Backup, Error> {
        let mut files = read_at_one_moment(config).map_err(|error| {
            Error::failed(format!("cannot read the files in {}: {error}", config.state_dir.display()))
        })?;
        check_json(&files, config)?;

        let manifest = BackupManifest {
            format: FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            region: config.region.clone(),
            host: config.host.clone(),
            created: gossip::unix_s(),
            has_ca_key: files.contains_key(&in_state(CA_KEY)),
        };
        files.insert(MANIFEST.into(), serde_json::to_vec(&manifest).expect("plain fields are serializable"));
        Ok(Backup { manifest, files })
    }

    /// The content of the backup's file.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        archive::pack(&self.files, self.manifest.created.cast_unsigned())
    }
}

fn in_state(name: impl AsRef<Path>) -> PathBuf {
    Path::new(STATE).join(name)
}

/// Each file is replaced atomically. So if two passes find the same, the disk has had all of it at one moment.
fn read_at_one_moment(config: &Config) -> io::Result<ArchiveFiles> {
    for _ in 0..READS_MAX {
        let first = read_files(config)?;
        let second = read_files(config)?;
        if first
            .keys()
            .chain(second.keys())
            .all(|path| is_busy_file(path) || first.get(path) == second.get(path))
        {
            return Ok(second);
        }
        pause(Duration::from_millis(20));
    }
    Err(io::Error::other("they keep changing; try again when fewer networks and rules do"))
}

fn read_files(config: &Config) -> io::Result<ArchiveFiles> {
    let mut files = ArchiveFiles::new();
    files.insert(CONFIGURATION.into(), fs::read(DEFAULT_PATH)?);
    files.insert(CA.into(), fs::read(&config.tls.ca)?);
    files.insert(CERTIFICATE.into(), fs::read(&config.tls.cert)?);
    files.insert(HOST_KEY.into(), fs::read(&config.tls.key)?);

    for name in [CA_KEY, NEXT_CA_KEY] {
        if let Some(key) = if_found(fs::read(config.state_dir.join(name)))? {
            files.insert(in_state(name), key);
        }
    }
    for (path, bytes) in read_lasting_files(&config.state_dir)? {
        files.insert(in_state(path), bytes);
    }
    Ok(files)
}

/// A running agent does not notice that a file is damaged, and the new backup may replace the last good one.
fn check_json(files: &ArchiveFiles, config: &Config) -> Result<(), Error> {
    for (path, bytes) in files {
        let is_json = path.extension().is_some_and(|end| end == "json");
        if is_json && serde_json::from_slice::<serde::de::IgnoredAny>(bytes).is_err() {
            let file = config.state_dir.join(path.strip_prefix(STATE).unwrap_or(path));
            return Err(Error::failed(format!("{} is damaged, so no backup was written", file.display()))
                .hint("restart the agent, and follow `warren status`"));
        }
    }
    Ok(())
}
