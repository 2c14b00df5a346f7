//! The OCI hook: `createRuntime` attaches a container before its first process starts, `poststop` detaches it (OCI
//! runtime specification, "POSIX-platform Hooks"). If the attach fails, the container does not start.

mod image;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::ExitCode;

use gossip::id::{AppId, IdOrName, NetworkId};
use node_api::client::{Client, container_path, member_path};
use node_features::members::attach::{AttachOptions, Netns, app_of_container};
use node_state::error::Error;
use node_state::text::printable;
use serde::Deserialize;

use super::hints::Caller;
use super::missed_attaches::MissedAttach;
use super::spelling;

/// The hook's arguments.
#[derive(Debug, clap::Args)]
pub struct HookArgs {
    /// The private network, by name or id [default: the annotation warren.network]
    #[arg(long)]
    network: Option<IdOrName<NetworkId>>,
}

/// The container's state, which the runtime writes to standard input.
#[derive(Debug, Deserialize)]
struct State {
    id: String,
    #[serde(default)]
    status: String,
    #[serde(default)]
    pid: u32,
    bundle: PathBuf,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

impl State {
    /// The file that Podman mounts as the container's resolv.conf.
    fn resolv_conf(&self) -> Option<PathBuf> {
        self.annotations.get("io.container.manager").filter(|manager| *manager == "libpod")?;
        let config = std::fs::read(self.bundle.join("config.json")).ok()?;
        let config: serde_json::Value = serde_json::from_slice(&config).ok()?;
        let mount =
            config["mounts"].as_array()?.iter().find(|mount| mount["destination"] == "/etc/resolv.conf")?;
        mount["source"].as_str().map(PathBuf::from)
    }

    /// The network in the container's environment, which release 0.1.0 attached it to.
    fn old_network(&self) -> Option<IdOrName<NetworkId>> {
        let config = std::fs::read(self.bundle.join("config.json")).ok()?;
        let config: serde_json::Value = serde_json::from_slice(&config).ok()?;
        let mut variables = config["process"]["env"].as_array()?.iter();
        variables.find_map(|variable| variable.as_str()?.strip_prefix("WARREN_NETWORK_ID=")?.parse().ok())
    }

    fn name(&self) -> Option<String> {
        image::container_name(&self.bundle, &self.id)
    }

    /// The name under which the container is attached. It includes part of the id: after a rename, another container
    /// may get the same name.
    fn unique_name(&self) -> String {
        self.name().map_or_else(|| self.id.clone(), |name| format!("{name}-{:.6}", self.id))
    }
}

/// Attaches or detaches the container. The state indicates which hook this is.
pub fn run(client: &Client, args: &HookArgs) -> Result<ExitCode, Error> {
    handle(client, args).map_err(|error| Caller::Hook.reword(error)).inspect_err(log_to_system)
}

/// crun shows its user only a hook's exit code.
fn log_to_system(error: &Error) {
    // The facility `user` and the severity `error`, in the format of RFC 3164.
    let line = format!("<11>warren-hook[{}]: {}", std::process::id(), printable(&error.one_line()));
    if let Ok(socket) = UnixDatagram::unbound()
        && socket.set_nonblocking(true).is_ok()
    {
        _ = socket.send_to(line.as_bytes(), "/dev/log");
    }
}

fn handle(client: &Client, args: &HookArgs) -> Result<ExitCode, Error> {
    let mut text = String::new();
    let read = std::io::stdin().read_to_string(&mut text).map_err(|e| e.to_string());
    let state = read.and_then(|_| serde_json::from_str::<State>(&text).map_err(|e| e.to_string()));
    let state =
        state.map_err(|e| Error::invalid(format!("standard input is not the state of a container: {e}")))?;
    // A stopped container has no process; a new one has the status `creating`.
    if state.pid == 0 || state.status == "stopped" {
        return detach(client, args, &state);
    }
    let image = image::annotations(&state.bundle, &state.id)?;
    let own = OwnAnnotations { annotations: &state.annotations, image };
    let network = match args.network.clone() {
        Some(network) => network,
        None => match own.get("network")? {
            Some(network) => network,
            // The network annotation comes only from the image, so it is ignored.
            None => {
                if state.old_network().is_some() {
                    super::warn(
                        "WARREN_NETWORK_ID is ignored, because an image can set it: use the annotation warren.network",
                    );
                }
                return Ok(ExitCode::SUCCESS);
            }
        },
    };
    let name = state.name();
    let request = AttachOptions {
        app: Some(own.app(name.as_deref())?),
        process: own.get("type")?.unwrap_or_else(node_features::members::attach::web),
        ordinal: own.get("ordinal")?,
        takeover: own.is_on("takeover")?,
        balance: own.get("balance")?,
        resolv_conf: state.resolv_conf(),
        container_id: Some(state.id.clone()),
        aliases: name.iter().filter_map(|name| name.to_ascii_lowercase().parse().ok()).collect(),
        warnings: own.ignored(name.as_deref().unwrap_or(&state.id)),
        stable_name: name,
        ..AttachOptions::new(Netns::Pid { id: state.pid, inode: None })
    };

    let attached = client.attach(&network, &state.unique_name(), &request);
    MissedAttach::new(client.socket(), &state.id).update(&attached);
    attached.map(|_| ExitCode::SUCCESS)
}

/// Detaches the container. Succeeds even if the container was never attached.
fn detach(client: &Client, args: &HookArgs, state: &State) -> Result<ExitCode, Error> {
    let named = || state.annotations.get("warren.network")?.parse().ok();
    if let Some(network) = args.network.clone().or_else(named).or_else(|| state.old_network()) {
        client.delete_if_exists(&container_path(&network, &state.unique_name(), &state.id, None))?;
        // Release 0.1.0 named the container by its id alone.
        client.delete_if_exists(&member_path(&network, &state.id))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The annotations that the container's user has set. The image's annotations are ignored: the image's author must not
/// decide which network a container joins. Environment variables are ignored too, because the user's variables cannot
/// be distinguished from the image's.
struct OwnAnnotations<'a> {
    annotations: &'a BTreeMap<String, String>,
    image: image::Pairs,
}

impl OwnAnnotations<'_> {
    fn get<T: std::str::FromStr<Err: std::fmt::Display>>(&self, key: &str) -> Result<Option<T>, Error> {
        let key = format!("warren.{key}");
        let annotation = self.annotations.get_key_value(&key);
        let annotation =
            annotation.filter(|(key, value)| !self.image.contains(&((*key).clone(), (*value).clone())));
        let read = annotation.map(|(_, value)| value.parse());
        read.transpose().map_err(|e| Error::invalid(format!("annotation {key} of the container: {e}")))
    }

    fn is_on(&self, key: &str) -> Result<bool, Error> {
        let Some(value) = self.get::<String>(key)? else { return Ok(false) };
        crate::docker::labels::parse_switch(&value)
            .map_err(|error| Error::invalid(format!("annotation warren.{key} of the container: {error}")))
    }

    /// Warnings about annotations of warren that the hook does not read.
    fn ignored(&self, container: &str) -> Vec<String> {
        let own = self
            .annotations
            .iter()
            .filter(|(key, value)| !self.image.contains(&((*key).clone(), (*value).clone())));
        let known = [
            "warren.network",
            "warren.app",
            "warren.type",
            "warren.ordinal",
            "warren.takeover",
            "warren.balance",
        ];
        let unknown = spelling::unknown("annotation", own.map(|(key, _)| key), "warren.", &known);
        unknown.into_iter().map(|text| format!("container {container}: {text}")).collect()
    }

    fn app(&self, container: Option<&str>) -> Result<IdOrName<AppId>, Error> {
        self.get("app")?.or_else(|| app_of_container(container?).ok()).ok_or_else(|| {
            Error::invalid("the container has no annotation warren.app to name its app").hint(
                "add --annotation warren.app=NAME; an annotation that the image sets to the same value is ignored",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s04_annotations_of_the_image_do_not_count() {
        let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
        let annotations = [("warren.network", "pn"), ("warren.ordinal", "3"), ("warren.type", "web")];
        let annotations = annotations.map(owned).into_iter().collect();
        let image = [("warren.network", "pn"), ("warren.ordinal", "2")].map(owned).into_iter().collect();
        let own = OwnAnnotations { annotations: &annotations, image };
        assert_eq!(own.get::<String>("network").unwrap(), None, "the image's annotation is ignored");
        assert_eq!(own.get::<u32>("ordinal").unwrap(), Some(3), "the user's value overrides the image's");
        assert_eq!(own.get::<String>("type").unwrap().as_deref(), Some("web"), "the user's value is used");
        assert!(own.app(None).is_err());
    }
}
