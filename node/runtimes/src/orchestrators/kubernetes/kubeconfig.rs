//! Reads a kubeconfig file. That happens for each connection, because a kubelet's credentials expire.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::orchestrators::http::{ApiAccess, ApiConnection, TIMEOUT, read_text, within};

pub(super) async fn connect(file: &Path) -> anyhow::Result<ApiConnection> {
    let access = parse(&read_text(file)?, file.parent().unwrap_or(file)).await;
    access.with_context(|| format!("cannot use {}", file.display()))?.connect().await
}

fn text(value: &Value) -> Option<String> {
    value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

async fn parse(yaml: &str, dir: &Path) -> anyhow::Result<ApiAccess> {
    // The parser's message may quote a secret.
    let config: Value = serde_yaml_ng::from_str(yaml)
        .map_err(|error| anyhow!("line {} is not YAML", error.location().map_or(1, |at| at.line())))?;
    let named = |kind: &str, name: &Value| {
        let found = items(&config[format!("{kind}s")]).find(|item| item["name"] == *name);
        found.map(|item| &item[kind]).with_context(|| format!("it has no current {kind}"))
    };
    let context = named("context", &config["current-context"])?;
    let cluster = named("cluster", &context["cluster"])?;
    // A proxy on the node may add the credentials.
    let user = if text(&context["user"]).is_some() { named("user", &context["user"])? } else { &Value::Null };
    let content = |of: &Value, key: &str| match text(&of[format!("{key}-data")]) {
        Some(data) => {
            let bytes = STANDARD
                .decode(String::from_iter(data.split_whitespace()))
                .ok()
                .with_context(|| format!("{key}-data is not base64"))?;
            Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
        }
        None => text(&of[key]).map(|path| read_text(&dir.join(path))).transpose(),
    };
    let issued = within(TIMEOUT, run_helper(&user["exec"], dir)).await?;
    Ok(ApiAccess {
        url: text(&cluster["server"]).context("its cluster has no server")?,
        server_name: text(&cluster["tls-server-name"]),
        ca: content(cluster, "certificate-authority")?,
        is_insecure: cluster["insecure-skip-tls-verify"] == true,
        cert: content(user, "client-certificate")?.or(text(&issued["clientCertificateData"])),
        key: content(user, "client-key")?.or(text(&issued["clientKeyData"])),
        token: content(user, "tokenFile")?.or(text(&user["token"])).or(text(&issued["token"])),
    })
}

/// The credentials from a user's `exec` program, if it has one.
async fn run_helper(exec: &Value, dir: &Path) -> anyhow::Result<Value> {
    let Some(program) = text(&exec["command"]) else { return Ok(Value::Null) };
    let request = json!({ "apiVersion": exec["apiVersion"], "kind": "ExecCredential", "spec": { "interactive": false } });
    let output = tokio::process::Command::new(if program.contains('/') {
        dir.join(&program)
    } else {
        program.clone().into()
    })
    .args(items(&exec["args"]).filter_map(Value::as_str))
    .envs(items(&exec["env"]).filter_map(|of| of["name"].as_str().zip(of["value"].as_str())))
    .env("KUBERNETES_EXEC_INFO", request.to_string())
    .stdin(Stdio::null())
    .kill_on_drop(true)
    .output();
    let output = output.await.with_context(|| format!("cannot run {program}"))?;
    ensure!(output.status.success(), "{program} ended with {}", output.status);
    let answer: Value =
        serde_json::from_slice(&output.stdout).ok().with_context(|| format!("{program} printed no JSON"))?;
    Ok(answer["status"].clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "current-context: b\r\nclusters:\n- {name: c, cluster: {server: 'https://[::1]:6443', certificate-authority-data: Y2E=}}\n\
        contexts:\n- {name: a, context: {}}\n- {name: b, context: {cluster: c, user: u}}\nusers:\n- name: u\n  user: ";

    #[tokio::test]
    async fn each_kind_of_token_is_read_and_none_is_echoed() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "secret").unwrap();
        for user in [
            "{token: secret}",
            "{tokenFile: file}",
            r#"{exec: {command: echo, args: ['{"status":{"token":"secret"}}']}}"#,
        ] {
            let access = parse(&format!("{FILE}{user}"), dir.path()).await.unwrap();
            assert_eq!([access.ca.unwrap(), access.token.unwrap()], ["ca", "secret"], "{user}");
        }
        for user in
            ["{token: 'secret", "{client-key-data: secret!}", "{exec: {command: echo, args: [secret]}}"]
        {
            let error = parse(&format!("{FILE}{user}"), dir.path()).await.err().unwrap();
            assert!(!format!("{error:#}").contains("secret"), "{error:#}");
        }
    }
}
