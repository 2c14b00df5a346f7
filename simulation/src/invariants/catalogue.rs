//! The numbered invariants. A failed run prints the description of the violated one.

use std::fmt;

/// What must hold in every region. `docs/design/allocation.md` explains invariants 1 to 8; property tests check 1 and
/// 8.
///
/// A region is quiet when all faults have ended and every agent has had time to recover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invariant {
    NoConflictWithoutFaults = 2,
    OneHolder = 3,
    NoWrongContainer = 4,
    MembersStay = 5,
    HeldByLiveMembers = 6,
    CallsEnd = 7,
    LiveHostsInDns = 9,
    DeadHostsLeaveDns = 10,
    ZonesFollowView = 11,
    PathsStay = 12,
    AllHostsKnown = 13,
    EqualViews = 14,
    NamesOfMembers = 15,
    JournalOnDisk = 16,
    KernelFollowsView = 17,
    NothingLeft = 18,
    AllMembersReachable = 19,
    RevokedHostsUnknown = 20,
    NoForgedRecords = 21,
    StableAddressesLeadHome = 22,
    RulesHold = 23,
    TablesFollowView = 24,
    RemovalsProceed = 25,
    ServersListenFirst = 26,
    ConnectionsEndWithAddress = 27,
    LimitsHold = 28,
    CallsFollowPackets = 29,
    JournalFirst = 30,
    NothingUnencrypted = 31,
    FailuresAreRetried = 32,
    LookupsFollowZones = 33,
    CallsKeepPromises = 34,
    SettingsStay = 35,
    ChangesArePushed = 36,
}

impl Invariant {
    fn sentence(self) -> &'static str {
        match self {
            Invariant::NoConflictWithoutFaults => {
                "Without recent faults, no two members claim the same resource."
            }
            Invariant::OneHolder => {
                "Soon after the last fault each resource has one holder, and each conflict moves at most one member."
            }
            Invariant::NoWrongContainer => "A packet to an address never reaches the wrong container.",
            Invariant::MembersStay => "A member stays a member until it is detached or its container exits.",
            Invariant::HeldByLiveMembers => "After all cool-downs, every resource is held by a live member.",
            Invariant::CallsEnd => "Every attach and detach ends within its time limit.",
            Invariant::LiveHostsInDns => "A live host that can be reached stays in DNS.",
            Invariant::DeadHostsLeaveDns => "A dead host leaves DNS within the detection time.",
            Invariant::ZonesFollowView => "An agent serves exactly the names derived from its view.",
            Invariant::PathsStay => {
                "Connectivity between two members is never lost, except that a link pauses without its agents or a relay."
            }
            Invariant::AllHostsKnown => {
                "In a quiet region, every agent has joined and knows which hosts are up."
            }
            Invariant::EqualViews => "In a quiet region, all agents have the same records.",
            Invariant::NamesOfMembers => "In a quiet region, DNS has exactly the names of all members.",
            Invariant::JournalOnDisk => "In a quiet region, every journal is on disk and published.",
            Invariant::KernelFollowsView => "In a quiet region, every kernel matches its agent's view.",
            Invariant::NothingLeft => "In a quiet region, former members have no kernel objects.",
            Invariant::AllMembersReachable => "In a quiet region, all members of a network reach each other.",
            Invariant::StableAddressesLeadHome => {
                "A stable address leads only to members of its app and type."
            }
            Invariant::RulesHold => "No member accepts a packet that the last rules known to its host deny.",
            Invariant::TablesFollowView => {
                "In a quiet region, all hosts have the same rules, what they allow passes, and stable addresses \
                 lead to exactly the members that can serve."
            }
            Invariant::RemovalsProceed => {
                "Released members and those of revoked hosts stop being peers at once."
            }
            Invariant::ServersListenFirst => {
                "A new member is starting until it listens, for at most its grace period."
            }
            Invariant::ConnectionsEndWithAddress => {
                "A connection is aborted once its server's address is released, and never before."
            }
            Invariant::CallsFollowPackets => {
                "New calls go to the hosts that packets reach, with or without their agents."
            }
            Invariant::JournalFirst => {
                "A member's journal entry is on disk before its first kernel object exists."
            }
            Invariant::NothingUnencrypted => {
                "A container has its unreachable routes for as long as it has an interface."
            }
            Invariant::FailuresAreRetried => {
                "A kernel operation that has failed is retried after the backoff."
            }
            Invariant::LookupsFollowZones => {
                "Each container resolves the names of its own network, and no others."
            }
            Invariant::CallsKeepPromises => {
                "When a call returns, its change is on disk, and in force on the hosts that confirmed it."
            }
            Invariant::SettingsStay => {
                "In a quiet region, rules, drains and other settings are as the last calls left them."
            }
            Invariant::ChangesArePushed => "Without recent faults, a change is in the other views at once.",
            Invariant::LimitsHold => "A limited host changes nothing outside its networks.",
            Invariant::RevokedHostsUnknown => "A revoked host is in no view.",
            Invariant::NoForgedRecords => {
                "No view has a record that its owner did not publish, and no honest host is named as a forger."
            }
        }
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invariant {}: {}", *self as u8, self.sentence())
    }
}
