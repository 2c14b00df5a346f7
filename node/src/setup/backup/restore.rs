//! `warren up --restore`: puts a backup's files in place. It checks everything before it writes anything.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use gossip::quic::is_namesake_at;
use node_agent::store::{create_directories, create_directory, forget_region, gone, write_whole};
use node_api::client::block_on;
use node_features::certificates::{CA_KEY, NEXT_CA_KEY};
use node_features::region::{address, restored};
use node_state::config::{Config, DEFAULT_PATH};
use node_state::error::Error;
use node_state::host::model::ItemFile;
use node_state::text::{count, duration};
use serde::Serialize;
use tokio::time::timeout;

use super::{Backup, CA, CERTIFICATE, HOST_KEY, STATE, addresses, in_state, reading};
use crate::setup::choices::Choices;
use crate::setup::config_document::{ConfigDocument, config_or_defaults};
use crate::setup::init::image;
use crate::setup::membership::is_agent_running;
use crate::setup::pending::PendingStep;

/// How long the former machine may take to answer.
const ORIGINAL_TIMEOUT: Duration = Duration::from_secs(2);
/// By how many seconds the clocks of two machines may differ.
const CLOCK_TOLERANCE_S: i64 = 300;

/// Makes this machine the host of a backup. Returns what the operator should know.
pub fn restore(file: &Path, args: &Choices) -> Result<Vec<String>, Error> {
    let mut backup = reading::read(file)?;
    let mut notes = introduction(&backup);
    let mut settings = backup.settings()?;
    let lost_address = addresses::adapt(&mut settings, args, &mut notes)?;
    let config = settings.check(&address::unused)?;
    check_no_host(&backup, &config)?;
    check_original_is_off(&backup, &config)?;
    review_items(&mut backup, &mut notes)?;

    let pending = PendingStep::restore(&config.state_dir);
    pending.begin()?;
    let written = write_configuration(&settings, &mut notes).and_then(|()| write_state(&backup, &config));
    written.map_err(|error| {
        Error::failed(format!("cannot write the files of the backup: {error}")).hint(format!(
            "make {} and {DEFAULT_PATH} writable, and run this again",
            config.state_dir.display()
        ))
    })?;
    pending.end()?;

    // The new address may follow from the hosts in the files that were just written.
    notes.extend(lost_address.map(|lost| addresses::explain_choice(lost, &settings)));
    Ok(notes)
}

/// Fails if a restore was refused or interrupted. Half of a backup would look like a host that has lost its networks.
pub fn check_complete() -> Result<(), Error> {
    let config = config_or_defaults()?;
    restored::check(&config)?;
    if PendingStep::restore(&config.state_dir).is_due() {
        return Err(Error::conflict("a restore was interrupted on this machine")
            .hint("run `warren up --restore FILE` again, or give it up with `warren down`"));
    }
    Ok(())
}

fn introduction(backup: &Backup) -> Vec<String> {
    let mut notes = vec![format!(
        "restoring {}. Unless another host has survived, later changes are undone: also withdrawn rules, removed guests \
         and revocations",
        backup.summary()
    )];

    let lead_s = backup.manifest.created.saturating_sub(gossip::unix_s());
    if lead_s > CLOCK_TOLERANCE_S {
        notes.push(format!(
            "by this machine's clock, the backup will be written in {}. Correct the clock before you change anything, or \
             earlier changes may win",
            duration(lead_s.cast_unsigned())
        ));
    }
    notes
}

/// Fails if the backup's host still answers at its address. The agent finds one that has moved, or is a remote host.
fn check_original_is_off(backup: &Backup, config: &Config) -> Result<(), Error> {
    let Some(address) = backup.former_address() else { return Ok(()) };
    let identity = backup.identity()?;
    if block_on(async { timeout(ORIGINAL_TIMEOUT, is_namesake_at(&identity, address)).await })? != Ok(true) {
        return Ok(());
    }

    // Docker repeats the image's command without anybody asking.
    if image::is_inside() {
        create_directory(&config.state_dir).and_then(|()| restored::refuse(&config.state_dir)).map_err(
            |error| Error::failed(format!("cannot write to {}: {error}", config.state_dir.display())),
        )?;
    }
    Err(Error::unavailable(format!("{} is running at {address}, so nothing was restored", identity.host)).hint(
        "to replace that machine, switch it off for good, and run this again; to test a backup, run `warren backup --check FILE`",
    ))
}

/// Fails if the restore would replace the state of a host, or a key.
fn check_no_host(backup: &Backup, config: &Config) -> Result<(), Error> {
    let present = config_or_defaults()?;
    let has_run = [&present, config].iter().any(|config| config.state_dir.join("generation").exists());
    let is_unfinished =
        PendingStep::restore(&config.state_dir).is_due() || restored::is_refused(&config.state_dir);
    if is_agent_running(&present) || (has_run && !is_unfinished) {
        return Err(Error::conflict("this machine is a host already, so nothing was restored").hint(
            "to keep its state, run `warren up` without --restore; to replace it, run `warren down` first",
        ));
    }

    for name in [HOST_KEY.into(), in_state(CA_KEY), in_state(NEXT_CA_KEY)] {
        if let Some(key) = backup.files.get(&name)
            && let Some(path) = destination(&name, config)
            && fs::read(&path).is_ok_and(|there| there != *key)
        {
            return Err(Error::conflict(format!(
                "{} is another key than the one in the backup",
                path.display()
            ))
            .hint("move it away, and run this again"));
        }
    }
    Ok(())
}

/// Names what returns, and withdraws all tokens: nobody can tell who has seen one since.
fn review_items(backup: &mut Backup, notes: &mut Vec<String>) -> Result<(), Error> {
    let mut items = backup.items()?;
    let now = gossip::unix_s();
    let mut withdrawn = 0;
    for (key, invitation) in items.invitations.clone().all() {
        if items.invitations.uses_left(key) > 0 {
            items.invitations.withdraw(key);
            withdrawn += usize::from(now <= invitation.expires);
        }
    }
    replace(backup, ItemFile::INVITATIONS, &items.invitations);

    addresses::forget_reached(&mut items.paths, backup.former_address(), notes);
    replace(backup, ItemFile::PATHS, &items.paths);

    if withdrawn > 0 {
        notes.push(format!(
            "withdrew {} of the backup; `warren invite` prints a new token",
            count(withdrawn, "invitation")
        ));
    }
    for what in backup.access()? {
        notes.push(format!("the backup has {what}"));
    }
    if items.draining {
        notes.push(
            "the host was drained, so it accepts no containers until `warren drain --host --off`".to_owned(),
        );
    }
    Ok(())
}

fn replace(backup: &mut Backup, file: ItemFile, item: &impl Serialize) {
    backup
        .files
        .insert(in_state(file.name), serde_json::to_vec(item).expect("plain fields are serializable"));
}

fn write_configuration(settings: &ConfigDocument, notes: &mut Vec<String>) -> io::Result<()> {
    let path = Path::new(DEFAULT_PATH);
    let text = settings.text();
    if fs::read(path).is_ok_and(|there| there != text.as_bytes()) {
        let aside = path.with_added_extension("before-restore");
        fs::rename(path, &aside)?;
        notes.push(format!("moved this machine's configuration to {}", aside.display()));
    }

    create_directories(&path.with_file_name(""), 0o755)?;
    write_whole(path, text.as_bytes(), 0o600, true)
}

/// The host's certificate comes last by its name, so no agent starts on half of the state.
fn write_state(backup: &Backup, config: &Config) -> io::Result<()> {
    forget_region(&config.state_dir)?;
    // An earlier attempt may have used another backup.
    gone(fs::remove_file(config.state_dir.join("draining")))?;
    gone(fs::remove_file(&config.tls.cert))?;
    restored::begin(&config.state_dir)?;

    for (name, bytes) in &backup.files {
        if let Some(path) = destination(name, config) {
            create_directory(&path.with_file_name(""))?;
            write_whole(&path, bytes, 0o600, true)?;
        }
    }
    Ok(())
}

fn destination(name: &Path, config: &Config) -> Option<PathBuf> {
    match name.to_str()? {
        CA => Some(config.tls.ca.clone()),
        CERTIFICATE => Some(config.tls.cert.clone()),
        HOST_KEY => Some(config.tls.key.clone()),
        _ => Some(config.state_dir.join(name.strip_prefix(STATE).ok()?)),
    }
}
