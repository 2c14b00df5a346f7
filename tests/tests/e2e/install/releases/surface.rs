//! What programs can use of a binary, one item per line: commands, flags, configuration keys, routes, JSON fields,
//! metrics and labels.

use std::collections::BTreeSet;

use serde_json::Value;
use tests::Host;
use tests::ids::{AP, PN, PN2};

use super::scene::Scene;

pub type Surface = BTreeSet<String>;

/// `metrics_page` is the generated reference of the same commit: a scrape omits what has not happened.
pub fn describe(scene: &Scene, metrics_page: &str) -> Surface {
    let (host, mut surface) = (&scene.hosts[0], Surface::new());
    commands(host, &[], &mut surface);
    config_keys(host, "", &mut surface);
    outputs(scene, &mut surface);
    routes(&host.warren(&["openapi"]).json(), &mut surface);
    let scrape = host.warren(&["metrics"]).ok().stdout.clone();
    let documented = metrics_page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    for sample in scrape.lines().chain(documented).filter(|line| line.starts_with("warren_")) {
        let name = sample.split(['{', ' ']).next().unwrap();
        let name =
            ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
        let labels = sample.split(['{', '}']).nth(1).into_iter().flat_map(|labels| labels.split(','));
        let labels = labels
            .filter_map(|label| label.trim().split('=').next())
            .filter(|label| !["", "le"].contains(label));
        surface.extend(labels.map(|label| format!("label {name} {label}")).chain([format!("metric {name}")]));
    }
    surface
}

/// Whether the binary accepts a command or a flag that its help may hide.
pub fn accepts(host: &Host, item: &str) -> bool {
    let Some(words) = item.strip_prefix("command ") else { return false };
    let error = host.warren(&[&words.split(' ').collect::<Vec<_>>()[..], &["--help"]].concat()).stderr;
    !error.contains("unexpected argument") && !error.contains("unrecognized subcommand")
}

fn commands(host: &Host, path: &[&str], surface: &mut Surface) {
    let help = host.warren(&[path, &["-h"]].concat()).ok().stdout.clone();
    let item = |word: &str| format!("command {}", [path, &[word]].concat().join(" "));
    let mut heading = "";
    for line in help.lines() {
        let Some(entry) = line.strip_prefix("  ") else {
            heading = if line.is_empty() { heading } else { line };
            continue;
        };
        let names = entry.trim_start().split("  ").next().unwrap();
        let is_command =
            heading.ends_with(':') && !["Example:", "Examples:", "Arguments:"].contains(&heading);
        if names.starts_with('-')
            && heading.to_lowercase().ends_with("options:")
            && line.len() - line.trim_start().len() <= 6
        {
            surface.extend(names.split([',', ' ']).filter(|word| word.starts_with('-')).map(item));
        } else if is_command && !entry.starts_with([' ', '-']) && names != "help" {
            surface.insert(item(names));
            commands(host, &[path, &[names]].concat(), surface);
        }
    }
}

/// The error for an unknown key lists the known ones.
fn config_keys(host: &Host, section: &str, surface: &mut Surface) {
    let (config, unknown) = (host.write_config(), format!("{section}zzzzzzzz=1"));
    let error =
        host.warren(&["agent", "--check", "--config", config.to_str().unwrap(), "--set", &unknown]).stderr;
    let Some((_, known)) = error.split_once("unknown field `zzzzzzzz`, expected") else { return };
    for key in known.lines().next().unwrap().split('`').skip(1).step_by(2) {
        surface.insert(format!("config {section}{key}"));
        if section.is_empty() {
            config_keys(host, &format!("{key}."), surface);
        }
    }
}

fn outputs(scene: &Scene, surface: &mut Surface) {
    let host = &scene.hosts[0];
    let attach = format!(
        "attach --network {PN} --app {AP} --id c0 --netns {}",
        scene.containers[0].netns().path().display()
    );
    let (inspect, env) = (format!("network inspect {PN}"), format!("env --network {PN} c0"));
    let lookup = format!("dns lookup {} --as c0", tests::ids::name(AP, PN));
    let doctor = format!("doctor --config {} --set dns.forward=false", host.write_config().display());
    let fixed = [
        "status",
        "hosts",
        "ps",
        "network ls",
        "events",
        "top --once",
        "ping -c 1 c0 OTHER",
        "explain c0 OTHER",
    ];
    let members = host.warren(&["ps", "-o", "json"]).rows();
    let other = members.iter().find(|row| row["container"].as_str().unwrap().contains("c4")).unwrap();
    let other = other["member"].as_str().unwrap();
    let rules = ["rules ls", "rules suggest", &format!("allow {AP} {AP}:80")]
        .map(|line| format!("{line} --network {PN2}"));
    let newer =
        ["dns ls", "domain-names", "region show", "map"].into_iter().chain(rules.iter().map(String::as_str));
    let newer = newer.filter(|line| accepts(host, &format!("command {line}")));
    for line in fixed.into_iter().chain([&*attach, &inspect, &env, &lookup, &doctor]).chain(newer) {
        let line = line.replace("OTHER", other);
        let words: Vec<&str> = line.split(' ').collect();
        let output = host.warren(&[&words[..], &["-o", "json"]].concat());
        let json = serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
        let name =
            words[..if ["network", "dns", "region", "rules"].contains(&words[0]) { 2 } else { 1 }].join(" ");
        fields(&json, &format!("json {name} "), surface);
    }
    for path in ["/v1/doctor".to_owned(), format!("/v1/ping?from=c0&to={other}")] {
        let json = serde_json::from_str(&host.api("GET", &path, "", b"").unwrap().body).unwrap();
        fields(&json, &format!("route GET {} 2xx ", path.split('?').next().unwrap()), surface);
    }
}

/// Adds the path of every field. Keys that are data, such as names of hosts, are left out.
fn fields(value: &Value, path: &str, surface: &mut Surface) {
    let is_data = [".members_by_host", ".keys", "queries", "queries_per_s", ".statements"]
        .iter()
        .any(|end| path.ends_with(end));
    match value {
        Value::Array(values) => values.iter().for_each(|value| fields(value, &format!("{path}[]"), surface)),
        Value::Object(object) if !is_data => {
            for (key, value) in object {
                surface.insert(format!("{path}.{key}"));
                fields(value, &format!("{path}.{key}"), surface);
            }
        }
        _ => {}
    }
}

fn routes(api: &Value, surface: &mut Surface) {
    for (path, methods) in api["paths"].as_object().unwrap() {
        for (method, operation) in
            methods.as_object().unwrap().iter().filter(|(_, of)| of["responses"].is_object())
        {
            let route = format!("route {} {path}", method.to_uppercase());
            let parameters =
                operation["parameters"].as_array().into_iter().flatten().filter(|of| of["in"] == "query");
            surface.extend(
                parameters.map(|parameter| format!("{route} ?{}", parameter["name"].as_str().unwrap())),
            );
            let successes =
                operation["responses"].as_object().unwrap().iter().filter(|(code, _)| code.starts_with('2'));
            for (part, message) in
                successes.map(|(_, of)| ("2xx", of)).chain([("body", &operation["requestBody"])])
            {
                schema(
                    api,
                    &message["content"]["application/json"]["schema"],
                    &format!("{route} {part} "),
                    surface,
                );
            }
            surface.insert(route);
        }
    }
}

fn schema(api: &Value, of: &Value, path: &str, surface: &mut Surface) {
    if let Some(target) = of["$ref"].as_str() {
        schema(api, api.pointer(&target[1..]).unwrap(), path, surface);
    }
    for form in ["allOf", "anyOf", "oneOf"].iter().filter_map(|key| of[key].as_array()).flatten() {
        schema(api, form, path, surface);
    }
    if of["items"].is_object() {
        schema(api, &of["items"], &format!("{path}[]"), surface);
    }
    for (key, property) in of["properties"].as_object().into_iter().flatten() {
        surface.insert(format!("{path}.{key}"));
        schema(api, property, &format!("{path}.{key}"), surface);
    }
}
