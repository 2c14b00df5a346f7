//! `warren write-units`: gives `make install` the units that `warren up` would install.

use std::path::PathBuf;
use std::process::ExitCode;

use node_state::error::Error;

use crate::setup::init::units::UNITS;

#[derive(Debug, clap::Args)]
pub struct WriteUnitsArgs {
    /// An existing directory
    directory: PathBuf,
    /// Where the binary will be [default: as in a package]
    #[arg(long)]
    program: Option<PathBuf>,
}

pub fn run(args: &WriteUnitsArgs) -> Result<ExitCode, Error> {
    for unit in UNITS {
        let text = match &args.program {
            Some(program) => unit.text(program),
            None => unit.packaged_text.to_owned(),
        };
        let path = args.directory.join(unit.name);
        std::fs::write(&path, text)
            .map_err(|error| Error::failed(format!("cannot write {}: {error}", path.display())))?;
    }
    Ok(ExitCode::SUCCESS)
}
