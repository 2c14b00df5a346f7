//! Reads the file of `warren backup`, and says what it has. Changes nothing.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::path::Path;

use gossip::stand_in::is_stand_in;
use gossip::trust::certificate::all_from_pem;
use gossip::trust::key::SigningKey;
use gossip::trust::{Trust, TrustStore};
use gossip::{Identity, KnownHost};
use node_agent::store::FORMAT;
use node_features::access;
use node_features::certificates::{CA_KEY, NEXT_CA_KEY};
use node_features::region::address;
use node_state::config::DEFAULT_PATH;
use node_state::error::Error;
use node_state::host::model::{HostItems, RegionItems};
use node_state::text::duration;

use super::{Backup, BackupManifest, CA, CERTIFICATE, CONFIGURATION, HOST_KEY, MANIFEST, archive, in_state};
use crate::setup::config_document::ConfigDocument;

/// Reads a backup, and checks everything that does not depend on the machine.
pub fn read(file: &Path) -> Result<Backup, Error> {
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

    let backup = Backup { manifest, files };
    backup.identity()?;
    backup.items()?;
    backup.settings()?.check(&address::unused).map_err(|error| {
        error.hint(format!(
            "nothing was changed; that is the configuration in the backup, so install warren {}, which has written it",
            backup.manifest.version
        ))
    })?;
    Ok(backup)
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
    let start = input.fill_buf().map_err(|error| unreadable(&name, error))?;
    if start.is_empty() {
        return Err(unreadable(&name, "it is empty"));
    }
    if start.starts_with(b"-----BEGIN PRIVATE KEY") {
        return Err(unreadable(&name, "it is a key").hint(
            "nothing was changed; give the file that `warren backup` has written. Without one, read \"The first host is lost\" \
             in the manual",
        ));
    }
    Ok(input)
}

fn unreadable(name: &str, reason: impl std::fmt::Display) -> Error {
    Error::invalid(format!("cannot read a backup from {name}: {reason}"))
        .hint("nothing was changed; give the file that `warren backup` has written")
}

pub(super) fn damaged(reason: impl std::fmt::Display) -> Error {
    Error::invalid(format!("the file is damaged, or does not come from `warren backup`: {reason}"))
        .hint("nothing was changed; copy it again, undo any encryption or compression of your own, or use an earlier backup")
}

impl Backup {
    /// The host's certificate and key. Also fails if a key of the CA is damaged.
    pub fn identity(&self) -> Result<Identity, Error> {
        for name in [CA_KEY, NEXT_CA_KEY].map(in_state) {
            if self.files.contains_key(&name) {
                self.parse(&name, SigningKey::from_pem)?;
            }
        }

        let trust = Trust::new(self.parse(Path::new(CA), all_from_pem)?).map_err(damaged)?;
        let chain = self.parse(Path::new(CERTIFICATE), all_from_pem)?;
        let key = self.parse(Path::new(HOST_KEY), SigningKey::from_pem)?;
        Identity::new(chain, key, TrustStore::new(trust)).map_err(damaged)
    }

    /// The configuration, as it was on the former machine.
    pub(super) fn settings(&self) -> Result<ConfigDocument, Error> {
        let text = self.text(Path::new(CONFIGURATION))?;
        let mut settings = ConfigDocument::parse(Path::new(DEFAULT_PATH), Some(text))?;
        if !settings.has("host") {
            settings.set("host", self.manifest.host.as_str())?;
        }
        Ok(settings)
    }

    pub(super) fn items(&self) -> Result<HostItems, Error> {
        let mut items =
            HostItems { draining: self.files.contains_key(&in_state("draining")), ..HostItems::default() };
        let mut region = RegionItems::default();
        for (file, field) in items.fields().into_iter().chain(region.fields()) {
            if let Some(bytes) = self.files.get(&in_state(file.name)) {
                field.decode(bytes).map_err(|_| damaged(format!("{} cannot be read", file.name)))?;
            }
        }
        Ok(items)
    }

    /// The guests, forwards and invitations that are valid now, each described for people.
    pub fn access(&self) -> Result<Vec<String>, Error> {
        Ok(access::describe(&self.items()?, &self.manifest.region, gossip::unix_s().cast_unsigned()))
    }

    /// Where the other hosts have reached this one. None for a remote host.
    pub(super) fn former_address(&self) -> Option<SocketAddr> {
        let published: KnownHost =
            serde_json::from_slice(self.files.get(&in_state("published.json"))?).ok()?;
        Some(published.address).filter(|address| !is_stand_in(*address))
    }

    /// Such as `host-a of region lab as it was 3 h ago`.
    pub fn summary(&self) -> String {
        let BackupManifest { host, region, created, .. } = &self.manifest;
        let age = duration(gossip::unix_s().saturating_sub(*created).max(0).cast_unsigned());
        format!("{host} of region {region} as it was {age} ago")
    }

    fn text(&self, name: &Path) -> Result<String, Error> {
        gossip::text_file::read(self.files[name].as_slice()).map_err(damaged)
    }

    fn parse<T>(&self, name: &Path, parser: fn(&str) -> Result<T, String>) -> Result<T, Error> {
        parser(&self.text(name)?).map_err(|why| damaged(format!("{}: {why}", name.display())))
    }
}
