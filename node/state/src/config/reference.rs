//! Generates `docs/reference/config.md`.

use std::fmt::Write as _;

use schemars::generate::SchemaSettings;
use serde_json::Value;

use super::file::ConfigFile;
use super::sources::KEYS;
use crate::text::markdown::cell;

const INTRODUCTION: &str = "\
# Configuration

The agent reads `/etc/warren/agent.toml`, or the file that `--config` names. `warren up` writes what a host needs:

```toml
region = \"blue-otter\" # set by `warren up`
host = \"host-b\" # set by `warren up`

[gossip]
seeds = [\"192.0.2.1:7946\"] # set by `warren up`
```

Your own additions and changes are preserved. `warren down` removes only the lines with that comment.

The agent [finds this host's address](../operations.md#the-address-of-a-host) by itself, unless you set
`underlay.address`.

A key can also be set by an environment variable (`WARREN_GOSSIP_LISTEN` for `gossip.listen`) or a flag (`--set
gossip.listen=…`). Flags override environment variables, and these override the file. Unknown keys are errors.

`warren agent --check` checks the configuration and reports what is wrong. Changes take effect when the agent restarts,
which pauses only the traffic over links; `warren up` does that. Another `wireguard.backend` pauses all of it.

This file and PEM files may be UTF-8, UTF-16 or Latin-1, with any line endings, and at most 1 MiB. A list of addresses may
also be one string with commas.
";

/// The page of the configuration's reference.
pub fn page() -> String {
    let settings = SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true);
    let schema = settings.into_generator().into_root_schema_for::<ConfigFile>().to_value();
    let mut page = INTRODUCTION.to_owned();
    let mut section = None;
    for key in KEYS {
        let (next, name) = key.rsplit_once('.').map_or((None, *key), |(section, name)| (Some(section), name));
        if next != section || page.len() == INTRODUCTION.len() {
            let title = next.map_or("Top level".to_owned(), |section| format!("`[{section}]`"));
            let about = next.and_then(|section| schema["properties"][section]["description"].as_str());
            let about = about.map(|about| format!("{about}\n\n")).unwrap_or_default();
            let _ = write!(page, "\n## {title}\n\n{about}| key | |\n|---|---|\n");
            section = next;
        }
        let parent = next.map_or(&schema, |section| &schema["properties"][section]);
        let property = &parent["properties"][name];
        let about = property["description"].as_str().unwrap_or_else(|| panic!("{key} has no description"));
        let required = parent["required"].as_array().is_some_and(|required| required.contains(&name.into()));
        let default = match &property["default"] {
            _ if required => " **Required.**".to_owned(),
            Value::Null => String::new(),
            value => format!(" Default: `{value}`"),
        };
        let _ = writeln!(page, "| `{name}` | {}{default} |", cell(about));
    }
    page
}

#[test]
fn every_key_can_be_set_by_a_variable() {
    let settings = SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true);
    let schema = settings.into_generator().into_root_schema_for::<ConfigFile>().to_value();
    let mut keys = Vec::new();
    for (name, property) in schema["properties"].as_object().unwrap() {
        match property["properties"].as_object() {
            Some(section) => keys.extend(section.keys().map(|key| format!("{name}.{key}"))),
            None => keys.push(name.clone()),
        }
    }
    let mut known = KEYS.to_vec();
    known.sort_unstable();
    keys.sort_unstable();
    assert_eq!(known, keys);
}
