//! `warren region new-ca` and `warren region adopt`: a new CA for a region whose `ca.key` is lost.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use gossip::Limit;
use gossip::id::HostId;
use gossip::trust::Trust;
use gossip::trust::authority::Authority;
use gossip::trust::certificate::{HostCertificate, to_pem};
use gossip::trust::key::VerifyingKey;
use node_agent::store::{stored_item, write_whole};
use node_api::client::Client;
use node_api::{HostRow, RegionDetail};
use node_features::certificates::ca_files::{CA_LIFETIME, key_at, valid_for};
use node_features::certificates::replacement::{CaReplacement, pending_path};
use node_features::certificates::statements::start_replacement;
use node_features::certificates::{self, NEXT_CA_KEY};
use node_state::config::Tls;
use node_state::error::Error;
use node_state::host::model::{AbsentHost, IssuerContact, ItemFile};
use serde::Serialize;

use super::authorities::checked_status;
use crate::cli::output::{self, Output};
use crate::setup::pause;
use crate::setup::progress::Progress;

/// Room for the certificates of the largest region, and for all revocations.
const FILE_BYTES_MAX: u64 = 8 << 20;
/// How long the agent may take to restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Create a new CA for a region whose ca.key is lost. Its key stays on this host. FILE gets a new \
                  certificate for each host, and has no secrets.\n\nNothing changes until you run `warren region adopt \
                  FILE` on each host, starting with this one. Then finish with `warren region rotate` here. If this host \
                  has the region's CA already, the command only writes the file."
)]
pub struct NewCaArgs {
    /// The file to write; it must not exist
    file: PathBuf,
}

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Trust the CA in a file from `warren region new-ca`, and use this host's new certificate. The agent \
                  restarts, and containers keep running. Whoever has written the file controls this host's networks."
)]
pub struct AdoptArgs {
    /// The file from `warren region new-ca`; `-` reads it from standard input
    file: PathBuf,
}

#[derive(Serialize)]
struct NewCaWritten {
    file: PathBuf,
    hosts: Vec<HostId>,
    /// The reason for each host that gets no certificate.
    left_out: BTreeMap<HostId, &'static str>,
}

/// What a new certificate takes over from a host's last one.
struct LastCertificate {
    key: VerifyingKey,
    expires: i64,
    limit: Option<Limit>,
}

pub fn create(client: &Client, args: &NewCaArgs, out: &Output) -> Result<ExitCode, Error> {
    checked_status(client)?;
    let region: RegionDetail = client.get("/v1/region")?;
    let own = own_certificate(&region)?;
    if own.limit.is_set() {
        return Err(Error::permission_denied("a limited host cannot have the region's CA")
            .hint("run the command on a host without a limit"));
    }

    let trust = region.trust()?;
    let (ca, statements) = match certificates::authority(&region.state_dir, None, &trust)? {
        Some(ca) => (ca, trust.statements()),
        None => {
            let key = key_at(&region.state_dir.join(NEXT_CA_KEY))?;
            let ca = Authority::create(trust.region(), key, valid_for(CA_LIFETIME));
            let statements = start_replacement(&trust, &ca);
            (ca, statements)
        }
    };

    let contact: IssuerContact = stored_item(&region.state_dir, ItemFile::ISSUER_CONTACT);
    let lost_s = contact.period(own.validity).map_or(gossip::unix_s(), |period| period.since_s);
    let rows: Vec<HostRow> = client.get("/v1/hosts")?;
    let validity = valid_for(Tls::in_state_dir(&region.state_dir).lifetime);

    let mut replacement = CaReplacement { statements, certificates: BTreeMap::new() };
    let mut left_out = BTreeMap::new();
    for (host, last) in last_certificates(&region) {
        let is_alive =
            host == region.host || rows.iter().any(|row| row.host == host && row.liveness == "alive");
        if is_alive && region.issuing.contains(&host) && !trust.is_replacing_ca() {
            output::note(&format!("the issuer {host} is alive: a new CA is needed only if ca.key is lost"));
        }

        if !is_alive && region.issuing.contains(&host) {
            left_out.insert(host, "it is a lost issuer");
        } else if !is_alive && last.expires < lost_s {
            left_out.insert(host, "its certificate expired while the region had an issuer");
        } else if let Some(limit) = &last.limit {
            let certificate = ca.issue_within(limit, &host, &last.key, validity);
            replacement.certificates.insert(host, to_pem(&certificate));
        } else {
            left_out.insert(host, "it is away, and this host does not know its limit");
        }
    }

    write(&args.file, &replacement)?;
    let hosts = replacement.certificates.into_keys().collect();
    report(&NewCaWritten { file: args.file.clone(), hosts, left_out }, out);
    Ok(ExitCode::SUCCESS)
}

fn own_certificate(region: &RegionDetail) -> Result<HostCertificate, Error> {
    let own = region.certificates().remove(&region.host);
    own.and_then(|own| HostCertificate::read(&own).ok()).ok_or_else(|| {
        Error::failed("the agent's response lacks this host's certificate")
            .hint("use the same version of warren for the agent and this command")
    })
}

/// The hosts that are in the view or absent, and were neither removed nor revoked.
fn last_certificates(region: &RegionDetail) -> BTreeMap<HostId, LastCertificate> {
    let mut hosts = BTreeMap::new();
    let absent: BTreeMap<HostId, AbsentHost> = stored_item(&region.state_dir, ItemFile::ABSENT);
    for (id, host) in absent {
        hosts.insert(id, LastCertificate { key: host.key, expires: host.expires, limit: host.known_limit() });
    }
    for (id, certificate) in region.certificates() {
        if let Ok(read) = HostCertificate::read(&certificate) {
            hosts.insert(
                id,
                LastCertificate { key: read.key, expires: read.validity.to, limit: Some(read.limit) },
            );
        }
    }

    hosts.retain(|id, last| region.keys.get(id) == Some(&last.key) && !region.removed.contains(id));
    hosts
}

fn write(path: &Path, replacement: &CaReplacement) -> Result<(), Error> {
    let bytes = serde_json::to_vec_pretty(replacement).expect("statements and texts are serializable");
    write_whole(path, &bytes, 0o644, false).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            Error::conflict(format!("{} already exists", path.display())).hint("choose another name")
        }
        _ => Error::failed(format!("cannot write {}: {error}", path.display()))
            .hint("choose another directory"),
    })
}

fn report(written: &NewCaWritten, out: &Output) {
    let file = written.file.display().to_string();
    let hosts = Vec::from_iter(written.hosts.iter().map(HostId::as_str));
    let mut lines = vec![format!("wrote {file}, with certificates for: {}", hosts.join(", "))];
    for (host, why) in &written.left_out {
        lines.push(format!("left out {host}, because {why}: remove it with `warren hosts rm {host}`"));
    }

    lines.push("Run `warren region adopt FILE` here and on each of those hosts, and then `warren region rotate` here.".to_owned());
    out.one(written, &file, || lines);
}

pub fn adopt(client: &Client, args: &AdoptArgs, out: &Output) -> Result<ExitCode, Error> {
    let replacement = read(&args.file)?;
    let region: RegionDetail = client.get("/v1/region")?;
    let trust = region.trust()?;

    // A file with an altered list is refused below.
    let next =
        trust.restored(&replacement.statements).ok().filter(|_| replacement.statements.authorities.is_some());
    if !next.as_ref().is_some_and(|next| has_adopted(&region, next)) {
        replacement.certificate_for(&own_certificate(&region)?, &trust)?;
        replacement.submit(&region.state_dir)?;
        let restarted = wait_for_restart(client, &region.state_dir)?;

        if !next.is_some_and(|next| has_adopted(&restarted, &next)) {
            return Err(Error::failed("the agent could not install the new CA")
                .hint("its log says why; it must be able to write the files of `tls.ca` and `tls.cert`. Then run this again"));
        }
    }

    let done = format!("{} has a certificate from the new CA", region.host);
    out.one(&serde_json::json!({ "host": region.host }), region.host.as_str(), || vec![done]);
    Ok(ExitCode::SUCCESS)
}

/// Whether the agent has a list of authorities with the newest CA of `next`, and a certificate under that CA.
fn has_adopted(region: &RegionDetail, next: &Trust) -> bool {
    let newest = next.without_retiring();
    let is_listed = region.statements.authorities.is_some()
        && region.trust().is_ok_and(|trust| newest.cas().iter().all(|ca| trust.is_ca(&ca.key)));
    let own = region.certificates().remove(&region.host);
    is_listed && own.is_some_and(|own| newest.verify_when_issued(&own, &[]).is_ok())
}

fn read(path: &Path) -> Result<CaReplacement, Error> {
    let mut bytes = Vec::new();
    let read = match path.to_str() {
        Some("-") => io::stdin().take(FILE_BYTES_MAX).read_to_end(&mut bytes),
        _ => File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)),
    };

    let hint = "copy the file that `warren region new-ca` has written";
    read.map_err(|error| Error::invalid(format!("cannot read {}: {error}", path.display())).hint(hint))?;
    serde_json::from_slice(&bytes).map_err(|error| {
        Error::invalid(format!("{} is not a whole file with a new CA: {error}", path.display())).hint(hint)
    })
}

/// Returns the region as the new agent sees it.
fn wait_for_restart(client: &Client, state_dir: &Path) -> Result<RegionDetail, Error> {
    let mut progress = Progress::new(output::note);
    while progress.elapsed() < RESTART_TIMEOUT {
        if !pending_path(state_dir).exists()
            && let Ok(region) = client.get("/v1/region")
        {
            return Ok(region);
        }
        progress.waits_for("restarting the agent");
        pause(POLL);
    }

    Err(Error::timeout(format!("the agent has not restarted within {} s", RESTART_TIMEOUT.as_secs()))
        .hint("it takes the new CA at its next start, if it is warren 0.10.0 or later: restart it"))
}
