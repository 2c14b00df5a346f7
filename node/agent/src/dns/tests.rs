use node_state::host::projection::fixtures::{entry, pn, view};

use super::zones::{RECENT, RECENT_TTL_S};
use super::*;
use gossip::Liveness;
use gossip::View;
use gossip::record::MemberState;
use gossip::record::Toggle;
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use node_state::host::allocation::{ChangedNetworks, Ledger};

/// The TTL of the app's name.
fn ttl_s(names: &DnsService) -> u32 {
    let scope = scope(&names.dns, names.zones().values().cloned().collect(), true, true);
    let named = names.zones()[&pn()].names().remove(0).name;
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(Name::from_ascii(named).unwrap(), RecordType::A));
    let (query, mut reply) = (query.to_vec().unwrap(), Vec::new());
    resolver::answer(&query, &scope, resolver::Transport::Tcp, &mut rand::rng(), &mut reply);
    Message::from_vec(&reply).unwrap().answers[0].ttl
}

fn dns() -> Dns {
    Dns { forward: false, ..Dns::default() }
}

/// Records the namespaces that would have sockets.
#[derive(Default)]
struct RecordedSockets(parking_lot::Mutex<BTreeSet<u64>>);

impl DnsSockets for RecordedSockets {
    fn open(&self, netns: &NetnsRef, _listener: SocketAddrV4) -> io::Result<Option<Sockets>> {
        self.0.lock().insert(netns.cookie);
        Ok(None)
    }

    fn close(&self, cookie: u64) {
        self.0.lock().remove(&cookie);
    }

    fn retain(&self, cookies: &BTreeSet<u64>) {
        self.0.lock().retain(|cookie| cookies.contains(cookie));
    }
}

#[tokio::test(start_paused = true)]
async fn the_sockets_of_a_container_that_exits_are_closed_even_if_it_was_never_served() {
    for is_served in [true, false] {
        let sockets = Arc::new(RecordedSockets::default());
        let mut names = DnsService::new(&dns(), sockets.clone());
        let journal = Journal::restore(vec![entry(1, MemberState::Ready)], BTreeMap::new(), Instant::now());
        let first = View { complete: is_served, ..view(&[]) };
        let ledger = Ledger::from_view(&first);
        names.update(&first, &ledger, &journal, &ChangedNetworks::all(), Default::default());
        assert_eq!(sockets.0.lock().len(), 1);

        let whole = View { complete: true, ..view(&[]) };
        names.update(&whole, &ledger, &Journal::default(), &ChangedNetworks::all(), Default::default());
        assert!(sockets.0.lock().is_empty(), "served: {is_served}");
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_start_queries_wait_for_the_region_until_a_timeout() {
    let (sockets, members) =
        (Arc::new(RecordedSockets::default()), [1, 2].map(|n| entry(n, MemberState::Ready)));
    let mut names = DnsService::new(&dns(), sockets.clone());
    let journal = Journal::restore(members[..1].to_vec(), BTreeMap::new(), Instant::now());
    let both = [("a", Liveness::Alive, &members[..1]), ("b", Liveness::Alive, &members[1..])];
    let persisted = View { complete: false, ..view(&both) };
    names.update(
        &persisted,
        &Ledger::from_view(&persisted),
        &journal,
        &ChangedNetworks::all(),
        Default::default(),
    );
    let opened = sockets.0.lock().len();
    assert_eq!(
        (opened, names.containers.len()),
        (1, 0),
        "queries are queued, and not answered from the persisted view"
    );
    assert!(!names.is_due(Instant::now()));

    let mut joined = DnsService::new(&dns(), sockets.clone());
    let whole = View { complete: true, ..view(&both) };
    joined.update(&whole, &Ledger::from_view(&whole), &journal, &ChangedNetworks::all(), Default::default());
    assert_eq!((joined.containers.len(), joined.is_synced), (1, true));

    tokio::time::advance(SYNC_TIMEOUT).await;
    assert!(names.is_due(Instant::now()), "the persisted view is better than no answer");
    names.update(
        &persisted,
        &Ledger::from_view(&persisted),
        &journal,
        &ChangedNetworks::default(),
        Default::default(),
    );
    assert_eq!((names.containers.len(), names.is_synced), (1, true));
    assert!(!names.is_due(Instant::now()));
}

#[tokio::test]
async fn a_container_forwards_other_names_only_if_all_its_networks_do() {
    let dns = Dns { upstreams: Some(Vec::new()), ..Dns::default() };
    let mut names = DnsService::new(&dns, Arc::new(NoDnsSockets));
    let other: NetworkId = "pn-5e1b5a3c-9d41-4b0e-8f5e-0b6f2b7f1c22".parse().unwrap();
    let setting = |disabled| Some(Toggle { counter: 1, disabled });
    for (first, second, forwards) in
        [(None, setting(false), true), (None, setting(true), false), (setting(true), None, false)]
    {
        let mut members = [1, 2].map(|n| entry(n, MemberState::Ready));
        members[1].network = other;
        (members[1].claim.subnet, members[1].address) =
            ("10.241.0.0/24".parse().unwrap(), [10, 241, 0, 2].into());
        (members[0].claim.settings.forwarding, members[1].claim.settings.forwarding) = (first, second);
        let cookie = members[0].netns.cookie;
        let journal = Journal::restore(members.to_vec(), BTreeMap::new(), Instant::now());
        let view = View { complete: true, ..view(&[("a", Liveness::Alive, &members)]) };
        names.update(&view, &Ledger::from_view(&view), &journal, &ChangedNetworks::all(), Default::default());
        let mut query = Message::new(1, MessageType::Query, OpCode::Query);
        query.add_query(Query::query(Name::from_ascii("example.org.").unwrap(), RecordType::A));
        let scope = names.containers[&cookie].scope.borrow().clone();
        let query = query.to_vec().unwrap();
        let outcome =
            resolver::answer(&query, &scope, resolver::Transport::Udp, &mut rand::rng(), &mut Vec::new());
        assert_eq!(outcome == resolver::Outcome::Forward, forwards, "{outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_ttl_is_lower_for_a_minute_after_a_change() {
    let dns = dns();
    let mut names = DnsService::new(&dns, Arc::new(NoDnsSockets));
    let members = [1, 2, 3].map(|n| entry(n, MemberState::Ready));
    let journal = Journal::restore(members[..1].to_vec(), BTreeMap::new(), Instant::now());
    let follow = |names: &mut DnsService, others: &[Entry], touched: bool| {
        let view = view(&[("a", Liveness::Alive, &members[..1]), ("b", Liveness::Alive, others)]);
        let touched = if touched { ChangedNetworks::all() } else { ChangedNetworks::default() };
        names.update(&view, &Ledger::from_view(&view), &journal, &touched, Default::default());
        ttl_s(names)
    };
    assert_eq!(follow(&mut names, &members[1..2], true), RECENT_TTL_S);
    tokio::time::advance(RECENT - Duration::from_secs(1)).await;
    assert_eq!(follow(&mut names, &members[1..], true), RECENT_TTL_S);
    // An update without a change does not extend the period with the lower TTL.
    tokio::time::advance(RECENT - Duration::from_secs(1)).await;
    assert_eq!(follow(&mut names, &members[1..], true), RECENT_TTL_S);
    assert!(!names.is_due(Instant::now()));
    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(names.is_due(Instant::now()));
    assert_eq!(follow(&mut names, &members[1..], false), dns.ttl_s);
    assert!(!names.is_due(Instant::now()));
    assert_eq!(follow(&mut names, &members[1..2], true), RECENT_TTL_S);
}
