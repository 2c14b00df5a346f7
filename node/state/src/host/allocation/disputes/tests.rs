use gossip::Liveness::{Alive, Dead, Expired};

use super::*;
use crate::host::allocation::ViewChanges;
use crate::host::model::Entry;
use crate::host::projection::fixtures::{entry, pn, view};

/// An agent in a region in which host `v` has a member, and host `a` may attack it.
struct TestAgent {
    disputes: Disputes,
    ledger: Ledger,
    view: Arc<View>,
    now: Instant,
}

fn victim() -> Entry {
    entry(7, MemberState::Ready)
}

fn thief() -> Entry {
    Entry { counter: 0, address: victim().address, ..entry(9, MemberState::Ready) }
}

fn region(victim: Entry, attacker: &[Entry]) -> View {
    view(&[("v", Alive, &[victim]), ("a", Alive, attacker), ("w", Alive, &[])])
}

impl TestAgent {
    fn new(host: &str, first: View) -> TestAgent {
        let now = Instant::now();
        let disputes = Disputes::new(host.parse().unwrap(), Timings::of(Duration::from_millis(500)), now);
        let ledger = Ledger::from_view(&View::default());
        let mut agent = TestAgent { disputes, ledger, view: Arc::default(), now };
        agent.receive(first);
        agent
    }

    fn established(host: &str) -> TestAgent {
        let mut agent = TestAgent::new(host, region(victim(), &[]));
        agent.wait(20);
        agent
    }

    fn receive(&mut self, view: View) {
        let filtered = self.disputes.filter(Arc::new(view), &self.ledger);
        self.ledger.apply(&ViewChanges::between(&self.view, &filtered));
        self.view = filtered;
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            if self.disputes.tick(self.now) {
                self.receive(View::clone(&self.disputes.view));
            }
        }
    }

    fn holder(&self) -> Option<&str> {
        self.ledger.claims(pn()).address_holder(victim().address).map(|claim| claim.host.as_str())
    }
}

#[test]
fn s39_a_low_counter_takes_no_address_ordinal_or_key() {
    let other = Entry { counter: 0, ..entry(9, MemberState::Ready) };
    let ordinal = Entry { ordinal: victim().ordinal, ..other.clone() };
    let key = Entry { public_key: victim().public_key, ..other };
    for (thief, host) in [thief(), ordinal, key].iter().flat_map(|thief| [(thief, "v"), (thief, "w")]) {
        let (mut agent, thief) = (TestAgent::established(host), std::slice::from_ref(thief));
        agent.receive(region(victim(), thief));
        assert!(!agent.ledger.claims(pn()).has_rival(&victim().record()));
        assert_eq!(agent.disputes.counter_to_win(&victim().member), (host == "v").then_some(0));
        agent.receive(region(Entry { counter: 0, ..victim() }, thief));
        agent.wait(100);
        let holder = agent.ledger.claims(pn()).ordinal_holder(victim().app, &victim().process, 7);
        assert_eq!((agent.holder(), holder.unwrap().host.as_str()), (Some("v"), "v"));
        assert!(agent.disputes.rejected(&agent.ledger).keys().map(HostId::as_str).eq(["a"]));
    }
}

#[test]
fn s39_a_host_cannot_replace_the_subnet_of_a_network() {
    let mut agent = TestAgent::established("v");
    let mut attack = Arc::new(region(victim(), &[]));
    let record = records_mut(&mut attack, &"a".parse().unwrap()).unwrap().networks.get_mut(&pn()).unwrap();
    (record.counter, record.subnet) = (0, "10.9.0.0/24".parse().unwrap());
    agent.receive(View::clone(&attack));
    agent.wait(100);
    assert_eq!(agent.ledger.networks.get(pn()).unwrap().subnet, victim().claim.subnet);
}

#[test]
fn a_late_claim_stays_late_when_its_counter_drops() {
    let mut agent = TestAgent::established("w");
    agent.receive(region(victim(), &[Entry { counter: 99, ..thief() }]));
    agent.wait(100);
    agent.receive(region(victim(), &[thief()]));
    assert_eq!(agent.holder(), Some("v"));
}

#[test]
fn a_host_gains_nothing_by_a_short_absence() {
    let mut agent = TestAgent::established("w");
    agent.receive(view(&[("v", Alive, &[victim()]), ("a", Dead, &[]), ("w", Alive, &[])]));
    agent.wait(100);
    agent.receive(region(victim(), &[thief()]));
    assert_eq!(agent.holder(), Some("v"));
}

#[test]
fn the_claims_of_a_removed_host_are_not_late_when_it_returns_at_once() {
    let mut agent = TestAgent::established("v");
    agent.receive(view(&[("v", Alive, &[victim()]), ("a", Expired, &[]), ("w", Alive, &[])]));
    agent.receive(region(victim(), &[thief()]));
    assert_eq!(agent.disputes.counter_to_win(&victim().member), None);
}

#[test]
fn an_agent_that_starts_during_an_attack_accepts_only_its_own_claim() {
    let attacked = || region(Entry { counter: 0, ..victim() }, &[thief()]);
    assert_eq!(TestAgent::new("w", attacked()).holder(), None);
    assert_eq!(TestAgent::new("v", attacked()).holder(), Some("v"));
}

#[test]
fn the_counter_decides_if_the_rival_could_not_see_the_claim() {
    let mut agent = TestAgent::new("w", region(victim(), &[]));
    agent.wait(5);
    agent.receive(region(victim(), &[thief()]));
    assert_eq!(agent.holder(), Some("a"));
}

#[test]
fn a_member_of_a_dead_host_can_be_replaced() {
    let mut agent = TestAgent::established("w");
    agent.receive(view(&[("v", Dead, &[victim()]), ("a", Alive, &[thief()]), ("w", Alive, &[])]));
    agent.receive(region(victim(), &[thief()]));
    assert_eq!(agent.holder(), Some("a"));
}

#[test]
fn a_host_that_was_cut_off_yields_to_the_replacement() {
    let mut agent = TestAgent::established("v");
    agent.receive(view(&[("v", Alive, &[victim()]), ("a", Dead, &[]), ("w", Dead, &[])]));
    agent.wait(5);
    agent.receive(region(victim(), &[thief()]));
    assert_eq!(agent.holder(), Some("a"));
}

#[test]
fn a_holder_that_does_not_lower_its_counter_loses() {
    let mut agent = TestAgent::established("w");
    agent.receive(region(victim(), &[thief()]));
    agent.wait(20);
    assert_eq!(agent.holder(), Some("a"));
}

#[test]
fn s39_one_rejected_claim_does_not_hide_another() {
    let mut agent = TestAgent::established("w");
    let copy = Entry { public_key: victim().public_key, ..thief() };
    agent.receive(region(victim(), &[Entry { address: Ipv4Addr::new(10, 240, 0, 9), ..copy.clone() }]));
    agent.receive(region(victim(), &[copy]));
    agent.receive(region(victim(), &[thief()]));
    assert_eq!(agent.holder(), Some("v"));
}

#[test]
fn an_agent_outside_the_network_keeps_the_holder_too() {
    let mut agent = TestAgent::established("w");
    agent.ledger = Ledger::new();
    agent.receive(region(victim(), &[thief()]));
    agent.receive(region(Entry { counter: 0, ..victim() }, &[thief()]));
    agent.ledger.track(pn(), &agent.view);
    assert_eq!(agent.holder(), Some("v"));
}

#[test]
fn s45_a_withdrawn_claim_does_not_come_back_from_disk() {
    let mut agent = TestAgent::established("v");
    agent.receive(region(victim(), &[thief()]));
    let saved = agent.disputes.without_rivals(agent.disputes.view.clone());
    assert_eq!(saved.hosts.len(), 3);
    assert_eq!(TestAgent::new("v", View::clone(&saved)).holder(), Some("v"));
}
