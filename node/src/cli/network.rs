//! `warren network`.

use std::process::ExitCode;

use clap::{Subcommand, ValueEnum};
use gossip::id::{IdOrName, IfnamePrefix, NetworkId};
use ipnet::Ipv4Net;
use node_api::client::Client;
use node_api::{
    ChangedRules, NetworkCheck, NetworkClaims, NetworkDetail, NetworkRequest, NetworkRow, NetworkSettings,
};
use node_state::error::Error;
use node_state::host::allocation;
use node_state::host::policy::RuleMode;
use node_state::text::some_names;

use super::output::{Output, note};
use super::{confirmed, rules};

#[derive(Debug, clap::Args)]
pub struct NetworkArgs {
    #[command(subcommand)]
    command: Option<NetworkCommand>,
}

#[derive(Debug, Subcommand)]
enum NetworkCommand {
    /// List the region's networks
    Ls,
    /// Create a network with its own subnet
    #[command(
        long_about = "Create a network with its own subnet. A network with a name appears in Docker and Podman on \
                      every host. The network exists until `warren network rm` on this host. Succeeds if the network \
                      exists with the same subnet.\n\nA network with a name gets a free /22 of private addresses, so that \
                      containers can join several of them. A network created by id gets 10.240.0.0/22."
    )]
    Create {
        #[command(flatten)]
        network: NamedNetwork,
        /// IPv4 subnet, /16 to /29 [default: unchanged, or a free /22 for a new network]
        #[arg(long, value_parser = allocation::parse_subnet)]
        subnet: Option<Ipv4Net>,
        /// Whether its containers can resolve public names [default: unchanged, or on for a new network]
        #[arg(long)]
        forward: Option<Switch>,
        /// Give each app one stable address, which survives deploys [default: unchanged, or off for a new network]
        #[arg(long)]
        balance: Option<Switch>,
        /// How the rules between apps apply; see `warren allow` [default: unchanged, or off for a new network]
        #[arg(long, value_name = "MODE", value_parser = super::choices::rule_mode())]
        rules: Option<RuleMode>,
        /// Enforce rules even if that cuts observed traffic
        #[arg(short, long, requires = "rules")]
        yes: bool,
        /// Give its containers no route to the outside, on every host
        #[arg(long)]
        internal: bool,
        /// Publish IPv6 addresses in DNS too; the network's apps must then listen on IPv6
        #[arg(long)]
        ipv6: bool,
        /// Resolve the containers' names in this domain, such as kafka1.example.lan, on every host. The network's own name
        /// gives Docker's NAME.NETWORK; repeatable
        #[arg(long = "domain", value_name = "DOMAIN")]
        domains: Vec<String>,
        /// Name the private interface of new containers PREFIX0; `eth` gives eth0 [default: unchanged, or wg for a new network]
        #[arg(long, value_name = "PREFIX")]
        ifname_prefix: Option<IfnamePrefix>,
    },
    /// Show the details of a network
    Inspect {
        #[command(flatten)]
        network: NamedNetwork,
    },
    /// Update a network on all of its hosts; it then stays until it is removed
    #[command(visible_alias = "set", group = clap::ArgGroup::new("settings").required(true).multiple(true))]
    Update {
        #[command(flatten)]
        network: NamedNetwork,
        /// Whether its containers can resolve public names
        #[arg(long, group = "settings")]
        forward: Option<Switch>,
        /// Whether agents observe its HTTP requests, for `warren requests`, the map and the metrics
        #[arg(long, group = "settings")]
        requests: Option<Switch>,
        /// Give each app one stable address, which survives deploys
        #[arg(long, group = "settings")]
        balance: Option<Switch>,
        /// Give its containers no route to the outside, from their next start
        #[arg(long, group = "settings", num_args = 0..=1, default_missing_value = "on")]
        internal: Option<Switch>,
        /// How the rules between apps apply; see `warren allow`. Only an issuer can set this
        #[arg(long, value_name = "MODE", group = "settings", value_parser = super::choices::rule_mode())]
        rules: Option<RuleMode>,
        /// Enforce rules even if that cuts observed traffic
        #[arg(short, long, requires = "rules")]
        yes: bool,
        /// Resolve the containers' names in this domain, such as kafka1.example.lan, on every host. The network's own name
        /// gives Docker's NAME.NETWORK; repeatable
        #[arg(long = "domain", value_name = "DOMAIN", group = "settings")]
        domains: Vec<String>,
        /// Remove a domain that --domain added; repeatable
        #[arg(long = "remove-domain", value_name = "DOMAIN", group = "settings")]
        remove_domains: Vec<String>,
        /// Name the private interface of new containers PREFIX0; `eth` gives eth0 [default: unchanged]
        #[arg(long, value_name = "PREFIX", group = "settings")]
        ifname_prefix: Option<IfnamePrefix>,
    },
    /// Remove a network without members, whichever hosts have created it
    Rm {
        #[command(flatten)]
        network: NamedNetwork,
    },
}

#[derive(Debug, clap::Args)]
struct NamedNetwork {
    /// The private network, by name or id
    #[arg(required_unless_present = "option")]
    network: Option<IdOrName<NetworkId>>,
    /// The same as NETWORK
    #[arg(long = "network", value_name = "NETWORK", conflicts_with = "network")]
    option: Option<IdOrName<NetworkId>>,
}

impl NamedNetwork {
    fn get(&self) -> &IdOrName<NetworkId> {
        self.network.as_ref().or(self.option.as_ref()).expect("clap requires one of them")
    }
}

/// On or off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    On,
    Off,
}

pub fn run(client: &Client, args: &NetworkArgs, out: &Output) -> Result<ExitCode, Error> {
    match &args.command {
        None | Some(NetworkCommand::Ls) => table(&client.get::<Vec<NetworkRow>>("/v1/networks")?, out),
        Some(NetworkCommand::Create {
            network,
            subnet,
            forward,
            balance,
            rules,
            yes,
            internal,
            ipv6,
            domains,
            ifname_prefix,
        }) => {
            let subnet = subnet.map(|subnet| subnet.to_string());
            let request = NetworkRequest {
                subnet,
                forward: forward.map(|on| on == Switch::On),
                balance: balance.map(|on| on == Switch::On),
                internal: internal.then_some(true),
                ipv6: *ipv6,
                add_domains: domains.clone(),
                ifname_prefix: ifname_prefix.clone(),
            };
            return create(client, network.get(), &request, *rules, *yes, out);
        }
        Some(NetworkCommand::Inspect { network }) => {
            return Ok(show(&client.get(&path(network.get()))?, None, out));
        }
        Some(NetworkCommand::Update {
            network,
            forward,
            requests,
            balance,
            internal,
            rules,
            yes,
            domains,
            remove_domains,
            ifname_prefix,
        }) => {
            let [forward, requests, balance] =
                [forward, requests, balance].map(|switch| switch.map(|on| on == Switch::On));
            let change = NetworkSettings {
                forward,
                requests,
                balance,
                internal: internal.map(|on| on == Switch::On),
                add_domains: domains.clone(),
                remove_domains: remove_domains.clone(),
                ifname_prefix: ifname_prefix.clone(),
            };
            return update(client, network.get(), &change, *rules, *yes, out);
        }
        Some(NetworkCommand::Rm { network }) => remove(client, network.get(), out)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn remove(client: &Client, network: &IdOrName<NetworkId>, out: &Output) -> Result<(), Error> {
    client.delete(&path(network))?;
    // The removal has succeeded, whatever becomes of this request.
    let remaining = client.get::<NetworkDetail>(&path(network));
    let keepers = remaining.map(|detail| detail.unreached_keepers).unwrap_or_default();

    let mut removed = serde_json::json!({ "removed": network });
    let mut text = format!("removed {network}");
    if !keepers.is_empty() {
        let hosts = some_names(&keepers);
        removed["stays_on"] = serde_json::json!(keepers);
        text = format!("this host no longer keeps {network}, but the network stays on {hosts}");
        note(&format!("to remove it from the region, run `warren network rm {network}` on {hosts}"));
    }
    out.one(&removed, &network.to_string(), || vec![text]);
    Ok(())
}

fn create(
    client: &Client,
    network: &IdOrName<NetworkId>,
    request: &NetworkRequest,
    mode: Option<RuleMode>,
    yes: bool,
    out: &Output,
) -> Result<ExitCode, Error> {
    let Some(mode) = mode else { return Ok(show(&client.put(&path(network), request)?, None, out)) };
    check(client, network, &NetworkCheck { settings: None, rules: Some(mode) })?;
    rules::confirm_mode(client, network, mode, yes)?;
    client.put::<NetworkDetail>(&path(network), request)?;
    let changed = rules::set_mode(client, network, mode)?;
    Ok(show(&client.get(&path(network))?, Some(changed), out))
}

fn update(
    client: &Client,
    network: &IdOrName<NetworkId>,
    settings: &NetworkSettings,
    mode: Option<RuleMode>,
    yes: bool,
    out: &Output,
) -> Result<ExitCode, Error> {
    let Some(mode) = mode else { return Ok(show(&client.patch(&path(network), settings)?, None, out)) };
    // An issuer can set the mode without having members.
    let is_only_mode = *settings == NetworkSettings::default();
    if !is_only_mode {
        check(client, network, &NetworkCheck { settings: Some(settings.clone()), rules: None })?;
    }
    rules::confirm_mode(client, network, mode, yes)?;
    let changed = rules::set_mode(client, network, mode)?;
    let detail =
        if is_only_mode { client.get(&path(network)) } else { client.patch(&path(network), settings) };
    Ok(show(&detail?, Some(changed), out))
}

/// The settings and the mode take a request each. This checks the second one before the first changes anything.
fn check(client: &Client, network: &IdOrName<NetworkId>, second: &NetworkCheck) -> Result<(), Error> {
    match client.post(&format!("{}/check", path(network)), second) {
        // During an upgrade, the previous release's agent may still run.
        Err(error) if error.message == "this path does not exist" => Ok(()),
        checked => checked,
    }
}

fn path(network: &IdOrName<NetworkId>) -> String {
    format!("/v1/networks/{network}")
}

fn table(networks: &[NetworkRow], out: &Output) {
    let head = ["NETWORK", "VNI", "SUBNET", "MEMBERS", "LOCAL", "HOSTS", "FORWARD"];
    out.wide_rows(networks, &head, &["ID"], |n| {
        vec![
            IdOrName::new(n.network, n.name.clone()).to_string(),
            n.vni.to_string(),
            n.subnet.clone(),
            n.members.to_string(),
            n.local_members.to_string(),
            n.hosts.to_string(),
            switch(n.forward).to_owned(),
            n.network.to_string(),
        ]
    });
}

fn show(detail: &NetworkDetail, rules: Option<ChangedRules>, out: &Output) -> ExitCode {
    let network = IdOrName::new(detail.row.network, detail.row.name.clone());
    let summary = rules.iter().flat_map(rules::summary);
    out.one(detail, &network.to_string(), || {
        text(&network, detail).into_iter().chain(summary.clone()).collect()
    });
    if !out.is_for_people() {
        summary.skip(1).for_each(|missing| note(&missing));
    }
    if detail.row.internal && detail.row.forward {
        note(&format!(
            "{network} is internal, but lookups of public names still leave it; `warren network update {network} --forward off` \
             stops them for all of its containers"
        ));
    }
    rules.map_or(ExitCode::SUCCESS, |rules| confirmed::exit_code(&rules.confirmed))
}

fn text(network: &IdOrName<NetworkId>, detail: &NetworkDetail) -> Vec<String> {
    let NetworkDetail { row, ula, claims, .. } = detail;
    let by_host = detail.members_by_host.iter().map(|(host, members)| format!("{members} on {host}"));
    let by_host: Vec<String> = by_host.collect();
    let created = if row.removed {
        "and removed; it ends when its addresses have cooled down".to_owned()
    } else if detail.created_here {
        "on this host; it exists until `warren network rm`".to_owned()
    } else if detail.heirs.is_empty() {
        "by its containers, or on another host".to_owned()
    } else {
        format!(
            "by its containers, or on a host that is gone or down; kept by {} until `warren network rm`",
            some_names(&detail.heirs)
        )
    };
    vec![
        format!("network    {network}"),
        format!("id         {}", row.network),
        format!("vni        {}", row.vni),
        format!("subnet     {}", row.subnet),
        format!("ula        {ula}"),
        format!("created    {created}"),
        format!("forward    {}", switch(row.forward)),
        format!("requests   {}", switch(row.requests)),
        format!("balance    {}", switch(row.balance)),
        format!("internal   {}", switch(row.internal)),
        format!("rules      {}", row.rules),
        format!("ipv6       {}", switch(row.ipv6)),
        format!("domains    {}", list(&row.domains)),
        format!("interface  {}N", row.ifname_prefix),
        format!("members    {}", list(&by_host)),
        format!("addresses  {}", addresses(claims)),
    ]
}

/// The number of a network's addresses by state.
pub fn addresses(claims: &NetworkClaims) -> String {
    let conflicts = if claims.conflicts == 1 { "conflict" } else { "conflicts" };
    let rare =
        [(claims.cooling_down, "cooling down"), (claims.retained, "retained"), (claims.conflicts, conflicts)];
    let rare = rare.iter().filter(|(count, _)| *count > 0).map(|(count, kind)| format!("{count} {kind}, "));
    format!("{} held, {}{} free", claims.held, rare.collect::<String>(), claims.free)
}

fn list(items: &[String]) -> String {
    if items.is_empty() { "none".to_owned() } else { items.join(", ") }
}

fn switch(on: bool) -> &'static str {
    if on { "on" } else { "off" }
}
