//! What a forward may not do, and the mistakes that a new one is checked for.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs as _};

use gossip::id::{HostId, IdOrName};
use gossip::record::MemberState;
use ipnet::IpNet;
use netplumb::tables::STABLE_RANGE;
use node_api::client::Client;
use node_api::{MemberRow, NetworkDetail, NetworkRow, Status};
use node_features::catalog::exposed::check_labels;
use node_features::forwards::guards::{check_outside_address, check_outside_socket};
use node_state::error::Error;
use node_state::host::model::{Forward, ForwardCommand, ForwardedPort, PortAddress};
use node_state::host::policy::RuleMode;
use node_state::host::projection::ula;
use node_state::text::some_names;
use rustix::process::Pid;
use rustix::thread::{CapabilitySet, capabilities};

pub(super) const PORTS_MAX: usize = 64;

/// Checks what does not depend on the region.
pub(super) fn check_form(forward: &Forward) -> Result<(), Error> {
    if !(1..=PORTS_MAX).contains(&forward.ports.len()) {
        return Err(Error::invalid(format!("{} ports are listed", forward.ports.len()))
            .hint(format!("list 1 to {PORTS_MAX}")));
    }

    let mut listeners = BTreeSet::new();
    for port in &forward.ports {
        let ForwardedPort { listen, target, udp } = port;
        let private_end = if forward.command == ForwardCommand::Expose { listen } else { target };
        if is_unix(private_end) || (*udp && (is_unix(listen) || is_unix(target))) {
            return Err(Error::invalid(format!("{} cannot lead to {target}", port.listen_text()))
                .hint("use a Unix socket only on the host's side, and only for TCP"));
        }
        if !listeners.insert(port.listen_text()) && !matches!(listen, PortAddress::Ip { port: 0, .. }) {
            return Err(Error::invalid(format!("{} is listed twice", port.listen_text()))
                .hint(format!("give one of them another port, such as 8080={}", port.target_text())));
        }
        if listen.is_public() && !forward.public {
            return Err(Error::invalid(format!("other machines could reach {target} through {listen}"))
                .hint("listen on 127.0.0.1, or add --public"));
        }
    }

    if forward.group.is_some()
        && !forward.ports.iter().any(|port| is_unix(&port.listen) || is_unix(&port.target))
    {
        return Err(Error::invalid("--group applies only to Unix sockets")
            .hint("omit it, or use the path of a socket"));
    }
    check_labels(forward)
}

fn is_unix(address: &PortAddress) -> bool {
    matches!(address, PortAddress::Unix(_))
}

/// The agent reaches a forward's namespace through /proc. Once the process has given up root, that needs CAP_SYS_PTRACE:
/// without it, the agent would take the process for one that has exited.
pub(super) fn check_agent_capability(client: &Client, is_stored: bool) -> Result<(), Error> {
    let agent_capabilities = if is_stored {
        // This process has inherited them.
        capabilities(None)
    } else {
        let status: Status = client.get("/v1/status")?;
        capabilities(Pid::from_raw(status.pid.cast_signed()))
    };

    if agent_capabilities.is_ok_and(|sets| !sets.effective.contains(CapabilitySet::SYS_PTRACE)) {
        let message =
            "the agent lacks CAP_SYS_PTRACE, so it cannot keep a proxy attached that has given up root";
        let hint = "restart the agent with that capability; in a container, add `--cap-add SYS_PTRACE`";
        return Err(Error::permission_denied(message).hint(hint));
    }
    Ok(())
}

/// Checks a new forward against the region. Returns notes for its user.
pub(super) fn check_new(client: &Client, forward: &Forward) -> Result<Vec<String>, Error> {
    // An attach would create a mistyped network.
    let network = client.get::<NetworkDetail>(&format!("/v1/networks/{}", forward.network))?.row;
    if forward.command == ForwardCommand::Forward {
        check_private_targets(forward, &network)?;
        return Ok(Vec::from_iter((network.rules == RuleMode::Enforce).then(|| rule_note(forward))));
    }

    check_domains(forward, &network)?;
    let namesakes = check_names(forward, &network, &client.get::<Vec<MemberRow>>("/v1/members")?)?;

    let networks: Vec<NetworkRow> = client.get("/v1/networks")?;
    let mut local_port = None;
    for port in &forward.ports {
        if check_outside_target(&port.target, &networks)? {
            local_port = local_port.or(Some(port));
        }
    }

    let name = &forward.network;
    let rule = format!(
        "`warren allow --network {name} APP {}`",
        local_port.unwrap_or(&forward.ports[0]).listen_text()
    );
    let mut notes = Vec::new();
    if !namesakes.is_empty() && !forward.per_host {
        notes.push(format!(
            "{app} is already exposed on {}, and each connection now goes to any of them. Unless they lead to the same data, run \
             `warren expose rm {app}`, and choose another name",
            some_names(namesakes),
            app = forward.app
        ));
    }
    if network.rules == RuleMode::Enforce {
        notes.push(format!("{name} enforces rules, so each client needs one, such as {rule}"));
    } else if local_port.is_some() {
        notes.push(format!(
            "that server will take every container of {name} for a local client. To admit only one app, run {rule}, and \
             enforce the network's rules"
        ));
    }
    Ok(notes)
}

fn rule_note(forward: &Forward) -> String {
    let Forward { network, app, .. } = forward;
    let target = forward.ports[0].target_text();
    format!(
        "{network} enforces rules, so the app {app} needs one, such as `warren allow --network {network} {app} {target}`"
    )
}

fn is_in_network(address: IpAddr, network: &NetworkRow) -> bool {
    let ranges =
        [network.subnet.parse().ok(), Some(IpNet::V6(ula(network.network))), Some(IpNet::V4(STABLE_RANGE))];
    ranges.iter().flatten().any(|range| range.contains(&address))
}

fn check_private_targets(forward: &Forward, network: &NetworkRow) -> Result<(), Error> {
    for port in &forward.ports {
        if let Some(address) = port.target.ip().filter(|address| !is_in_network(*address, network)) {
            let name = &forward.network;
            let command = format!("warren expose --network {name} NAME {}", port.target_text());
            return Err(Error::invalid(format!(
                "{address} is outside of {name}, which has {}",
                network.subnet
            ))
            .hint(format!(
                "to bring that server into the network, run `{command}` on a host that reaches it"
            )));
        }
    }
    Ok(())
}

/// Returns whether the target is local to this host. A name that does not resolve now passes.
fn check_outside_target(target: &PortAddress, networks: &[NetworkRow]) -> Result<bool, Error> {
    let addresses = match target {
        PortAddress::Unix(path) => return check_outside_socket(path).map(|()| true).map_err(forbidden),
        PortAddress::Ip { host, port } => (host.as_str(), *port).to_socket_addrs().into_iter().flatten(),
    };

    let mut is_local = false;
    let mut verdicts = Vec::new();
    for address in addresses.map(|address| address.ip()) {
        if let Some(network) = networks.iter().find(|network| is_in_network(address, network)) {
            let name = IdOrName::new(network.network, network.name.clone());
            return Err(Error::invalid(format!(
                "{target} is inside the private network {name}, which a host does not reach"
            ))
            .hint(
                "connect that container to both networks, or use `warren forward` to reach it from this host",
            ));
        }
        verdicts.push(check_outside_address(address));
        is_local |= address.is_loopback();
    }

    // A name in a LAN often has a link-local address too, which is skipped.
    verdicts.into_iter().min().unwrap_or(Ok(())).map_err(forbidden)?;
    Ok(is_local)
}

fn forbidden(reason: String) -> Error {
    Error::invalid(reason)
        .hint("expose the address or the socket of an ordinary server, such as 127.0.0.1:5432")
}

fn check_domains(forward: &Forward, network: &NetworkRow) -> Result<(), Error> {
    for alias in forward.aliases.iter().filter(|alias| alias.as_str().contains('.')) {
        if !network.domains.iter().any(|domain| domain.parse().is_ok_and(|domain| alias.is_in(&domain))) {
            let name = &forward.network;
            return Err(Error::conflict(format!(
                "{alias} would not resolve, because {name} does not list its domain"
            ))
            .hint(format!("run `warren network update {name} --domain {alias}` first")));
        }
    }
    Ok(())
}

/// Returns the hosts that expose one of its names already.
fn check_names(
    forward: &Forward,
    network: &NetworkRow,
    members: &[MemberRow],
) -> Result<BTreeSet<HostId>, Error> {
    let names = forward.names();

    let mut hosts = BTreeSet::new();
    for member in
        members.iter().filter(|of| of.network == network.network && of.state != MemberState::Released)
    {
        let mut its_names = member.app_name.iter().chain(&member.aliases);
        let Some(name) = its_names.find(|name| names.contains(name.as_str())) else { continue };

        if member.exposed {
            hosts.insert(member.host.clone());
        } else if !forward.beside_containers {
            let message =
                format!("a container on {} has the name {name} in {}", member.host, forward.network);
            return Err(Error::conflict(message)
                .hint("choose another name, or add --beside-containers to share its clients"));
        }
    }
    Ok(hosts)
}
