//! The command line.

mod agent;
mod backup;
mod catalog;
mod choices;
mod config;
mod confirmed;
mod deprecated;
mod dns;
mod docker;
mod doctor;
mod down;
mod drain;
mod engine;
mod explain;
mod expose;
mod forward;
mod guest;
mod help;
mod hosts;
mod invite;
mod map;
mod members;
mod network;
pub(crate) mod output;
mod ping;
#[cfg(test)]
pub(crate) mod reference;
mod region;
mod reset;
mod rotate_keys;
mod rules;
mod run;
mod show;
mod top;
mod units;
mod up;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use node_api as api;
use node_api::client::Client;
use node_runtimes::{cni, hook, netavark};
use node_state::config::DEFAULT_SOCKET;
use node_state::error::Error;
use node_state::metrics::text_format;
use node_state::text::quotable;

/// Private networks for containers, without a controller.
#[derive(Debug, Parser)]
#[command(name = "warren", version, max_term_width = 100, arg_required_else_help = true)]
#[command(
    after_help = "Exit codes: 0 ok, 1 failed, 2 usage, 3 agent unreachable, 4 not found, 5 permission denied, \
                        6 conflict, 7 degraded, 124 timeout."
)]
struct Cli {
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value = "table", help_heading = "Global options")]
    output: output::Format,
    /// The agent's API socket [default: /run/warren/warren.sock]
    #[arg(long, global = true, env = "WARREN_SOCKET", help_heading = "Global options")]
    socket: Option<PathBuf>,
    #[command(subcommand)]
    command: RootCommand,
}

#[derive(Debug, Subcommand)]
enum RootCommand {
    /// Set up this machine as a host in a region
    Up(up::UpArgs),
    /// Leave the region and remove what `warren up` created
    Down(down::DownArgs),
    /// Write this host's keys and state to a file, for `warren up --restore`
    Backup(backup::BackupArgs),
    /// Run this host's agent
    Agent(agent::AgentArgs),
    /// Run the engine: it holds the sockets of this host's containers. The agent starts it
    Engine(engine::EngineArgs),
    /// Manage the certificates of a region and its hosts, or expel a host
    #[command(subcommand)]
    Region(region::RegionCommand),
    /// Print a token that lets a new host join the region; list or withdraw tokens
    #[command(
        long_about = "Print a token that lets a new host join the region: `warren up TOKEN`.\n\nAnyone with the token \
                      can join until it is used, expires or is withdrawn, so treat it like a password. Only hosts that can issue \
                      certificates print tokens; on any other host, the error lists those that can."
    )]
    Invite(invite::InviteArgs),
    /// Attach a container to a private network
    Attach(members::AttachArgs),
    /// Detach a container from a private network
    Detach(members::DetachArgs),
    /// Run a command in its own network namespace, attached to a private network
    Run(run::RunArgs),
    /// Forward a port of this host into a private network
    Forward(forward::ForwardArgs),
    /// Give a database or another service outside of containers a name in a private network
    Expose(expose::ExposeArgs),
    /// Let a laptop or a phone join private networks with the WireGuard app
    #[command(visible_alias = "guests")]
    Guest(guest::GuestArgs),
    /// Run a stored forward. The agent starts it
    #[command(hide = true)]
    ServeForward(forward::commands::ServeForwardArgs),
    /// Allow an app to connect to another
    Allow(rules::AllowArgs),
    /// List, remove, apply and suggest the rules between apps
    #[command(visible_alias = "rule")]
    Rules(rules::RulesArgs),
    /// List attached containers
    Ps(show::PsArgs),
    /// List the region's hosts, add one over SSH, or remove a dead one
    #[command(name = "hosts", visible_alias = "host")]
    Hosts(hosts::HostsArgs),
    /// List, create, inspect, update and remove networks
    #[command(name = "network", visible_alias = "networks")]
    Networks(network::NetworkArgs),
    /// Show agent and region status
    Status(show::StatusArgs),
    /// Check this host for problems
    Doctor(doctor::DoctorArgs),
    /// Stop new connections to a container, or to this whole host
    Drain(drain::DrainArgs),
    /// Give this host's members new WireGuard keys
    RotateKeys(rotate_keys::RotateKeysArgs),
    /// Find out why one container cannot reach another
    Explain(explain::ExplainArgs),
    /// Show which containers a proxy on this host sees, and why others are missing
    Catalog(catalog::CatalogArgs),
    /// Ping a container through its private network
    Ping(ping::PingArgs),
    /// Show live traffic of this host's members
    Top(top::TopArgs),
    /// Show which apps talk to each other
    Map(map::MapArgs),
    /// Show the latest HTTP requests to an app
    Requests(map::RequestsArgs),
    /// Show recent events on this host
    Events(show::EventsArgs),
    /// Print the agent's metrics in OpenMetrics format
    Metrics {
        /// Use Prometheus's older text format, which `promtool check metrics` reads
        #[arg(long)]
        prometheus: bool,
    },
    /// Print the environment variables of a member, for example for `docker run --env-file`
    Env(members::EnvArgs),
    /// List and resolve private names
    #[command(subcommand)]
    Dns(dns::DnsCommand),
    /// Attach or detach a container as an OCI hook (`createRuntime` and `poststop`)
    Hook(hook::HookArgs),
    /// Run as a CNI plugin; the default if CNI_COMMAND is set and there are no arguments
    Cni,
    /// Remove everything the agent created on this host; stop the agent first
    Reset(reset::ResetArgs),
    /// Print a shell completion script
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Print the OpenAPI 3.1 description of the agent's API
    Openapi,
    /// Print the manual page, or write the pages of all commands into a directory
    Man {
        /// The directory
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Write the systemd units into a directory. `make install` runs it
    #[command(hide = true)]
    WriteUnits(units::WriteUnitsArgs),
    /// Print the version
    Version,
    #[command(flatten)]
    Deprecated(deprecated::DeprecatedCommand),
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    output::exit_code(run_plugin_or_command())
}

fn run_plugin_or_command() -> ExitCode {
    if cni::is_asked() {
        return cni::run(|line| output::Output::new(output::Format::Json).line(line));
    }
    if netavark::is_asked() {
        return netavark::run(|line| output::Output::new(output::Format::Json).line(line));
    }
    run_with(std::env::args_os())
}

fn run_with(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let matches = help::grouped(Cli::command()).try_get_matches_from(arguments);
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => return print_usage(&error),
    };
    match dispatch(cli) {
        Ok(code) => code,
        Err(error) => {
            output::error(&error);
            ExitCode::from(error.kind.exit_code())
        }
    }
}

/// Prints the help or the version, or else exits with a usage error.
fn print_usage(error: &clap::Error) -> ExitCode {
    if !error.use_stderr() {
        output::check_write(error.print());
        return ExitCode::SUCCESS;
    }

    // clap quotes the wrong argument.
    let text = error.to_string();
    let shown = quotable(&text);
    if text.starts_with("error") && shown != text {
        clap::Error::raw(error.kind(), shown.trim_start_matches("error: ")).exit()
    }
    error.exit()
}

fn dispatch(cli: Cli) -> Result<ExitCode, Error> {
    let client = Client::new(cli.socket.clone().unwrap_or_else(|| DEFAULT_SOCKET.into()));
    let out = output::Output::new(cli.output);
    match cli.command {
        RootCommand::Up(args) => up::run(args, out),
        RootCommand::Down(args) => down::run(&args, &out),
        RootCommand::Backup(args) => backup::run(&client, &args, &out),
        RootCommand::Agent(args) => agent::run(args),
        RootCommand::Engine(args) => engine::run(args),
        RootCommand::Reset(args) => reset::run(args),
        RootCommand::Region(command) => region::run(&client, command, &out),
        RootCommand::Invite(args) => invite::run(&client, &args, &out),
        RootCommand::Attach(args) => members::attach(&client, args, &out),
        RootCommand::Detach(args) => members::detach(&client, args, &out),
        RootCommand::Run(args) => run::run(&client, args),
        RootCommand::Forward(args) => forward::run(&client, args, &out),
        RootCommand::Expose(args) => expose::run(&client, args, &out),
        RootCommand::Guest(args) => guest::run(&client, &args, &out),
        RootCommand::ServeForward(args) => forward::commands::serve(&client, &args, &out),
        RootCommand::Allow(args) => rules::allow(&client, &args, &out),
        RootCommand::Rules(args) => rules::run(&client, &args, &out),
        RootCommand::Ps(args) => show::ps(&client, &args, &out),
        RootCommand::Hosts(args) => hosts::run(&client, &args, &out),
        RootCommand::Networks(args) => network::run(&client, &args, &out),
        RootCommand::Status(args) => show::status(&client, &args, &out),
        RootCommand::Drain(args) => drain::run(&client, &args, &out),
        RootCommand::RotateKeys(args) => rotate_keys::run(&client, args, &out),
        RootCommand::Doctor(args) => doctor::run(cli.socket, &args, &out),
        RootCommand::Metrics { prometheus } => {
            let mut text = client.text("/metrics")?;
            if prometheus {
                text = text_format::from_openmetrics(&text);
            }
            text.lines().for_each(|line| out.line(line));
            Ok(ExitCode::SUCCESS)
        }
        RootCommand::Explain(args) => explain::run(&client, &args, &out),
        RootCommand::Catalog(args) => catalog::run(&client, &args, &out),
        RootCommand::Ping(args) => ping::run(&client, &args, &out),
        RootCommand::Top(args) => top::run(&client, &args, &out),
        RootCommand::Map(args) => map::map(&client, &args, &out),
        RootCommand::Requests(args) => map::requests(&client, &args, &out),
        RootCommand::Events(args) => show::events(&client, &args, &out),
        RootCommand::Env(args) => members::env(&client, args, &out),
        RootCommand::Dns(command) => dns::run(&client, command, &out),
        RootCommand::Hook(args) => hook::run(&client, &args),
        RootCommand::Cni => Ok(cni::run(|line| out.line(line))),
        RootCommand::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "warren", &mut script);
            output::write(script);
            Ok(ExitCode::SUCCESS)
        }
        RootCommand::Openapi => {
            let description = api::describe().to_string();
            description.lines().for_each(|line| out.line(line));
            Ok(ExitCode::SUCCESS)
        }
        RootCommand::Deprecated(command) => deprecated::run(&client, command, &out),
        RootCommand::Man { dir } => man(dir.as_deref()),
        RootCommand::WriteUnits(args) => units::run(&args),
        RootCommand::Version => {
            out.line(crate::setup::delivery::VERSION);
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn man(dir: Option<&Path>) -> Result<ExitCode, Error> {
    match dir {
        Some(dir) => clap_mangen::generate_to(Cli::command(), dir).map_err(|error| {
            Error::failed(format!("cannot write manual pages to {}: {error}", dir.display()))
        })?,
        None => output::check_write(clap_mangen::Man::new(Cli::command()).render(&mut std::io::stdout())),
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_help_lists_every_command_once_and_own_options_first() {
        let mut root = help::grouped(Cli::command());
        let text = root.render_help().to_string();
        assert!(text.trim_end().ends_with("http://web"), "the example stays on the screen: {text}");
        for command in root.get_subcommands().filter(|command| command.get_name() != "help") {
            let lines = text.lines().filter(|line| line.starts_with(&format!("  {}  ", command.get_name())));
            assert_eq!(lines.count(), usize::from(!command.is_hide_set()), "{}", command.get_name());
        }
        let up = root.try_get_matches_from(["warren", "up", "--help"]).unwrap_err().to_string();
        assert!(up.find("--vxlan-port").unwrap() < up.find("--output").unwrap(), "{up}");
    }
}
