//! The names of release 0.1.0 in JSON and in metrics. They are added to the finished output, so no other code knows them.
//! The commands are in `cli/deprecated.rs`. Pure.

use std::fmt::Write as _;

use serde_json::{Map, Value};

/// JSON fields: today's name, the old name, and a field beside it that identifies the object.
pub(crate) const FIELDS: [(&str, &str, &str); 20] = [
    ("liveness", "standing", "draining"),
    ("conflict", "contested", "member"),
    ("local_members", "here", "vni"),
    ("created_here", "made_here", "vni"),
    ("cooling_down", "released", "ordinals"),
    ("retained", "ghosts", "ordinals"),
    ("conflicts", "contested", "ordinals"),
    ("ordinal_conflicts", "ordinals_contested", "ordinals"),
    ("nameserver", "name_server", "certificate_expires"),
    ("restarts", "replaced", "listeners"),
    ("received_bytes", "received", "sessions"),
    ("sent_bytes", "sent", "sessions"),
    ("dns_queries", "queries", "members"),
    ("received_bytes_per_s", "received_per_s", "sent_bytes_per_s"),
    ("sent_bytes_per_s", "sent_per_s", "received_bytes_per_s"),
    ("dns_queries_per_s", "queries_per_s", "members"),
    ("result", "answer", "bytes"),
    ("rtt_us", "micros", "median_us"),
    ("hosts", "others", "drift"),
    ("failed_step", "broken", "steps"),
];

/// Words inside those fields and in old labels: today's, and the old one.
const WORDS: [(&str, &str); 10] = [
    ("alive", "answering"),
    ("restarting", "away"),
    ("suspect", "late"),
    ("expired", "gone"),
    ("rtt_us", "micros"),
    ("timeout", "silent"),
    ("failed", "refused"),
    ("dns", "name"),
    ("fdb", "row"),
    ("ping", "echo"),
];

/// Metrics without the prefix `warren_`: today's name, and the old one.
pub(crate) const METRICS: [(&str, &str); 12] = [
    ("convergence_duration_seconds", "convergence_seconds"),
    ("dns_queries_dropped_total", "dns_dropped_total"),
    ("dns_query_duration_seconds", "dns_duration_seconds"),
    ("dns_queries_forwarded_total", "dns_forwarded_total"),
    ("engine_objects", "engine_held"),
    ("engine_restarts_total", "engine_replaced_total"),
    ("gossip_pushes_total", "frames_total"),
    ("gossip_messages_dropped_total", "gossip_dropped_total"),
    ("gossip_connections_rejected_total", "gossip_rejected_total"),
    ("wireguard_handshake_age_seconds", "peer_handshake_age_seconds"),
    ("records_rejected_total", "records_quarantined_total"),
    ("gossip_snapshots_total", "snapshots_total"),
];

/// Labels: the metric, today's label, and the old one.
pub(crate) const LABELS: [(&str, &str, &str); 2] =
    [("hosts", "liveness", "state"), ("attach_duration_seconds", "source", "surface")];

fn old_word(word: &str) -> &str {
    WORDS.iter().find(|(new, _)| *new == word).map_or(word, |(_, old)| old)
}

/// Adds the old fields everywhere in a document. Returns whether there were any. In an OpenAPI description, the
/// properties of a schema have the same names, and the copies are marked as deprecated.
pub fn add_fields(value: &mut Value) -> bool {
    add_fields_in(value, false)
}

fn add_fields_in(value: &mut Value, is_schema: bool) -> bool {
    let mut has_added = false;
    match value {
        Value::Array(values) => values.iter_mut().for_each(|value| has_added |= add_fields_in(value, false)),
        Value::Object(object) => {
            object.iter_mut().for_each(|(key, value)| has_added |= add_fields_in(value, key == "properties"));
            for (new, old, beside) in FIELDS {
                let Some(value) = object.get(new).filter(|_| object.contains_key(beside)) else { continue };
                let description = format!("Deprecated: the form of `{new}` in release 0.1.0.");
                let schema = || serde_json::json!({ "deprecated": true, "description": description });
                object.insert(old.to_owned(), if is_schema { schema() } else { old_form(new, value) });
                has_added = true;
            }
        }
        _ => {}
    }
    has_added
}

/// The value of a field in the old words. Names of hosts and networks stay as they are.
fn old_form(field: &str, value: &Value) -> Value {
    match (field, value) {
        ("liveness" | "failed_step" | "result" | "vxlan", Value::String(word)) => old_word(word).into(),
        ("result" | "vxlan", Value::Object(ping)) => ping
            .iter()
            .map(|(key, value)| (old_word(key).to_owned(), value.clone()))
            .collect::<Map<_, _>>()
            .into(),
        ("hosts", Value::Array(hosts)) => hosts.iter().map(|host| old_form("hosts", host)).collect(),
        ("hosts", Value::Object(host)) => {
            host.iter().map(|(key, value)| (key.clone(), old_form(key, value))).collect::<Map<_, _>>().into()
        }
        _ => value.clone(),
    }
}

/// Adds the old metrics and labels to OpenMetrics text that has no `# EOF` yet.
pub(crate) fn add_metrics(text: &str) -> String {
    let (mut current, mut copies, mut family) = (String::with_capacity(text.len()), String::new(), "");
    for line in text.lines() {
        if let Some(help) = line.strip_prefix("# HELP warren_") {
            family = help.split(' ').next().unwrap_or_default();
        }
        let label = LABELS.iter().filter(|(metric, ..)| *metric == family).find_map(|(_, new, old)| {
            let (before, rest) = line.split_once(&format!("{new}=\""))?;
            Some(format!("{before}{old}=\"{}\",{new}=\"{rest}", old_word(rest.split('"').next()?)))
        });
        let _ = writeln!(current, "{}", label.as_deref().unwrap_or(line));
        // The family of a counter is named without the suffix.
        let stem = |name: &'static str| name.trim_end_matches("_total");
        if let Some((new, old)) = METRICS.iter().find(|(new, _)| stem(new) == family) {
            let _ = match line.starts_with("# HELP") {
                true => writeln!(copies, "# HELP warren_{} Deprecated: use warren_{new}.", stem(old)),
                false => writeln!(copies, "{}", line.replacen(family, stem(old), 1)),
            };
        }
    }
    current + &copies
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn old_fields_have_the_old_words_and_names_stay() {
        let mut diagnosis = json!({ "drift": [], "hosts": [{ "host": "dns", "vxlan": { "rtt_us": 5 } }, { "vxlan": "timeout" }] });
        assert!(add_fields(&mut diagnosis));
        assert_eq!(
            diagnosis["others"],
            json!([{ "host": "dns", "vxlan": { "micros": 5 } }, { "vxlan": "silent" }])
        );
        assert_eq!(diagnosis["hosts"][0]["vxlan"], json!({ "rtt_us": 5 }));
        let failed = json!({ "failed": "too long" });
        let mut both =
            json!([{ "bytes": 9000, "result": failed }, { "drift": [], "hosts": [{ "vxlan": failed }] }]);
        assert!(add_fields(&mut both));
        assert_eq!(
            [&both[0]["answer"], &both[1]["others"][0]["vxlan"]],
            [&json!({ "refused": "too long" }); 2]
        );
        let mut hosts = json!([{ "liveness": "restarting", "draining": false }]);
        assert!(add_fields(&mut hosts) && hosts[0]["standing"] == "away");
        assert!(!add_fields(&mut json!({ "hosts": 2, "result": "ok" })));
    }

    #[test]
    fn old_metrics_are_families_of_their_own() {
        let hosts = "# HELP warren_hosts Hosts.\n# TYPE warren_hosts gauge\nwarren_hosts{LABELS} 2\n";
        let restarts = |name: &str, help: &str| {
            format!("# HELP warren_{name} {help}\n# TYPE warren_{name} counter\nwarren_{name}_total 1\n")
        };
        let today = restarts("engine_restarts", "Restarts.");
        assert_eq!(
            add_metrics(&(today.clone() + &hosts.replace("LABELS", "liveness=\"alive\""))),
            today
                + &hosts.replace("LABELS", "state=\"answering\",liveness=\"alive\"")
                + &restarts("engine_replaced", "Deprecated: use warren_engine_restarts_total.")
        );
    }
}
