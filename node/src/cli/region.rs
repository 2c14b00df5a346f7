//! `warren region`: issues the certificates of a region and its hosts, and revokes them.

mod authorities;
mod new_ca;
pub(super) mod replace;
mod revoke;
mod show;
mod signing;
mod upgrade;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use gossip::id::{HostId, IdOrName, NetworkId, Region};
use gossip::trust::certificate::{HostCertificate, from_pem_file};
use node_api::client::Client;
use node_features::access::ForgottenAccess;
use node_features::certificates;
use node_features::certificates::ca_files;
use node_state::error::Error;
use serde::Serialize;

use super::output::Output;

/// How long a host's certificate is valid by default. Longer than the 90 days of certificates that agents issue,
/// because a region without an issuer cannot renew it.
const HOST_DAYS: u32 = 365;

#[derive(Debug, Subcommand)]
pub enum RegionCommand {
    /// Create a region's certificate authority (CA): DIR/ca.pem and DIR/ca.key
    Init(Init),
    /// Issue a host's certificate: DIR/HOST.pem and DIR/HOST.key
    Issue(Issue),
    /// Expel a host from the region permanently
    Revoke(revoke::RevokeArgs),
    /// Choose the hosts that issue and renew certificates
    #[command(subcommand)]
    Issuer(authorities::IssuerCommand),
    /// Replace the region's CA, and renew all certificates
    Rotate(authorities::RotateArgs),
    /// Create a new CA for a region whose ca.key is lost
    NewCa(new_ca::NewCaArgs),
    /// Give this host the CA and the certificate in a file from `warren region new-ca`
    Adopt(new_ca::AdoptArgs),
    /// Show the region's certificates and revocations
    Show,
    /// Withdraw the guests, forwards and invitations that this host has lost, as `warren status` lists them
    ForgetLost,
    /// Replace a CA of warren 0.1.0, and the certificates that it has issued
    Upgrade(upgrade::UpgradeArgs),
}

#[derive(Debug, Args)]
pub struct Init {
    /// Name of the region, for example osc-fr1
    #[arg(long)]
    region: Region,
    /// Output directory; keep ca.key secret. If no host gets it, add an issuer with `warren region issuer add`
    #[arg(long)]
    dir: PathBuf,
}

#[derive(Debug, Args)]
pub struct Issue {
    /// Directory with ca.pem and ca.key
    #[arg(long)]
    dir: PathBuf,
    /// Name of the host
    #[arg(long)]
    host: HostId,
    /// Limit the host to this network; repeat for up to 8 [default: all networks, or with --force the host's present limit]
    #[arg(long = "network", value_name = "NETWORK", value_delimiter = ',')]
    networks: Vec<IdOrName<NetworkId>>,
    /// Validity in days
    #[arg(long, default_value_t = HOST_DAYS, value_parser = clap::value_parser!(u32).range(0..=3650))]
    days: u32,
    /// Replace an existing certificate; the host keeps its key
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    _deprecated: super::deprecated::IssueFlags,
}

#[derive(Serialize)]
struct Written {
    region: Region,
    certificate: PathBuf,
    key: PathBuf,
    expires: i64,
}

pub fn run(client: &Client, command: RegionCommand, out: &Output) -> Result<ExitCode, Error> {
    let written = match command {
        RegionCommand::Init(args) => init(&args)?,
        RegionCommand::Issue(args) => issue(&args)?,
        RegionCommand::Revoke(args) => return revoke::run(client, &args, out),
        RegionCommand::Issuer(command) => return authorities::change_issuers(client, &command, out),
        RegionCommand::Rotate(args) => return authorities::rotate(client, &args, out),
        RegionCommand::NewCa(args) => return new_ca::create(client, &args, out),
        RegionCommand::Adopt(args) => return new_ca::adopt(client, &args, out),
        RegionCommand::Upgrade(args) => return upgrade::run(&args, out),
        RegionCommand::Show => return show::run(client, out),
        RegionCommand::ForgetLost => return forget_lost(client, out),
    };
    out.one(&written, &written.certificate.display().to_string(), || {
        vec![format!("wrote {} and {}", written.certificate.display(), written.key.display())]
    });
    Ok(ExitCode::SUCCESS)
}

fn forget_lost(client: &Client, out: &Output) -> Result<ExitCode, Error> {
    let result: ForgottenAccess = client.post("/v1/state/forget-lost", &())?;
    let mut lines = Vec::from_iter(result.forgotten.iter().map(|what| format!("forgot {what}")));
    if lines.is_empty() {
        lines.push("this host has lost nothing".to_owned());
    }

    out.one(&result, &result.forgotten.join("\n"), || lines);
    Ok(ExitCode::SUCCESS)
}

fn init(args: &Init) -> Result<Written, Error> {
    let expires = ca_files::create_ca(&args.dir, &args.region)?;
    let [certificate, key] = ["ca.pem", certificates::CA_KEY].map(|file| args.dir.join(file));
    Ok(Written { region: args.region.clone(), certificate, key, expires })
}

fn issue(args: &Issue) -> Result<Written, Error> {
    if matches!(args.host.as_str(), "ca" | "ca-next") {
        return Err(Error::invalid(format!("a host named {} would overwrite the CA's files", args.host))
            .hint("use another name"));
    }
    let ca = ca_files::open_ca(&args.dir)?;
    let [path, key_path] = ["pem", "key"].map(|end| args.dir.join(format!("{}.{end}", args.host)));
    // A new key would not match the certificate that stays.
    if path.exists() && !key_path.exists() && !args.force {
        return Err(Error::conflict(format!("{} already exists", path.display()))
            .hint("replace a host's certificate with `warren region issue --force`"));
    }
    let wanted = certificates::limits::of(&args.networks, ca.region())?;
    let present = from_pem_file(&path).ok().and_then(|certificate| HostCertificate::read(&certificate).ok());
    let limit = present.map_or(wanted.clone(), |present| present.limit);
    if wanted.is_set() && wanted != limit {
        return Err(Error::conflict(format!(
            "{} has another limit, and a new limit needs a new key",
            args.host
        ))
        .hint("revoke the host, delete its certificate and its key here, and run this again"));
    }
    // With `--force`, keep the existing key, so that a running agent can use the new certificate immediately.
    let key = if args.force { ca_files::key_at(&key_path) } else { ca_files::new_key(&key_path) }?;
    let lifetime = Duration::from_secs(u64::from(args.days) * 86_400);
    let expires = ca_files::issue(&ca, &args.host, (&key, &limit), lifetime, &path, args.force)?;
    Ok(Written { region: ca.region().clone(), certificate: path, key: key_path, expires })
}
