//! The netavark plugin for Podman networks (`podman network create --driver warren`). Netavark runs `warren` with a
//! subcommand and passes JSON on standard input (see netavark's `plugin-API.md`). The JSON contains a container's name
//! and aliases, but no labels.

mod request;

use std::fs::File;
use std::io::Read as _;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::ExitCode;

use gossip::id::{AppId, IdOrName, Name, NetworkId, ProcessType};
use netplumb::netlink::default_address;
use node_api::MemberRow;
use node_api::client::{Client, container_path};
use node_features::members::attach::NEEDS_BRIDGE;
use node_features::members::attach::{AttachOptions, AttachResponse, Netns};
use node_state::error::{Error, ErrorKind};
use node_state::host::projection;
use serde_json::{Map, Value, json};

use self::request::{PodmanNetwork, SetupRequest};
use super::cni::deferred::DetachNote;
use super::hints::Caller;
use super::missed_attaches::MissedAttach;
use super::{podman, warn};

/// The directory in which netavark looks for plugins.
const DIRECTORY: &str = "netavark";
/// The version of netavark's plugin API.
const API_VERSION: &str = "1.0.0";

/// A container's identity, from its network's options or from its own alias.
#[derive(Debug, Default, Clone, PartialEq)]
struct MemberIdentity {
    app: Option<IdOrName<AppId>>,
    process: Option<ProcessType>,
    ordinal: Option<u32>,
}

/// Whether this process was started as netavark's plugin.
pub fn is_asked() -> bool {
    let program = std::env::args_os().next().unwrap_or_default();
    Path::new(&program).parent().and_then(Path::file_name).is_some_and(|directory| directory == DIRECTORY)
}

/// Handles netavark's call.
pub fn run(print: impl Fn(&str)) -> ExitCode {
    let socket =
        std::env::var_os("WARREN_SOCKET").unwrap_or_else(|| node_state::config::DEFAULT_SOCKET.into());
    let client = Client::new(socket.into());
    let arguments: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let mut text = String::new();
    // `info` has no input.
    let read = match arguments[..] {
        ["create" | "setup" | "teardown", ..] => std::io::stdin().read_to_string(&mut text).map(|_| ()),
        _ => Ok(()),
    };
    let read = read.map_err(|e| Error::failed(format!("standard input: {e}")));
    match read.and_then(|()| answer(&client, &arguments, &text)).map_err(for_podman) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(answer)) => {
            print(&answer.to_string());
            ExitCode::SUCCESS
        }
        Err(error) => {
            print(&json!({ "error": error.one_line() }).to_string());
            ExitCode::FAILURE
        }
    }
}

fn for_podman(error: Error) -> Error {
    // Rootless Podman runs its network plugins with a /run of their own.
    let is_rootless = std::env::var_os("_CONTAINERS_ROOTLESS_UID").is_some_and(|user| user != "0");
    if is_rootless && error.kind == ErrorKind::NoAgent {
        return Error::invalid("rootless Podman hides the agent's socket from network plugins")
            .hint("join with `--annotation warren.network=NETWORK` instead of --network");
    }
    Caller::Podman.reword(error)
}

fn answer(client: &Client, arguments: &[&str], text: &str) -> Result<Option<Value>, Error> {
    match arguments {
        ["create"] => create(read(text)?).map(Some),
        ["setup", netns] => setup(client, netns, read(text)?).map(Some),
        ["teardown", netns] => teardown(client, netns, &read(text)?).map(|()| None),
        ["info"] | [] => {
            Ok(Some(json!({ "version": env!("CARGO_PKG_VERSION"), "api_version": API_VERSION })))
        }
        _ => Err(Error::invalid("expected a netavark command: create, setup NETNS, teardown NETNS or info")),
    }
}

fn read<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, Error> {
    serde_json::from_str(text).map_err(|e| Error::invalid(format!("invalid netavark request: {e}")))
}

/// Returns the network definition for Podman to store. Disables Podman's address management and DNS, because warren
/// provides both.
fn create(mut whole: Map<String, Value>) -> Result<Value, Error> {
    let network: PodmanNetwork = serde_json::from_value(whole.clone().into())
        .map_err(|e| Error::invalid(format!("invalid Podman network: {e}")))?;
    private_network(&network)?;
    of_options(&network)?;
    if network.subnets.as_ref().is_some_and(|subnets| !subnets.is_empty()) {
        let error = Error::invalid("Podman cannot choose the subnet of a private network");
        return Err(error.hint("omit --subnet; `warren network create NAME --subnet` chooses one"));
    }
    network.ignored_at_creation().iter().for_each(|text| warn(text));
    whole.insert("dns_enabled".into(), json!(false));
    whole.insert("ipam_options".into(), json!({ "driver": "none" }));
    Ok(whole.into())
}

fn setup(client: &Client, netns: &str, mut exec: SetupRequest) -> Result<Value, Error> {
    let network = private_network(&exec.network)?;
    let MemberIdentity { app, process, ordinal } = identity(&exec)?;
    exec.network_options.static_mac.take_if(|mac| was_reported(client, mac));
    let request = AttachOptions {
        app,
        process: process.unwrap_or_else(node_features::members::attach::web),
        ordinal,
        ifname: Some(exec.network_options.interface_name.clone()),
        address: exec.address(),
        resolv_conf: podman::resolv_conf(&exec.container_id),
        container_id: Some(exec.container_id.clone()).filter(|id| !id.is_empty()),
        aliases: dns_aliases(&exec),
        warnings: exec.ignored().into_iter().chain(ignored_dns(&exec)).collect(),
        ..AttachOptions::new(Netns::Path(netns.into()))
    };

    DetachNote::new(client.socket(), &network, &exec.container_id).withdraw();
    let attached = client.attach(&network, &exec.container_name, &request);
    MissedAttach::new(client.socket(), &exec.container_id).update(&attached);
    let attached = attached?;

    let is_relevant = |text: &&String| !(text.ends_with(NEEDS_BRIDGE) && has_default_route(netns));
    request.warnings.iter().filter(is_relevant).for_each(|text| warn(text));
    Ok(status(&attached))
}

/// The warning for `podman run --dns`. Podman does not tell a plugin about it, so this reads Podman's command line.
fn ignored_dns(exec: &SetupRequest) -> Option<String> {
    let server: std::net::IpAddr = podman::argument("--dns")?.split(',').next()?.parse().ok()?;
    let (container, network) = (&exec.container_name, &exec.network.name);
    Some(format!(
        "container {container} in {network}: --dns {server} has no effect: Podman does not pass it to network \
         plugins; join with --annotation warren.network instead"
    ))
}

/// Whether the MAC address is a member's. `podman network reload` asks for the one that the last `setup` returned.
fn was_reported(client: &Client, mac: &str) -> bool {
    let members: Vec<MemberRow> = client.get("/v1/members").unwrap_or_default();
    members.iter().any(|row| projection::mac(&row.host, &row.member).to_string() == mac)
}

fn has_default_route(netns: &str) -> bool {
    let found =
        File::open(netns).and_then(|netns| netplumb::netns::enter(netns.as_fd(), || default_address(false)));
    found.is_ok_and(|address| address.is_some())
}

/// The container's name and its aliases, as far as they are DNS labels.
fn dns_aliases(exec: &SetupRequest) -> Vec<Name> {
    let names = std::iter::once(&exec.container_name).chain(exec.network_options.aliases.iter().flatten());
    let mut aliases = Vec::new();
    for name in names.filter_map(|name| name.to_ascii_lowercase().parse().ok()) {
        if !aliases.contains(&name) {
            aliases.push(name);
        }
    }
    aliases
}

fn teardown(client: &Client, netns: &str, exec: &SetupRequest) -> Result<(), Error> {
    // No namespace has the inode 0. The agent itself detaches a member whose namespace is gone.
    let inode = std::fs::metadata(netns).map_or(0, |netns| netns.ino());
    let network = private_network(&exec.network)?;
    let path = container_path(&network, &exec.container_name, &exec.container_id, Some(inode));

    match client.delete_if_exists(&path) {
        // After an error, Podman would not even try to apply the container's restart policy.
        Err(error) if error.kind == ErrorKind::NoAgent => {
            DetachNote::new(client.socket(), &network, &exec.container_id).write().map_err(|_| error)
        }
        deleted => deleted,
    }
}

/// The result for Podman: the name servers for resolv.conf, and the rest for `podman inspect`.
fn status(attached: &AttachResponse) -> Value {
    let subnets = json!([{ "ipnet": format!("{}/32", attached.address) }]);
    json!({
        // List only our name server, because `podman network disconnect` removes every listed server from resolv.conf.
        // The agent adds the fallback servers itself.
        "dns_server_ips": [attached.dns.nameserver],
        "dns_search_domains": attached.dns.search,
        "interfaces": { attached.ifname.as_str(): { "mac_address": attached.mac, "subnets": subnets } },
    })
}

/// The private network: the one in the options, or else the one with the Podman network's name.
fn private_network(network: &PodmanNetwork) -> Result<IdOrName<NetworkId>, Error> {
    let named = network.options.as_ref().and_then(|options| options.get("network"));
    let (text, from) = named
        .map_or((podman::private_name(&network.name), "name"), |named| (named.as_str(), "option network"));
    text.parse().map_err(|e| {
        Error::invalid(format!("{from}: {e}")).hint("create the Podman network with --opt network=NAME")
    })
}

/// The default options of a network's containers.
fn of_options(network: &PodmanNetwork) -> Result<MemberIdentity, Error> {
    let mut identity = MemberIdentity::default();
    for (key, value) in network.options.iter().flatten() {
        let unread = |e: &dyn std::fmt::Display| Error::invalid(format!("option {key}: {e}"));
        match key.as_str() {
            "network" => {}
            "app" => identity.app = Some(value.parse().map_err(|e| unread(&e))?),
            "type" => identity.process = Some(value.parse().map_err(|e| unread(&e))?),
            _ => return Err(unread(&"unknown option; expected network, app or type")),
        }
    }
    Ok(identity)
}

fn identity(exec: &SetupRequest) -> Result<MemberIdentity, Error> {
    let general = of_options(&exec.network)?;
    let aliases = exec.network_options.aliases.iter().flatten();
    // Skip the alias that Podman adds automatically, which is a prefix of the container's id.
    let mut own = aliases.filter(|alias| !exec.container_id.starts_with(*alias)).filter_map(|a| of_alias(a));
    Ok(match own.next() {
        Some(own) => MemberIdentity { process: own.process.or(general.process), ..own },
        None => general,
    })
}

/// Reads an alias of the form `[[<n>.]<type>.]<app>`.
fn of_alias(alias: &str) -> Option<MemberIdentity> {
    let mut labels = alias.rsplitn(3, '.');
    let app = Some(labels.next()?.parse().ok()?);
    let process = labels.next().map(str::parse).transpose().ok()?;
    let ordinal = labels.next().map(str::parse).transpose().ok()?;
    Some(MemberIdentity { app, process, ordinal })
}

#[cfg(test)]
mod tests {
    use super::*;

    const AP: &str = "ap-a71da13f-7c70-4c00-a644-eee8558d8053";

    fn golden(line: usize) -> Value {
        let text = include_str!("../../../tests/golden/netavark-1.14.jsonl");
        serde_json::from_str(text.lines().nth(line).unwrap()).unwrap()
    }

    #[test]
    fn aliases_describe_a_member() {
        let of = |alias: &str| of_alias(alias).map(|i| (i.process.map(|p| p.to_string()), i.ordinal));
        assert_eq!(of(AP), Some((None, None)));
        assert_eq!(of(&format!("worker.{AP}")), Some((Some("worker".into()), None)));
        assert_eq!(of(&format!("3.worker.{AP}")), Some((Some("worker".into()), Some(3))));
        assert_eq!(of("api"), Some((None, None)));
        assert_eq!(of("3.worker.api"), Some((Some("worker".into()), Some(3))));
        for other in ["Api", "x.worker.shop", &format!("first.worker.{AP}")] {
            assert_eq!(of_alias(other), None, "{other}");
        }
    }

    #[test]
    fn recorded_requests_of_podman_are_understood() {
        let asked = golden(0)["stdin"].clone();
        let kept = create(asked.as_object().unwrap().clone()).unwrap();
        assert_eq!((&kept["dns_enabled"], &kept["ipam_options"]["driver"]), (&json!(false), &json!("none")));
        for same in ["name", "id", "driver", "options"] {
            assert_eq!(kept[same], asked[same], "Podman refuses a plugin that changes {same}");
        }
        let exec: SetupRequest = serde_json::from_value(golden(1)["stdin"].clone()).unwrap();
        assert!(private_network(&exec.network).is_ok() && identity(&exec).unwrap().app.is_some());
    }

    #[test]
    fn invalid_requests_fail_without_an_agent() {
        let client = Client::new("/nonexistent/warren.sock".into());
        let network =
            |options: Value| json!({ "name": "n", "id": "1", "driver": "warren", "options": options });
        let exec = |options: Value| {
            let request = json!({ "interface_name": "eth0", "aliases": ["c1"] });
            json!({ "container_id": "1", "container_name": "c", "network": network(options), "network_options": request })
        };
        let pn = "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";
        let mut with_subnet = network(json!({ "network": pn }));
        with_subnet["subnets"] = json!([{ "subnet": "10.0.0.0/16" }]);
        for (arguments, input, says) in [
            (vec!["create"], json!({ "name": "My net" }), "name \"My net\" is malformed"),
            (vec!["create"], network(json!({ "network": "Shop" })), "option network"),
            (vec!["create"], network(json!({ "network": pn, "ap": AP })), "unknown option"),
            (vec!["create"], with_subnet, "cannot choose the subnet"),
            (vec!["create"], json!([{ "network": pn }]), "invalid netavark request"),
            (vec!["setup", "/run/netns/x"], json!({}), "invalid netavark request"),
            (vec!["setup", "/run/netns/x"], exec(json!({ "app": "a.b" })), "option app"),
            (vec!["setup"], json!({}), "expected a netavark command"),
            (vec!["teardown", "/run/netns/x"], exec(json!({ "network": "pn-ad0fd6a1-1" })), "option network"),
            (vec!["jump"], json!({}), "expected a netavark command"),
        ] {
            let error = answer(&client, &arguments, &input.to_string()).unwrap_err();
            assert!(error.message.contains(says), "{arguments:?} {input}: {}", error.message);
        }
        let info = answer(&client, &["info"], "").unwrap().unwrap();
        assert_eq!(info["api_version"], API_VERSION);
    }
}
