//! A host whose journal and view change at random. Few addresses, containers and names make for many conflicts.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{MemberId, NetworkId};
use gossip::record::{HostRecord, MemberState, NetworkRecord, PublicKey, Services, Toggle};
use gossip::view::HostRecords;
use gossip::{Liveness, Timings, View};
use netplumb::state::{NetnsRef, PrivateKey};
use node_state::host::model::{Entry, Inventory, Journal, PlacementId, RuntimeEndpoint};
use node_state::host::projection::fixtures::{entry, here, view};
use node_state::host::{EventLog, HostFacts, HostState, KernelStatus, Settings, Standing};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

pub(super) const CONTAINERS: u64 = 5;
const SUBNETS: [&str; 3] = ["10.240.0.0/24", "10.240.0.0/22", "10.250.0.0/24"];
const APPS: [&str; 4] = ["db", "api", "db--test", "api--test"];
const PROJECTS: [&str; 2] = ["shop", "blog"];

pub(super) struct RandomHost {
    pub(super) local: HostState,
    pub(super) rng: StdRng,
    gossiped: View,
}

impl RandomHost {
    pub(super) fn new(seed: u64) -> RandomHost {
        let vtep = ([192, 0, 2, 9], 4789).into();
        let settings = Settings {
            timings: Timings::of(Duration::from_millis(500)),
            cool_down: Duration::from_secs(10),
            boot_id: "b".into(),
            advertise: vtep,
            vtep,
            relay: Default::default(),
            is_ephemeral: false,
        };
        let facts = HostFacts {
            address: vtep.ip(),
            address_key: None,
            mtu: Some(1500),
            mtu_max: 1500,
            routes: Arc::default(),
            certificate: None,
            issues: false,
            clock_set_s: 0,
        };

        let gossiped = view(&[("b", Liveness::Alive, &[]), ("c", Liveness::Alive, &[])]);
        let restored = (Journal::default(), gossiped.clone(), EventLog::new(Arc::new(|| 0), Arc::default()));
        let local = HostState::new((here(), settings, facts), restored, Arc::default(), Instant::now());
        RandomHost { local, rng: StdRng::seed_from_u64(seed), gossiped }
    }

    /// Makes one change, without an update.
    pub(super) fn change(&mut self) {
        match self.rng.random_range(0..12) {
            0..=1 => self.attach(),
            2..=5 => self.change_member(),
            6 if self.rng.random() => self.change_kept_network(),
            6 => self.change_inventory(),
            7..=8 => self.change_other_records(),
            9 => self.change_other_host(),
            10 => self.change_region(),
            _ => self.report_kernel(),
        }
    }

    fn network(&mut self) -> NetworkId {
        NetworkId::from_bytes([self.rng.random_range(1..5); _])
    }

    fn claim(&mut self) -> NetworkRecord {
        let subnet = SUBNETS.choose(&mut self.rng).unwrap().parse().unwrap();
        let mut claim = NetworkRecord::new(self.rng.random_range(1..20), self.rng.random_range(1..8), subnet);
        claim.ipv6 = self.rng.random_bool(0.3);
        claim.settings.forwarding =
            Some(Toggle { counter: self.rng.random_range(1..9), disabled: self.rng.random() });
        claim
    }

    fn entry(&mut self) -> Entry {
        let claim = self.claim();
        let host_part = self.rng.random_range(1..7);
        let app = APPS.choose(&mut self.rng).unwrap();

        let mut entry = Entry {
            member: format!("{:016x}", self.rng.random::<u64>()).parse().unwrap(),
            network: self.network(),
            address: Ipv4Addr::from_bits(claim.subnet.network().to_bits() + host_part),
            claim,
            app_name: app.parse().ok(),
            placement: app.contains("--").then(|| PlacementId::Pod("pod".into())),
            ordinal: Some(self.rng.random_range(1..5)),
            ordinal_chosen: self.rng.random_bool(0.3),
            netns: self.container(),
            ipv6: self.rng.random(),
            public_key: PublicKey(self.rng.random()),
            counter: self.rng.random_range(1..1000),
            ..entry(1, MemberState::Ready)
        };
        entry.discovery.project = PROJECTS.choose(&mut self.rng).unwrap().parse().ok();
        entry
    }

    fn container(&mut self) -> NetnsRef {
        let cookie = self.rng.random_range(0..CONTAINERS);
        NetnsRef { path: format!("/run/netns/{cookie}").into(), cookie }
    }

    fn attach(&mut self) {
        let mut entry = self.entry();
        if self.rng.random_bool(0.3) {
            entry.state = MemberState::Joining;
            entry.app = Entry::unidentified_app();
            entry.endpoint = Some(RuntimeEndpoint::Joined { id: "endpoint".into() });
        }

        let member = entry.member.clone();
        self.local.members_mut().insert(entry);
        if self.rng.random_bool(0.8) {
            self.local.members_mut().mark_durable(&member);
        }
    }

    fn own_member(&mut self) -> Option<MemberId> {
        self.local.journal.live().map(|entry| entry.member.clone()).choose(&mut self.rng)
    }

    fn change_member(&mut self) {
        let Some(member) = self.own_member() else { return };
        let other = self.entry();
        let until = self.local.now + self.local.settings.cool_down;

        let members = self.local.members_mut();
        match self.rng.random_range(0..12) {
            0..=3 => members.release(&member, other.counter, until),
            4 => members.mark_durable(&member),
            5 => members.set_silent(&member, self.rng.random()),
            6 => members.replace_key(&member, PrivateKey(self.rng.random()), 0),
            7 => _ = members.publish_key(&member),
            8 => _ = members.change(&member, |entry| entry.netns = other.netns),
            9 => _ = members.change(&member, |entry| entry.address = other.address),
            10 => _ = members.change(&member, |entry| entry.discovery = other.discovery),
            _ => {
                members.change(&member, |entry| {
                    entry.state = MemberState::Ready;
                    entry.app = other.app;
                });
            }
        }
    }

    fn change_kept_network(&mut self) {
        let network = self.network();
        let claim = self.claim();

        let mut kept = self.local.networks_mut();
        match self.rng.random_range(0..4) {
            0 => kept.create(network, claim),
            1 => kept.set_inherited(network, self.rng.random()),
            2 => kept.follow_removal(network),
            _ => _ = kept.remove(network),
        }
    }

    fn change_inventory(&mut self) {
        let mut inventory = Inventory::default();
        for _ in 0..self.rng.random_range(0..8) {
            let entry = self.entry();
            for (network, project, name) in entry.record().services(entry.network) {
                inventory.services.insert(network, project, name);
            }
        }
        self.local.inventories_mut().set("/run/docker.sock".into(), inventory);
    }

    fn change_other_records(&mut self) {
        let entry = self.entry();
        let host = self.gossiped.hosts.keys().choose(&mut self.rng).unwrap().clone();
        let HostRecords { networks, members, host: record, .. } =
            Arc::make_mut(&mut self.gossiped.hosts.get_mut(&host).unwrap().records);

        match self.rng.random_range(0..5) {
            0..=1 => {
                members.insert((entry.network, entry.member.clone()), entry.record());
                networks.insert(entry.network, entry.claim);
            }
            2..=3 => {
                if let Some(key) = members.keys().choose(&mut self.rng).cloned() {
                    members.remove(&key);
                }
            }
            _ => record.stopped_services = Services::from_iter(entry.record().services(entry.network)),
        }
        self.local.set_gossiped(Arc::new(self.gossiped.clone()));
    }

    fn change_other_host(&mut self) {
        let id = self.gossiped.hosts.keys().choose(&mut self.rng).unwrap().clone();
        let host = self.gossiped.hosts.get_mut(&id).unwrap();

        let states = [Liveness::Alive, Liveness::Alive, Liveness::Dead, Liveness::Expired];
        host.liveness = *states.choose(&mut self.rng).unwrap();
        host.down_since = (!host.liveness.is_up()).then(Instant::now);
        let HostRecord { draining, mtu, .. } = &mut Arc::make_mut(&mut host.records).host;
        *draining = self.rng.random_bool(0.2);
        *mtu = if self.rng.random_bool(0.2) { 1280 } else { 1500 };
        self.local.set_gossiped(Arc::new(self.gossiped.clone()));
    }

    fn change_region(&mut self) {
        self.gossiped.complete |= self.rng.random_bool(0.5);
        self.gossiped.isolated = self.rng.random_bool(0.2);
        self.local.set_gossiped(Arc::new(self.gossiped.clone()));

        let is_joined = self.rng.random_bool(0.8);
        self.local.set_standing(if is_joined { Standing::Joined } else { Standing::Joining(String::new()) });
    }

    /// The kernel has reached the target, except for a few members.
    fn report_kernel(&mut self) {
        let mut status =
            KernelStatus { revision: self.local.desired().target.revision, ..KernelStatus::default() };
        match self.rng.random_range(0..4) {
            0 => status.cut_off.extend(self.own_member()),
            1 => status.without_ipv6.extend(self.own_member()),
            _ => {}
        }
        self.local.advance(Instant::now(), Arc::new(status));
    }
}
