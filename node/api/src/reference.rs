//! `docs/reference/api.md`, generated from the API's OpenAPI description.

use std::fmt::Write as _;

use node_state::text::markdown::{cell, sentences};
use serde_json::Value;

use super::routes::describe;

const INTRODUCTION: &str = "\
# HTTP API

The agent answers HTTP requests on its Unix socket. Requests and responses are JSON:

```sh
curl --unix-socket /run/warren/warren.sock http://warren/v1/status
```

`/metrics`, `/healthz`, `/readyz` and the status page `/` are also served on TCP, at `http.listen`.

Errors are problem details (RFC 9457, see [`Problem`](#problem)) that say what failed and what to do.

[openapi.json](openapi.json) is the machine-readable description, in OpenAPI 3.1. A running agent serves its own description at
`/v1/openapi.json`.
";

pub fn openapi() -> String {
    describe().to_string()
}

pub fn page() -> String {
    let api: Value = serde_json::from_str(&openapi()).unwrap();
    let mut page = INTRODUCTION.to_owned();
    let paths = api["paths"].as_object().unwrap();
    let operations = || {
        paths.iter().flat_map(|(path, item)| {
            let methods = ["get", "put", "post", "patch", "delete"].into_iter();
            methods.filter_map(move |method| Some((method.to_uppercase(), path, item.get(method)?)))
        })
    };
    page += "\n| request | |\n|---|---|\n";
    for (method, path, operation) in operations() {
        let request = format!("{method} {path}");
        let about = cell(text(&operation["description"]));
        let _ = writeln!(page, "| [`{request}`](#{}) | {about} |", anchor(&request));
    }
    for (method, path, operation) in operations() {
        let _ = writeln!(page, "\n## `{method} {path}`\n\n{}", text(&operation["description"]));
        parameters(&mut page, operation);
        answers(&mut page, operation, &api);
    }
    page += "\n## Types\n";
    for (name, schema) in api["components"]["schemas"].as_object().unwrap() {
        let _ = writeln!(page, "\n### {name}\n\n{}", text(&schema["description"]));
        fields(&mut page, schema);
    }
    page
}

/// The anchor of a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn parameters(page: &mut String, operation: &Value) {
    let listed = operation["parameters"].as_array().into_iter().flatten();
    let rows: Vec<String> = listed
        .map(|parameter| {
            let place = if parameter["in"] == "path" { "path" } else { "query" };
            let (name, kind) = (text(&parameter["name"]), kind(&parameter["schema"]));
            format!("| `{name}` | {place} | {kind} | {} |", cell(text(&parameter["description"])))
        })
        .collect();
    if !rows.is_empty() {
        let _ = writeln!(page, "\n| parameter | in | type | |\n|---|---|---|---|\n{}", rows.join("\n"));
    }
    if let Some(body) = operation["requestBody"]["content"]["application/json"].get("schema") {
        let _ = writeln!(page, "\nBody: {}.", kind(body));
    }
}

/// Describes the success response and the possible errors.
fn answers(page: &mut String, operation: &Value, api: &Value) {
    let mut errors = Vec::new();
    for (status, response) in operation["responses"].as_object().unwrap() {
        match response["$ref"].as_str().and_then(|reference| reference.rsplit('/').next()) {
            Some(name) => {
                let about = text(&api["components"]["responses"][name]["description"]);
                errors.push(format!("{status} ({})", about.trim_end_matches('.')));
            }
            None => {
                let content = response["content"].as_object().into_iter().flatten().next();
                let holds = match content {
                    Some((_, media)) if media.get("schema").is_some() => kind(&media["schema"]),
                    Some((media, _)) => format!("`{media}`"),
                    None => String::new(),
                };
                let about = if text(&response["description"]) == text(&operation["description"]) {
                    String::new()
                } else {
                    text(&response["description"]).to_owned()
                };
                let _ = writeln!(page, "\nResponse {status}: {}", sentences([holds, about]));
            }
        }
    }
    if !errors.is_empty() {
        let _ = writeln!(page, "\nErrors: {}.", errors.join(", "));
    }
}

fn fields(page: &mut String, schema: &Value) {
    let required = schema["required"].as_array().cloned().unwrap_or_default();
    let rows: Vec<String> = schema["properties"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, field)| {
            let optional = if required.contains(&name.as_str().into()) { "" } else { ", optional" };
            format!("| `{name}` | {}{optional} | {} |", kind(field), cell(text(&field["description"])))
        })
        .collect();
    if rows.is_empty() {
        let _ = writeln!(page, "\nType: {}.", kind(schema));
    } else {
        let _ = writeln!(page, "\n| field | type | |\n|---|---|---|\n{}", rows.join("\n"));
    }
}

/// A short description of a schema's type.
fn kind(schema: &Value) -> String {
    let list = |kinds: Vec<String>| kinds.join(" or ");
    if let Some(reference) = schema["$ref"].as_str() {
        let name = reference.rsplit('/').next().unwrap_or_default();
        return format!("[`{name}`](#{})", name.to_lowercase());
    }
    if let Some(values) = schema["enum"].as_array() {
        return list(values.iter().map(|value| format!("`{}`", text(value))).collect());
    }
    if let Some(value) = schema["const"].as_str() {
        return format!("`{value}`");
    }
    if let Some(kinds) = schema["anyOf"].as_array().or(schema["oneOf"].as_array()) {
        return list(kinds.iter().map(kind).collect());
    }
    if let Some(kinds) = schema["type"].as_array() {
        let one = |name: &Value| {
            let mut schema = schema.clone();
            schema["type"] = name.clone();
            kind(&schema)
        };
        return list(kinds.iter().map(one).collect());
    }
    match (text(&schema["type"]), text(&schema["format"])) {
        ("array", _) if schema["items"].is_object() => format!("list of {}", kind(&schema["items"])),
        ("object", _) if schema["additionalProperties"].is_object() => {
            format!("map of {}", kind(&schema["additionalProperties"]))
        }
        ("object", _) if schema["properties"].is_object() => {
            let fields = schema["properties"].as_object().into_iter().flatten();
            let fields: Vec<String> =
                fields.map(|(name, field)| format!("`{name}`: {}", kind(field))).collect();
            format!("object with {}", fields.join(", "))
        }
        ("string", format @ ("ipv4" | "ipv6" | "ip" | "date-time")) => format!("string ({format})"),
        ("", _) => "any".to_owned(),
        (name, _) => name.to_owned(),
    }
}
