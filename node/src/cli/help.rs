//! The first page of the help. clap lists commands in one column, so this writes the groups itself.

use std::fmt::Write as _;

use clap::Command;

const GROUPS: [(&str, &[&str]); 8] = [
    ("Everyday", &["up", "invite", "status", "ps", "hosts", "network", "down"]),
    ("Connect programs outside of containers", &["forward", "expose", "guest"]),
    ("Restrict traffic", &["allow", "rules"]),
    ("Find problems", &["doctor", "explain", "catalog", "ping", "dns", "events"]),
    ("Watch traffic", &["map", "top", "requests", "metrics"]),
    ("Attach containers by hand", &["attach", "detach", "run", "env"]),
    ("Maintain a region", &["backup", "drain", "region", "rotate-keys", "reset"]),
    ("For other programs", &["agent", "engine", "hook", "cni", "completions", "man", "openapi", "version"]),
];

const EXAMPLE: &str = "  host-a# warren up
  host-b# warren up TOKEN
  host-a# docker run -d --network private --name web nginx
  host-b# docker run --rm --network private curlimages/curl http://web";

/// Makes the help of the root command list its commands in groups.
pub fn grouped(root: Command) -> Command {
    let heading = *root.get_styles().get_header();
    let mut lists = String::new();
    for (title, names) in GROUPS {
        let _ = writeln!(lists, "\n{heading}{title}:{heading:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(lists, "  {:13}{about}", command.get_name());
        }
    }
    let options = format!("{heading}Options:{heading:#}\n{{options}}");
    root.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n{lists}\n{options}{{after-help}}\n\n{heading}Example:{heading:#}\n{EXAMPLE}"
    ))
}
