//! Reads and writes CA certificates, host certificates and their keys as PEM files.

use std::io;
use std::path::Path;
use std::time::Duration;

use gossip::Limit;
use gossip::id::{HostId, Region};
use gossip::trust::Trust;
use gossip::trust::authority::Authority;
use gossip::trust::certificate::{Validity, all_from_pem_file, from_pem_file, to_pem};
use gossip::trust::key::SigningKey;
use node_agent::store::{self, write_whole};
use node_state::error::Error;

use crate::certificates;

/// How long the CA certificate of a region is valid: ten years.
pub const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 86_400);

/// Creates a region's CA: `ca.pem` and `ca.key` in a directory. Reuses an existing `ca.key` that has no certificate.
/// Returns the certificate's expiry time, in seconds since 1970.
///
/// # Errors
/// The directory already contains a CA, or cannot be written.
pub fn create_ca(dir: &Path, region: &Region) -> Result<i64, Error> {
    create_directory(dir)?;
    let (certificate, key) = (dir.join("ca.pem"), dir.join(certificates::CA_KEY));
    if certificate.exists() {
        // Never replace a CA: hosts with certificates from different CAs reject each other.
        return Err(Error::conflict(format!("{} already exists", certificate.display())).hint(
            "use another directory for another region, or replace this CA with `warren region rotate`",
        ));
    }
    let validity = valid_for(CA_LIFETIME);
    let ca = Authority::create(region, key_at(&key)?, validity);
    write(&certificate, &to_pem(ca.certificate()), 0o644, false)?;
    Ok(validity.to)
}

/// Creates a directory for keys, with permissions that prevent other users from reading it.
pub fn create_directory(dir: &Path) -> Result<(), Error> {
    store::create_directory(dir)
        .map_err(|error| Error::failed(format!("cannot create {}: {error}", dir.display())))
}

/// Reads the region's name from the CA certificate at the path `ca`.
pub fn region_of(ca: &Path) -> Option<Region> {
    let trust = Trust::new(vec![from_pem_file(ca).ok()?]).ok()?;
    Some(trust.region().clone())
}

/// Opens the newest CA in a directory.
///
/// # Errors
/// One of its files is missing or damaged.
pub fn open_ca(dir: &Path) -> Result<Authority, Error> {
    let (certificate_path, key_path) = (dir.join("ca.pem"), dir.join(certificates::CA_KEY));
    let unusable = |path: &Path, error: String| {
        Error::failed(format!("cannot use {}: {error}", path.display()))
            .hint("create the region first: `warren region init --region NAME --dir DIR`")
    };
    if let Some(outdated) = certificates::first_release(&certificate_path) {
        return Err(outdated);
    }
    let cas = all_from_pem_file(&certificate_path).map_err(|e| unusable(&certificate_path, e))?;
    let trust = Trust::new(cas).map_err(|e| unusable(&certificate_path, e.to_string()))?;
    certificates::authority(dir, None, &trust)?
        .ok_or_else(|| unusable(&key_path, "it is missing, or belongs to another CA".to_owned()))
}

/// Issues a host's certificate for a key. Returns the certificate's expiry time, in seconds since 1970.
///
/// # Errors
/// The file cannot be written, or it exists and `replace` is false.
pub fn issue(
    ca: &Authority,
    host: &HostId,
    (key, limit): (&SigningKey, &Limit),
    lifetime: Duration,
    path: &Path,
    replace: bool,
) -> Result<i64, Error> {
    let validity = valid_for(lifetime);
    let certificate = ca.issue_within(limit, host, &key.verifying_key(), validity);
    if certificate.len() > gossip::record::CERTIFICATE_BYTES_MAX {
        return Err(Error::invalid(gossip::invitation::JoinRefused::TooLong.to_string()));
    }
    write(path, &to_pem(&certificate), 0o644, replace)?;
    Ok(validity.to)
}

/// Reads the key from a file. Generates a key if the file is missing.
///
/// # Errors
/// The existing file cannot be read as a key, or the new file cannot be written.
pub fn key_at(path: &Path) -> Result<SigningKey, Error> {
    if path.exists() {
        let key = SigningKey::from_pem_file(path);
        return key.map_err(|e| Error::failed(format!("cannot use {}: {e}", path.display())));
    }
    new_key(path)
}

/// Writes a new key.
///
/// # Errors
/// The file cannot be written, or already exists.
pub fn new_key(path: &Path) -> Result<SigningKey, Error> {
    let key = SigningKey::generate();
    write(path, &key.to_pem(), 0o600, false)?;
    Ok(key)
}

/// The validity of a certificate that is issued now.
pub fn valid_for(lifetime: Duration) -> Validity {
    Validity::after(gossip::unix_s(), lifetime.as_secs().cast_signed())
}

fn write(path: &Path, text: &str, mode: u32, replace: bool) -> Result<(), Error> {
    write_whole(path, text.as_bytes(), mode, replace).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => Error::conflict(format!("{} already exists", path.display()))
            .hint("replace a host's certificate with `warren region issue --force`"),
        _ => Error::failed(format!("cannot write {}: {error}", path.display())),
    })
}

#[cfg(test)]
mod tests {
    use node_state::error::ErrorKind;

    use super::*;
    use std::fs;
    use std::io::Read as _;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn s10_a_new_key_does_not_reuse_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.key");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let mut reader = fs::File::open(&path).unwrap();
        write(&path, "new", 0o600, true).unwrap();
        let mut read = String::new();
        reader.read_to_string(&mut read).unwrap();
        assert_eq!((read.as_str(), fs::read_to_string(&path).unwrap().as_str()), ("old", "new"));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(write(&path, "newer", 0o600, false).unwrap_err().kind, ErrorKind::Conflict);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_ca_whose_certificate_was_not_written_gets_one_for_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let region = "lab".parse().unwrap();
        create_ca(dir.path(), &region).unwrap();
        let first = open_ca(dir.path()).unwrap();
        assert_eq!(create_ca(dir.path(), &region).unwrap_err().kind, ErrorKind::Conflict);
        fs::remove_file(dir.path().join("ca.pem")).unwrap();
        create_ca(dir.path(), &region).unwrap();
        let second = open_ca(dir.path()).unwrap();
        assert_eq!(first.key().verifying_key(), second.key().verifying_key());
        assert_eq!(second.region(), &region);
    }
}
