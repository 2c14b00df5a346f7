//! `warren up --restore`: puts a backup's files in place. It checks everything before it writes anything.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use node_agent::store::{FORMAT, create_directories, create_directory, forget_region, write_whole};
use node_features::access;
use node_features::certificates::{CA_KEY, NEXT_CA_KEY};
use node_features::region::address;
use node_state::config::{Config, DEFAULT_PATH};
use node_state::error::Error;
use node_state::host::model::{HostItems, ItemFile};
use node_state::text::{count, duration};

use super::{
    Backup, BackupManifest, CA, CERTIFICATE, CONFIGURATION, HOST_KEY, MANIFEST, STATE, archive, in_state,
};
use crate::setup::choices::Choices;
use crate::setup::config_document::{ConfigDocument, config_or_defaults};
use crate::setup::membership::is_agent_running;
use crate::setup::pending::PendingStep;
use crate::setup::via::Via;

/// The settings that may name an address of the former machine.
const ADDRESS_KEYS: [&str; 6] = [
    "underlay.address",
    "underlay.public",
    "gossip.listen",
    "gossip.advertise",
    "relay.addresses",
    "relay.tcp_listen",
];

/// Makes this machine the host of a backup. Returns what the operator should know.
pub fn restore(file: &Path, args: &Choices) -> Result<Vec<String>, Error> {
    let mut backup = read(file)?;
    let mut notes = vec![summary(&backup.manifest)];
    let settings = adapt_settings(&backup, args, &mut notes)?;
    let config = settings.check(&address::unused)?;
    check_no_host(&backup, &config)?;
    review_access(&mut backup, &mut notes)?;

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
    Ok(notes)
}

/// Fails if a restore was interrupted. Half of a backup would look like a host that has lost its networks.
pub fn check_complete() -> Result<(), Error> {
    if PendingStep::restore(&config_or_defaults()?.state_dir).is_due() {
        return Err(Error::conflict("a restore was interrupted on this machine")
            .hint("run `warren up --restore FILE` again, or give it up with `warren down`"));
    }
    Ok(())
}

fn read(file: &Path) -> Result<Backup, Error> {
    let files = archive::unpack(open(file)?).map_err(damaged)?;

    for required in [MANIFEST, CONFIGURATION, CA, CERTIFICATE, HOST_KEY] {
        if !files.contains_key(Path::new(required)) {
            return Err(damaged(format!("it lacks {required}")));
        }
    }

    let manifest: BackupManifest = serde_json::from_slice(&files[Path::new(MANIFEST)]).map_err(damaged)?;
    if manifest.format > FORMAT {
        return Err(Error::invalid(format!(
            "warren {} has written the backup in a newer format",
            manifest.version
        ))
        .hint("install that version, and run this again"));
    }
    Ok(Backup { manifest, files })
}

/// Refuses an empty input, which is what a failed `ssh` leaves in a pipe.
fn open(file: &Path) -> Result<impl BufRead, Error> {
    let is_piped = file == Path::new("-");
    let name = if is_piped { "standard input".into() } else { file.to_string_lossy() };

    let source: Box<dyn Read> = if is_piped {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(file).map_err(|error| unreadable(&name, error))?)
    };
    let mut input = BufReader::new(source);
    if input.fill_buf().map_err(|error| unreadable(&name, error))?.is_empty() {
        return Err(unreadable(&name, "it is empty"));
    }
    Ok(input)
}

fn unreadable(name: &str, reason: impl std::fmt::Display) -> Error {
    Error::invalid(format!("cannot read a backup from {name}: {reason}"))
        .hint("nothing was changed; give the file that `warren backup` has written")
}

fn damaged(reason: impl std::fmt::Display) -> Error {
    Error::invalid(format!("the file is damaged, or does not come from `warren backup`: {reason}"))
        .hint("nothing was changed; copy it again, decrypt it, or use an earlier backup")
}

fn summary(manifest: &BackupManifest) -> String {
    let age = duration(gossip::unix_s().saturating_sub(manifest.created).max(0).cast_unsigned());
    format!(
        "restoring {} of region {} as it was {age} ago. Unless another host has survived, later changes are undone: \
         also withdrawn rules, removed guests and revocations",
        manifest.host, manifest.region
    )
}

/// The backup's configuration, without what `warren up` has chosen for the former machine.
fn adapt_settings(backup: &Backup, args: &Choices, notes: &mut Vec<String>) -> Result<ConfigDocument, Error> {
    let text = gossip::text_file::read(backup.files[Path::new(CONFIGURATION)].as_slice()).map_err(damaged)?;
    let mut settings = ConfigDocument::parse(Path::new(DEFAULT_PATH), Some(text))?;
    if !settings.has("host") {
        settings.set("host", backup.manifest.host.as_str())?;
    }

    let config = settings.check(&address::unused)?;
    let listen = config.gossip.listen;
    let is_chosen = settings.has("gossip.listen") && !settings.is_operators("gossip.listen");
    if is_chosen && is_foreign(listen.ip()) {
        let any = if listen.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        settings.set("gossip.listen", SocketAddr::new(any, listen.port()).to_string())?;
    }

    // The status page has no authentication, so the operator chooses its new address.
    let http_ip = config.http.ip();
    if is_foreign(http_ip) {
        let local = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), config.http.port());
        settings.remove("http.listen");
        settings.set("http.listen", local.to_string())?;
        notes.push(format!(
            "this machine does not have the address {http_ip}, so it serves its metrics at {local}. For Prometheus, \
             change `http.listen` in {DEFAULT_PATH}, and run `warren up`"
        ));
    }

    // All hosts of today may have joined after the backup.
    if let Some(via) = &args.via {
        let via = Via::read(via, None)?;
        let seeds = via.addresses.iter().map(ToString::to_string).chain(via.name());
        settings.set("gossip.seeds", seeds.collect::<toml_edit::Array>())?;
    }

    for key in ADDRESS_KEYS {
        // What `warren up` has chosen for `gossip.listen` was adapted above.
        if settings.has(key) && (key != "gossip.listen" || !is_chosen) {
            notes.push(format!(
                "check that `{key}` in {DEFAULT_PATH} fits this machine, and run `warren up` if you change it"
            ));
        }
    }
    Ok(settings)
}

/// Whether this machine cannot listen at an address.
fn is_foreign(address: IpAddr) -> bool {
    !address.is_unspecified() && !address.is_loopback() && netplumb::netlink::underlay_mtu(address).is_err()
}

/// Fails if the restore would replace the state of a host, or a key.
fn check_no_host(backup: &Backup, config: &Config) -> Result<(), Error> {
    let present = config_or_defaults()?;
    let has_run = [&present, config].iter().any(|config| config.state_dir.join("generation").exists());
    if is_agent_running(&present) || (has_run && !PendingStep::restore(&config.state_dir).is_due()) {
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

/// Names the guests and forwards that return, and withdraws all tokens: nobody can tell who has seen one since.
fn review_access(backup: &mut Backup, notes: &mut Vec<String>) -> Result<(), Error> {
    let mut items = HostItems::default();
    for (file, field) in items.fields() {
        if let Some(bytes) = backup.files.get(&in_state(file.name)) {
            field.decode(bytes).map_err(|_| damaged(format!("{} cannot be read", file.name)))?;
        }
    }

    let now = gossip::unix_s();
    let mut withdrawn = 0;
    for (key, invitation) in items.invitations.clone().all() {
        if items.invitations.uses_left(key) > 0 {
            items.invitations.withdraw(key);
            withdrawn += usize::from(now <= invitation.expires);
        }
    }
    let invitations = serde_json::to_vec(&items.invitations).expect("plain fields are serializable");
    backup.files.insert(in_state(ItemFile::INVITATIONS.name), invitations);

    if withdrawn > 0 {
        notes.push(format!(
            "withdrew {} of the backup; `warren invite` prints a new token",
            count(withdrawn, "invitation")
        ));
    }
    for what in access::describe(&items, &backup.manifest.region, now.cast_unsigned()) {
        notes.push(format!("the backup has {what}"));
    }
    Ok(())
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
