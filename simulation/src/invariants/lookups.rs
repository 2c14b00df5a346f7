//! Checks what containers get when they ask their name servers.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use gossip::liveness::Liveness;
use netplumb::tables::{Installed, STABLE_RANGE};
use node::agent::AgentState;
use node::host::model::Entry;
use rand::seq::IteratorRandom as _;

use crate::cluster::name_servers::{AddressQuery, AddressReply};
use crate::cluster::{Cluster, Host, HostState, SMALL_REGION};
use crate::oracle::{ZONE, address_holders, served_names};

/// How long queries may wait after an agent's start.
const START_MAX: Duration = Duration::from_millis(3_100);
/// The default of `dns.ttl_s`.
const TTL_MAX: Duration = Duration::from_secs(30);

/// On each host, one container looks up the names of a random member, which may be of another network.
pub fn check(cluster: &Cluster) -> anyhow::Result<()> {
    let members = &cluster.model.members;
    for (number, host, state) in cluster.agents().take(SMALL_REGION) {
        let has_started = matches!(host.state, HostState::Running(since) if since.elapsed() > START_MAX);
        if !has_started || !(state.view.complete || state.view.hosts.len() > 1) {
            continue;
        }

        let own = state.journal.live().filter(|entry| {
            members.get(&entry.member).is_some_and(|member| member.host == number && !member.leaving)
        });
        let Some(client) = own.choose(&mut rand::rng()) else { continue };
        let Some(server) = members.values().choose(&mut rand::rng()) else { continue };
        let asker = Asker { host, state: &state, client };
        let checked = asker.check_names(&server.entry).and_then(|()| asker.check_reverse_names());
        checked.with_context(|| format!("{} on {}", client.member, host.label()))?;
    }
    Ok(())
}

struct Asker<'a> {
    host: &'a Host,
    state: &'a AgentState,
    client: &'a Entry,
}

impl Asker<'_> {
    /// Returns the agent's reply. The engine would have to give the same.
    fn ask(&self, name: &str) -> anyhow::Result<AddressReply> {
        let servers = &self.host.name_servers;
        let query = AddressQuery::new(name)?;
        let reply = servers.ask(&self.client.netns, &query).context("it has no name server")?;

        let saved = servers.ask_engine(&self.client.netns, &query).context("its names are not saved")?;
        let has_same_addresses =
            BTreeSet::from_iter(&saved.addresses) == BTreeSet::from_iter(&reply.addresses);
        ensure!(
            has_same_addresses && saved.ttl == reply.ttl,
            "{name} gets {reply:?}, but {saved:?} is saved"
        );
        Ok(reply)
    }

    fn check_names(&self, server: &Entry) -> anyhow::Result<()> {
        let mut zone = served_names(self.state.zones.get(&self.client.network).context("it has no zone")?);
        let by_app = format!("{}.{}.{ZONE}", server.app, server.network);
        let by_type = format!("{}.{by_app}", server.process);
        let by_ordinal = format!("{}.{by_type}", server.ordinal.unwrap_or(1));

        for name in [&by_app, &by_type, &by_ordinal] {
            let reply = self.ask(name)?;
            let expected = zone.remove(name).unwrap_or_default();
            let is_same = reply.addresses.len() == expected.len()
                && BTreeSet::from_iter(reply.addresses.iter().copied()) == expected;
            ensure!(is_same && reply.ttl <= TTL_MAX, "{name} gets {reply:?}, not {expected:?}");
            ensure!(self.has_suspects_last(&reply), "{name} lists a suspect host too early: {reply:?}");
        }

        for address in self.ask(&format!("any.{by_type}"))?.addresses {
            ensure!(
                server.network == self.client.network,
                "it resolves any.{by_type}, which is in another network"
            );
            ensure!(self.can_use(address), "any.{by_type} resolves to {address}, which its balancer lacks");
        }
        Ok(())
    }

    /// An address that a name leads to has a name, and one that nobody holds has none.
    fn check_reverse_names(&self) -> anyhow::Result<()> {
        let network = self.client.network;
        let records = self.state.view.members_in(network);
        let Some((.., record)) = records.choose(&mut rand::rng()) else { return Ok(()) };
        let address = record.address;

        if self.host.name_servers.has_name_for(&self.client.netns, address)? {
            let holders = address_holders(&self.state.view, |of| *of == network);
            ensure!(holders.contains_key(&(network, address)), "the free address {address} has a name");
        } else {
            let zone = served_names(self.state.zones.get(&network).context("it has no zone")?);
            ensure!(!zone.values().any(|listed| listed.contains(&address)), "{address} has no name");
        }
        Ok(())
    }

    fn has_suspects_last(&self, reply: &AddressReply) -> bool {
        let network = self.client.network;
        let holders = address_holders(&self.state.view, |of| *of == network);
        let listed = reply.addresses.iter().filter_map(|address| holders.get(&(network, *address)));
        listed.map(|holder| matches!(holder.liveness, Liveness::Suspect | Liveness::Dead)).is_sorted()
    }

    fn can_use(&self, address: Ipv4Addr) -> bool {
        if !STABLE_RANGE.contains(&address)
            || self.host.kernel_may_lag(tokio::time::Instant::now())
            || self.state.losers.contains(&self.client.member)
        {
            return true;
        }

        let kernel = self.host.kernel.state();
        let member =
            kernel.networks.values().find_map(|network| network.members.get(self.client.member.as_str()));
        let balancer = member.and_then(|member| member.container.as_ref()?.balancer.as_ref());
        matches!(balancer, Some(Installed::Known(balancer)) if balancer.destinations.contains_key(&address))
    }
}
