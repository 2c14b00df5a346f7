//! A store in a directory.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gossip::id::HostId;
use gossip::record::NetworkRecord;
use gossip::trust::Statements;
use gossip::trust::statement::{Authorities, Revocation};
use gossip::{KnownHost, View};
use node_state::host::Event;
use node_state::host::model::{HostItem, HostItems, Item, ItemFile, ItemId, RegionItems};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::file::{Durability, create_directory, if_found, remove, replace};
use super::{DockerNetwork, Store, StoredState};

/// The file that stores the other hosts of the region.
pub(super) const VIEW: &str = "view.json";
/// The file that stores this host's own records. It backs up the journal.
pub(super) const PUBLISHED: &str = "published.json";
/// The file that stores the region's statements.
pub(super) const STATEMENTS: &str = "statements.json";
/// Its copy: without the statements, this host would trust revoked hosts again.
pub(super) const STATEMENTS_COPY: &str = "statements-copy.json";
/// A marker file that exists while this host is draining.
pub(super) const DRAINING: &str = "draining";
/// The file that stores the address at which the region's second host reached this one.
pub(super) const REACHED_ADDRESS: &str = "reached-address";
/// The file that exists while this host is displaced. It has a seed on each line.
pub(super) const DISPLACED: &str = "displaced";
/// The file that lists the machines on which `warren hosts add` has seen a limit, by the name that SSH dials.
pub(super) const LIMITED_MACHINES: &str = "limited-machines";
/// The file that stores the most recent events on this host.
pub(super) const EVENTS: &str = "events.json";

/// A directory with `members/<member>.json`, `networks/<network>.json`, `docker/<Docker network>`, `generation`,
/// `starts`, the files above, and those of [`ItemFile::all`].
#[derive(Debug, Clone)]
pub struct DirStore {
    dir: Arc<PathBuf>,
    // Held for the store's lifetime: two agents in one state directory would overwrite each other's files.
    _lock: Arc<File>,
}

impl DirStore {
    /// Opens the directory. Creates it with mode 0700 if it is missing. Subdirectories are created with their first
    /// file, so that an agent can start on a full disk.
    ///
    /// # Errors
    /// The directory cannot be created or written, or another agent uses it.
    pub fn open(dir: &Path) -> io::Result<DirStore> {
        create_directory(dir)?;
        let lock = lock_directory(dir, "state_dir")?;
        super::format::check(dir)?;
        for subdirectory in ["", "members", "networks", "docker"] {
            remove_incomplete_files(&dir.join(subdirectory))?;
        }
        Ok(DirStore { dir: Arc::new(dir.to_owned()), _lock: Arc::new(lock) })
    }

    fn path_of(&self, id: &ItemId) -> PathBuf {
        match id {
            ItemId::Member(member) => self.dir.join("members").join(format!("{member}.json")),
            ItemId::Network(network) => self.dir.join("networks").join(format!("{network}.json")),
            ItemId::Draining => self.dir.join(DRAINING),
            ItemId::Host(file) => self.dir.join(file.name),
        }
    }

    fn docker_path(&self, id: &str) -> io::Result<PathBuf> {
        // The id is untrusted. It must not name a file in another directory.
        let is_file_name = !id.is_empty() && id.len() <= 64 && id.bytes().all(|b| b.is_ascii_alphanumeric());
        is_file_name.then(|| self.dir.join("docker").join(id)).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("{id:?} is not the id of a Docker network"))
        })
    }

    /// Reads the JSON files of a subdirectory, by file name without extension.
    fn read_all<T: DeserializeOwned>(
        &self,
        subdirectory: &str,
        damaged: &mut Vec<PathBuf>,
    ) -> io::Result<Vec<(String, T)>> {
        let files = files_in(&self.dir.join(subdirectory))?;
        let mut all = Vec::new();
        for path in files.iter().filter(|path| path.extension().is_some_and(|e| e == "json")) {
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            all.extend(read_json(path, damaged)?.map(|value| (name, value)));
        }
        Ok(all)
    }

    fn read_fields(
        &self,
        fields: Vec<(ItemFile, &mut dyn HostItem)>,
        damaged: &mut Vec<PathBuf>,
    ) -> io::Result<()> {
        let mut harmless = Vec::new();
        for (file, field) in fields {
            let path = self.dir.join(file.name);
            let Some(bytes) = if_found(fs::read(&path))? else { continue };
            if field.decode(&bytes).is_err() {
                set_aside(&path, if file.is_essential { &mut *damaged } else { &mut harmless })?;
            }
        }
        Ok(())
    }

    /// The region's statements, without the rest of the state.
    ///
    /// # Errors
    /// Their files cannot be read.
    pub fn statements(&self) -> io::Result<Statements> {
        self.read_statements(&mut Vec::new())
    }

    /// Reads the statements or their copy, and restores the other file.
    fn read_statements(&self, damaged: &mut Vec<PathBuf>) -> io::Result<Statements> {
        let is_whole = |Statements { authorities, revocations }: &Statements| {
            authorities.iter().all(|signed| signed.verify::<Authorities>().is_ok())
                && revocations.iter().all(|signed| signed.verify::<Revocation>().is_ok())
        };
        let mut read = |name: &str| match read_json(&self.dir.join(name), damaged)? {
            Some(statements) if !is_whole(&statements) => {
                set_aside(&self.dir.join(name), damaged).map(|()| None)
            }
            statements => Ok(statements.filter(|statements| *statements != Statements::default())),
        };
        let (first, copy) = (read(STATEMENTS)?, read(STATEMENTS_COPY)?);
        let (differ, statements) = (first != copy, first.or(copy).unwrap_or_default());
        // The agent must start on a full disk too.
        if differ && let Err(error) = self.set_statements(&statements) {
            tracing::warn!("the region's revocations and authorities have only one copy: {error}");
        }
        Ok(statements)
    }

    fn read_numbers(&self, name: &str, damaged: &mut Vec<PathBuf>) -> io::Result<Vec<u64>> {
        let path = self.dir.join(name);
        let Some(bytes) = if_found(fs::read(&path))? else { return Ok(Vec::new()) };
        match String::from_utf8_lossy(&bytes)
            .split_whitespace()
            .map(str::parse)
            .collect::<Result<Vec<u64>, _>>()
        {
            Ok(numbers) => Ok(numbers),
            Err(_) => set_aside(&path, damaged).map(|()| Vec::new()),
        }
    }
}

/// Locks a directory for this process until the file is dropped.
///
/// # Errors
/// The directory is missing or cannot be written, or another agent has locked it. `setting` is the configuration key
/// that names the directory.
pub fn lock_directory(dir: &Path, setting: &str) -> io::Result<File> {
    let lock = File::options().create(true).truncate(false).write(true).mode(0o600).open(dir.join("lock"))?;
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive).map_err(|_| {
        let text =
            format!("{} is in use by another agent; give this agent its own `{setting}`", dir.display());
        io::Error::new(io::ErrorKind::AddrInUse, text)
    })?;
    Ok(lock)
}

/// The other hosts of the region, as last seen by the agent with this state directory. The agent may be running.
///
/// # Errors
/// The file cannot be read. `InvalidData` if it is damaged.
pub fn known_hosts(dir: &Path) -> io::Result<Vec<KnownHost>> {
    let Some(bytes) = if_found(fs::read(dir.join(VIEW)))? else { return Ok(Vec::new()) };
    serde_json::from_slice(&bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e.to_string()))
}

/// A part of the journal, while its agent may be running. The default if the file is missing or cannot be read.
pub fn stored_item<T: DeserializeOwned + Default>(dir: &Path, file: ItemFile) -> T {
    let bytes = fs::read(dir.join(file.name)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Whether Docker has networks that the agent with this state directory drives.
pub fn has_docker_networks(dir: &Path) -> bool {
    files_in(&dir.join("docker")).is_ok_and(|files| !files.is_empty())
}

/// The address that the region's first host has moved to, if it has.
pub fn reached_address(dir: &Path) -> Option<IpAddr> {
    fs::read_to_string(dir.join(REACHED_ADDRESS)).ok()?.trim().parse().ok()
}

/// The seeds of a displaced host; none for any other.
pub fn displaced_seeds(dir: &Path) -> Vec<String> {
    fs::read_to_string(dir.join(DISPLACED)).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Stores the seeds for [`displaced_seeds`]. Returns whether they have changed.
///
/// # Errors
/// The file cannot be written.
pub fn save_displaced_seeds(dir: &Path, seeds: &[String]) -> io::Result<bool> {
    match seeds {
        _ if seeds == displaced_seeds(dir) => return Ok(false),
        [] => remove(&dir.join(DISPLACED))?,
        _ => {
            super::file::write_whole(&dir.join(DISPLACED), (seeds.join("\n") + "\n").as_bytes(), 0o600, true)?
        }
    }
    Ok(true)
}

/// Stores the address for [`reached_address`].
///
/// # Errors
/// The file cannot be written.
pub fn save_reached_address(dir: &Path, address: IpAddr) -> io::Result<()> {
    super::file::write_whole(&dir.join(REACHED_ADDRESS), format!("{address}\n").as_bytes(), 0o600, true)
}

/// Notes that a machine has a limit, if `is_limited`. Returns whether it has ever had one.
///
/// # Errors
/// The file cannot be read or written.
pub fn remember_limit(dir: &Path, machine: &str, is_limited: bool) -> io::Result<bool> {
    let path = dir.join(LIMITED_MACHINES);
    let is_known =
        if_found(fs::read_to_string(&path))?.is_some_and(|all| all.lines().any(|line| line == machine));
    if is_limited && !is_known {
        // Appended, because several commands may run at once.
        let mut file = File::options().create(true).append(true).open(&path)?;
        io::Write::write_all(&mut file, format!("{machine}\n").as_bytes())?;
        file.sync_all().and_then(|()| super::sync_name(&path))?;
    }
    Ok(is_limited || is_known)
}

/// Removes the region's state from this state directory. Only unnamed networks are kept, because in another
/// region, the same name maps to a different id.
///
/// # Errors
/// A file cannot be removed.
pub fn forget_region(dir: &Path) -> io::Result<()> {
    for file in files_in(&dir.join("networks"))? {
        if read_json::<NetworkRecord>(&file, &mut Vec::new())?.is_some_and(|record| record.name.is_some()) {
            remove(&file)?;
        }
    }
    for file in ItemFile::all() {
        remove(&dir.join(file.name))?;
    }
    [VIEW, PUBLISHED, STATEMENTS_COPY, STATEMENTS, EVENTS, REACHED_ADDRESS, DISPLACED, LIMITED_MACHINES]
        .iter()
        .try_for_each(|file| remove(&dir.join(file)))
}

/// Reads a JSON file. None if it is missing or damaged.
fn read_json<T: DeserializeOwned>(path: &Path, damaged: &mut Vec<PathBuf>) -> io::Result<Option<T>> {
    let Some(bytes) = if_found(fs::read(path))? else { return Ok(None) };
    match serde_json::from_slice(&bytes) {
        Ok(value) => Ok(Some(value)),
        Err(_) => set_aside(path, damaged).map(|()| None),
    }
}

/// The files that were moved aside because they could not be read, and that an operator has not removed yet.
pub fn damaged_files(dir: &Path) -> Vec<PathBuf> {
    let files = ["", "members", "networks"].into_iter().flat_map(|name| files_in(&dir.join(name))).flatten();
    files.filter(|path| path.extension().is_some_and(|end| end == "damaged")).collect()
}

/// Renames a damaged file, so that an operator can inspect it.
fn set_aside(path: &Path, damaged: &mut Vec<PathBuf>) -> io::Result<()> {
    let aside = path.with_extension("damaged");
    fs::rename(path, &aside)?;
    damaged.push(aside);
    Ok(())
}

/// The files in a directory, sorted. Empty if it is missing.
pub(super) fn files_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(entries) = if_found(fs::read_dir(directory))? else { return Ok(Vec::new()) };
    let mut files: Vec<PathBuf> = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
    files.sort();
    Ok(files)
}

/// Removes the files that the last run did not finish writing.
fn remove_incomplete_files(directory: &Path) -> io::Result<()> {
    let files = files_in(directory)?;
    files.iter().filter(|path| path.extension().is_some_and(|e| e == "new")).try_for_each(fs::remove_file)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

impl Store for DirStore {
    fn load(&self) -> io::Result<StoredState> {
        let mut damaged = Vec::new();
        let entries = self.read_all("members", &mut damaged)?.into_iter().map(|(_, entry)| entry).collect();
        let networks = self.read_all("networks", &mut damaged)?.into_iter();
        let networks = networks.filter_map(|(name, record)| Some((name.parse().ok()?, record))).collect();
        let generation = self.read_numbers("generation", &mut damaged)?.first().copied().unwrap_or(0);
        let starts = self.read_numbers("starts", &mut damaged)?;
        let known = read_json(&self.dir.join(VIEW), &mut damaged)?.unwrap_or_default();
        let statements = self.read_statements(&mut damaged)?;

        let mut host = HostItems { draining: self.dir.join(DRAINING).try_exists()?, ..HostItems::default() };
        let mut region = RegionItems::default();
        self.read_fields(host.fields(), &mut damaged)?;
        self.read_fields(region.fields(), &mut damaged)?;

        // Do not report damage to the following files: that would start a search for lost members.
        let published = read_json(&self.dir.join(PUBLISHED), &mut Vec::new())?;
        let events: Vec<serde_json::Value> =
            read_json(&self.dir.join(EVENTS), &mut Vec::new())?.unwrap_or_default();
        // After a downgrade, some events may be of an unknown kind.
        let events =
            Arc::new(events.into_iter().filter_map(|event| serde_json::from_value(event).ok()).collect());
        Ok(StoredState {
            generation,
            starts,
            entries,
            networks,
            host,
            region,
            known,
            published,
            statements,
            events,
            damaged,
            has_damaged_members: damaged_files(&self.dir)
                .iter()
                .any(|file| file.starts_with(self.dir.join("members"))),
        })
    }

    async fn put(&self, item: &Item) -> io::Result<()> {
        let bytes = match item {
            Item::Member(entry) => serde_json::to_vec(entry)?,
            Item::Network(_, record) => serde_json::to_vec(record)?,
            Item::Draining => Vec::new(),
            Item::Host(_, content) => content.encode()?,
        };
        let path = self.path_of(&item.id());
        blocking(move || replace(&path, &bytes, Durability::ContentAndName)).await
    }

    async fn remove(&self, id: &ItemId) -> io::Result<()> {
        let path = self.path_of(id);
        blocking(move || remove(&path)).await
    }

    async fn put_docker_network(&self, id: &str, network: &DockerNetwork) -> io::Result<()> {
        let prefix = network.ifname_prefix.as_ref().map(|prefix| format!("\n{prefix}")).unwrap_or_default();
        let (path, text) = (self.docker_path(id)?, format!("{}{prefix}", network.network));
        blocking(move || replace(&path, text.as_bytes(), Durability::ContentAndName)).await
    }

    fn docker_network(&self, id: &str) -> io::Result<Option<DockerNetwork>> {
        let Some(text) = if_found(fs::read_to_string(self.docker_path(id)?))? else { return Ok(None) };
        let (network, prefix) = text.trim().split_once('\n').unwrap_or((text.trim(), ""));
        Ok(network.parse().ok().map(|network| DockerNetwork { network, ifname_prefix: prefix.parse().ok() }))
    }

    async fn remove_docker_network(&self, id: &str) -> io::Result<()> {
        let path = self.docker_path(id)?;
        blocking(move || remove(&path)).await
    }

    fn set_generation(&self, generation: u64) -> io::Result<()> {
        let text = generation.to_string();
        replace(&self.dir.join("generation"), text.as_bytes(), Durability::ContentAndName)
    }

    fn set_statements(&self, statements: &Statements) -> io::Result<()> {
        let bytes = serde_json::to_vec(statements)?;
        [STATEMENTS, STATEMENTS_COPY]
            .iter()
            .try_for_each(|name| replace(&self.dir.join(name), &bytes, Durability::ContentAndName))
    }

    fn set_starts(&self, starts: &[u64]) -> io::Result<()> {
        let text: Vec<String> = starts.iter().map(u64::to_string).collect();
        replace(&self.dir.join("starts"), text.join(" ").as_bytes(), Durability::None)
    }

    async fn set_events(&self, events: Arc<VecDeque<Event>>) -> io::Result<()> {
        let path = self.dir.join(EVENTS);
        blocking(move || replace(&path, &serde_json::to_vec(&*events)?, Durability::None)).await
    }

    async fn set_known_hosts(&self, own: &HostId, view: Arc<View>) -> io::Result<()> {
        let (dir, own, now) = (self.dir.clone(), own.clone(), Instant::now());
        let write = move || {
            let known = view.known_hosts(&own, now);
            replace(&dir.join(VIEW), &serde_json::to_vec(&known)?, Durability::ContentAndName)?;
            let Some(published) = view.known_host(&own, now) else { return Ok(()) };
            replace(&dir.join(PUBLISHED), &serde_json::to_vec(&published)?, Durability::ContentAndName)
        };
        blocking(write).await
    }
}
