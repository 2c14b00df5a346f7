//! `warren hosts readmit`.

use std::process::ExitCode;
use std::time::Duration;

use gossip::id::HostId;
use node_api::client::Client;
use node_api::client::http::segment;
use node_api::{HostRow, Readmission, RegionDetail};
use node_state::error::{Error, ErrorKind};
use node_state::text::count;
use serde::Serialize;

use crate::cli::output::{self, Output};
use crate::setup::pause;
use crate::setup::progress::Progress;

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Let hosts whose certificates have expired back into the region. Run it on an issuer; it needs no login \
                  on those hosts. Each keeps its key and its limit. Revoked and removed hosts stay out.\n\nExits with 7 if \
                  a host is not back after the wait. It may still come back within 7 days."
)]
pub struct ReadmitArgs {
    /// The hosts, as `warren status` names them
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<HostId>,
    /// How long to wait for the hosts
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    wait: u64,
}

#[derive(Serialize)]
struct Readmitted {
    #[serde(flatten)]
    readmission: Readmission,
    /// Whether the host is alive, with a valid certificate.
    back: bool,
    /// Whether its certificate was valid before the command. Such a host is not waited for.
    was_valid: bool,
}

impl Readmitted {
    fn state(&self) -> &'static str {
        match (self.was_valid, self.back) {
            (false, true) => "back, with a valid certificate",
            (false, false) => "not connected yet; may return within 7 days",
            (true, true) => "alive; its certificate had not expired",
            (true, false) => {
                "not responding, but its certificate has not expired: check its agent and its network"
            }
        }
    }
}

pub fn run(client: &Client, args: &ReadmitArgs, out: &Output) -> Result<ExitCode, Error> {
    let region: RegionDetail = client.get("/v1/region")?;
    let mut hosts = Vec::new();
    for host in &args.hosts {
        let readmission = client.post(&format!("/v1/hosts/{}/readmit", segment(host.as_str())), &())?;
        hosts.push(Readmitted { readmission, back: false, was_valid: has_valid_certificate(&region, host) });
    }

    let mut progress = Progress::new(output::note);
    let mut missing = check(client, &mut hosts)?;
    while missing > 0 && progress.elapsed() < Duration::from_secs(args.wait) {
        progress.waits_for(&format!("waiting for {} to connect", count(missing, "host")));
        pause(Duration::from_millis(500));
        missing = check(client, &mut hosts)?;
    }

    out.rows(&hosts, &["HOST", "STATE"], |host| {
        vec![host.readmission.host.to_string(), host.state().to_owned()]
    });
    let are_back = hosts.iter().all(|host| host.back);
    Ok(if are_back { ExitCode::SUCCESS } else { ErrorKind::Unavailable.exit_code().into() })
}

/// Notes which hosts are back, and counts those that are still awaited.
fn check(client: &Client, hosts: &mut [Readmitted]) -> Result<usize, Error> {
    let rows: Vec<HostRow> = client.get("/v1/hosts")?;
    let region: RegionDetail = client.get("/v1/region")?;
    for host in &mut *hosts {
        let name = &host.readmission.host;
        host.back = rows.iter().any(|row| row.host == *name && row.liveness == "alive")
            && has_valid_certificate(&region, name);
    }
    Ok(hosts.iter().filter(|host| !host.back && !host.was_valid).count())
}

fn has_valid_certificate(region: &RegionDetail, host: &HostId) -> bool {
    region.certificates.iter().any(|row| row.host == *host && row.expires > gossip::unix_s())
}
