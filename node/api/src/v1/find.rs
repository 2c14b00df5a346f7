//! Finds the members that a request names by ID, container, address or DNS name. Pure.

use std::net::{IpAddr, Ipv4Addr};

use gossip::View;
use gossip::id::{AppId, HostId, IdOrName, MemberId, Name, NetworkId, ProcessType};
use gossip::record::{MemberRecord, MemberState};
use netplumb::tables::STABLE_RANGE;
use node_agent::AgentState;
use node_features::diagnosis::explain::PathEnd;
use node_features::members::has_stable_address;
use node_state::error::Error;
use node_state::host::allocation::MemberKey;
use node_state::host::allocation::networks::Networks;
use node_state::host::projection::Readiness;
use node_state::host::projection::{self, StableName};
use node_state::text::{member_name, placement_names};
use resolver::IN_NAMESPACE;

/// The live members that `text` names, the ready ones first.
pub fn find(state: &AgentState, zone: &str, text: &str) -> Vec<PathEnd> {
    let text = text.trim_end_matches('.');
    let text = without_any(text).unwrap_or(text);
    let stable = text.parse().ok().filter(|address: &Ipv4Addr| STABLE_RANGE.contains(address));
    let name = PrivateName::parse(text, zone);
    let address: Option<IpAddr> = text.parse().ok();
    let placement = placement_names::alias(text);
    let means = |host: &HostId, network: &NetworkId, member: &MemberId, record: &MemberRecord| {
        let container = state
            .journal
            .get(member)
            .is_some_and(|entry| entry.container == text || entry.container_id() == Some(text));
        let container =
            container || placement.as_ref().is_some_and(|alias| record.discovery.aliases.contains(alias));
        let is_address =
            address.is_some_and(|a| a == record.address || Some(a) == record.address6.map(IpAddr::V6));
        let is_address = is_address
            || stable.is_some_and(|stable| {
                StableName::all_of(*network, record).iter().any(|name| name.address(*network) == stable)
            });
        let named = name.as_ref().is_some_and(|name| name.means(*network, record));
        let network_name = network_name(&state.view, host, *network);
        let short = without_network(&state.view, *network, network_name, text);
        let named = named || short.is_some_and(|short| has_name(record, network_name, short));
        member.as_str() == text || container || is_address || named || has_name(record, network_name, text)
    };

    let mut ends = Vec::new();
    for (host, network, member, record) in live(&state.view) {
        if means(host, network, member, record) {
            let asked = name.as_ref().map(|_| text.to_owned());
            ends.push(end(state, zone, (host, *network, member, record), asked));
        }
    }
    ends.sort_by_cached_key(|end| {
        (
            awaits_ordinal(state, &MemberKey::new(&end.host, end.network, &end.member)),
            end.readiness.map(preference),
        )
    });
    ends
}

/// Whether a member's numbered name still leads to the member that it replaces.
fn awaits_ordinal(state: &AgentState, key: &MemberKey) -> bool {
    let record = &state.view.hosts[&key.host].records.members[&(key.network, key.member.clone())];
    record.discovery.takeover
        && !projection::has_numbered_name(&state.view, &state.ledger_of(key.network), key, record)
}

/// Of several members with one name, a command takes the one with the lowest number.
fn preference(readiness: Readiness) -> u8 {
    match readiness {
        Readiness::Serving => 0,
        Readiness::Starting | Readiness::Pending | Readiness::Unhealthy => 1,
        Readiness::Joining | Readiness::Drained | Readiness::Stopping | Readiness::HostDrained => 2,
        Readiness::HostDown | Readiness::Released => 3,
    }
}

/// `NAME` of Docker's `NAME.NETWORK`, if the network lists its own name as a domain.
fn without_network<'t>(
    view: &View,
    network: NetworkId,
    name: Option<&Name>,
    text: &'t str,
) -> Option<&'t str> {
    let (short, domain) = text.split_once('.')?;
    let is_listed = name?.as_str() == domain
        && Networks::settings(view, network)?.domains().any(|listed| listed.as_str() == domain);
    is_listed.then_some(short)
}

/// `<type>.<app>…` of `any.<type>.<app>…`.
fn without_any(text: &str) -> Option<&str> {
    text.strip_prefix("any.").filter(|rest| !matches!(rest.split('.').count(), 1 | 3))
}

/// The stable address that a connection from `from` to the name `text` of `to` would have.
pub fn stable_address(state: &AgentState, text: &str, from: &PathEnd, to: &PathEnd) -> Option<Ipv4Addr> {
    let (text, network) = (text.trim_end_matches('.'), to.network);
    let (own, other) = (record(&state.view, from)?, record(&state.view, to)?);
    let name = network_name(&state.view, &to.host, network);
    let text = without_network(&state.view, network, name, text).unwrap_or(text);
    let in_network = name.and_then(|name| text.strip_suffix(&format!(".{name}.internal")));
    let balances = has_stable_address(&state.view, network, other);
    let own_names = StableName::all_of(network, own);
    let is_meant = |stable: &StableName| match stable {
        _ if text.parse() == Ok(stable.address(network)) => true,
        StableName::Type { .. } => without_any(text).is_some(),
        StableName::Short { .. } if !balances || own_names.contains(stable) => false,
        StableName::Short { name, project: None } => name.as_str() == in_network.unwrap_or(text),
        StableName::Short { name, project } => name.as_str() == text && *project == own.discovery.project,
    };
    StableName::all_of(network, other)
        .into_iter()
        .find(is_meant)
        .filter(|_| !other.discovery.plain)
        .map(|name| name.address(network))
}

/// The record of a member.
pub fn record<'v>(view: &'v View, end: &PathEnd) -> Option<&'v MemberRecord> {
    view.hosts.get(&end.host)?.records.members.get(&(end.network, end.member.clone()))
}

/// Whether `text` is one of the member's human-readable names, such as `api`, `2.worker.api.shop.internal`, or
/// `shop/api.worker.2` as `warren ps` shows it.
fn has_name(record: &MemberRecord, network: Option<&Name>, text: &str) -> bool {
    let app = IdOrName::new(record.app, record.app_name.clone());
    if network.is_some_and(|network| member_name(network, &app, &record.process_type, record.ordinal) == text)
    {
        return true;
    }
    if record.discovery.dotted_names.iter().any(|name| name.as_str().eq_ignore_ascii_case(text)) {
        return true;
    }
    let in_network = network.and_then(|name| text.strip_suffix(&format!(".{name}.internal")));
    let mut labels = in_network.unwrap_or(text).rsplitn(3, '.');
    let (name, process, ordinal) = (labels.next(), labels.next(), labels.next());
    if Some(app.to_string().as_str()) != name {
        return process.is_none()
            && record.discovery.aliases.iter().any(|alias| Some(alias.as_str()) == name);
    }
    record.process_type.as_str() == process.unwrap_or("web")
        && ordinal.is_none_or(|text| text.parse().is_ok_and(|ordinal| record.ordinal == Some(ordinal)))
}

/// The name that `to` means for `from`. A pod or an allocation finds the app of its own namespace first.
pub fn meant_name(state: &AgentState, zone: &str, from: &str, to: &str) -> String {
    for asker in find(state, zone, from) {
        let app = record(&state.view, &asker).and_then(|record| record.app_name.as_ref());
        let Some((_, namespace)) = app.and_then(|app| app.as_str().split_once(IN_NAMESPACE)) else {
            continue;
        };
        let Some(own) = resolver::in_namespace(to, namespace) else { continue };

        // Only the asker's host knows the apps that have no member at the moment.
        let known = state.journal.get(&asker.member).map(|entry| state.namespaces.for_member(entry));
        let is_known = known.is_some_and(|names| names.iter().any(|name| name.as_str() == own));
        if is_known || find(state, zone, &own).iter().any(|end| end.network == asker.network) {
            return own;
        }
    }
    to.to_owned()
}

/// Resolves `from` and `to` to two different members of the same network.
///
/// # Errors
/// A name matches no member, or the members share no network.
pub fn pair(
    state: &AgentState,
    zone: &str,
    from: &str,
    to: &str,
    network: Option<&IdOrName<NetworkId>>,
) -> Result<(PathEnd, PathEnd), Error> {
    let froms = find_in(state, zone, from, network)?;
    let tos = find_in(state, zone, to, network)?;
    let pairs = froms.iter().flat_map(|a| tos.iter().map(move |b| (a, b)));
    let mut unresolved = None;
    for (a, b) in pairs.filter(|(a, b)| a.network == b.network && a.member != b.member) {
        match check_resolves(state, (from, a), (to, b)) {
            Ok(()) => return Ok((a.clone(), b.clone())),
            Err(error) => unresolved = unresolved.or(Some(error)),
        }
    }
    unresolved.map_or(Ok(()), Err)?;
    let same = froms.iter().any(|a| tos.contains(a));
    let (detail, hint) = if same {
        (format!("{from} and {to} are the same container"), "name two different containers".to_owned())
    } else {
        let detail =
            format!("{from} is in {}, {to} in {}", first_network(state, &froms), first_network(state, &tos));
        (detail, "containers reach each other only within a network: attach both to the same one".to_owned())
    };
    Err(Error::not_found(detail).hint(hint))
}

/// Fails if `name` is one of the names of `to`, but does not lead there from the member that the user calls `asker`.
fn check_resolves(
    state: &AgentState,
    (asker, from): (&str, &PathEnd),
    (name, to): (&str, &PathEnd),
) -> Result<(), Error> {
    let discovery = |end: &PathEnd| record(&state.view, end).map(|record| &record.discovery);
    let (Some(own), Some(other)) = (discovery(from), discovery(to)) else { return Ok(()) };
    let dotted = other.dotted_names.iter().find(|dotted| dotted.as_str().eq_ignore_ascii_case(name));
    let networks = &state.networks;
    // Docker resolves such a name on the container's own host.
    if let Some(name) =
        dotted.filter(|name| from.host != to.host && !networks.publishes_name(to.network, name))
    {
        let (network, domain) = (networks.written(to.network), name.likely_domain());
        return Err(Error::not_found(format!(
            "{name} resolves only on {}: {network} does not list its domain",
            to.host
        ))
        .hint(format!("run `warren network update {network} --domain {domain}`")));
    }
    let Some(project) = own.project.as_ref().filter(|_| own.project != other.project) else { return Ok(()) };
    let is_it = |service: (NetworkId, &Name, &Name)| {
        (service.0, service.1, service.2.as_str()) == (to.network, project, name)
    };
    let mut running =
        live(&state.view).filter(|(_, network, _, record)| record.services(**network).any(is_it));
    let mut stopped =
        state.view.remaining_hosts().filter(|(_, host)| host.records.host.stopped_services.iter().any(is_it));
    let host = running.next().map(|(host, ..)| host).or_else(|| stopped.next().map(|(host, _)| host));
    host.map_or(Ok(()), |host| {
        Err(Error::not_found(format!("{name} does not resolve for {asker}: the {name} of its project {project}, on {host}, is not running"))
            .hint("start that container, or remove it to use another project's"))
    })
}

/// Like [`find_any`], in one network if that is given.
pub fn find_in(
    state: &AgentState,
    zone: &str,
    text: &str,
    network: Option<&IdOrName<NetworkId>>,
) -> Result<Vec<PathEnd>, Error> {
    let mut ends = find_any(state, zone, text)?;
    let Some(network) = network else { return Ok(ends) };

    ends.retain(|end| end.network == network.id(&state.here.region));
    if ends.is_empty() {
        return Err(
            Error::not_found(format!("{text} is not in {network}")).hint("`warren ps -a` lists all members")
        );
    }
    Ok(ends)
}

/// Like [`find`], but fails if no member matches.
pub fn find_any(state: &AgentState, zone: &str, text: &str) -> Result<Vec<PathEnd>, Error> {
    let ends = find(state, zone, text);
    if ends.is_empty() {
        let detail =
            format!("{text:?} is not a member, a container on this host, an address or a private name");
        // A short name means the type `web`, and the map writes a type after its app.
        let meant = live(&state.view).find_map(|(.., record)| {
            let (app, process) = (record.app_name.as_ref()?, &record.process_type);
            let is_guest = record.discovery.guest && process.as_str() == text;
            (is_guest || app.as_str() == text || format!("{app}.{process}") == text)
                .then(|| format!("{process}.{app}"))
        });
        let hint = meant.map(|name| {
            if name.ends_with(".guest") {
                format!("did you mean {name}?")
            } else {
                format!("did you mean {name}? Only the type web has the app's short name")
            }
        });
        return Err(
            Error::not_found(detail).hint(hint.unwrap_or("`warren ps -a` lists all members".to_owned()))
        );
    }
    Ok(ends)
}

fn network_name<'v>(view: &'v View, host: &HostId, network: NetworkId) -> Option<&'v Name> {
    view.hosts.get(host)?.records.networks.get(&network)?.name.as_ref()
}

fn live(view: &View) -> impl Iterator<Item = (&HostId, &NetworkId, &MemberId, &MemberRecord)> {
    let members = view.members().filter(|(.., record)| record.state != MemberState::Released);
    members.map(|(host, _, network, member, record)| (host, network, member, record))
}

fn end(
    state: &AgentState,
    zone: &str,
    (host, network, member, record): (&HostId, NetworkId, &MemberId, &MemberRecord),
    asked: Option<String>,
) -> PathEnd {
    let domain = match network_name(&state.view, host, network) {
        Some(network) => format!("{}.{network}.internal", IdOrName::new(record.app, record.app_name.clone())),
        None => format!("{}.{network}.{zone}", record.app),
    };
    let key = MemberKey::new(host, network, member);
    let ordinal = record.ordinal.filter(|_| !awaits_ordinal(state, &key));
    let longest = projection::dns_names(&domain, record.process_type.as_str(), ordinal).into_iter().next();
    PathEnd {
        member: member.clone(),
        host: host.clone(),
        network,
        address: record.address,
        name: asked.or(longest).unwrap_or_default(),
        container: state.journal.get(member).map(|entry| entry.container.clone()),
        readiness: state.view.hosts.get(host).map(|host| Readiness::of(&state.view, host, record)),
        exposed: record.discovery.exposed,
    }
}

fn first_network(state: &AgentState, ends: &[PathEnd]) -> String {
    ends.first().map(|end| state.networks.written(end.network).to_string()).unwrap_or_default()
}

/// A parsed private name.
struct PrivateName {
    ordinal: Option<u32>,
    process: ProcessType,
    app: AppId,
    network: NetworkId,
}

impl PrivateName {
    /// `[[<n>.]<type>.]<app>.<network>.<zone>`.
    fn parse(text: &str, zone: &str) -> Option<PrivateName> {
        let labels: Vec<&str> = text.strip_suffix(zone)?.strip_suffix('.')?.split('.').collect();
        let (front, [app, network]) = labels.split_last_chunk()?;
        let (ordinal, process) = match front {
            [] => (None, "web"),
            [process] => (None, *process),
            [ordinal, process] => (Some(ordinal.parse().ok()?), *process),
            _ => return None,
        };
        Some(PrivateName {
            ordinal,
            process: process.parse().ok()?,
            app: app.parse().ok()?,
            network: network.parse().ok()?,
        })
    }

    fn means(&self, network: NetworkId, record: &MemberRecord) -> bool {
        (self.network, self.app, &self.process) == (network, record.app, &record.process_type)
            && self.ordinal.is_none_or(|ordinal| record.ordinal == Some(ordinal))
    }
}
