//! `warren catalog`: what Traefik or Prometheus on this host see.

use std::collections::BTreeSet;
use std::process::ExitCode;

use node_api::client::Client;
use node_api::client::http::segment;
use node_features::catalog::report::CatalogRow;
use node_state::error::Error;

use super::output::Output;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The catalog is the socket /run/warren/catalog/docker.sock, which Traefik and Prometheus read in place of \
                  Docker's. Run this command on their host. With NAME, it exits with 7 unless such a container is listed and \
                  healthy."
)]
pub struct CatalogArgs {
    /// Show the details of this container, app or Compose service
    name: Option<String>,
}

pub fn run(client: &Client, args: &CatalogArgs, out: &Output) -> Result<ExitCode, Error> {
    let Some(name) = &args.name else {
        let rows: Vec<CatalogRow> = client.get("/v1/catalog")?;
        out.rows(&rows, &["CONTAINER", "HOST", "NETWORK", "STATE"], |row| {
            vec![row.container.clone(), row.host.to_string(), row.network.clone(), state(row)]
        });
        return Ok(ExitCode::SUCCESS);
    };

    let rows: Vec<CatalogRow> = client.get(&format!("/v1/catalog?name={}", segment(name)))?;
    let names = Vec::from_iter(BTreeSet::from_iter(rows.iter().map(|row| row.container.as_str())));
    out.one(&rows, &names.join("\n"), || Vec::from_iter(rows.iter().map(details)).join(&String::new()));

    let is_routed = rows.iter().any(|row| row.reason.is_none());
    Ok(if is_routed { ExitCode::SUCCESS } else { ExitCode::from(7) })
}

fn state(row: &CatalogRow) -> String {
    let readers = row.readers.join(", ");
    match &row.reason {
        None => format!("listed for {readers}"),
        Some(reason) if row.listed => format!("listed for {readers}, but {reason}"),
        Some(reason) => format!("not listed: {reason}"),
    }
}

fn details(row: &CatalogRow) -> Vec<String> {
    let mut lines = vec![format!("{} on {}, in {}: {}", row.container, row.host, row.network, state(row))];
    if let Some(fix) = &row.fix {
        lines.push(format!("  → {fix}"));
    }
    if row.listed && !row.other_readers.is_empty() {
        lines.push(format!("  not in {}: {}", row.network, row.other_readers.join(", ")));
    }
    if !row.listed && row.unshared_labels.is_none() {
        return lines;
    }

    lines.push(format!("  exposed ports: {}", list(&row.ports)));
    lines.push(format!("  shared labels: {}", list(&row.shared_labels)));
    lines.push(match &row.unshared_labels {
        Some(keys) if keys.is_empty() => "  other labels:  none".to_owned(),
        Some(keys) => format!("  other labels:  {} (the setting catalog.labels shares more)", list(keys)),
        None => format!("  other labels:  run this command on {} to see them", row.host),
    });
    lines
}

fn list(items: &[String]) -> String {
    if items.is_empty() { "none".to_owned() } else { items.join(", ") }
}
