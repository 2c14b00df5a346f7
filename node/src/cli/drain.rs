//! `warren drain`.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use node_api::client::Client;
use node_api::client::http::segment;
use node_api::{DrainRequest, DrainResponse, DrainedContainer, DrainsRequest};
use node_state::error::{Error, ErrorKind};
use node_state::text::count as count_of;

use super::confirmed;
use super::docker::DockerHost;
use super::output::{Output, note};

/// Enough for the longest timeout, the confirmations and the last answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "warren drain [OPTIONS] [CONTAINER]...\n       warren drain [OPTIONS] --host",
    long_about = "Stop new connections to containers before you stop them, or to this whole host before maintenance.\n\n\
                  With CONTAINER: waits until a successor that is starting can serve. Then stops connections through \
                  stable addresses on every host, removes the container from names that have others, and waits until it \
                  has begun to answer its requests. After --timeout, it drains anyway and warns, unless you give \
                  --require-successor. Exits with 7 if a live host has not confirmed. With several containers, the JSON is a list.\n\nWith --host, or without a container: this \
                  host accepts no containers, and its members leave DNS. It stays drained until \
                  `warren drain --host --off`, even after a restart.\n\nContainers keep their addresses and connections \
                  until they stop."
)]
pub struct DrainArgs {
    /// Names or IDs of containers on this host, or members. One argument may list several, as `docker ps -q` does
    #[arg(value_name = "CONTAINER", value_parser = names)]
    containers: Vec<String>,
    /// Drain the whole host on which you run this
    #[arg(long, conflicts_with = "containers")]
    host: bool,
    /// Undo the drain
    #[arg(long)]
    off: bool,
    /// How long to wait for a successor and for requests, from 0 to 45 [default: 30]
    #[arg(long, value_name = "SECONDS", requires = "containers", conflicts_with_all = ["off", "host"])]
    timeout: Option<u64>,
    /// Drain nothing, and exit with 6, unless a successor is ready within the timeout
    #[arg(long, requires = "containers", conflicts_with_all = ["off", "host"])]
    require_successor: bool,
    #[command(flatten)]
    docker_host: DockerHost,
}

fn names(text: &str) -> Result<String, &'static str> {
    match text.trim() {
        "" => Err("a value is required: name a container, or pass --host to drain the whole host"),
        text => Ok(text.to_owned()),
    }
}

fn request(
    client: &Client,
    args: &DrainArgs,
    containers: Vec<String>,
) -> Result<Vec<DrainedContainer>, Error> {
    let client = client.clone().within(REQUEST_TIMEOUT);
    let draining = !args.off;
    let timeout_s = args.timeout;
    let require_successor = args.require_successor;

    if let [container] = &containers[..] {
        let path = format!("/v1/drain/{}", segment(container));
        return Ok(vec![client.post(&path, &DrainRequest { draining, timeout_s, require_successor })?]);
    }
    client.post("/v1/drains", &DrainsRequest { containers, draining, timeout_s, require_successor })
}

fn drain_containers(client: &Client, args: &DrainArgs, out: &Output) -> Result<ExitCode, Error> {
    let asked =
        Vec::from_iter(args.containers.iter().flat_map(|text| text.split_whitespace()).map(str::to_owned));
    let draining = !args.off;
    // The agent knows Docker's containers only by name.
    let by_name = |text: &String| {
        let is_id = text.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id.then(|| args.docker_host.netns(text).ok()).flatten().map_or(text.clone(), |found| found.name)
    };
    let all: Vec<DrainedContainer> = match request(client, args, asked.clone()) {
        Err(error) if error.kind == ErrorKind::NotFound => {
            request(client, args, asked.iter().map(by_name).collect())?
        }
        all => all?,
    };
    BTreeSet::from_iter(all.iter().flat_map(|of| &of.notes)).into_iter().for_each(|text| note(text));
    let state = if draining { "drained" } else { "no longer drained" };
    let text = || {
        Vec::from_iter(
            all.iter()
                .flat_map(|of| confirmed::lines(&format!("{} is {state}", of.container), &of.confirmed)),
        )
    };
    let names = Vec::from_iter(all.iter().map(|of| of.container.as_str())).join("\n");
    match &all[..] {
        [one] if asked.len() == 1 => out.one(one, &names, text),
        _ => out.one(&all, &names, text),
    }
    let unconfirmed = all.iter().find(|of| !of.confirmed.missing.is_empty());
    Ok(unconfirmed.map_or(ExitCode::SUCCESS, |of| confirmed::exit_code(&of.confirmed)))
}

pub fn run(client: &Client, args: &DrainArgs, out: &Output) -> Result<ExitCode, Error> {
    if !args.containers.is_empty() {
        return drain_containers(client, args, out);
    }
    let drained: DrainResponse = client.post(
        "/v1/drain",
        &DrainRequest { draining: !args.off, timeout_s: None, require_successor: false },
    )?;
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
