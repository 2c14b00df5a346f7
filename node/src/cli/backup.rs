//! `warren backup`.

mod check;

use std::fs::{self, File, Permissions};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use node_agent::store::{damaged_files, write_whole};
use node_api::client::Client;
use node_features::certificates;
use node_features::region::{address, restored};
use node_state::config::{Config, DEFAULT_PATH};
use node_state::error::Error;

use super::output::{self, Output};
use super::up::require_root;
use crate::setup::backup::{Backup, destination};
use crate::setup::config_document::ConfigDocument;
use crate::setup::membership::is_agent_running;

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Write this host's keys, configuration, guests and forwards, and the region's networks and rules, to one \
                  file. The agent keeps running. `warren up --restore FILE` restores it.\n\nThe file is not encrypted, and \
                  only root can read it. Whoever has it can act as this host."
)]
pub struct BackupArgs {
    /// The file to create or replace; `-` writes to standard output
    file: PathBuf,
    /// Change nothing, but check that this file can be restored; `-` reads standard input. On a host of its region, also
    /// check that the region still accepts it
    #[arg(long)]
    check: bool,
}

pub fn run(client: &Client, args: &BackupArgs, out: &Output) -> Result<ExitCode, Error> {
    if args.check {
        return check::run(client, &args.file, out);
    }

    require_root()
        .map_err(|error| Error { message: "only root can read this host's keys".to_owned(), ..error })?;
    let is_piped = args.file == Path::new("-");
    check_destination(&args.file, is_piped)?;

    let config = read_config()?;
    // A shell may have opened the file, to append to it.
    let target =
        if is_piped { fs::read_link("/proc/self/fd/1").unwrap_or_default() } else { args.file.clone() };
    destination::check(&target, &config)?;
    check_whole(&config)?;
    if is_agent_running(&config)
        && let Err(error) = Client::new(config.socket()).post::<serde_json::Value>("/v1/state/save", &())
    {
        output::note(&format!(
            "the backup may lack the latest changes, because the agent has not saved them: {}",
            error.message
        ));
    }

    let backup = Backup::take(&config)?;
    destination::check_keeps_ca_key(&target, &backup)?;
    let written = backup.encode().and_then(|bytes| match is_piped {
        true => write_to_stdout(&bytes),
        false => write_whole(&args.file, &bytes, 0o600, true),
    });
    let name = args.file.display().to_string();
    written.map_err(|error| {
        if is_piped {
            return Error::failed(format!("cannot write the backup to standard output: {error}"))
                .hint("check the program or the file that receives it");
        }
        Error::failed(format!("cannot write the backup to {name}: {error}"))
            .hint("choose a directory that exists and has room")
    })?;

    if !is_piped {
        out.one(&backup.manifest, &name, || {
            vec![format!("wrote {name}: {} of region {}", config.host, config.region)]
        });
    }
    if !backup.manifest.has_ca_key {
        output::note("this host has no ca.key: to restore the whole region, you also need that key");
    }
    Ok(ExitCode::SUCCESS)
}

fn check_destination(file: &Path, is_piped: bool) -> Result<(), Error> {
    if is_piped && io::stdout().is_terminal() {
        return Err(Error::invalid("the backup holds keys, so it is not written to a terminal")
            .hint("give a file, or use a pipe"));
    }
    // The new file would take the place of a device or a link, such as /dev/stdout.
    if !is_piped && fs::symlink_metadata(file).is_ok_and(|there| !there.is_file()) {
        return Err(Error::invalid(format!("{} is a directory, a link, a pipe or a device", file.display()))
            .hint("give the name of a file, or `-` for standard output"));
    }
    Ok(())
}

fn read_config() -> Result<Config, Error> {
    let settings = ConfigDocument::read(Path::new(DEFAULT_PATH))?;
    if !settings.has("region") {
        return Err(Error::not_found(format!("this machine is in no region: {DEFAULT_PATH} names none"))
            .hint("run the command on a host that `warren up` has set up"));
    }
    settings.check(&address::unused)
}

/// A backup of a damaged host must not replace the last good one.
fn check_whole(config: &Config) -> Result<(), Error> {
    let identity = certificates::load(config)?;
    certificates::authority(&config.state_dir, None, &identity.trust.current())?;
    restored::check(config)?;

    // No backup has the members.
    let members = config.state_dir.join("members");
    if let Some(file) = damaged_files(&config.state_dir).iter().find(|file| !file.starts_with(&members)) {
        return Err(Error::failed(format!(
            "the agent could not read {}, so the backup would lack it",
            file.display()
        ))
        .hint("keep your last backup, and follow `warren status`"));
    }
    Ok(())
}

fn write_to_stdout(bytes: &[u8]) -> io::Result<()> {
    let mut stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    // A shell creates its files for all to read.
    if stdout.metadata()?.is_file() {
        stdout.set_permissions(Permissions::from_mode(0o600))?;
    }
    stdout.write_all(bytes)
}
