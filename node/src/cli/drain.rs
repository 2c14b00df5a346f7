//! `warren drain`.

use std::process::ExitCode;

use super::confirmed;
use super::docker::DockerHost;
use super::output::{Output, note};
use crate::api::{DrainRequest, DrainResponse, DrainedContainer};
use crate::client::Client;
use crate::client::http::segment;
use crate::error::{Error, ErrorKind};
use crate::text::count as count_of;

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Stop new connections to a container before you stop it, or to this whole host before maintenance.\n\n\
                  With CONTAINER: returns when no host sends it new connections through a stable address, and removes it \
                  from names that have other containers. Exits with 7 if a live host has not confirmed that.\n\nWithout: \
                  this host accepts no containers, and its members leave DNS. It stays drained until `warren drain --off`, \
                  even after a restart.\n\nContainers keep their addresses and connections until they stop."
)]
pub struct DrainArgs {
    /// The name or ID of a container on this host, or a member [default: the whole host]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    container: Option<String>,
    /// Undo the drain
    #[arg(long)]
    off: bool,
    #[command(flatten)]
    docker_host: DockerHost,
}

pub fn run(client: &Client, args: &DrainArgs, out: &Output) -> Result<ExitCode, Error> {
    if let Some(container) = &args.container {
        let drain = |name: &str| {
            client.post(&format!("/v1/drain/{}", segment(name)), &DrainRequest { draining: !args.off })
        };
        let drained: DrainedContainer = drain(container).or_else(|error| {
            // The agent knows Docker's containers only by name.
            let is_id =
                error.kind == ErrorKind::NotFound && container.bytes().all(|byte| byte.is_ascii_hexdigit());
            drain(&is_id.then(|| args.docker_host.netns(container).ok()).flatten().ok_or(error)?.name)
        })?;
        drained.notes.iter().for_each(|text| note(text));
        let what =
            format!("{} is {}", drained.container, if args.off { "no longer drained" } else { "drained" });
        out.one(&drained, &drained.container, || confirmed::lines(&what, &drained.confirmed));
        return Ok(confirmed::exit_code(&drained.confirmed));
    }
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
