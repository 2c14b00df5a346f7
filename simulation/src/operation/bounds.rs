//! Checks the numbers in an operation before a run begins.

use anyhow::ensure;

use super::ByzantineStep;
use super::Operation::{self, *};

/// The number of networks that operations can name, and that of apps.
pub const NETWORKS_MAX: usize = 4;
/// More containers than a network has addresses.
const CONTAINERS_MAX: usize = 2000;

impl Operation {
    /// Fails if it does not fit a region with so many machines. Returns their number after the operation.
    pub fn check_bounds(&self, machines: usize) -> anyhow::Result<usize> {
        for host in self.hosts() {
            ensure!(host < machines, "there is no host {host} among {machines}, which are numbered from 0");
        }

        match *self {
            Replace(_) | CloneMachine(_) => return Ok(machines + 1),
            Redeploy(network)
            | DetachAll(network)
            | CreateNetwork(_, network, _)
            | RemoveNetwork(_, network)
            | SetBalance(_, network, _)
            | SetRuleMode(_, network, _)
            | WithdrawRule(_, network)
            | ExpectMembers(network, _)
            | ExpectNetwork(network)
            | ExpectNoNetwork(network) => {
                ensure!(network < NETWORKS_MAX, "there is no network {network} among {NETWORKS_MAX}");
            }
            AttachMany(_, _, count) => {
                ensure!(count <= CONTAINERS_MAX, "the limit is {CONTAINERS_MAX} containers")
            }
            AttachEverywhere(networks, _) => ensure!(networks > 0, "the containers need a network"),
            _ => {}
        }
        Ok(machines)
    }

    fn hosts(&self) -> Vec<usize> {
        match *self {
            MakeRemote(host)
            | Start(host)
            | Stop(host)
            | Crash(host)
            | Restart(host)
            | RestartIsolated(host)
            | RestartWithoutState(host)
            | LoseRecoverableState(host)
            | Reboot(host)
            | PowerOff(host)
            | ShutDown(host)
            | Pause(host)
            | Unpause(host)
            | Renumber(host)
            | ExpectChosenAddress(host)
            | Destroy(host)
            | Replace(host)
            | CloneMachine(host)
            | JumpClock(host, _)
            | Drain(host)
            | Undrain(host)
            | Attach(host, _)
            | AttachMany(host, ..)
            | AttachWithOrdinal(host, ..)
            | AttachWithAddress(host, ..)
            | Detach(host, _)
            | KillContainer(host, _)
            | ToggleDrain(host, _)
            | SetHealth(host, ..)
            | RotateKeys(host)
            | CreateNetwork(host, ..)
            | RemoveNetwork(host, _)
            | SetBalance(host, ..)
            | SetRuleMode(host, ..)
            | ToggleRule(host, ..)
            | WithdrawRule(host, _)
            | LoseRules(host, _)
            | WithholdRules(host)
            | DropPushes(host)
            | DelayHost(host, _)
            | Suspend(host)
            | Resume(host)
            | SetDisk(host, _)
            | FailKernelOps(host, _)
            | SlowKernel(host, _)
            | ChangeKernel(host, _)
            | Byzantine(
                ByzantineStep::Tamper(host, _)
                | ByzantineStep::Revoke(host)
                | ByzantineStep::ExpectNamedAsForger(host),
            ) => vec![host],
            RemoveHost(one, other)
            | Revoke(one, other)
            | Cut(one, other)
            | TakeOver(one, other, _)
            | TakeAddress(one, other, _) => {
                vec![one, other]
            }
            AttachDelayed(ref attaches) => attaches.iter().map(|attach| attach.host).collect(),
            Partition(ref groups) => groups.concat(),
            Wait(_)
            | Settle
            | CoolDown
            | Heal
            | VaryServers(_)
            | AttachEverywhere(..)
            | Redeploy(_)
            | DetachAll(_)
            | Reconnect
            | SetLinks(_)
            | Byzantine(_)
            | AwaitRules
            | ExpectWithoutRules(_)
            | ExpectMembers(..)
            | ExpectNoNetwork(_)
            | ExpectFailedAttaches(_)
            | ExpectNoMoves
            | ExpectMoves(_)
            | ExpectNetwork(_)
            | ExpectKeyChanges(_) => Vec::new(),
        }
    }
}
