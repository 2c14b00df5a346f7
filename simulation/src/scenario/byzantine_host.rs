//! The scenario `byzantine-host`. The seed determines the attacks, their order, and what honest hosts do meanwhile.

use gossip::testing::Tampering;
use rand::seq::SliceRandom as _;
use rand::{random, random_bool, random_range};

use super::Size;
use super::scripts::{seconds, start};
use crate::operation::ByzantineStep::{
    self, ExpectCounted, ExpectExpelled, ExpectInViews, ExpectNamedAsForger, Join, Steal, StopTampering,
    Tamper, WithdrawThefts,
};
use crate::operation::Operation::{self, *};
use crate::operation::{GossipMetric, StolenResource, Workload};

/// Attacks that do not expose the attacker as a forger. A forger's frames would be ignored for a minute.
const UNDETECTED: [Tampering; 4] =
    [Tampering::Distort, Tampering::Equivocate, Tampering::Replay, Tampering::Withhold];
/// Number of rounds with a restart or a partition.
const FAULT_ROUNDS: usize = 3;
/// Duration of each of the three rounds before a theft, in seconds. Together they last long enough for agents to reject
/// the thief's claims as late.
const STABLE_SECONDS: usize = 8;

pub(super) fn operations(Size { hosts, .. }: Size) -> Vec<Operation> {
    // One host receives no forgeries until the revocation, so that it keeps relaying the attacker's own records.
    let victims = &shuffled((0..hosts).collect())[1..];
    let before_theft = random_range(0..=FAULT_ROUNDS);
    let mut operations = start(0..hosts);
    operations.extend([seconds(3), Settle]);
    operations.extend([AttachEverywhere(1, 0), AttachEverywhere(2, 0), AttachEverywhere(2, 1), Settle]);
    operations
        .extend([if random() { ByzantineStep::JoinLimited } else { Join }, ExpectInViews].map(Byzantine));
    operations.extend((0..before_theft).flat_map(|_| fault_round(hosts, victims)));
    for tampering in shuffled(vec![Tampering::Forge, Tampering::Flood, Tampering::Equivocate]) {
        operations.extend(stable_round(hosts, victims, tampering));
    }
    operations.extend(
        shuffled(vec![StolenResource::Address, StolenResource::Ordinal, StolenResource::Key])
            .into_iter()
            .map(Steal)
            .map(Byzantine),
    );
    operations.extend([Byzantine(ExpectInViews), seconds(3), Settle, ExpectNoMoves]);
    // Withdraw the stolen claims before any further fault rounds: an agent that restarts during a theft cannot tell the
    // thief from the victim.
    if before_theft < FAULT_ROUNDS {
        operations.extend([WithdrawThefts, ExpectInViews].map(Byzantine));
    }
    operations.extend((before_theft..FAULT_ROUNDS).flat_map(|_| fault_round(hosts, victims)));
    operations.extend(revocation(hosts));
    operations.extend([CoolDown, ExpectNoMoves]);
    operations
}

/// One attack that must be detected, and then a mix of others, while containers come and go.
fn stable_round(hosts: usize, victims: &[usize], tampering: Tampering) -> Vec<Operation> {
    let victim = victims[random_range(..victims.len())];
    let (attacked, evidence) = match tampering {
        Tampering::Forge => (victim..victim + 1, ExpectNamedAsForger(victim)),
        Tampering::Flood => (victim..victim + 1, ExpectCounted(GossipMetric::DroppedMessages)),
        _ => (0..hosts, ExpectCounted(GossipMetric::RejectedRecords)),
    };
    let attack = attacked.map(|host| Tamper(host, tampering)).chain([evidence]).map(Byzantine).collect();
    let churn = (0..STABLE_SECONDS / 4).flat_map(|_| churn(random_range(..hosts))).collect();
    [attack, mixed_attacks(hosts), churn, vec![Byzantine(StopTampering)]].concat()
}

/// Attacks during a restart, or during a partition in which only the attacker reaches both sides.
fn fault_round(hosts: usize, victims: &[usize]) -> Vec<Operation> {
    let mut attacks = mixed_attacks(hosts);
    attacks.extend(
        victims.iter().filter(|_| random_bool(0.2)).map(|host| Byzantine(Tamper(*host, Tampering::Forge))),
    );
    let host = random_range(..hosts);
    let fault = match random_range(0..4) {
        0 => vec![Restart(host)],
        1 => vec![Stop(host), seconds(2), Start(host)],
        _ => vec![partition(hosts), seconds(random_range(0..6))],
    };
    [attacks, fault, churn(host), vec![Reconnect, Settle, Byzantine(StopTampering)]].concat()
}

/// Revokes the attacker. It keeps attacking while the others restart and are partitioned.
fn revocation(hosts: usize) -> Vec<Operation> {
    let revoke = Byzantine(ByzantineStep::Revoke(random_range(..hosts)));
    let revoked = if random() {
        vec![revoke, seconds(1)]
    } else {
        vec![partition(hosts), revoke, seconds(3), Reconnect, seconds(15)]
    };
    let attacks =
        (0..hosts).flat_map(|host| [Tamper(host, Tampering::Forge), Tamper(host, Tampering::Replay)]);
    let faults = (0..hosts).map(Restart).chain([partition(hosts), Byzantine(Join)]).collect();
    [
        mixed_attacks(hosts),
        revoked,
        [ExpectExpelled].into_iter().chain(attacks).map(Byzantine).collect(),
        shuffled(faults).into_iter().flat_map(|fault| [fault, seconds(1)]).collect(),
        vec![Byzantine(ExpectCounted(GossipMetric::RejectedConnections)), Reconnect, Settle],
    ]
    .concat()
}

fn mixed_attacks(hosts: usize) -> Vec<Operation> {
    let all = (0..hosts).flat_map(|host| UNDETECTED.map(|tampering| Tamper(host, tampering)));
    let share =
        |step: &ByzantineStep| if matches!(step, Tamper(_, Tampering::Withhold)) { 0.25 } else { 0.5 };
    all.filter(|step| random_bool(share(step))).map(Byzantine).collect()
}

/// Four seconds in which one host attaches two containers and detaches one. Hosts take turns, because a Byzantine
/// coordinator could grant the same resource to two hosts that attach at the same time.
fn churn(host: usize) -> Vec<Operation> {
    let workload = || Workload { network: random_range(..4), app: random_range(..2), worker: random() };
    vec![
        Attach(host, workload()),
        seconds(1),
        Attach(host, workload()),
        seconds(2),
        Detach(host, random_range(..8)),
        seconds(1),
    ]
}

fn partition(hosts: usize) -> Operation {
    let mut near = shuffled((0..hosts).collect());
    let far = near.split_off(random_range(1..hosts));
    Partition(vec![near, far])
}

fn shuffled<T>(mut items: Vec<T>) -> Vec<T> {
    items.shuffle(&mut rand::rng());
    items
}
