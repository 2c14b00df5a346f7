//! Sets configuration keys from flags and environment variables, and formats errors about invalid keys.

use anyhow::Context as _;

/// All configuration keys. A key's environment variable has the prefix `WARREN_`, and underscores instead of dots.
pub(super) const KEYS: &[&str] = &[
    "region",
    "host",
    "state_dir",
    "run_dir",
    "unguarded",
    "ephemeral",
    "gossip.listen",
    "gossip.advertise",
    "gossip.seeds",
    "gossip.seed_tcp_port",
    "gossip.interval_ms",
    "gossip.remote",
    "tls.ca",
    "tls.cert",
    "tls.key",
    "tls.lifetime_s",
    "tls.strict_expiry",
    "underlay.address",
    "underlay.public",
    "underlay.vxlan_port",
    "underlay.mtu",
    "underlay.links",
    "underlay.notrack",
    "relay.enabled",
    "relay.addresses",
    "relay.mbit_max",
    "relay.tcp_port",
    "relay.tcp_listen",
    "dns.zone",
    "dns.ttl_s",
    "dns.listen",
    "dns.upstreams",
    "dns.forward",
    "docker.plugin",
    "docker.socket",
    "watch.sockets",
    "cdi.file",
    "catalog.labels",
    "catalog.limited_hosts",
    "guests.port",
    "nomad.enabled",
    "nomad.reload",
    "nomad.address",
    "nomad.token_file",
    "nomad.ca",
    "nomad.cert",
    "nomad.key",
    "nomad.cni_config_dir",
    "nomad.cni_bin_dir",
    "nomad.subnet",
    "kubernetes.networks",
    "kubernetes.kubeconfig",
    "kubernetes.node",
    "kubernetes.cni_config_dir",
    "kubernetes.cni_bin_dir",
    "api.group",
    "http.listen",
    "wireguard.backend",
    "wireguard.threads",
    "wireguard.rotate_keys_h",
];

pub(super) fn key_of_variable(rest: &str) -> Option<&'static str> {
    KEYS.iter().find(|key| key.replace('.', "_").to_uppercase() == rest).copied()
}

/// Sets a key from `text`. The text is parsed as TOML if possible, and is otherwise treated as a comma-separated list
/// or a string.
pub(super) fn set(table: &mut toml::Table, key: &str, text: &str) -> anyhow::Result<()> {
    let value = match text.parse::<toml::Value>() {
        // A name may look like a number or a date.
        Ok(value) if !value.is_str() && ["region", "host", "api.group"].contains(&key) => text.into(),
        Ok(value) => value,
        Err(_) if ["seeds", "upstreams", "sockets"].iter().any(|list| key.ends_with(list)) => {
            toml::Value::Array(
                text.split(',')
                    .map(|s| s.trim().to_owned())
                    .filter(|s| !s.is_empty())
                    .map(toml::Value::String)
                    .collect(),
            )
        }
        Err(_) => toml::Value::String(text.to_owned()),
    };
    let mut place = table;
    let mut parts: Vec<&str> = key.split('.').collect();
    let last = parts.pop().unwrap_or(key);
    for part in parts {
        place = place
            .entry(part)
            .or_insert_with(|| toml::Value::Table(toml::Table::new()))
            .as_table_mut()
            .with_context(|| format!("`{part}` is not a section"))?;
    }
    place.insert(last.to_owned(), value);
    Ok(())
}

/// Adds the key and its value to serde's error message. If the key is unknown, suggests a similar one.
pub(super) fn explain(error: &toml::de::Error, table: &toml::Table) -> String {
    let message = explain_unknown(error.message());
    let text = error.to_string();
    let Some(key) = text.lines().find_map(|line| line.strip_prefix("in `")?.strip_suffix('`')) else {
        return message;
    };
    let mut parts = key.split('.');
    let first = parts.next().and_then(|part| table.get(part));
    match parts.try_fold(first, |value, part| Some(value?.get(part))).flatten() {
        Some(value) if !value.is_table() => format!("{key} is {value}: {message}"),
        _ => format!("{key}: {message}"),
    }
}

/// Adds the most similar key to serde's "unknown field" message.
fn explain_unknown(message: &str) -> String {
    let mut quoted = message.split('`').skip(1).step_by(2);
    let meant = message
        .starts_with("unknown field")
        .then(|| {
            let unknown = quoted.next()?;
            quoted
                .map(|known| (strsim::damerau_levenshtein(unknown, known), known))
                .filter(|(distance, _)| *distance <= 3 && *distance < unknown.len())
                .min()
        })
        .flatten();
    match meant {
        Some((_, known)) => format!("{message}; did you mean `{known}`?"),
        None => message.to_owned(),
    }
}
