//! Real packets between containers on two hosts, which are network namespaces.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use crate::lab::{Host, Identity, NETWORK, Space, VNI, desired, network, owned_objects, run_at};
use crate::patience::patience;
use netplumb::engine::{Framing, open_tun};
use netplumb::kernel::{PingBurst, ProbePair, TunnelProbe, TunnelReply};
use netplumb::plan::{Prune, diff};
use netplumb::reconciler::Outcome;
use netplumb::state::{Desired, OwnedObjects};
use netplumb::{Error, Kernel, NetlinkKernel, Reconciler, Report};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::time::Instant;

pub const HOSTS: [Ipv4Addr; 2] = [Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2)];
/// A timeout that is long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Two hosts on one link. Each has a container that also reaches the host through another interface, as Docker
/// containers do.
pub struct World {
    pub hosts: [Host; 2],
    pub containers: [Space; 2],
    pub reconcilers: [Reconciler<NetlinkKernel>; 2],
    pub identities: [Identity; 2],
}

impl World {
    fn new() -> World {
        World::of([Host::new(), Host::new()])
    }

    pub fn of(hosts: [Host; 2]) -> World {
        let there = hosts[1].space.path();
        hosts[0].space.run(&format!("ip link add u0 type veth peer name u0 netns {}", there.display()));
        for (host, address) in hosts.iter().zip(HOSTS) {
            host.space.run(&format!("ip addr add {address}/24 dev u0; ip link set u0 up"));
        }
        let containers = [Space::new(), Space::new()];
        for (host, container) in hosts.iter().zip(&containers) {
            let inside = container.path();
            host.space
                .run(&format!("ip link add docker0 type veth peer name eth0 netns {}", inside.display()));
            host.space.run("ip addr add 172.17.0.1/16 dev docker0; ip link set docker0 up");
            container.run("ip addr add 172.17.0.2/16 dev eth0; ip link set eth0 up");
            container.run("ip route add default via 172.17.0.1");
        }
        let identities = [Identity::new("a", 10, HOSTS[0]), Identity::new("b", 11, HOSTS[1])];
        let reconcilers = [0, 1].map(|i: usize| Reconciler::new(hosts[i].kernel.clone()));
        World { hosts, containers, reconcilers, identities }
    }

    pub fn desired(&self, i: usize) -> Desired {
        let netns = BTreeMap::from([(self.identities[i].id.clone(), self.containers[i].netns())]);
        desired(network(HOSTS[i], &self.identities, &netns))
    }

    pub async fn attach(&mut self) {
        for i in [0, 1] {
            let desired = self.desired(i);
            let report = self.reconcilers[i].reconcile(&desired, &owned_objects(&desired), Prune::All).await;
            assert_clean(&report);
        }
    }

    /// Checks that the kernel of host `i` matches its desired state.
    pub async fn assert_settled(&self, i: usize) {
        let desired = self.desired(i);
        assert_settled(&self.hosts[i].kernel, &desired, &owned_objects(&desired)).await;
    }

    pub fn ping(&self, size: usize) -> bool {
        let to = self.identities[1].address;
        self.containers[0].succeeds(&format!("ping -c 1 -W 5 -M do -s {size} {to}"))
    }
}

pub async fn assert_settled(kernel: &NetlinkKernel, desired: &Desired, owned: &OwnedObjects) {
    let observed = kernel.observe(owned).await.unwrap();
    assert_eq!(diff(&observed, desired, owned, Prune::All).ops, [], "{observed:#?}");
}

pub fn assert_clean(report: &Report) {
    assert!(report.is_clean(), "{:?} {:?}", report.errors().collect::<Vec<_>>(), report.unobserved);
}

#[tokio::test]
async fn containers_on_two_hosts_can_ping_and_connect() {
    let mut world = World::new();
    world.attach().await;
    for i in [0, 1] {
        world.assert_settled(i).await;
    }
    assert!(world.ping(56), "{}", world.containers[0].run("ip a; ip r; ip neigh"));
    assert!(world.ping(1390 - 28), "a full packet with DF");
    assert!(!world.ping(1391 - 28), "one byte more than the MTU");
    let to = world.identities[1].address6();
    assert!(world.containers[0].succeeds(&format!("ping -c 1 -W 5 {to}")));

    let server = world.identities[1].address;
    let listener = world.containers[1].enter(|| TcpListener::bind((server, 80)).unwrap());
    let client = world.containers[0]
        .enter(|| TcpStream::connect_timeout(&SocketAddr::from((server, 80)), patience(TIMEOUT)).unwrap());
    let (_, from) = listener.accept().unwrap();
    assert_eq!(from.ip(), world.identities[0].address);
    drop(client);
}

/// Makes the second host drop those of the probes' packets whose number matches, and returns the members to probe.
fn drop_probes(world: &World, numbers: &str) -> ProbePair {
    let rule = format!("udp length 114 numgen inc {numbers} drop");
    let chain = format!("chain in {{ type filter hook input priority 0 ; {rule} ; }}");
    world.hosts[1].space.run(&format!("nft 'table inet loss {{ {chain} ; }}'"));
    ProbePair { from: world.identities[0].id.clone(), to: world.identities[1].address }
}

#[tokio::test]
async fn a_probe_credits_an_answer_to_its_own_attempt() {
    let mut world = World::new();
    world.attach().await;
    // The datagrams and the pings of two attempts.
    let pair = drop_probes(&world, "mod 1000 < 4");

    let probe =
        TunnelProbe { pairs: vec![pair], wireguard_port: None, has_first_ping: true, timeout: TIMEOUT };
    let replies = world.hosts[0].kernel.probe_tunnels(vec![probe]).await;

    let [TunnelReply::Answered(answer)] = &replies[..] else { panic!("{replies:?}") };
    assert!(answer.lost_attempts == 2 && answer.has_udp && !answer.is_lossless, "{answer:?}");
}

#[tokio::test]
async fn a_burst_tells_which_pings_were_lost() {
    let mut world = World::new();
    world.attach().await;
    let pair = drop_probes(&world, "mod 5 == 0");

    let burst =
        PingBurst { pair, count: 12, pause: Duration::from_millis(5), timeout: Duration::from_secs(1) };
    let replies = world.hosts[0].kernel.ping_burst(burst).await.unwrap();

    let lost = Vec::from_iter((0..replies.len()).filter(|number| replies[*number].is_none()));
    assert_eq!(lost, [0, 5, 10]);
}

/// The engine splits a packet into at most 128 segments, and the kernel must respect that.
#[tokio::test]
async fn a_stream_of_small_segments_is_not_retransmitted() {
    const BYTES: usize = 2_000_000;
    let mut world = World::new();
    world.attach().await;
    let at = SocketAddr::from((world.identities[1].address, 80));
    let listener = world.containers[1].enter(|| TcpListener::bind(at).unwrap());
    // Limits the size of the segments that the other side sends, including 12 bytes of options.
    setsockopt(&listener, sockopt::TcpMaxSeg, &112).unwrap();
    let mut client =
        world.containers[0].enter(|| TcpStream::connect_timeout(&at, patience(TIMEOUT)).unwrap());
    let (mut server, _) = listener.accept().unwrap();
    let reading = std::thread::spawn(move || std::io::copy(&mut server, &mut std::io::sink()).unwrap());
    client.write_all(&vec![7; BYTES]).unwrap();
    drop(client);
    assert_eq!(reading.join().unwrap(), BYTES as u64);
    // The output has a line of counter names followed by a line of values (proc(5)).
    let counters = world.containers[0].run("grep ^Tcp: /proc/net/snmp");
    let [names, values] = [0, 1].map(|line| counters.lines().nth(line).unwrap().split(' '));
    let counters: BTreeMap<&str, &str> = names.zip(values).collect();
    let count = |name| counters[name].parse::<u64>().unwrap();
    assert!(count("OutSegs") > 20_000 && count("RetransSegs") < 1_000, "{counters:?}");
}

#[tokio::test]
async fn a_forged_frame_does_not_change_the_fdb() {
    let mut world = World::new();
    world.attach().await;
    assert!(world.ping(56));
    let fabric = world.hosts[0].netns_of(&format!("net-{NETWORK}"));
    let rows = || run_at(&fabric, "bridge fdb show | sort");
    let before = rows();
    // A VXLAN header, then a broadcast frame with the source MAC of host 0's own member.
    let mut frame = vec![8, 0, 0, 0, 0, 0, VNI as u8, 0];
    frame.extend([0xff; 6]);
    frame.extend(world.identities[0].mac().0);
    frame.extend([0x08, 0x06]);
    frame.extend([0; 46]);
    let received = || {
        run_at(&fabric, "cat /proc/net/dev | grep vxlan0 | awk '{print $3}'").trim().parse::<u64>().unwrap()
    };
    let count = received();
    world.hosts[1].space.enter(|| {
        let socket = UdpSocket::bind((HOSTS[1], 0)).unwrap();
        socket.send_to(&frame, (HOSTS[0], 4789)).unwrap();
    });
    let deadline = Instant::now() + patience(TIMEOUT);
    while received() == count && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(received() > count, "the frame arrived");
    assert_eq!(rows(), before);
    world.assert_settled(0).await;
    assert!(world.ping(56));
}

#[tokio::test]
async fn without_the_wireguard_interface_no_packet_leaves_unencrypted() {
    let mut world = World::new();
    world.attach().await;
    let to = world.identities[1].address;
    let container = &world.containers[0];
    assert!(container.run(&format!("ip route get {to}")).contains("dev wg0"));
    container.run("ip link del wg0");
    let answer = container.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap().connect((to, 1)).unwrap_err());
    assert_eq!(answer.raw_os_error(), Some(libc::EHOSTUNREACH));
    assert!(container.run("ip route get 1.1.1.1").contains("dev eth0"), "other routes still work");

    let report = world.reconcilers[0].audit().await;
    assert_clean(&report);
    assert_eq!(report.drift.iter().filter(|op| op.kind() == "interface").count(), 1);
    world.assert_settled(0).await;
    assert!(world.ping(56));
}

#[tokio::test]
async fn changing_a_members_address_keeps_its_interface() {
    let mut world = World::new();
    world.attach().await;
    assert!(world.ping(56));
    let index = |world: &World| {
        world.containers[0].run("cat /sys/class/net/wg0/ifindex; ip -o link show wg0 | cut -d: -f1")
    };
    let before = index(&world);
    world.identities[0].address = Ipv4Addr::new(10, 240, 1, 77);
    world.attach().await;
    for i in [0, 1] {
        world.assert_settled(i).await;
    }
    assert_eq!(index(&world), before);
    assert!(world.ping(56));
    assert!(world.containers[0].run("ip -4 -o addr show wg0").contains("10.240.1.77/32"));
    assert!(!world.containers[0].run("ip -4 -o addr show wg0").contains("10.240.0.10"));
}

#[tokio::test]
async fn changing_vni_or_mtu_recreates_only_the_vxlan_device() {
    let mut world = World::new();
    world.attach().await;
    assert!(world.ping(56));
    for i in [0, 1] {
        let mut desired = world.desired(i);
        let network = Arc::make_mut(desired.networks.get_mut(NETWORK).unwrap());
        network.fabric.vni = 77;
        network.fabric.mtu = 1400;
        network.members.values_mut().for_each(|member| member.mtu = 1340);
        let journal = owned_objects(&desired);
        let report = world.reconcilers[i].reconcile(&desired, &journal, Prune::All).await;
        assert_clean(&report);
        assert_settled(&world.hosts[i].kernel, &desired, &journal).await;
        let kinds: Vec<&str> = report.results.iter().map(|step| step.op.kind()).collect();
        assert!(kinds.contains(&"remove-vxlan") && !kinds.contains(&"interface"), "{kinds:?}");
    }
    assert!(world.ping(1340 - 28));
}

#[tokio::test]
async fn detaching_restores_the_previous_state() {
    let mut world = World::new();
    let container = &world.containers[0];
    container.run("nft add table inet other; nft add chain inet other c");
    // Leaves out the IPv6 routes of eth0, which the kernel adds only after duplicate address detection.
    let state = "ip -o link | cut -d@ -f1 | awk '{print $2}'; ip -4 addr show dev eth0; ip -4 route show table all; ip -6 route show table all proto 87; nft list ruleset";
    let before = container.run(state);
    let links = world.hosts[0].space.run("ip -o link");
    world.attach().await;
    assert_eq!(world.hosts[0].space.run("ip -o link"), links, "warren adds no links to the host's namespace");
    let journal = owned_objects(&world.desired(0));
    let report = world.reconcilers[0].reconcile(&Desired::default(), &journal, Prune::LocalOnly).await;
    assert_clean(&report);
    assert_eq!(world.containers[0].run(state), before);
    assert_eq!(world.hosts[0].namespaces().len(), 0);
    assert_settled(&world.hosts[0].kernel, &Desired::default(), &journal).await;
    // Attaching again works although the kernel may not have released the VNI yet.
    world.attach().await;
    assert!(world.ping(56));
}

/// Simulates a host on which both the agent and the engine have exited and the journal is lost.
#[tokio::test]
async fn objects_of_a_lost_journal_are_removed() {
    let mut world = World::new();
    let state = "ip -4 route show table all; ip -6 route show table all proto 87; nft list ruleset";
    let before = world.containers[0].run(state);
    world.attach().await;
    let netns = world.containers[0].netns();
    let source = netplumb::NetnsSource::Path(netns.path.clone());
    let kernel = world.hosts[0].kernel.clone();
    world.containers[0].run("ip link del wg0");
    let seen = kernel.inspect_container(&source).await.unwrap();
    assert!(seen.has_leftovers);
    assert!(seen.routes.iter().all(|route| route.device.as_deref() == Some("eth0")), "{:?}", seen.routes);
    kernel.remove_orphans(&OwnedObjects::default()).await.unwrap();
    kernel.clean_container(&netns).await.unwrap();
    assert_eq!(world.hosts[0].namespaces().len(), 0);
    assert_eq!(world.containers[0].run(state), before);
    assert!(!kernel.inspect_container(&source).await.unwrap().has_leftovers);
}

/// Simulates an agent restart after which one member's journal entry and container are both gone. The host's other
/// member keeps running.
#[tokio::test]
async fn objects_of_a_vanished_member_are_removed_without_affecting_others() {
    let mut world = World::new();
    let (gone, container) = (Identity::new("c", 12, HOSTS[0]), Space::new());
    let [a, b] = world.identities.clone();
    let all = [a.clone(), b, gone.clone()];
    let here = |ids: &[&str]| {
        let netns = |id: &&str| if **id == a.id { world.containers[0].netns() } else { container.netns() };
        ids.iter().map(|id| ((*id).to_owned(), netns(id))).collect::<BTreeMap<_, _>>()
    };
    let both = desired(network(HOSTS[0], &all, &here(&["a", "c"])));
    let alone = world.desired(0);
    let there = BTreeMap::from([("b".to_owned(), world.containers[1].netns())]);
    let there = desired(network(HOSTS[1], &all, &there));
    for (i, desired) in [(0, &both), (1, &there)] {
        assert_clean(&world.reconcilers[i].reconcile(desired, &owned_objects(desired), Prune::All).await);
    }
    assert!(world.ping(56));

    drop(container);
    let kernel = world.hosts[0].kernel.clone();
    kernel.remove_orphans(&owned_objects(&alone)).await.unwrap();
    world.reconcilers[0] = Reconciler::new(kernel.clone());
    for i in [0, 1] {
        let desired = world.desired(i);
        assert_clean(&world.reconcilers[i].reconcile(&desired, &owned_objects(&desired), Prune::All).await);
    }
    let traces = |i: usize, binding: &str| {
        let host = &world.hosts[i];
        let rows = run_at(&host.netns_of("net-pn-1"), "bridge fdb show");
        let neighbours = run_at(&host.netns_of(binding), "ip neigh show");
        [rows, neighbours]
            .join("\n")
            .lines()
            .filter(|line| {
                line.contains(&gone.mac().to_string()) || line.contains(&format!("{} ", gone.address))
            })
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let start = Instant::now();
    // The kernel removes namespaces in the background.
    while !(traces(0, "bind-a").is_empty() && traces(1, "bind-b").is_empty()) {
        assert!(start.elapsed() < patience(TIMEOUT), "{:?} {:?}", traces(0, "bind-a"), traces(1, "bind-b"));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!world.hosts[0].namespaces().contains("bind-c"));
    for i in [0, 1] {
        let seen = world.hosts[i].kernel.observe(&owned_objects(&world.desired(i))).await.unwrap();
        let members = &seen.networks[NETWORK].members;
        let peers =
            members.values().map(|m| &m.container.as_ref().unwrap().interface.as_ref().unwrap().peers);
        assert!(peers.into_iter().all(|peers| peers.len() == 1 && !peers.contains_key(&gone.public())));
        assert_settled(&world.hosts[i].kernel, &world.desired(i), &owned_objects(&world.desired(i))).await;
    }
    assert!(world.ping(56), "the other members are unaffected");
}

#[tokio::test]
async fn an_attach_changes_no_host_sysctls_and_the_engine_frees_ended_containers() {
    let mut world = World::new();
    world.hosts[0].space.run("echo 1 > /proc/sys/net/ipv4/ip_forward");
    world.attach().await;
    let sysctls = "cat /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/disable_ipv6 | tr '\\n' ' '";
    assert_eq!(world.hosts[0].space.run(sysctls), "1 0 ");
    for name in [format!("net-{NETWORK}"), "bind-a".to_owned()] {
        assert_eq!(run_at(&world.hosts[0].netns_of(&name), sysctls), "0 1 ");
    }
    let World { mut hosts, containers: [ended, _other], reconcilers, .. } = world;
    drop(reconcilers);
    hosts[0].stop_agent();
    assert!(hosts[0].space.succeeds("ip link show docker0"));
    drop(ended);
    // The other end of `eth0` disappears only when the kernel destroys the namespace.
    let deadline = Instant::now() + patience(TIMEOUT);
    while hosts[0].space.succeeds("ip link show docker0") {
        assert!(Instant::now() < deadline, "the container's namespace is still in use");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_new_reconciler_keeps_existing_objects() {
    let mut world = World::new();
    world.attach().await;
    let desired = world.desired(0);
    let mut again = Reconciler::new(world.hosts[0].kernel.clone());
    assert_eq!(again.reconcile(&desired, &owned_objects(&desired), Prune::All).await.applied(), 0);
}

#[tokio::test]
async fn a_restarted_agent_keeps_existing_objects() {
    let mut world = World::new();
    world.attach().await;
    let desired = world.desired(0);
    let link = world.containers[0].run("ip -d link show wg0");
    world.hosts[0].restart();
    let mut again = Reconciler::new(world.hosts[0].kernel.clone());
    assert_eq!(again.reconcile(&desired, &owned_objects(&desired), Prune::All).await.applied(), 0);
    assert_eq!(world.containers[0].run("ip -d link show wg0"), link);
    assert!(world.ping(56));
}

/// TUN devices disappear when both the agent and the engine exit. All other objects remain, including kernel WireGuard
/// interfaces.
#[tokio::test]
async fn only_tun_devices_are_recreated_after_agent_and_engine_died() {
    let mut world = World::new();
    world.attach().await;
    let desired = world.desired(0);
    let [_, other] = &world.hosts;
    world.reconcilers[0] = Reconciler::new(other.kernel.clone());
    world.hosts[0].crash();
    let stays = world.hosts[0].kernel.uses_kernel_wireguard();
    assert_eq!(world.containers[0].succeeds("ip link show wg0"), stays);
    let mut again = Reconciler::new(world.hosts[0].kernel.clone());
    world.reconcilers[0] = Reconciler::new(world.hosts[0].kernel.clone());
    let report = again.reconcile(&desired, &owned_objects(&desired), Prune::All).await;
    assert_clean(&report);
    let kinds: Vec<&str> = report.results.iter().map(|step| step.op.kind()).collect();
    let rebuilt: &[&str] =
        if stays { &[] } else { &["interface", "address", "interface-up", "route", "peers"] };
    assert!(kinds.iter().all(|kind| rebuilt.contains(kind)), "{kinds:?}");
    world.assert_settled(0).await;
    assert!(world.ping(56));
}

#[tokio::test]
async fn a_conflicting_interface_in_one_container_affects_only_that_member() {
    let mut world = World::new();
    world.containers[0].run("ip link add wg0 type bridge");
    let desired = world.desired(0);
    let report = world.reconcilers[0].reconcile(&desired, &owned_objects(&desired), Prune::All).await;
    assert!(matches!(report.member_error(NETWORK, "a"), Some(Error::NameTaken { .. })), "{report:?}");
    let skipped = report.results.iter().filter(|step| matches!(step.outcome, Outcome::Skipped)).count();
    assert!(skipped > 0);
    let gone =
        world.reconcilers[0].reconcile(&Desired::default(), &owned_objects(&desired), Prune::All).await;
    assert_clean(&gone);
    assert!(world.containers[0].succeeds("ip link show wg0 type bridge"), "another program's wg0");
    let left = world.containers[0].run("ip route show proto 87; nft list tables");
    assert!(!left.contains("unreachable") && !left.contains("warren"), "{left}");
}

/// Measures how long building a member takes, compared to a baseline: moving a TUN device between namespaces.
#[tokio::test]
async fn building_a_member_takes_little_longer_than_moving_its_tun_device() {
    println!("one member: {}", build_members(World::new()).await);
}

/// Builds and removes members. Returns the measured times.
pub async fn build_members(mut world: World) -> String {
    const ROUNDS: u8 = 9;
    world.attach().await;
    let spaces: Vec<Space> = (0..ROUNDS).map(|_| Space::new()).collect();
    let mut identities = world.identities.to_vec();
    let mut containers = BTreeMap::from([("a".to_owned(), world.containers[0].netns())]);
    let mut floor: Vec<Duration> = spaces.iter().map(tun_move).collect();
    let (mut built, mut all) = (Vec::new(), OwnedObjects::default());
    for (round, space) in (0..ROUNDS).zip(&spaces) {
        let identity = Identity::new(&format!("c{round}"), 20 + round, HOSTS[0]);
        containers.insert(identity.id.clone(), space.netns());
        identities.push(identity);
        let more = desired(network(HOSTS[0], &identities, &containers));
        all = owned_objects(&more);
        let started = Instant::now();
        let report = world.reconcilers[0].reconcile(&more, &all, Prune::All).await;
        built.push(started.elapsed());
        assert_clean(&report);
    }
    let started = Instant::now();
    let report = world.reconcilers[0].reconcile(&world.desired(0), &all, Prune::All).await;
    let removed = started.elapsed() / ROUNDS.into();
    assert_clean(&report);
    built.sort();
    floor.sort();
    let median = usize::from(ROUNDS / 2);
    format!("built in {:?}, removed in {removed:?}, TUN device moved in {:?}", built[median], floor[median])
}

/// Time to move a TUN device between namespaces.
fn tun_move(container: &Space) -> Duration {
    let binding = Space::new();
    let tun = binding.enter(|| open_tun("floor", Framing::VnetHeader).unwrap());
    let started = Instant::now();
    binding.run(&format!("ip link set floor netns {}", container.path().display()));
    let took = started.elapsed();
    drop(tun);
    took
}
