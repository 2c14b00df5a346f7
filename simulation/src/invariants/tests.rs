//! Plants faults in a region that passes all checks, and expects each to violate its invariant.

mod agent_faults;
mod kernel_faults;
mod server_faults;

use std::time::Duration;

use gossip::id::{AppId, NetworkId};
use node::host::policy::{PolicyEdit, RuleMode};
use tokio::time::sleep;

use self::agent_faults::*;
use self::kernel_faults::*;
use self::server_faults::*;
use super::{Invariant, check_all, check_cooled_down, check_quiet};
use crate::cluster::tables::{edit_rules, set_balance};
use crate::cluster::{Choice, Cluster, ExpectedMember, RegionPlan, Timers};
use crate::trace::Trace;

/// Makes a test of each fault. It expects the invariant, and the text in the error.
macro_rules! planted {
    ($($invariant:ident { $($fault:ident: $text:literal,)+ })+) => {
        // The tests do not compile if an invariant has no fault.
        const _: fn(Invariant) = |invariant| match invariant {
            $(Invariant::$invariant)|+ => {}
        };

        mod detects {
            $($(#[tokio::test(start_paused = true)]
            async fn $fault() {
                let error = super::$fault(super::region().await).await.unwrap_err();
                assert_eq!(error.downcast_ref(), Some(&super::Invariant::$invariant), "{error:#}");
                assert!(format!("{error:#}").contains($text), "{error:#}");
            })+)+
        }
    };
}

planted! {
    NoConflictWithoutFaults {
        an_address_change_without_a_fault: "moved from",
        an_address_of_two_members: "belongs to",
        an_address_twice_on_a_host_that_is_cut_off: "both on host-0",
    }
    OneHolder {
        a_conflict_in_which_all_members_move: "none of",
        a_conflict_that_stays: " claim ",
    }
    LimitsHold { the_mtu_of_a_limited_host: "has the MTU", }
    NoWrongContainer { a_packet_to_the_wrong_container: "receives it", }
    MembersStay {
        a_lost_member: "the journal has no member",
        a_missing_interface: "no interface",
        a_missing_interface_beside_other_faults: "no interface",
        a_needless_key_after_a_rotation: "has the key",
    }
    HeldByLiveMembers { the_record_of_a_former_member: "still has", }
    CallsEnd {
        a_slow_attach: "took",
        an_attach_that_fails_without_a_fault: "failed without",
        an_attach_that_does_not_end: "more than",
    }
    LiveHostsInDns {
        a_live_host_that_is_missing_in_dns: "but it is running",
        a_stopped_agent_that_is_taken_for_dead: "restart window",
    }
    DeadHostsLeaveDns { a_dead_host_that_stays_in_dns: "still sees", }
    ZonesFollowView { an_outdated_zone: "host-0", }
    PathsStay {
        a_peer_that_is_gone_for_a_moment: "has lost its peer",
        a_path_that_loses_its_fdb_entry: "no longer reaches",
        an_fdb_entry_with_an_old_address: "but knows that host-0 is at",
        a_key_from_the_future: "keeps a key from the future",
        a_link_that_does_not_return_after_a_restart: "no longer reaches",
    }
    AllHostsKnown { a_host_that_has_not_joined: "host-", }
    EqualViews { outdated_records: "records of host-1", }
    NamesOfMembers { the_name_of_a_former_member: "the zone contains", }
    JournalOnDisk {
        an_unwritten_release: "has yet to write",
        unwritten_former_addresses: "has yet to write",
    }
    KernelFollowsView {
        missing_fdb_entries: "pending operations",
        a_needless_change_after_a_repair: "in a quiet region: ",
        a_needless_change_during_a_suspicion: "in a quiet region: ",
    }
    NothingLeft {
        the_namespace_of_a_former_network: "still has the network",
        the_interface_of_a_former_member: "still has 0",
    }
    AllMembersReachable {
        a_link_to_the_wrong_host: "no member receives it",
        a_link_without_a_relay: "no member receives it",
    }
    RevokedHostsUnknown {
        an_ignored_revocation: "which was revoked",
        a_revocation_that_is_not_saved: "has forgotten",
        a_revoked_host_that_stays_during_a_partition: "although it has its revocation",
    }
    NoForgedRecords {
        a_forged_record: "has published",
        an_honest_host_named_as_a_forger: "names Some",
    }
    StableAddressesLeadHome { a_stable_address_that_leads_to_another_app: "leads to", }
    RulesHold {
        a_missing_filter: "it accepts",
        a_member_that_is_open_after_a_loss_of_rules: "it accepts",
    }
    RemovalsProceed { a_peer_on_a_revoked_host: "still has the peer", }
    TablesFollowView {
        rules_that_miss_a_host: "different rules",
        a_stable_address_that_leads_to_a_drained_member: "not to {}",
    }
    ServersListenFirst { a_new_member_that_is_taken_for_listening: "does not listen", }
    ConnectionsEndWithAddress {
        an_aborted_connection_to_a_live_server: "was aborted",
        a_connection_to_a_released_address: "still connected",
    }
    CallsFollowPackets {
        calls_to_a_host_that_no_packet_reaches: "for Normal",
        no_calls_to_a_host_that_answers: "for Down",
    }
    JournalFirst {
        a_namespace_without_an_entry: "before its disk",
    }
    NothingUnencrypted {
        routes_that_go_before_the_interface: "without unreachable routes",
    }
    FailuresAreRetried {
        a_failure_without_a_retry: "has not retried",
    }
    LookupsFollowZones {
        a_container_without_a_name_server: "no name server",
    }
    CallsKeepPromises {
        a_drain_that_is_confirmed_early: "before it has arrived",
        an_attach_that_misses_the_disk: "not ready on disk",
    }
    SettingsStay {
        a_change_that_is_undone: "not one of",
        a_change_that_is_lost_with_another_disk: "not one of",
    }
    ChangesArePushed { a_change_that_waits_for_gossip: "has not reached", }
}

const HOSTS: usize = 3;
/// The host behind NAT. The other two are its relays, and use VXLAN with each other.
const REMOTE: usize = 2;

/// A quiet region of three hosts. Each has a member of its own app.
async fn region() -> Cluster {
    let plan = RegionPlan::numbered(HOSTS as u16, Timers::Short, 1_700_000_000_000_000_000).unwrap();
    let mut cluster = Cluster::new(plan, Trace::begin(0)).unwrap();
    cluster.make_remote(REMOTE);
    for host in 0..HOSTS {
        cluster.start(host).await.unwrap();
    }
    let network = NetworkId::random();
    sleep(Duration::from_secs(10)).await;
    check_all(&mut cluster).unwrap();
    for host in 0..HOSTS {
        attach(&mut cluster, host, network);
    }
    sleep(Duration::from_secs(40)).await;
    check(&mut cluster).unwrap();
    cluster
}

fn attach(cluster: &mut Cluster, host: usize, network: NetworkId) {
    let (app, process_type) = (AppId::random(), "web".parse().unwrap());
    cluster.attach(host, network, app, process_type, Choice::None, Duration::ZERO).unwrap();
}

fn check(cluster: &mut Cluster) -> anyhow::Result<()> {
    check_all(cluster)?;
    check_quiet(cluster)?;
    check_cooled_down(cluster)
}

fn member(cluster: &mut Cluster, host: usize) -> &mut ExpectedMember {
    cluster.model.members.values_mut().find(|member| member.host == host).unwrap()
}

/// Lets time pass, after which all checks must still hold.
async fn pass(cluster: &mut Cluster, seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
    check_all(cluster).unwrap();
    check_quiet(cluster).unwrap();
}

/// Turns on stable addresses, and rules that deny everything.
async fn use_tables(cluster: &mut Cluster) {
    let network = member(cluster, 0).entry.network;
    let edit = PolicyEdit { mode: Some(RuleMode::Enforce), ..PolicyEdit::default() };
    edit_rules(cluster, 0, network, edit).unwrap();
    set_balance(cluster, 0, network, true).unwrap();
    pass(cluster, 2).await;
}
