//! `warren drain`.

use std::process::ExitCode;

use super::output::Output;
use crate::api::{DrainRequest, DrainResponse};
use crate::client::Client;
use crate::error::Error;
use crate::text::count as count_of;

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Stop accepting containers on this host and remove its members from DNS, for example before \
                  maintenance.\n\nNew connections go to the app's containers on other hosts as soon as cached DNS answers \
                  expire. Containers on this host keep their addresses and connections until they stop. The host stays \
                  drained until `warren drain --off`, even after a restart."
)]
pub struct DrainArgs {
    /// Accept containers again and restore this host's members in DNS
    #[arg(long)]
    off: bool,
}

pub fn run(client: &Client, args: &DrainArgs, out: &Output) -> Result<ExitCode, Error> {
    let drained: DrainResponse = client.post("/v1/drain", &DrainRequest { draining: !args.off })?;
    out.one(&drained, if drained.draining { "draining" } else { "not draining" }, || vec![text(&drained)]);
    Ok(ExitCode::SUCCESS)
}

fn text(DrainResponse { draining, members, ttl_s }: &DrainResponse) -> String {
    let count = *members;
    let members = count_of(count, "member");
    match (draining, count) {
        (true, 0) => "draining: this host accepts no containers and has no members".to_owned(),
        (true, _) => format!(
            "draining: this host accepts no containers, and DNS omits its {members}; clients may use cached \
             answers for {ttl_s} s"
        ),
        (false, _) => {
            format!("not draining: this host accepts containers, and DNS includes its {members}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_says_how_long_dns_answers_are_cached() {
        let output = |draining, members| text(&DrainResponse { draining, members, ttl_s: 30 });
        assert!(output(true, 5).contains("5 members") && output(true, 5).contains("30 s"));
        assert!(output(true, 0).contains("has no members") && !output(true, 0).contains("30 s"));
        assert!(output(false, 5).starts_with("not draining"));
    }
}
