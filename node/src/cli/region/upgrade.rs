//! `warren region upgrade`: replaces the P-256 CA of release 0.1.0, and the certificates that it has issued.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use gossip::id::{HostId, Region};
use gossip::trust::certificate::{first_release_name, from_pem_file};
use node_agent::store::{gone, sync_name};
use node_features::certificates::{CA_KEY, ca_files};
use node_state::error::Error;

use super::HOST_DAYS;
use crate::cli::output::Output;

/// The subdirectory that keeps the old files.
const OLD: &str = "0.1.0";
/// The subdirectory in which the new files are prepared.
const NEW: &str = "upgrade.new";

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Replace a CA of warren 0.1.0 with a new one for the same region, and issue a new certificate and key \
                  for each HOST.pem in the directory. The old files are kept in the subdirectory 0.1.0.\n\nCopy ca.pem, \
                  HOST.pem and HOST.key to each host before you restart its agent."
)]
pub struct UpgradeArgs {
    /// Directory with ca.pem, ca.key and the hosts' certificates
    #[arg(long)]
    dir: PathBuf,
}

pub fn run(UpgradeArgs { dir }: &UpgradeArgs, out: &Output) -> Result<ExitCode, Error> {
    let name_in = |path: &Path| first_release_name(&from_pem_file(path).ok()?);
    let region = old_region(dir)?;
    let (old, new) = (dir.join(OLD), dir.join(NEW));
    let failed = |error: io::Error| {
        Error::failed(format!("cannot change {}: {error}", dir.display())).hint("run this again")
    };
    ca_files::create_directory(&old)?;
    for file in pem_files(dir).map_err(failed)?.iter().filter(|file| !old.join(file).exists()) {
        fs::hard_link(dir.join(file), old.join(file)).map_err(failed)?;
    }
    sync_name(&old.join(CA_KEY)).map_err(failed)?;
    gone(fs::remove_dir_all(&new)).map_err(failed)?;
    ca_files::create_ca(&new, &region)?;
    let ca = ca_files::open_ca(&new)?;
    let files = pem_files(&old).map_err(failed)?;
    let hosts = files
        .iter()
        .filter(|file| *file != Path::new("ca.pem"))
        .filter_map(|file| Some((file, name_in(&old.join(file))?.parse::<HostId>().ok()?)));
    let mut upgraded = Vec::new();
    for (file, host) in hosts {
        let key = ca_files::new_key(&new.join(file).with_extension("key"))?;
        let lifetime = Duration::from_secs(u64::from(HOST_DAYS) * 86_400);
        ca_files::issue(&ca, &host, (&key, &gossip::Limit::default()), lifetime, &new.join(file), false)?;
        upgraded.push(host.to_string());
    }
    // The CA goes last: as long as the old one is in place, the command can be repeated.
    let mut files = pem_files(&new).map_err(failed)?;
    files.sort_by_key(|file| file == Path::new("ca.pem"));
    files.iter().try_for_each(|file| fs::rename(new.join(file), dir.join(file))).map_err(failed)?;
    fs::remove_dir(&new).and_then(|()| sync_name(&new)).map_err(failed)?;
    out.one(&serde_json::json!({ "region": region, "hosts": upgraded }), &upgraded.join("\n"), || {
        let hosts = if upgraded.is_empty() { "no host".to_owned() } else { upgraded.join(", ") };
        vec![
            format!("wrote a new CA for {region}, and certificates for: {hosts}"),
            "Copy ca.pem, HOST.pem and HOST.key to each host. `warren region issue` adds hosts that are missing.".to_owned(),
        ]
    });
    Ok(ExitCode::SUCCESS)
}

/// The region of the CA that is to be replaced.
fn old_region(dir: &Path) -> Result<Region, Error> {
    let (certificate, key) = (dir.join("ca.pem"), dir.join(CA_KEY));
    let hint = "pass the directory of `warren region init`, which has ca.pem and ca.key";
    let unusable =
        |path: &Path, why: String| Error::failed(format!("cannot use {}: {why}", path.display())).hint(hint);
    let ca = from_pem_file(&certificate).map_err(|why| unusable(&certificate, why))?;
    let Some(region) = first_release_name(&ca).and_then(|name| name.parse().ok()) else {
        let message = format!("{} is not a CA of warren 0.1.0", certificate.display());
        return Err(Error::conflict(message).hint(match dir.join(OLD).is_dir() {
            true => "it has been upgraded already: copy ca.pem, HOST.pem and HOST.key to each host",
            false => "a newer CA needs no upgrade",
        }));
    };
    // Every host has a copy of ca.pem. Replacing those copies would give each host a CA of its own.
    fs::metadata(&key).map_err(|why| unusable(&key, why.to_string()))?;
    Ok(region)
}

/// The names of the certificates and keys in a directory.
fn pem_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name().into()))
        .collect::<io::Result<Vec<PathBuf>>>()?;
    files.retain(|file| file.extension().is_some_and(|end| end == "pem" || end == "key"));
    files.sort();
    Ok(files)
}
