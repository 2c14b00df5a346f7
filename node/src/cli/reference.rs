//! Generates `docs/reference/cli.md` from the command definitions.

mod tests;

use std::fmt::Write as _;

use clap::Subcommand as _;
use clap::{Arg, Command, CommandFactory as _};
use node_state::text::markdown::{cell, escaped, sentences};

use super::Cli;
use super::deprecated::DeprecatedCommand;

pub(crate) fn page() -> String {
    let mut root = Cli::command();
    root.build();
    let mut commands = Vec::new();
    collect(&root, &mut commands);
    let mut page = String::from("# Command line\n\n| command | |\n|---|---|\n");
    for command in &commands {
        let name = name(command);
        let _ = writeln!(page, "| [`{name}`](#{}) | {} |", name.replace(' ', "-"), first_sentence(command));
    }
    page += "\n## Options of every command\n\n";
    options(&mut page, root.get_arguments().filter(|arg| arg.is_global_set()));
    let exit_codes = root.get_after_help().map(ToString::to_string).unwrap_or_default();
    let _ = writeln!(page, "\n{exit_codes}");
    for command in &commands {
        let usage = (*command).clone().render_usage().to_string();
        let usage = usage.trim_start_matches("Usage: ");
        let _ = writeln!(page, "\n## {}\n\n{}\n\n```text\n{usage}\n```\n", name(command), about(command));
        let own = |arg: &&Arg| !is_of_every_command(&root, arg) && !arg.is_hide_set();
        options(&mut page, command.get_arguments().filter(own));
    }
    page += "\n## Deprecated\n\nThese forms of release 0.1.0 still work.\n\n| command | |\n|---|---|\n";
    for command in
        root.get_subcommands().filter(|command| DeprecatedCommand::has_subcommand(command.get_name()))
    {
        let _ = writeln!(page, "| `{}` | {} |", name(command), cell(&about(command)));
    }
    page += "| `warren region issue --address` | Has no effect. |\n";
    page
}

fn is_of_every_command(root: &Command, arg: &Arg) -> bool {
    arg.is_global_set() && root.get_arguments().any(|common| common.get_id() == arg.get_id())
}

/// Every runnable command, in the order of `warren --help`.
fn collect<'c>(command: &'c Command, found: &mut Vec<&'c Command>) {
    for command in command.get_subcommands().filter(|c| c.get_name() != "help" && !c.is_hide_set()) {
        if !command.is_subcommand_required_set() {
            found.push(command);
        }
        collect(command, found);
    }
}

fn name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or_else(|| command.get_name())
}

fn first_sentence(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    cell(about.split(". ").next().unwrap_or_default())
}

fn about(command: &Command) -> String {
    let about = command.get_long_about().or(command.get_about());
    escaped(&sentences(about.map(ToString::to_string)))
}

fn options<'a>(page: &mut String, arguments: impl Iterator<Item = &'a Arg>) {
    let described = arguments.filter(|arg| !["help", "version"].contains(&arg.get_id().as_str()));
    let rows: Vec<String> = described
        .map(|arg| {
            let short = arg.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
            let code = |values: Vec<&str>| format!("`{}`", values.join("`, `"));
            let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
            let values = arg.get_possible_values();
            let values: Vec<&str> = values.iter().map(|value| value.get_name()).collect();
            let values = if values.is_empty() || !arg.get_action().takes_values() {
                String::new()
            } else {
                format!("One of {}", code(values))
            };
            let default: Vec<&str> =
                arg.get_default_values().iter().filter_map(|value| value.to_str()).collect();
            let default = if default.is_empty() || !arg.get_action().takes_values() {
                String::new()
            } else {
                format!("Default: {}", code(default))
            };
            let variable = arg.get_env().and_then(|name| name.to_str());
            let variable = variable.map(|name| format!("Environment variable: `{name}`")).unwrap_or_default();
            format!("| {short}`{}` | {} |", arg, cell(&sentences([help, values, default, variable])))
        })
        .collect();
    if !rows.is_empty() {
        let _ = writeln!(page, "| option | |\n|---|---|\n{}", rows.join("\n"));
    }
}
