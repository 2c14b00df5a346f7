//! The key with which a host asks for a certificate. A host that gets another limit needs a new one.

use std::fs;
use std::path::PathBuf;

use gossip::Identity;
use gossip::invitation::{FormerIdentity, JoiningHost, Token};
use node_agent::store::sync_name;
use node_features::certificates::ca_files;
use node_state::config::{Config, Tls};
use node_state::error::Error;

/// Where a new key waits for its certificate.
pub fn next_path(tls: &Tls) -> PathBuf {
    tls.key.with_file_name("host-next.key")
}

/// Stores the key before it is used: a repeated request with the same key counts as one use of the token. `present` is this
/// host's identity in the token's region.
pub fn prepare(token: &Token, present: Option<&Identity>, config: &Config) -> Result<JoiningHost, Error> {
    ca_files::create_directory(&config.state_dir)?;
    let is_changing = present.is_some_and(|identity| token.changes(&identity.limit));
    let key = ca_files::key_at(&if is_changing { next_path(&config.tls) } else { config.tls.key.clone() })?;
    let former = present.filter(|identity| is_changing || identity.limit.is_set());
    let former = former.map(|identity| FormerIdentity::new(identity, &key.verifying_key()));
    Ok(JoiningHost { name: config.host.clone(), key, former })
}

/// Puts a new key in place if its certificate has been stored. Returns whether there was one.
pub fn complete(tls: &Tls) -> Result<bool, Error> {
    if Identity::load(&tls.ca, &tls.cert, &next_path(tls)).is_err() {
        return Ok(false);
    }
    let renamed = fs::rename(next_path(tls), &tls.key).and_then(|()| sync_name(&tls.key));
    renamed
        .map(|()| true)
        .map_err(|error| Error::failed(format!("cannot write {}: {error}", tls.key.display())))
}
