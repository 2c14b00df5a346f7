//! Performs each operation on the region.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use gossip::id::{MemberId, NetworkId};
use gossip::testing::{Delay, Link};
use node::host::policy::{PolicyEdit, RuleStanding, parse_rules};
use tokio::time::Instant;

use super::{DRAIN_TIME, Runner};
use crate::cluster::servers::{set_health, toggle_drain};
use crate::cluster::tables::{edit_rules, lose_rules, set_balance};
use crate::cluster::{Choice, ExpectedMember, HostState, machines};
use crate::operation::{DelayedAttach, Disk, LinkQuality, Operation, Workload};

impl Runner {
    pub(super) async fn perform(&mut self, operation: &Operation) -> anyhow::Result<()> {
        let cluster = &mut self.cluster;
        match *operation {
            Operation::Wait(_) | Operation::Settle | Operation::CoolDown => {}
            Operation::Heal => self.heal().await?,

            Operation::MakeRemote(host) => cluster.make_remote(host),
            Operation::VaryServers(has_labels) => {
                cluster.servers.are_uneven = true;
                cluster.servers.labelled_app = has_labels.then_some(self.apps[1]);
            }

            Operation::Start(host) => cluster.start(host).await?,
            Operation::Stop(host) => cluster.stop(host).await,
            Operation::Crash(host) => cluster.crash(host),
            Operation::Restart(host) => {
                cluster.crash(host);
                cluster.start(host).await?;
            }
            Operation::RestartIsolated(host) => {
                cluster.crash(host);
                self.suspend(host);
                self.cluster.start(host).await?;
            }
            Operation::LoseRecoverableState(host) if !machines::is_recoverable(cluster, host) => {}
            Operation::RestartWithoutState(host) | Operation::LoseRecoverableState(host) => {
                cluster.crash(host);
                cluster.delete_state(host);
                cluster.start(host).await?;
            }
            Operation::Reboot(host) => {
                cluster.crash(host);
                cluster.reboot(host);
                cluster.start(host).await?;
            }
            Operation::PowerOff(host) => machines::power_off(cluster, host),
            Operation::ShutDown(host) => machines::shut_down(cluster, host).await,
            Operation::Pause(host) => machines::pause(cluster, host)?,
            Operation::Unpause(host) => machines::unpause(cluster, host),
            Operation::Renumber(host) => machines::renumber(cluster, host).await?,
            Operation::DropPushes(host) => machines::drop_pushes(cluster, host, true),
            Operation::Destroy(host) => cluster.destroy(host),
            Operation::Replace(host) => {
                cluster.destroy(host);
                let replacement = cluster.add(cluster.hosts[host].id.clone())?;
                cluster.start(replacement).await?;
            }
            Operation::CloneMachine(host) => {
                let clone = cluster.clone_machine(host)?;
                cluster.start(clone).await?;
            }
            Operation::JumpClock(host, seconds) => cluster.jump_clock(host, seconds),

            Operation::Drain(host) => cluster.drain(host, true).await?,
            Operation::Undrain(host) => cluster.drain(host, false).await?,
            Operation::RemoveHost(host, dead) => cluster.remove_host(host, dead).await?,
            Operation::CreateNetwork(host, network, prefix) => {
                let subnet = format!("172.{prefix}.0.0/{prefix}").parse()?;
                let admin = &cluster.features(host)?.networks;
                admin.create(self.networks[network].into(), Some(subnet), true, Default::default()).await?;
            }
            Operation::RemoveNetwork(host, network) => {
                cluster.features(host)?.networks.remove(self.networks[network].into()).await?;
            }
            Operation::Revoke(by, host) => cluster.revoke(by, host).await?,
            _ => {
                self.change_members(operation)?;
                self.change_tables(operation)?;
                self.change_conditions(operation).await?;
                self.check_expectation(operation)?;
            }
        }
        Ok(())
    }

    fn change_members(&mut self, operation: &Operation) -> anyhow::Result<()> {
        match *operation {
            Operation::Attach(host, workload) => self.attach(host, workload, Choice::None)?,
            Operation::AttachDelayed(ref attaches) => {
                for DelayedAttach { host, workload, delay } in attaches {
                    self.attach_after(*host, *workload, Choice::None, *delay)?;
                }
            }
            Operation::AttachMany(host, workload, count) => {
                for _ in 0..count {
                    self.attach(host, workload, Choice::None)?;
                }
            }
            Operation::AttachEverywhere(networks, offset) => {
                let hosts = self.cluster.hosts.len();
                for host in 0..hosts {
                    let workload = Workload { network: (host + offset) % networks, app: 0, worker: false };
                    let delay = Duration::from_secs_f64(host as f64 / hosts as f64);
                    self.attach_after(host, workload, Choice::None, delay)?;
                }
            }
            Operation::AttachWithOrdinal(host, workload, ordinal) => {
                self.attach(host, workload, Choice::Ordinal(ordinal))?;
            }
            Operation::AttachWithAddress(host, workload, last_byte) => {
                self.attach(host, workload, Choice::Address([10, 240, 0, last_byte].into()))?;
            }
            Operation::Detach(host, index) => {
                let member = self.member(host, index)?;
                self.cluster.detach(&member)?;
            }
            Operation::KillContainer(host, index) => {
                let member = self.member(host, index)?;
                self.cluster.kill_container(&member);
            }
            Operation::ToggleDrain(host, index) => {
                self.drained_by = Some(Instant::now() + DRAIN_TIME);
                let member = self.member(host, index)?;
                toggle_drain(&mut self.cluster, host, &member)?;
            }
            Operation::SetHealth(host, index, is_healthy) => {
                let member = self.member(host, index)?;
                set_health(&mut self.cluster, host, member, is_healthy)?;
            }
            Operation::TakeOver(host, of, index) => {
                let old = self.cluster.model.members[&self.member(of, index)?].entry.clone();
                let choice = Choice::Takeover(old.ordinal.unwrap_or(1));
                self.cluster.attach(host, old.network, old.app, old.process, choice, Duration::ZERO)?;
            }
            Operation::TakeAddress(host, of, index) => {
                let old = self.cluster.model.members[&self.member(of, index)?].entry.clone();
                self.cluster.attach(
                    host,
                    old.network,
                    old.app,
                    old.process,
                    Choice::Address(old.address),
                    Duration::ZERO,
                )?;
            }
            Operation::DetachAll(network) => {
                for (id, member) in self.cluster.model.members.clone() {
                    if member.entry.network == self.networks[network] {
                        self.cluster.detach(&id)?;
                    }
                }
            }
            Operation::Redeploy(network) => self.redeploy(network)?,
            Operation::RotateKeys(host) => self.cluster.rotate_keys(host)?,
            _ => {}
        }
        Ok(())
    }

    fn change_tables(&mut self, operation: &Operation) -> anyhow::Result<()> {
        match *operation {
            Operation::SetBalance(host, network, on) => {
                set_balance(&mut self.cluster, host, self.networks[network], on)
            }
            Operation::LoseRules(host, loss) => {
                self.cluster.crash(host);
                lose_rules(&mut self.cluster, host, loss)
            }
            Operation::SetRuleMode(host, network, mode) => {
                let edit = PolicyEdit { mode: Some(mode), ..PolicyEdit::default() };
                edit_rules(&mut self.cluster, host, self.networks[network], edit)
            }
            Operation::WithdrawRule(host, network) => {
                let network = self.networks[network];
                let journal = self.cluster.features(host)?.handle.snapshot().journal;
                let Some(rule) =
                    journal.region.rules.policy(network).and_then(|policy| policy.rules().first())
                else {
                    return Ok(());
                };
                let edit = PolicyEdit { withdraw: [rule.clone()].into(), ..PolicyEdit::default() };
                edit_rules(&mut self.cluster, host, network, edit)
            }
            Operation::ToggleRule(host, from, to, port) => {
                let network = self.networks[from.network];
                let [from, to] = [from, to]
                    .map(|end| format!("{}{}", if end.worker { "worker." } else { "" }, self.apps[end.app]));
                let (rules, state) = (
                    parse_rules(&format!("{from} {to}:{port}")).map_err(anyhow::Error::msg)?,
                    self.cluster.hosts[host].agent_state(),
                );
                let edit = match state.is_some_and(|state| {
                    state
                        .journal
                        .region
                        .rules
                        .policy(network)
                        .is_some_and(|policy| rules.is_subset(policy.rules()))
                }) {
                    true => PolicyEdit { withdraw: rules, ..PolicyEdit::default() },
                    false => PolicyEdit { allow: rules, ..PolicyEdit::default() },
                };
                edit_rules(&mut self.cluster, host, network, edit)
            }
            _ => Ok(()),
        }
    }

    async fn change_conditions(&mut self, operation: &Operation) -> anyhow::Result<()> {
        match operation {
            Operation::Cut(from, to) => self.cluster.cut(*from, *to),
            Operation::Partition(groups) => self.partition(groups),
            Operation::Reconnect => self.cluster.conditions.reconnect(),
            Operation::SetLinks(quality) => self.set_links(*quality),
            Operation::DelayHost(host, delay) => self.cluster.delay_host(*host, *delay),
            Operation::WithholdRules(host) => {
                self.cluster.hosts[*host].withholds_rules.store(true, Ordering::Relaxed)
            }
            Operation::SlowKernel(host, time) => self.cluster.hosts[*host].slow_kernel(*time),
            Operation::Suspend(host) => self.suspend(*host),
            Operation::Resume(host) => self.resume(*host),
            Operation::SetDisk(host, disk) => self.set_disk(*host, *disk),
            Operation::FailKernelOps(host, every) => self.cluster.fail_kernel_ops(*host, *every),
            Operation::ChangeKernel(host, fault) => self.change_kernel(*host, *fault)?,
            Operation::Byzantine(step) => self.direct_attacker(*step).await?,
            _ => {}
        }
        Ok(())
    }

    fn check_expectation(&self, operation: &Operation) -> anyhow::Result<()> {
        let members = || self.cluster.model.members.values();
        let moves = || members().map(|member| member.moves).sum::<usize>();
        match operation {
            Operation::ExpectMembers(network, expected) => {
                let network = self.networks[*network];
                let found = members().filter(|member| member.entry.network == network).count();
                ensure!(found == *expected, "members in {network}: {found}");
            }
            Operation::ExpectFailedAttaches(expected) => {
                let failed = self.cluster.model.failed_attaches.len();
                ensure!(expected.contains(&failed), "failed attaches: {failed}");
            }
            Operation::ExpectWithoutRules(expected) => {
                let without = self.cluster.agents().filter(|(.., state)| {
                    state.journal.region.rules.policies().any(|policy| policy.is_lost())
                        || matches!(state.rule_standing(Instant::now()), RuleStanding::Missing { .. })
                });
                let without = Vec::from_iter(without.map(|(host, ..)| host));
                ensure!(without.len() == *expected, "hosts without rules: {without:?}");
            }
            Operation::ExpectNetwork(network) => {
                let network = self.networks[*network];
                for (_, host, state) in self.cluster.agents() {
                    let is_kept = state.view.hosts_up().any(|(_, keeper)| keeper.records.keeps(network));
                    ensure!(is_kept, "{} has lost the network", host.label());
                }
            }
            Operation::ExpectNoNetwork(network) => {
                let network = self.networks[*network];
                for (_, host, state) in self.cluster.agents() {
                    let is_kept = state.view.hosts_up().any(|(_, keeper)| keeper.records.keeps(network));
                    ensure!(
                        !is_kept && !state.view.is_in_use(network),
                        "{} still has the network",
                        host.label()
                    );
                }
            }
            Operation::ExpectChosenAddress(host) => {
                let newest =
                    members().filter(|member| member.host == *host).max_by_key(|member| member.requested_at);
                let ExpectedMember { entry, chosen_address, .. } =
                    newest.context("the host has no members")?;
                ensure!(
                    *chosen_address == Some(entry.address),
                    "{} has {}, not {chosen_address:?}",
                    entry.member,
                    entry.address
                );
            }
            Operation::ExpectNoMoves => ensure!(moves() == 0, "member moves: {}", moves()),
            Operation::ExpectKeyChanges(expected) => {
                let changes = members().map(|member| member.key_changes).sum::<usize>();
                ensure!(changes == *expected, "key changes: {changes}");
            }
            Operation::ExpectMoves(expected) => {
                ensure!(moves() == *expected, "member moves: {}", moves());
            }
            _ => {}
        }
        Ok(())
    }

    fn attach(&mut self, host: usize, workload: Workload, choice: Choice) -> anyhow::Result<()> {
        self.attach_after(host, workload, choice, Duration::ZERO)
    }

    fn attach_after(
        &mut self,
        host: usize,
        workload: Workload,
        choice: Choice,
        delay: Duration,
    ) -> anyhow::Result<()> {
        let Workload { network, app, worker } = workload;
        let process_type = if worker { "worker" } else { "web" };
        let (network, app) = (self.network(network), self.apps[app]);
        self.cluster.attach(host, network, app, process_type.parse()?, choice, delay)
    }

    /// The id of a network. Creates further ids as needed.
    fn network(&mut self, number: usize) -> NetworkId {
        let missing = (number + 1).saturating_sub(self.networks.len());
        self.networks.extend((0..missing).map(|_| NetworkId::random()));
        self.networks[number]
    }

    /// The host's member at this index, not counting members that are leaving.
    fn member(&self, host: usize, index: usize) -> anyhow::Result<MemberId> {
        let of_host = self.cluster.model.members.iter().filter(|(_, m)| m.host == host && !m.leaving);
        let members: Vec<&MemberId> = of_host.map(|(id, _)| id).collect();
        ensure!(!members.is_empty(), "host {host} has no members");
        Ok(members[index % members.len()].clone())
    }

    /// The workload of a host's first member.
    pub fn workload_of(&self, host: usize) -> Option<Workload> {
        let entry = &self.cluster.model.members.values().find(|member| member.host == host)?.entry;
        let network = self.networks.iter().position(|network| *network == entry.network)?;
        let app = self.apps.iter().position(|app| *app == entry.app)?;
        Some(Workload { network, app, worker: entry.process.as_str() == "worker" })
    }

    fn redeploy(&mut self, network: usize) -> anyhow::Result<()> {
        let network = self.networks[network];
        let members = self.cluster.model.members.iter().filter(|(_, member)| {
            let is_running = self.cluster.hosts[member.host].is_running();
            member.entry.network == network && !member.leaving && is_running
        });
        let old: Vec<(MemberId, usize)> = members.map(|(id, member)| (id.clone(), member.host)).collect();
        for (id, host) in old {
            let entry = &self.cluster.model.members[&id].entry;
            let (app, process_type) = (entry.app, entry.process.clone());
            self.cluster.detach(&id)?;
            self.cluster.attach(host, network, app, process_type, Choice::None, Duration::ZERO)?;
        }
        Ok(())
    }

    fn partition(&mut self, groups: &[Vec<usize>]) {
        for (number, group) in groups.iter().enumerate() {
            for other in groups.iter().skip(number + 1) {
                for (a, b) in group.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
                    self.cluster.cut(a, b);
                    self.cluster.cut(b, a);
                }
            }
        }
    }

    fn set_links(&mut self, quality: LinkQuality) {
        let (good, millis) = (Link::default(), Duration::from_millis);
        let link = match quality {
            LinkQuality::Good => good,
            LinkQuality::Lossy(loss) => Link { loss, ..good },
            LinkQuality::Retransmitting(loss) => Link { loss, loss_delay: Some(millis(100)), ..good },
            LinkQuality::Slow(delay_max) => Link { delay: Delay::Uniform(millis(1)..=delay_max), ..good },
            LinkQuality::LongTailed => {
                let delay = Delay::LongTail { base: millis(1), tail: millis(1_000), share: 0.05 };
                Link { delay, ..good }
            }
            LinkQuality::Unordered => {
                Link { delay: Delay::Uniform(millis(1)..=millis(30)), duplicate: 0.1, reorder: 0.1, ..good }
            }
        };
        self.cluster.conditions.set_links(link);
    }

    fn suspend(&mut self, host: usize) {
        self.suspended.push(host);
        self.isolate(host);
    }

    fn isolate(&mut self, host: usize) {
        for other in (0..self.cluster.hosts.len()).filter(|other| *other != host) {
            self.cluster.cut(host, other);
            self.cluster.cut(other, host);
        }
    }

    fn resume(&mut self, host: usize) {
        self.suspended.retain(|other| *other != host);
        self.cluster.conditions.reconnect();
        for host in self.suspended.clone() {
            self.isolate(host);
        }
    }

    fn set_disk(&mut self, host: usize, disk: Disk) {
        let host = &mut self.cluster.hosts[host];
        match disk {
            Disk::Healthy => {
                host.set_disk_full(false);
                host.slow_writes(Duration::ZERO);
            }
            Disk::Full => host.set_disk_full(true),
            Disk::TearsWrite => host.store.tear_next(),
            Disk::Slow(time) => host.slow_writes(time),
        }
    }

    /// Ends all faults. Removes clones, and starts all agents that are down.
    async fn heal(&mut self) -> anyhow::Result<()> {
        self.suspended.clear();
        self.cluster.conditions.reconnect();
        self.set_links(LinkQuality::Good);
        for host in 0..self.cluster.hosts.len() {
            self.cluster.delay_host(host, Duration::ZERO);
            machines::unpause(&mut self.cluster, host);
            machines::drop_pushes(&mut self.cluster, host, false);
            self.set_disk(host, Disk::Healthy);
            if self.cluster.hosts[host].withholds_rules.swap(false, Ordering::Relaxed) {
                self.cluster.conditions.disturb();
            }
            self.cluster.fail_kernel_ops(host, 0);
            self.cluster.hosts[host].slow_kernel(Duration::ZERO);
        }
        self.remove_clones();
        for host in 0..self.cluster.hosts.len() {
            let state = self.cluster.hosts[host].state;
            if matches!(state, HostState::Crashed(_) | HostState::Stopped(_)) {
                self.cluster.start(host).await.context("failed to start an agent")?;
            }
        }
        self.cluster.repeat_failed_revocations().await?;
        self.repeat_detaches()
    }

    /// Removes all clones, as an operator would, and restarts the originals.
    fn remove_clones(&mut self) {
        for clone in 0..self.cluster.hosts.len() {
            let Some(original) = self.cluster.original(clone) else { continue };
            self.cluster.destroy(clone);
            if self.cluster.hosts[original].is_running() {
                self.cluster.crash(original);
            }
        }
    }

    /// Retries the detaches that failed or were aborted when their agent stopped.
    fn repeat_detaches(&mut self) -> anyhow::Result<()> {
        let leaving = self.cluster.model.members.iter().filter(|(_, member)| member.leaving);
        let leaving: Vec<(MemberId, usize)> = leaving.map(|(id, member)| (id.clone(), member.host)).collect();
        for (id, host) in leaving {
            if self.cluster.hosts[host].is_running() {
                self.cluster.detach(&id)?;
            }
        }
        Ok(())
    }
}
