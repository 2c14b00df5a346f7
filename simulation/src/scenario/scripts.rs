//! The operations of the named scenarios that compute with the size of their region, as no file can.

use std::ops::Range;
use std::time::Duration;

use super::Size;
use crate::cluster::{CHITCHAT_GRACE, COOL_DOWN, EXPIRY, RETENTION};
use crate::operation::Operation::{self, *};
use crate::operation::{RulesLoss, Workload};

const WEB: Workload = Workload { network: 0, app: 0, worker: false };
const WORKER: Workload = Workload { network: 0, app: 0, worker: true };
const API: Workload = Workload { network: 1, app: 1, worker: false };
/// Number of usable addresses in a network's subnet.
const ADDRESSES: usize = 1022;

pub(super) fn seconds(seconds: u64) -> Operation {
    Wait(Duration::from_secs(seconds))
}

/// Waits until dead hosts have expired and their claims are forgotten.
fn wait_until_forgotten() -> Operation {
    Wait(EXPIRY + RETENTION + CHITCHAT_GRACE)
}

pub(super) fn start(hosts: Range<usize>) -> Vec<Operation> {
    hosts.flat_map(|host| [Start(host), Wait(Duration::from_millis(100))]).collect()
}

fn attach(hosts: Range<usize>, workload: Workload) -> Vec<Operation> {
    hosts.map(|host| Attach(host, workload)).collect()
}

/// Starts the hosts, attaches one member of each workload on every host, and waits until the region is quiet.
pub(super) fn region(hosts: usize) -> Vec<Operation> {
    let members = [WEB, WORKER, API].into_iter().flat_map(|workload| attach(0..hosts, workload));
    start(0..hosts).into_iter().chain(members).chain([Settle]).collect()
}

fn halves(hosts: usize) -> Operation {
    Partition(vec![(0..hosts / 2).collect(), (hosts / 2..hosts).collect()])
}

pub(super) fn lost_rules(Size { hosts, .. }: Size) -> Vec<Operation> {
    let enforce = SetRuleMode(0, 0, node::host::policy::RuleMode::Enforce);
    let everywhere = |(loss, without)| {
        [
            (0..hosts).map(|host| LoseRules(host, loss)).chain((0..hosts).map(Reboot)).collect(),
            // Until then, the saved records of the other hosts announce rules.
            vec![seconds(10)],
            attach(0..hosts, WEB),
            vec![
                seconds(20),
                ExpectMembers(0, hosts),
                ExpectWithoutRules(without),
                Settle,
                ExpectWithoutRules(0),
            ],
        ]
        .concat()
    };
    let losses = [(RulesLoss::Damage(1), 0), (RulesLoss::Delete(2), hosts), (RulesLoss::Damage(3), hosts)];
    [region(hosts), vec![enforce, Settle], losses.map(everywhere).concat()].concat()
}

pub(super) fn rule_changes(Size { hosts, .. }: Size) -> Vec<Operation> {
    let region =
        [start(0..hosts), vec![Wait(COORDINATION), AttachEverywhere(1, 0), seconds(2), Settle]].concat();
    let enforce = vec![SetRuleMode(0, 0, node::host::policy::RuleMode::Enforce), AwaitRules];
    let changes =
        (0..10).flat_map(|n| [seconds(1), ToggleRule(n % hosts, WEB, WEB, 1), AwaitRules]).collect();
    [region, enforce, changes, vec![Settle]].concat()
}

pub(super) fn cold_start(Size { hosts, .. }: Size) -> Vec<Operation> {
    let starts = (0..hosts).map(Start).collect();
    [starts, attach(0..hosts, WEB), vec![Settle, ExpectMembers(0, hosts), CoolDown]].concat()
}

/// Each network has a hundred members on different hosts. All hosts start within a second. Once they can act as
/// coordinators, each attaches one member per second. The starts and attaches are staggered, because real hosts do not
/// gossip in lockstep.
pub(super) fn large_region(Size { hosts, members }: Size) -> Vec<Operation> {
    let networks = (hosts * members).div_ceil(100).max(members);
    let pause = Wait(Duration::from_secs(1) / hosts.max(1) as u32);
    let starts = (0..hosts).flat_map(|host| [Start(host), pause.clone()]).collect();
    let attaches = (0..members).flat_map(|member| [AttachEverywhere(networks, member), seconds(1)]).collect();
    let rest = seconds(60_u64.saturating_sub(COORDINATION.as_secs() + members as u64));
    [starts, vec![Wait(COORDINATION)], attaches, vec![rest, Settle]].concat()
}

/// Time from a host's start until it can coordinate allocation.
const COORDINATION: Duration = Duration::from_secs(8);

pub(super) fn partition(Size { hosts, .. }: Size) -> Vec<Operation> {
    let far = hosts - 1;
    [
        region(hosts),
        vec![halves(hosts), seconds(1)],
        attach(0..hosts, WEB),
        // Each side declares the other one dead and allocates the same address.
        vec![
            seconds(10),
            AttachWithAddress(0, WEB, 1),
            AttachWithAddress(far, API, 1),
            AttachWithAddress(far, WEB, 1),
            seconds(10),
        ],
        attach(0..hosts, WORKER),
        vec![seconds(10), Reconnect, Settle, ExpectMembers(0, 4 * hosts + 2), CoolDown],
    ]
    .concat()
}

pub(super) fn revoked_host(Size { hosts, .. }: Size) -> Vec<Operation> {
    let last = hosts - 1;
    let restarts = (0..last).flat_map(|host| [Restart(host), seconds(1)]).collect();
    [
        region(hosts),
        vec![halves(hosts), seconds(1), Revoke(0, last), seconds(10), Reconnect, Settle],
        restarts,
        vec![Settle, CoolDown],
    ]
    .concat()
}

pub(super) fn drained_host(Size { hosts, .. }: Size) -> Vec<Operation> {
    let last = hosts - 1;
    [
        start(0..hosts),
        vec![Settle],
        attach(0..hosts, WEB),
        attach(0..hosts, WORKER),
        vec![
            Settle,
            ExpectFailedAttaches(0..=0),
            Drain(last),
            Settle,
            Attach(last, WEB),
            seconds(1),
            ExpectFailedAttaches(1..=1),
        ],
        vec![Detach(last, 0), Settle],
        // The host stays drained after a crash and after a graceful stop.
        vec![
            Restart(last),
            Settle,
            Stop(last),
            seconds(6),
            Start(last),
            Settle,
            ExpectMembers(0, 2 * hosts - 1),
        ],
        vec![
            Undrain(last),
            Settle,
            Attach(last, WEB),
            Settle,
            ExpectMembers(0, 2 * hosts),
            CoolDown,
            ExpectNoMoves,
        ],
    ]
    .concat()
}

pub(super) fn mass_redeploy(Size { hosts, .. }: Size) -> Vec<Operation> {
    let many = (0..hosts - 1).map(|host| AttachMany(host, WEB, 50)).collect();
    [
        region(hosts),
        many,
        vec![
            Settle,
            Redeploy(0),
            Settle,
            ExpectFailedAttaches(0..=0),
            ExpectMembers(0, 50 * (hosts - 1) + 2 * hosts),
            CoolDown,
        ],
    ]
    .concat()
}

pub(super) fn large_redeploy(Size { hosts, .. }: Size) -> Vec<Operation> {
    let many = (0..hosts).map(|host| AttachMany(host, WEB, 600 / hosts)).collect();
    [
        start(0..hosts),
        vec![Settle],
        many,
        vec![Settle, ExpectMembers(0, 600 / hosts * hosts)],
        // Only 422 addresses are free. The other members get addresses in cool-down, oldest first, or their attaches
        // fail.
        vec![Redeploy(0), seconds(20), ExpectFailedAttaches(0..=600), Settle, Wait(COOL_DOWN), CoolDown],
    ]
    .concat()
}

pub(super) fn full_network(Size { hosts, .. }: Size) -> Vec<Operation> {
    let most = ADDRESSES / hosts;
    let many = (0..hosts).map(|host| AttachMany(host, WEB, most)).collect();
    [
        start(0..hosts),
        vec![Settle],
        many,
        vec![seconds(30), AttachMany(0, WEB, ADDRESSES - most * hosts), seconds(30), Settle],
        vec![
            ExpectMembers(0, ADDRESSES),
            ExpectFailedAttaches(0..=0),
            Attach(0, WEB),
            seconds(10),
            ExpectFailedAttaches(1..=1),
        ],
        // An address in cool-down is used only if no other is free.
        vec![Detach(1, 7), seconds(2), Attach(0, WEB), seconds(10), ExpectMembers(0, ADDRESSES), Settle],
    ]
    .concat()
}

pub(super) fn lost_seeds(Size { hosts, .. }: Size) -> Vec<Operation> {
    [
        region(hosts),
        vec![Destroy(0), Destroy(1), seconds(10), Crash(2), seconds(10), Start(2), Attach(3, WEB), Settle],
        vec![Partition(vec![vec![2, 3], (4..hosts).collect()]), seconds(20), Attach(2, WEB), Attach(4, WEB)],
        vec![seconds(20), Reconnect, Settle, Restart(3), Settle, CoolDown],
    ]
    .concat()
}

/// One host, which is no seed, passes on the heartbeats of all others. So they count as alive, but are out of reach.
pub(super) fn partitioned_recovery(Size { hosts, .. }: Size) -> Vec<Operation> {
    let last = hosts - 1;
    let mut operations = start(0..hosts);
    operations.extend([Attach(last, WEB), Settle]);

    // An agent may ask the right host by chance.
    for _ in 0..3 {
        let partition = Partition(vec![(0..last - 1).collect(), vec![last]]);
        operations.extend([partition, RestartWithoutState(last), seconds(20), Reconnect, Settle]);
    }
    operations
}

pub(super) fn key_rotation(Size { hosts, .. }: Size) -> Vec<Operation> {
    let last = hosts - 1;
    let (rotate, rotated) = (|| (0..last).map(RotateKeys), 3 * last);
    [
        region(hosts),
        rotate().chain([Settle, ExpectKeyChanges(rotated)]).collect(),
        // Only a long step of the clock back needs new keys, and only for the members of that host.
        vec![JumpClock(0, 3600), JumpClock(1, -60), seconds(30), ExpectKeyChanges(rotated)],
        vec![JumpClock(0, -3600), seconds(30), Settle, ExpectKeyChanges(rotated + 3)],
        // Keys must not change while an agent is down: its containers are still running and would not get the new keys.
        vec![Crash(last), seconds(15)],
        rotate().chain([seconds(5), ExpectKeyChanges(rotated + 3), Start(last), Settle]).collect(),
        // The partition is still undetected. Hosts that miss the new keys must still reach all members.
        rotate()
            .chain([Wait(Duration::from_millis(4)), halves(hosts), seconds(15), Reconnect, Settle])
            .collect(),
        rotate().chain([Settle, CoolDown, ExpectNoMoves]).collect(),
    ]
    .concat()
}

pub(super) fn scale_out(Size { hosts, .. }: Size) -> Vec<Operation> {
    let last = hosts - 1;
    let many = (0..last).map(|host| AttachMany(host, WEB, 40)).collect();
    [
        start(0..last),
        vec![Settle],
        many,
        vec![Settle, seconds(10), Redeploy(0), Start(last), AttachMany(last, WEB, 50), Settle],
        vec![ExpectNoMoves, ExpectFailedAttaches(0..=0), ExpectMembers(0, 40 * last + 50), CoolDown],
    ]
    .concat()
}

pub(super) fn long_partition(Size { hosts, .. }: Size) -> Vec<Operation> {
    let (near, far) = ((2..hosts / 2 + 1).collect::<Vec<_>>(), (hosts / 2 + 1..hosts).collect::<Vec<_>>());
    let (here, there) = (near[0], far[0]);
    [
        region(hosts),
        vec![Destroy(0), Destroy(1), seconds(8), Partition(vec![near, far]), Wait(EXPIRY + CHITCHAT_GRACE)],
        vec![
            Attach(here, WEB),
            Attach(there, WEB),
            AttachWithAddress(here, WEB, 1),
            AttachWithAddress(there, WEB, 1),
            seconds(10),
        ],
        vec![Reconnect, Settle, CoolDown],
    ]
    .concat()
}

pub(super) fn outdated_claims(Size { hosts, .. }: Size) -> Vec<Operation> {
    let last = hosts - 1;
    [
        start(0..hosts),
        // The last host has the oldest claims.
        vec![Settle, AttachWithAddress(last, WEB, 7), seconds(2)],
        attach(0..last, WEB),
        vec![
            Settle,
            Crash(last),
            wait_until_forgotten(),
            AttachWithAddress(0, WEB, 7),
            seconds(5),
            Start(last),
            Settle,
        ],
        // The current holder keeps the address, and the returning member moves.
        vec![ExpectMoves(1), CoolDown],
    ]
    .concat()
}
