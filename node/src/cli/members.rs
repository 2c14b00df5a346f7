//! `warren attach`, `detach` and `env`.

use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use gossip::id::{AppId, IdOrName, NetworkId, ProcessType};
use gossip::port::Port;
use node_api::client::{Client, container_path, member_path};
use node_features::members::attach::{AttachOptions, AttachResponse, Balance, Netns, app_of_container};
use node_state::error::Error;

use super::docker::{DockerHost, FoundContainer, podman_netns};
use super::network::Switch;
use super::output::{Output, note};

#[derive(Debug, Args)]
pub struct AttachArgs {
    #[command(flatten)]
    pub what: What,
    #[command(flatten)]
    netns: NetnsArgs,
    /// Name of the container, to refer to it later [default: its name in Docker, Podman or /run/netns]
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    id: Option<String>,
}

/// The options of the new member.
#[derive(Debug, Args)]
pub struct What {
    /// The private network, by name or id
    #[arg(long)]
    pub network: IdOrName<NetworkId>,
    /// The app the container runs, by name or id [default: the container's name]
    #[arg(long)]
    pub app: Option<IdOrName<AppId>>,
    /// The process type; the app's own name resolves to type `web`
    #[arg(long = "type", default_value = "web")]
    pub process: ProcessType,
    /// The ordinal within app and type [default: the lowest free one]
    #[arg(long)]
    pub ordinal: Option<u32>,
    /// Accept an ordinal that another container holds, and take it over when that one is drained or gone
    #[arg(long, requires = "ordinal")]
    pub takeover: bool,
    /// Name of the interface in the container [default: the first free wgN, unless the network has another prefix]
    #[arg(long)]
    pub ifname: Option<String>,
    /// IPv4 address [default: the one it had last, or any free one]
    #[arg(long)]
    pub address: Option<Ipv4Addr>,
    /// Port to publish as an SRV record, for example 3000, tcp/3000 or udp/53:dns; can be repeated
    #[arg(long = "publish", value_delimiter = ',', value_name = "PROTOCOL/PORT[:NAME]")]
    pub ports: Vec<Port>,
    /// Whether all containers in the network can resolve public names [default: unchanged, or on for a new network]
    #[arg(long)]
    pub forward: Option<Switch>,
    /// Whether the container's names resolve to a stable address [default: on]
    #[arg(long, value_parser = super::choices::balance())]
    pub balance: Option<Balance>,
    /// How long to wait for the other hosts to confirm the member, in milliseconds
    #[arg(long, default_value_t = 250, value_name = "MS")]
    pub wait: u64,
}

#[derive(Debug, Args)]
struct NetnsArgs {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    docker_host: DockerHost,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Which {
    /// The container's network namespace, such as /run/netns/NAME
    #[arg(long, value_name = "PATH")]
    netns: Option<PathBuf>,
    /// ID of a process in the container
    #[arg(long)]
    pid: Option<u32>,
    /// Name or ID of a running Docker container
    #[arg(long, value_name = "NAME")]
    docker: Option<String>,
    /// Name or ID of a running Podman container
    #[arg(long, value_name = "NAME")]
    podman: Option<String>,
}

#[derive(Debug, Args)]
pub struct DetachArgs {
    /// The private network, by name or id
    #[arg(long)]
    network: IdOrName<NetworkId>,
    #[command(flatten)]
    which: Detached,
    #[command(flatten)]
    docker_host: DockerHost,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Detached {
    /// The member, or the container's name in `warren ps`
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    id: Option<String>,
    /// Current name or ID of a running Docker container
    #[arg(long, value_name = "NAME")]
    docker: Option<String>,
    /// Current name or ID of a running Podman container
    #[arg(long, value_name = "NAME")]
    podman: Option<String>,
}

#[derive(Debug, Args)]
pub struct EnvArgs {
    /// The private network, by name or id
    #[arg(long)]
    network: IdOrName<NetworkId>,
    /// The member, or the container's name
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    id: String,
}

pub fn attach(client: &Client, args: AttachArgs, out: &Output) -> Result<ExitCode, Error> {
    let found = args.netns.resolve()?;
    let attached = call(client, args.what, found, args.id)?;
    out.one(&attached, attached.member.as_str(), || text(&attached, out.is_wide()));
    Ok(ExitCode::SUCCESS)
}

/// Attaches a container through the API, under `id` or else its own name.
pub fn call(
    client: &Client,
    what: What,
    container: FoundContainer,
    id: Option<String>,
) -> Result<AttachResponse, Error> {
    let request = AttachOptions {
        app: what.app,
        process: what.process,
        ordinal: what.ordinal,
        takeover: what.takeover,
        ifname: what.ifname,
        address: what.address,
        ports: what.ports,
        forward: what.forward.map(|forward| forward == Switch::On),
        dotted_names: Vec::new(),
        exposed: false,
        is_guest: false,
        balance: what.balance,
        is_starting: false,
        placement: None,
        netns: container.netns,
        resolv_conf: container.resolv_conf,
        // Like the names that the agent reads from a runtime's API socket.
        aliases: container
            .id
            .iter()
            .filter_map(|_| container.name.to_ascii_lowercase().parse().ok())
            .collect(),
        container_id: container.id,
        // The kernel reuses inodes and process ids, so a name that is made of one says nothing about the next container.
        stable_name: (id.is_none() && container.is_anonymous).then(String::new),
        warnings: Vec::new(),
        wait_ms: Some(what.wait),
    };
    let attached = client.attach(&what.network, &id.unwrap_or(container.name), &request)?;
    attached.notes.iter().for_each(|text| note(text));
    Ok(attached)
}

impl NetnsArgs {
    /// Finds the container's network namespace and default name. Repeated attaches of a container get the same name.
    fn resolve(&self) -> Result<FoundContainer, Error> {
        let inode = |path: &PathBuf| std::fs::metadata(path).map(|m| m.ino());
        match &self.which {
            Which { netns: Some(path), .. } => {
                let path = std::path::absolute(path).map_err(|e| Error::failed(e.to_string()))?;
                let inode = inode(&path).map_err(|e| {
                    Error::not_found(format!("no network namespace at {}: {e}", path.display()))
                })?;
                let name = netns_name(&path);
                let found = FoundContainer::new(Netns::Path(path), format!("netns-{inode}"));
                Ok(match name {
                    Some(name) => FoundContainer { name, is_anonymous: false, ..found },
                    None => found,
                })
            }
            Which { pid: Some(id), .. } => {
                let inode = inode(&format!("/proc/{id}/ns/net").into())
                    .map_err(|e| Error::not_found(format!("no process {id}: {e}")))?;
                Ok(FoundContainer::new(Netns::Pid { id: *id, inode: Some(inode) }, format!("netns-{inode}")))
            }
            Which { docker: Some(name), .. } => self.docker_host.netns(name),
            Which { podman: Some(name), .. } => podman_netns(name),
            _ => Err(Error::invalid("pass one of --netns, --pid, --docker or --podman")),
        }
    }
}

/// The name of a namespace such as `/run/netns/c1`, if it is usable as an app name.
fn netns_name(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_str()?;
    (path.parent()?.ends_with("netns") && app_of_container(name).is_ok()).then(|| name.to_owned())
}

fn text(attached: &AttachResponse, is_wide: bool) -> Vec<String> {
    let address6 = attached.address6.map(|address| format!(", {address}")).unwrap_or_default();
    let missing: Vec<&str> = attached.missing.iter().map(|h| h.as_str()).collect();
    let own = [
        format!("member      {}", attached.member),
        format!("address     {}{address6}", attached.address),
        format!("interface   {} (mtu {})", attached.ifname, attached.mtu),
    ];
    let servers = attached.dns.name_servers().into_iter().map(|server| format!("nameserver  {server}"));
    let with_ids = attached.names.iter().filter(|_| is_wide || attached.short_names.is_empty());
    let names = attached.short_names.iter().chain(with_ids).enumerate();
    let names = names.map(|(n, name)| format!("{:<12}{name}", if n == 0 { "names" } else { "" }));
    let late = (!missing.is_empty()).then(|| format!("pending on  {}", missing.join(", ")));
    own.into_iter().chain(servers).chain(names).chain(late).collect()
}

pub fn detach(client: &Client, args: DetachArgs, out: &Output) -> Result<ExitCode, Error> {
    let of_runtime = |found: FoundContainer| {
        let inode = match found.netns {
            Netns::Pid { id, .. } => {
                std::fs::metadata(format!("/proc/{id}/ns/net")).ok().map(|netns| netns.ino())
            }
            Netns::Path(_) => None,
        };
        (container_path(&args.network, &found.name, &found.id.unwrap_or_default(), inode), found.name)
    };
    let (path, name) = match args.which {
        Detached { id: Some(id), .. } => (member_path(&args.network, &id), id),
        Detached { docker: Some(name), .. } => of_runtime(args.docker_host.netns(&name)?),
        Detached { podman: Some(name), .. } => of_runtime(podman_netns(&name)?),
        _ => return Err(Error::invalid("pass a member, --docker or --podman")),
    };
    client.delete(&path)?;
    out.one(&serde_json::json!({ "detached": name }), &name, || vec![format!("detached {name}")]);
    Ok(ExitCode::SUCCESS)
}

pub fn env(client: &Client, args: EnvArgs, out: &Output) -> Result<ExitCode, Error> {
    let attached: AttachResponse = client.get(&member_path(&args.network, &args.id))?;
    let lines: Vec<String> = attached.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    out.one(&attached.env, &lines.join("\n"), || lines.clone());
    Ok(ExitCode::SUCCESS)
}
