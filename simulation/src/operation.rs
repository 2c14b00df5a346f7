//! The operations that a scenario consists of.

mod bounds;
mod text;

use std::ops::RangeInclusive;
use std::time::Duration;

use gossip::testing::Tampering;
use node::host::policy::RuleMode;
use serde::{Deserialize, Serialize};

pub use self::bounds::NETWORKS_MAX;

/// One step of a scenario. Hosts, networks and apps are given by number.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// Lets virtual time pass.
    Wait(#[serde(with = "text")] Duration),
    /// Waits until the region is quiet and checks all invariants. Fails if that takes too long.
    Settle,
    /// Waits until all cool-downs have ended, and checks that only live members hold resources.
    CoolDown,
    /// Ends all faults and starts the agents of all machines that are down.
    Heal,

    /// Puts a host that has never run behind NAT.
    MakeRemote(usize),
    /// From now on, some servers are slow to listen. If set, some containers of the second app ask for a stable address.
    VaryServers(bool),

    /// Starts a host's agent.
    Start(usize),
    /// Stops an agent gracefully.
    Stop(usize),
    /// Kills an agent.
    Crash(usize),
    /// Kills an agent and starts it again immediately.
    Restart(usize),
    /// Like [`Operation::Restart`], and disconnects the host from all others.
    RestartIsolated(usize),
    /// Like [`Operation::Restart`], with an empty state directory.
    RestartWithoutState(usize),
    /// The same, but only if other hosts can give it back all its members.
    LoseRecoverableState(usize),
    /// Reboots the machine, which ends its containers, and starts the agent.
    Reboot(usize),
    /// Cuts the machine's power, until its agent is started.
    PowerOff(usize),
    /// Stops the containers and then the agent, and turns the machine off.
    ShutDown(usize),
    /// Freezes an agent.
    Pause(usize),
    /// Wakes a frozen agent.
    Unpause(usize),
    /// Gives the machine a new address, and restarts its agent.
    Renumber(usize),
    /// Removes the machine permanently.
    Destroy(usize),
    /// Removes the machine and starts an empty one with the same name.
    Replace(usize),
    /// Starts another machine with the same name and a copy of the disk.
    CloneMachine(usize),
    /// Moves a host's wall clock by this number of seconds.
    JumpClock(usize, i64),

    /// Drains a host.
    Drain(usize),
    /// Ends the drain.
    Undrain(usize),
    /// Asks the first host to remove the second one, which is dead, from the region.
    RemoveHost(usize, usize),
    /// Asks the first host to revoke the second one. The revoked host's agent keeps running.
    Revoke(usize, usize),

    /// Starts a container on a host and attaches it.
    Attach(usize, Workload),
    /// Attaches this number of containers at once.
    AttachMany(usize, Workload, usize),
    /// Attaches one container on every host within a second. Hosts are assigned to the networks round-robin, starting
    /// at the given offset.
    AttachEverywhere(usize, usize),
    /// Attaches one container on each of these hosts, each after a delay.
    AttachDelayed(Vec<DelayedAttach>),
    /// Attaches a container with a chosen ordinal.
    AttachWithOrdinal(usize, Workload, u32),
    /// Attaches a container with a chosen address, given by its last byte.
    AttachWithAddress(usize, Workload, u8),
    /// Attaches a container on the first host that takes over the ordinal of the second host's member with this index.
    TakeOver(usize, usize, usize),
    /// The same for that member's address, which is free if its host is dead.
    TakeAddress(usize, usize, usize),
    /// Detaches a member of a host, by its index.
    Detach(usize, usize),
    /// Kills the container of a member, by its index on the host.
    KillContainer(usize, usize),
    /// Drains a member of a host, by its index, or undoes that if it is drained.
    ToggleDrain(usize, usize),
    /// Reports whether the health check of a host's member, by its index, passes.
    SetHealth(usize, usize, bool),
    /// Detaches all members of a network and attaches the same number on the same hosts.
    Redeploy(usize),
    /// Detaches all members of a network.
    DetachAll(usize),
    /// Gives all members of a host new keys.
    RotateKeys(usize),

    /// Creates a network on a host, with a subnet of this prefix length. Those of different lengths do not overlap.
    CreateNetwork(usize, usize, u8),
    /// Removes a network without members, on a host.
    RemoveNetwork(usize, usize),
    /// Turns a network's stable addresses on or off, on a host.
    SetBalance(usize, usize, bool),
    /// Sets the mode of a network's rules, on a host.
    SetRuleMode(usize, usize, RuleMode),
    /// Allows one workload to connect to a port of another, or withdraws that rule if the host has it. A rule for a web
    /// workload covers its whole app.
    ToggleRule(usize, Workload, Workload, u16),
    /// Withdraws the first rule of a network that a host has, if any.
    WithdrawRule(usize, usize),

    /// Kills an agent, and harms its stored rules.
    LoseRules(usize, RulesLoss),
    /// Makes a host leave requests for its rules unanswered.
    WithholdRules(usize),

    /// Drops all messages from the first host to the second.
    Cut(usize, usize),
    /// Drops all messages between these groups of hosts. A host in no group reaches all others.
    Partition(Vec<Vec<usize>>),
    /// Makes a host lose half of the changes that others push.
    DropPushes(usize),
    /// Ends all cuts and partitions.
    Reconnect,
    /// Changes the quality of all links.
    SetLinks(LinkQuality),
    /// Delays all messages from and to a host. 0 ends the delay.
    DelayHost(usize, #[serde(with = "text")] Duration),
    /// Suspends a virtual machine, so that it sends and receives nothing. Its clock keeps running, because all
    /// simulated hosts share the same clock.
    Suspend(usize),
    /// Resumes a virtual machine.
    Resume(usize),

    /// Changes how a host's disk behaves.
    SetDisk(usize, Disk),
    /// Makes every Nth kernel operation on a host fail. 0 disables the fault.
    FailKernelOps(usize, usize),
    /// Makes each kernel operation on a host take this long.
    SlowKernel(usize, #[serde(with = "text")] Duration),
    /// Injects drift into a host's kernel.
    ChangeKernel(usize, KernelFault),
    /// Controls the Byzantine host, or checks the effect of its attacks.
    Byzantine(ByzantineStep),

    /// Waits until the filters of all members have the newest rules that any agent has, and records how long that took.
    AwaitRules,
    /// Checks how many running agents have lost rules, or have received none.
    ExpectWithoutRules(usize),
    /// Checks the number of members of a network.
    ExpectMembers(usize, usize),
    /// Checks that every agent knows a host that keeps a network.
    ExpectNetwork(usize),
    /// Checks that no agent lists a network.
    ExpectNoNetwork(usize),
    /// Checks how many attaches have failed since the start.
    ExpectFailedAttaches(RangeInclusive<usize>),
    /// Checks that all members still have their first address and ordinal.
    ExpectNoMoves,
    /// Checks that a host's newest member has the address that it has chosen.
    ExpectChosenAddress(usize),
    /// Checks how many times members changed their address or ordinal.
    ExpectMoves(usize),
    /// Checks how many times members changed their key.
    ExpectKeyChanges(usize),
}

/// An attach that begins later.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DelayedAttach {
    /// The host.
    pub host: usize,
    /// What the container runs.
    pub workload: Workload,
    /// The time until it begins.
    #[serde(with = "text")]
    pub delay: Duration,
}

/// A scenario step that involves the Byzantine host. When that host is a coordinator, it always sends false responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ByzantineStep {
    /// Joins the region, or tries to rejoin in a new generation.
    Join,
    /// Joins for the first time, as a host that is limited to one network. It ignores that limit.
    JoinLimited,
    /// Starts tampering with messages to this host.
    Tamper(usize, Tampering),
    /// Stops all tampering.
    StopTampering,
    /// Claims a resource that a member of another host holds.
    Steal(StolenResource),
    /// Withdraws the stolen claims.
    WithdrawThefts,
    /// Asks the given host to revoke the Byzantine host, which keeps running.
    Revoke(usize),
    /// Waits until all hosts see the Byzantine host as up and have its current records.
    ExpectInViews,
    /// Waits until this host reports the Byzantine host as a forger.
    ExpectNamedAsForger(usize),
    /// Waits until this gossip metric is nonzero on some host.
    ExpectCounted(GossipMetric),
    /// Checks from now on that no view contains the Byzantine host.
    ExpectExpelled,
}

/// A metric that shows an attack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GossipMetric {
    /// `gossip_messages_dropped_total`
    DroppedMessages,
    /// `records_rejected_total`
    RejectedRecords,
    /// `gossip_connections_rejected_total`
    RejectedConnections,
}

/// What the Byzantine host copies from a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StolenResource {
    /// The address.
    Address,
    /// The ordinal.
    Ordinal,
    /// The WireGuard key.
    Key,
}

/// What a container runs: an app in a network, as `web` or `worker`. A file has it as `web.app0.net1`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Workload {
    /// The network.
    pub network: usize,
    /// The app.
    pub app: usize,
    /// Whether the process type is `worker`.
    pub worker: bool,
}

/// The quality of all links.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LinkQuality {
    /// Delays of 0.3 to 1.5 ms and no loss.
    Good,
    /// Loses this share of all messages.
    Lossy(f64),
    /// Delays this share of all messages, as QUIC does when it retransmits lost packets.
    Retransmitting(f64),
    /// Delays each message by up to this duration.
    Slow(#[serde(with = "text")] Duration),
    /// Delays one in twenty messages by up to a second.
    LongTailed,
    /// Duplicates a tenth of all messages and delivers a tenth out of order.
    Unordered,
}

/// The behaviour of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Disk {
    /// Every write succeeds.
    Healthy,
    /// Every write fails.
    Full,
    /// The next journal entry is written only in part.
    TearsWrite,
    /// Each journal write takes this long.
    Slow(#[serde(with = "text")] Duration),
}

/// What happens to this number of the files with a host's rules: the rules, their copy, and the networks that enforce.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RulesLoss {
    /// They cannot be read.
    Damage(usize),
    /// They are gone.
    Delete(usize),
}

/// A change to a host's kernel objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KernelFault {
    /// Removes FDB entries.
    RemoveFdbEntries,
    /// Points FDB entries to another host.
    RedirectFdbEntries,
    /// Removes the VXLAN interface.
    RemoveVxlan,
    /// Removes the members' interfaces.
    RemoveInterfaces,
    /// Removes the members' WireGuard peers.
    RemovePeers,
    /// Removes whole network namespaces.
    RemoveNetworks,
    /// Enables MAC learning and flooding on bridge ports.
    EnableFlooding,
    /// Changes the members' filters, so that they accept everything.
    AlterFilters,
    /// Removes the members' filters.
    RemoveFilters,
}

impl KernelFault {
    /// All faults.
    pub const ALL: [KernelFault; 9] = [
        KernelFault::RemoveFdbEntries,
        KernelFault::RedirectFdbEntries,
        KernelFault::RemoveVxlan,
        KernelFault::RemoveInterfaces,
        KernelFault::RemovePeers,
        KernelFault::RemoveNetworks,
        KernelFault::EnableFlooding,
        KernelFault::AlterFilters,
        KernelFault::RemoveFilters,
    ];
}

impl Operation {
    /// The duration of a `Wait`; zero for other operations.
    pub fn wait_time(&self) -> Duration {
        if let Operation::Wait(time) = self { *time } else { Duration::ZERO }
    }

    /// Whether the region needs time to recover from the operation.
    pub fn is_disturbance(&self) -> bool {
        !matches!(
            self,
            Operation::Wait(_)
                | Operation::Settle
                | Operation::CoolDown
                | Operation::AwaitRules
                | Operation::ExpectMembers(..)
                | Operation::ExpectFailedAttaches(_)
                | Operation::ExpectWithoutRules(_)
                | Operation::ExpectNetwork(_)
                | Operation::ExpectNoNetwork(_)
                | Operation::ExpectChosenAddress(_)
                | Operation::ExpectNoMoves
                | Operation::ExpectMoves(_)
                | Operation::ExpectKeyChanges(_)
        )
    }
}
