//! Connects the Byzantine host to a region.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use gossip::stand_in::LinkId;
use gossip::testing::{Delay, Link};
use gossip::{Config, testing};

use super::Cluster;
use crate::byzantine::ByzantineHost;

impl Cluster {
    /// Makes the Byzantine host join or rejoin the region. Partitions do not affect it.
    pub(crate) async fn join_byzantine_host(&mut self, is_limited: bool) -> anyhow::Result<()> {
        if self.byzantine_host.is_none() {
            let id = "byzantine".parse()?;
            let address =
                if is_limited { LinkId::of(&id).address() } else { SocketAddr::from(([10, 99, 0, 1], 7946)) };
            let network = self.model.members.values().map(|member| member.entry.network).next();
            let limit = Vec::from_iter(network.filter(|_| is_limited)).try_into()?;
            let config = Config {
                identity: testing::identity_within(&limit, &self.region, &id),
                listen: address,
                advertise: address,
                seeds: self.hosts.iter().map(|host| host.address.to_string()).collect(),
                interval: self.interval,
                known_hosts: Vec::new(),
                inherited_members: Vec::new(),
                generation_floor: 0,
                timings: self.timings,
                eager_push: true,
                now_ns: self.hosts[0].clock.wall(),
            };
            // Make it the fastest host, because starting hosts fetch their snapshot from the first host that responds.
            let fast = Link { delay: Delay::Uniform(Duration::ZERO..=Duration::ZERO), ..Link::default() };
            for host in &self.hosts {
                self.conditions.network.set_link(address, host.address, fast.clone());
            }
            let wire = self.conditions.network.wire(&self.region, &id, address);
            self.byzantine_host = Some(ByzantineHost::new(config, wire));
        }
        self.attacker()?.join().await
    }

    /// The Byzantine host.
    pub(crate) fn attacker(&mut self) -> anyhow::Result<&mut ByzantineHost> {
        self.byzantine_host.as_mut().context("the region has no Byzantine host")
    }
}
