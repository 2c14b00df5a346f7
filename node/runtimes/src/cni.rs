//! The CNI plugin (CNI specification 1.1). The runtime runs `warren` with environment variables and the configuration
//! on standard input. On its own, the plugin creates the container's only interface; chained after another plugin, it
//! adds another interface.

mod check;
pub mod deferred;
mod input;
mod names;
mod orchestrated;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use gossip::id::{AppId, IdOrName, NetworkId, ProcessType};
use node_api::client::{Client, member_path};
use node_api::{MemberRow, Status};
use node_features::members::attach::{AttachOptions, AttachResponse, Balance, Netns};
use node_state::error::{Error, ErrorKind};
use serde_json::{Value, json};

use self::deferred::DetachNote;
use self::input::{Attachment, KEYS, NetworkConfig};
use super::hints::Caller;
use super::orchestrators::cni_lists::VERSIONS;
use super::{spelling, warn};

/// What release 0.1.0 put before the container ID to name an attachment.
const OLD_PREFIX: &str = "cni-";

/// How long ADD waits for an agent to start. Nomad tries three times, and the kubelet for ever.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long DEL and CHECK wait for an answer before they go on without the agent. systemd accepts connections for an agent that
/// fails to start.
const BRIEF: Duration = Duration::from_secs(5);

/// Error codes of the specification.
const UNSUPPORTED_VERSION: u32 = 1;
const BAD_ENVIRONMENT: u32 = 4;
const UNDECODABLE: u32 = 6;
const BAD_CONFIG: u32 = 7;
const TRY_AGAIN: u32 = 11;
const UNAVAILABLE: u32 = 50;
/// The base of plugin-specific error codes. The error's exit code is added to it.
const OWN: u32 = 100;

/// An error in the protocol's format.
#[derive(Debug)]
struct CniError {
    code: u32,
    message: String,
    details: String,
}

impl CniError {
    fn new(code: u32, message: impl Into<String>) -> CniError {
        CniError { code, message: message.into(), details: String::new() }
    }

    /// Adds warnings, which may explain the error.
    fn with_details(self, warnings: Vec<String>) -> CniError {
        let details: Vec<String> =
            [self.details].into_iter().chain(warnings).filter(|text| !text.is_empty()).collect();
        CniError { details: details.join("; "), ..self }
    }
}

impl From<Error> for CniError {
    fn from(error: Error) -> CniError {
        let error = Caller::Cni.reword(error);
        let code = match error.kind {
            ErrorKind::NoAgent | ErrorKind::Unavailable | ErrorKind::Timeout => TRY_AGAIN,
            ErrorKind::Invalid => BAD_CONFIG,
            kind => OWN + u32::from(kind.exit_code()),
        };
        CniError { code, message: error.message, details: error.hint.unwrap_or_default() }
    }
}

/// Whether this process was started as a CNI plugin.
pub fn is_asked() -> bool {
    std::env::args_os().len() == 1 && std::env::var_os("CNI_COMMAND").is_some()
}

/// Handles the runtime's call.
pub fn run(print: impl Fn(&str)) -> ExitCode {
    let environment: BTreeMap<String, String> =
        node_state::text::environment().filter(|(name, _)| name.starts_with("CNI_")).collect();
    let read = gossip::text_file::read(std::io::stdin());
    let read = read.map_err(|e| CniError::new(UNDECODABLE, format!("cannot read standard input: {e}")));
    let config = read.and_then(|text| config(&text, &environment));
    let version = config.as_ref().map_or("1.0.0", |config| config.cni_version.as_str()).to_owned();
    match config.and_then(|config| Invocation { environment, config }.answer()) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(answer)) => {
            print(&answer.to_string());
            ExitCode::SUCCESS
        }
        Err(CniError { code, message, details }) => {
            let error = json!({ "cniVersion": version, "code": code, "msg": message, "details": details });
            print(&error.to_string());
            ExitCode::FAILURE
        }
    }
}

fn config(text: &str, environment: &BTreeMap<String, String>) -> Result<NetworkConfig, CniError> {
    // Only VERSION may come without a configuration.
    let text = if text.trim().is_empty() && environment.get("CNI_COMMAND").is_some_and(|c| c == "VERSION") {
        "{}"
    } else {
        text
    };
    let mut config: NetworkConfig = serde_json::from_str(text)
        .map_err(|e| CniError::new(UNDECODABLE, format!("invalid configuration: {e}")))?;
    if config.cni_version.is_empty() {
        config.cni_version = "0.3.1".to_owned();
    }
    Ok(config)
}

/// The options of the new member.
#[derive(Debug, PartialEq)]
struct MemberOptions {
    app: IdOrName<AppId>,
    process: ProcessType,
    /// The required ordinal.
    ordinal: Option<u32>,
    /// The preferred ordinal, used if it is free.
    index: Option<u32>,
    balance: Option<Balance>,
}

struct Invocation {
    environment: BTreeMap<String, String>,
    config: NetworkConfig,
}

impl Invocation {
    fn answer(&self) -> Result<Option<Value>, CniError> {
        let command = self.variable("CNI_COMMAND")?;
        if command == "VERSION" {
            let newest = VERSIONS[VERSIONS.len() - 1];
            return Ok(Some(json!({ "cniVersion": newest, "supportedVersions": VERSIONS })));
        }
        let version = self.config.cni_version.as_str();
        if !VERSIONS.contains(&version) {
            let message =
                format!("CNI {version} is not supported; supported versions: {}", VERSIONS.join(", "));
            return Err(CniError::new(UNSUPPORTED_VERSION, message));
        }
        match command {
            "ADD" | "DEL" | "CHECK" | "GC" | "STATUS"
                if let Some(orchestrator) = self.config.orchestrator =>
            {
                self.answer_for(orchestrator, command)
            }
            "ADD" => self.add().map(Some).map_err(|error| error.with_details(self.ignored())),
            "DEL" => self.delete().map(|()| None),
            "CHECK" => self.check(&self.member()?).map(|()| None),
            "GC" => self.collect().map(|()| None),
            "STATUS" => self.status().map(|()| None),
            other => Err(CniError::new(
                BAD_ENVIRONMENT,
                format!("CNI_COMMAND is {other:?}: expected ADD, DEL, CHECK, GC, STATUS or VERSION"),
            )),
        }
    }

    fn add(&self) -> Result<Value, CniError> {
        let (options, network) = (self.options()?, self.network()?);
        let mut request = self.request(&options)?;
        if self.config.prev_result.is_none() {
            request.ifname = Some(self.variable("CNI_IFNAME")?.to_owned());
        }
        Ok(self.result(&self.attach(&network, &self.attachment()?, &options, request)?))
    }

    fn request(&self, options: &MemberOptions) -> Result<AttachOptions, CniError> {
        Ok(AttachOptions {
            app: Some(options.app.clone()),
            process: options.process.clone(),
            ordinal: options.ordinal.or(options.index),
            ifname: self.config.ifname.clone(),
            stable_name: names::stable(&self.arguments()),
            warnings: self.ignored(),
            balance: options.balance,
            ..AttachOptions::new(Netns::Path(self.variable("CNI_NETNS")?.into()))
        })
    }

    fn attach(
        &self,
        network: &IdOrName<NetworkId>,
        name: &str,
        options: &MemberOptions,
        request: AttachOptions,
    ) -> Result<AttachResponse, CniError> {
        request.warnings.iter().for_each(|text| warn(text));
        DetachNote::new(&self.socket(), network, request.container_id.as_deref().unwrap_or(name)).withdraw();
        // Otherwise the path is more likely wrong.
        let is_expected = self.config.orchestrator.is_some() || self.socket().with_file_name("lock").exists();
        let client = self.client().waiting(if is_expected { START_TIMEOUT } else { Duration::ZERO });
        let attached = match client.attach(network, name, &request) {
            // Retry without the preferred ordinal: the container that this one replaces may still hold it.
            Err(Error { kind: ErrorKind::Conflict, .. })
                if options.ordinal.is_none() && options.index.is_some() =>
            {
                client.attach(network, name, &AttachOptions { ordinal: None, ..request })?
            }
            attached => attached?,
        };
        if attached.container != name {
            return Err(taken(&attached));
        }
        Ok(attached)
    }

    fn options(&self) -> Result<MemberOptions, CniError> {
        let arguments = self.arguments();
        let job = arguments.get("NOMAD_JOB_ID").map(|id| names::parent_job(id));
        self.options_of(job.or(arguments.get("K8S_POD_NAME").map(String::as_str)))
    }

    /// The member's options. Pod annotations override CNI_ARGS, which override Nomad's variables and the configuration.
    /// The app is `named` after its job, pod or owner by default.
    fn options_of(&self, named: Option<&str>) -> Result<MemberOptions, CniError> {
        let arguments = self.arguments();
        let given = |key: &str| {
            let annotation = self.config.runtime_config.annotations.get(&format!("warren.{key}"));
            annotation.or_else(|| arguments.get(&format!("WARREN_{}", key.to_uppercase()))).cloned()
        };
        let bad =
            |what: &str, error: &dyn std::fmt::Display| CniError::new(BAD_CONFIG, format!("{what}: {error}"));
        let app = match (given("app"), &self.config.app, named) {
            (Some(app), ..) => app.parse().map_err(|e| bad("app", &e))?,
            (None, Some(app), _) => app.clone(),
            (None, None, Some(name)) => names::app(name).map_err(|e| bad("app", &e))?,
            (None, None, None) => {
                let message = "the container's app is missing: set \"app\" in the configuration, WARREN_APP in \
                               CNI_ARGS or the annotation warren.app";
                return Err(CniError::new(BAD_CONFIG, message));
            }
        };
        let process = given("type").map(|text| text.parse());
        let process =
            process.or_else(|| arguments.get("NOMAD_GROUP_NAME").map(|group| names::process(group)));
        let process = process.transpose().map_err(|e| bad("type", &e))?;
        // Nomad counts from 0.
        let index: Option<u32> = arguments.get("NOMAD_ALLOC_INDEX").and_then(|index| index.parse().ok());
        Ok(MemberOptions {
            app,
            process: process
                .or_else(|| self.config.process.clone())
                .unwrap_or_else(node_features::members::attach::web),
            ordinal: given("ordinal").map(|text| text.parse().map_err(|e| bad("ordinal", &e))).transpose()?,
            balance: given("balance")
                .map(|text| text.parse::<Balance>().map_err(|e| bad("balance", &e)))
                .transpose()?,
            index: index.and_then(|index| index.checked_add(1)),
        })
    }

    /// Warnings about keys, arguments and annotations that look like warren's, but are not.
    fn ignored(&self) -> Vec<String> {
        let is_orchestrated = self.config.orchestrator.is_some();
        let is_unknown =
            |key: &&String| !(is_orchestrated && ["networks", "warren.network"].contains(&key.as_str()));
        let keys = self.config.others.keys().filter(is_unknown).filter_map(|key| {
            Some(format!("the key {key:?} is ignored: did you mean {:?}?", spelling::resembled(key, &KEYS)?))
        });
        let known = ["WARREN_APP", "WARREN_TYPE", "WARREN_ORDINAL", "WARREN_BALANCE"];
        let arguments = spelling::unknown("argument", self.arguments().keys(), "WARREN_", &known);
        let known = ["warren.app", "warren.type", "warren.ordinal", "warren.balance"];
        let annotations = self.config.runtime_config.annotations.keys().filter(is_unknown);
        let namespace =
            self.arguments().remove("NOMAD_NAMESPACE").filter(|name| !is_orchestrated && name != "default");
        let shared = "its jobs share their apps with other namespaces; remove this file to get the agent's";
        let keys = keys.chain(namespace.map(|name| format!("the namespace {name} is ignored, so {shared}")));
        let all =
            keys.chain(arguments).chain(spelling::unknown("pod annotation", annotations, "warren.", &known));
        all.map(|text| format!("CNI configuration {}: {text}", self.config.name)).collect()
    }

    /// The result for the next plugin or the runtime.
    fn result(&self, attached: &AttachResponse) -> Value {
        let version = &self.config.cni_version;
        let netns = self.environment.get("CNI_NETNS").cloned().unwrap_or_default();
        let interface = json!({ "name": attached.ifname, "mac": "", "sandbox": netns });
        if let Some(previous) = &self.config.prev_result {
            // Add no address to the result: the other plugin's CHECK would expect it on its own interface.
            let mut result = previous.clone();
            result["cniVersion"] = json!(version);
            match result["interfaces"].as_array_mut() {
                Some(interfaces) => interfaces.push(interface),
                None => result["interfaces"] = json!([interface]),
            }
            return result;
        }
        let mut address = json!({ "address": format!("{}/32", attached.address), "interface": 0 });
        if version.starts_with("0.") {
            address["version"] = json!("4");
        }
        json!({
            "cniVersion": version,
            "interfaces": [interface],
            "ips": [address],
            "routes": [{ "dst": attached.subnet.to_string() }],
            "dns": {
                "nameservers": attached.dns.name_servers(),
                "search": attached.dns.search,
                "options": attached.dns.options,
            },
        })
    }

    fn delete(&self) -> Result<(), CniError> {
        let (network, name) = (self.network()?, self.attachment()?);
        self.detach(&network, &name, &member_path(&network, &name))
    }

    /// Sends DELETE to `path`, or else leaves a note about the container for the agent.
    fn detach(&self, network: &IdOrName<NetworkId>, container: &str, path: &str) -> Result<(), CniError> {
        match self.client().within(BRIEF).delete_if_exists(path) {
            Err(error) if is_absence(&error) => {
                let noted = DetachNote::new(&self.socket(), network, container).write();
                let when =
                    if noted.is_ok() { "when it is back" } else { "once its network namespace is gone" };
                warn(&format!("{error}; the agent detaches the container {when}"));
                Ok(())
            }
            deleted => Ok(deleted?),
        }
    }

    fn check(&self, path: &str) -> Result<(), CniError> {
        let member = match self.client().within(BRIEF).get::<AttachResponse>(path) {
            Err(error) if is_absence(&error) => None,
            member => Some(member?),
        };
        Ok(check::container(self.variable("CNI_NETNS")?, member.as_ref())?)
    }

    /// Detaches the containers of this configuration that the runtime no longer lists. Other configurations may use the
    /// same private network, so their containers are ignored.
    fn collect(&self) -> Result<(), CniError> {
        let valid = self.config.valid.as_deref().ok_or_else(|| {
            CniError::new(
                BAD_CONFIG,
                "the configuration has no \"cni.dev/valid-attachments\": nothing was detached",
            )
        })?;
        let ours = self.prefix()?;
        let names = |v: &Attachment| {
            [format!("{ours}{}:{}", v.container_id, v.ifname), format!("{OLD_PREFIX}{}", v.container_id)]
        };
        let valid: Vec<String> = valid.iter().flat_map(names).collect();
        let members: Vec<MemberRow> = self.client().get("/v1/members")?;
        let mut collected = Ok(());
        for MemberRow { network, container, .. } in members {
            // An old name does not tell its configuration. Release 0.1.0 knew networks only by id.
            let is_old = |name: &str| {
                name.starts_with(OLD_PREFIX) && self.network().is_ok_and(|own| own == network.into())
            };
            let stale =
                container.filter(|name| (name.starts_with(&ours) || is_old(name)) && !valid.contains(name));
            let deleted =
                stale.map(|name| self.client().delete_if_exists(&member_path(&network.into(), &name)));
            // An error does not stop the remaining detaches (CNI specification, "GC").
            collected = collected.and(deleted.unwrap_or(Ok(())));
        }
        Ok(collected?)
    }

    fn status(&self) -> Result<(), CniError> {
        let status: Result<Status, Error> = self.client().get("/v1/status");
        match status {
            Ok(status) if status.ready => Ok(()),
            Ok(status) => Err(CniError::new(UNAVAILABLE, status.problems.join("; "))),
            Err(error) => Err(CniError { code: UNAVAILABLE, ..error.into() }),
        }
    }

    fn client(&self) -> Client {
        Client::new(self.socket())
    }

    fn socket(&self) -> PathBuf {
        self.config.socket.clone().unwrap_or_else(|| node_state::config::DEFAULT_SOCKET.into())
    }

    fn network(&self) -> Result<IdOrName<NetworkId>, CniError> {
        let named = self.config.network.as_deref();
        let named = named.ok_or_else(|| CniError::new(BAD_CONFIG, "the configuration has no \"network\""))?;
        named.parse().map_err(|e| CniError::new(BAD_CONFIG, format!("{e}")))
    }

    fn member(&self) -> Result<String, CniError> {
        Ok(member_path(&self.network()?, &self.attachment()?))
    }

    /// The container name that is sent to the agent. It consists of the three values that identify an attachment in the
    /// CNI specification: configuration name, container ID and interface name.
    fn attachment(&self) -> Result<String, CniError> {
        let (container, ifname) = (self.variable("CNI_CONTAINERID")?, self.variable("CNI_IFNAME")?);
        let (name, old) =
            (format!("{}{container}:{ifname}", self.prefix()?), format!("{OLD_PREFIX}{container}"));
        let is_old =
            self.client().within(BRIEF).get::<AttachResponse>(&member_path(&self.network()?, &old)).is_ok();
        Ok(if is_old { old } else { name })
    }

    /// The prefix of this configuration's attachments. CNI names have no colons.
    fn prefix(&self) -> Result<String, CniError> {
        match self.config.name.as_str() {
            "" => Err(CniError::new(BAD_CONFIG, "the configuration has no \"name\"")),
            name => Ok(format!("cni:{name}:")),
        }
    }

    /// CNI_ARGS: `K=V;K=V`.
    fn arguments(&self) -> BTreeMap<String, String> {
        let text = self.environment.get("CNI_ARGS").map(String::as_str).unwrap_or_default();
        let pairs = text.split(';').filter_map(|pair| pair.split_once('='));
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    fn variable(&self, name: &str) -> Result<&str, CniError> {
        let found = self.environment.get(name).filter(|value| !value.is_empty());
        found.map(String::as_str).ok_or_else(|| CniError::new(BAD_ENVIRONMENT, format!("{name} is not set")))
    }
}

fn is_absence(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::NoAgent | ErrorKind::Timeout) || *error == Error::stopping()
}

/// The error for a second attachment of a container to the same network.
fn taken(attached: &AttachResponse) -> CniError {
    let AttachResponse { network, network_name, ifname, container, .. } = attached;
    let network = IdOrName::new(*network, network_name.clone());
    let message =
        format!("the container is already attached to {network} as {ifname} (attachment {container})");
    let details = "a container can have one interface per private network".to_owned();
    CniError { code: OWN + 6, message, details }
}
