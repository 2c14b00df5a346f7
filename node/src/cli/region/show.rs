//! `warren region show`.

use std::process::ExitCode;

use node_api::RegionDetail;
use node_api::client::Client;
use node_state::error::Error;
use node_state::host::rfc3339;
use time::UtcOffset;

use crate::cli::output::{Output, columns};

pub fn run(client: &Client, out: &Output) -> Result<ExitCode, Error> {
    let region: RegionDetail = client.get("/v1/region")?;
    out.one(&region, &region.region, || text(&region));
    Ok(ExitCode::SUCCESS)
}

fn text(region: &RegionDetail) -> Vec<String> {
    let authorities = region.authorities.iter().map(|authority| {
        let who = authority.host.as_ref().map_or_else(|| "CA".to_owned(), |host| format!("issuer {host}"));
        vec![who, date(authority.expires), if authority.retiring { "retiring" } else { "valid" }.to_owned()]
    });
    let hosts = region.keys.keys().map(|host| {
        let expires = region.certificates.iter().find(|row| row.host == *host).map(|row| row.expires);
        let state = match expires {
            _ if region.awaiting_renewal.contains(host) => "awaiting renewal",
            _ if region.removed.contains(host) => "removed",
            None => "absent",
            Some(at) if at < gossip::unix_s() => "expired",
            Some(_) => "valid",
        };
        vec![format!("host {host}"), expires.map_or_else(|| "-".to_owned(), date), state.to_owned()]
    });
    let mut lines =
        columns(&["CERTIFICATE", "EXPIRES", "STATE"], &authorities.chain(hosts).collect::<Vec<_>>());
    if !region.revocations.is_empty() {
        let rows: Vec<Vec<String>> = region
            .revocations
            .iter()
            .map(|row| vec![format!("host {}", row.host), date(row.at), row.key.clone()])
            .collect();
        lines.push(String::new());
        lines.extend(columns(&["REVOKED", "SINCE", "KEY"], &rows));
    }
    lines
}

/// Formats a time in seconds since 1970 as a UTC date.
fn date(seconds: i64) -> String {
    let text = rfc3339(u64::try_from(seconds).unwrap_or(0) * 1000, UtcOffset::UTC);
    text.split('T').next().unwrap_or_default().to_owned()
}
