//! Kernel threads must not grow with WireGuard's peers. Run these tests with `make e2e-kernel`.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;

use netplumb::plan::Prune;
use netplumb::state::Desired;
use netplumb::{Backend, Error, Reconciler};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tokio::time::Instant;

use crate::datapath::{HOSTS, assert_clean, assert_settled};
use crate::lab::{Host, Identity, NETWORK, Space, desired, network, owned_objects};
use crate::wireguard::{last_member, with_peers};

/// The names of all processes, including the kernel's threads.
fn processes() -> impl Iterator<Item = String> {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    entries.filter_map(|entry| fs::read_to_string(entry.path().join("comm")).ok())
}

/// The number of receive threads of interfaces that were called `ifname` when the threads started.
fn threads(ifname: &str) -> usize {
    processes().filter(|name| name.starts_with(&format!("napi/{ifname}-"))).count()
}

/// One member with these peers. Each test has its own interface name, because threads have no namespace.
fn member(ifname: &str, container: &Space, peers: Range<u16>) -> Desired {
    let mut desired = with_peers(&last_member(), container, peers);
    let network = Arc::make_mut(desired.networks.get_mut(NETWORK).unwrap());
    network.members.get_mut("a").unwrap().ifname = ifname.to_owned();
    desired
}

/// A container's `/sys`. Unmounted when dropped.
struct ContainerSysfs(tempfile::TempDir);

impl ContainerSysfs {
    fn mount(container: &Space, flags: MountFlags) -> ContainerSysfs {
        let directory = tempfile::tempdir().unwrap();
        container.enter(|| mount("sysfs", directory.path(), "sysfs", flags, None)).unwrap();
        ContainerSysfs(directory)
    }

    /// Turns the threads on, as they are in an interface that an older agent built on a current kernel.
    fn start_threads(&self, ifname: &str) -> std::io::Result<()> {
        fs::write(self.0.path().join(format!("class/net/{ifname}/threaded")), "1")
    }

    fn setting(&self, ifname: &str) -> String {
        fs::read_to_string(self.0.path().join(format!("class/net/{ifname}/threaded"))).unwrap()
    }
}

impl Drop for ContainerSysfs {
    fn drop(&mut self) {
        let _ = unmount(self.0.path(), UnmountFlags::empty());
    }
}

#[tokio::test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
async fn neither_the_first_nor_later_peers_get_threads_in_a_container_with_a_read_only_sysfs() {
    let (host, container) = (Host::with(Backend::Kernel), Space::new());
    let sysfs = ContainerSysfs::mount(&container, MountFlags::RDONLY);
    let mut reconciler = Reconciler::new(host.kernel.clone());
    for peers in [1..1001, 0..0, 1..11] {
        let desired = member("many", &container, peers.clone());
        assert_clean(&reconciler.reconcile(&desired, &owned_objects(&desired), Prune::All).await);
        assert_eq!(container.run("wg show many peers").lines().count(), peers.len());
        assert_eq!(threads("many"), 0, "with the peers {peers:?}");
    }
    for sysfs in [sysfs, ContainerSysfs::mount(&container, MountFlags::empty())] {
        assert_eq!(sysfs.start_threads("many").unwrap_err().raw_os_error(), Some(libc::EROFS));
    }
}

#[tokio::test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
async fn an_interface_that_a_runtime_moves_gets_no_threads() {
    let (host, container) = (Host::with(Backend::Kernel), Space::new());
    let mut staged = member("staged", &host.space, 0..0);
    let network = Arc::make_mut(staged.networks.get_mut(NETWORK).unwrap());
    network.members.get_mut("a").unwrap().awaiting_runtime = true;
    let mut reconciler = Reconciler::new(host.kernel.clone());
    assert_clean(&reconciler.reconcile(&staged, &owned_objects(&staged), Prune::All).await);
    host.space.run(&format!("ip link set staged netns {} name moved", container.path().display()));
    let moved = member("moved", &container, 1..11);
    let report = reconciler.reconcile(&moved, &owned_objects(&moved), Prune::All).await;
    assert_clean(&report);
    assert!(report.results.iter().all(|step| !["interface", "stop-peer-threads"].contains(&step.op.kind())));
    assert_eq!((threads("staged"), threads("moved")), (0, 0));
}

/// Builds a member with 10 peers, and starts their threads.
async fn build_with_threads(host: &Host, container: &Space, ifname: &str) {
    let desired = member(ifname, container, 1..11);
    let mut reconciler = Reconciler::new(host.kernel.clone());
    assert_clean(&reconciler.reconcile(&desired, &owned_objects(&desired), Prune::All).await);
    ContainerSysfs::mount(container, MountFlags::empty()).start_threads(ifname).unwrap();
    assert_eq!(threads(ifname), 10);
}

#[tokio::test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
async fn a_new_agent_turns_off_the_threads_of_existing_members() {
    let (host, container) = (Host::with(Backend::Kernel), Space::new());
    build_with_threads(&host, &container, "older").await;
    let sysfs = ContainerSysfs::mount(&container, MountFlags::RDONLY);
    let (mut reconciler, link) =
        (Reconciler::new(host.kernel.clone()), container.run("ip -o link show older"));
    // Older kernels end a thread only when its peer is removed.
    for (peers, threads_max) in [(1..101, 10), (11..101, 0)] {
        let desired = member("older", &container, peers);
        assert_clean(&reconciler.reconcile(&desired, &owned_objects(&desired), Prune::All).await);
        assert_settled(&host.kernel, &desired, &owned_objects(&desired)).await;
        println!("{} of 10 threads are left", threads("older"));
        assert!(threads("older") <= threads_max);
    }
    assert_eq!((sysfs.setting("older").trim(), container.run("ip -o link show older")), ("0", link));
}

#[tokio::test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
async fn threads_that_cannot_be_turned_off_are_reported_and_the_member_works() {
    let (host, container) = (Host::with(Backend::Kernel), Space::new());
    build_with_threads(&host, &container, "denied").await;
    let desired = member("denied", &container, 1..21);
    let _sysfs = ContainerSysfs::mount(&container, MountFlags::RDONLY);
    let reconcile = || {
        deny_reconfiguration();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (mut reconciler, journal) = (Reconciler::new(host.kernel.clone()), owned_objects(&desired));
        runtime.block_on(reconciler.reconcile(&desired, &journal, Prune::All))
    };
    let report = std::thread::scope(|scope| scope.spawn(reconcile).join().unwrap());
    let errors: Vec<&Error> = report.errors().map(|(_, error)| error).collect();
    std::assert_matches!(errors[..], [Error::PeerThreads { .. }]);
    assert!(report.member_error(NETWORK, "a").is_none());
    assert_eq!(container.run("wg show denied peers").lines().count(), 20);
}

/// Keeps the calling thread and those that it starts from reconfiguring file systems, as a security policy might.
fn deny_reconfiguration() {
    use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, seccomp_data, sock_filter};
    const FSCONFIG_CMD_RECONFIGURE: u32 = 7;
    let step = |code: u32, skip: u8, k: u32| sock_filter { code: code as u16, jt: 0, jf: skip, k };
    let mut steps = [
        step(BPF_LD | BPF_W | BPF_ABS, 0, std::mem::offset_of!(seccomp_data, nr) as u32),
        step(BPF_JMP | BPF_JEQ, 3, libc::SYS_fsconfig as u32),
        step(BPF_LD | BPF_W | BPF_ABS, 0, std::mem::offset_of!(seccomp_data, args) as u32 + 8),
        step(BPF_JMP | BPF_JEQ, 1, FSCONFIG_CMD_RECONFIGURE),
        step(BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32),
        step(BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    // SAFETY: the kernel copies the program, which outlives the call.
    assert_eq!(
        unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) },
        0
    );
}

/// The memory that the kernel uses for its objects, thread stacks and per-CPU data, in kB.
fn kernel_memory_kb() -> i64 {
    let kb = |line: &str| {
        let mut words = line.split_whitespace();
        words.next().filter(|name| ["Slab:", "VmallocUsed:", "Percpu:"].contains(name))?;
        words.next()?.parse::<i64>().ok()
    };
    fs::read_to_string("/proc/meminfo").unwrap().lines().filter_map(kb).sum()
}

/// Takes minutes on an emulated machine, and needs that machine for itself.
#[tokio::test]
#[ignore = "a measurement: make e2e-kernel SUITES=scale"]
async fn fifty_local_members_in_a_network_of_a_thousand() {
    let identity = |number: u32| {
        let host = if number <= 50 { HOSTS[0] } else { Ipv4Addr::new(198, 51, 100, (number / 50) as u8) };
        let address = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 240, 0, 0)) + number);
        Identity { address, ..Identity::new(&format!("m{number}"), 0, host) }
    };
    let identities: Vec<Identity> = (1..=1000).map(identity).collect();
    let (host, containers) = (Host::with(Backend::Kernel), [(); 50].map(|()| Space::new()));
    let local = identities.iter().zip(&containers).map(|(member, space)| (member.id.clone(), space.netns()));
    let local: BTreeMap<_, _> = local.collect();
    let mut reconciler = Reconciler::new(host.kernel.clone());
    let (processes_before, memory_before) = (processes().count() as i64, kernel_memory_kb());
    for members in [50, 1000] {
        let mut network = network(HOSTS[0], &identities[..members], &local);
        // The other hosts do not exist, so every handshake would be repeated for minutes.
        network.peers.values_mut().for_each(|peer| peer.initiate_handshake = false);
        let (desired, started) = (desired(network), Instant::now());
        assert_clean(&reconciler.reconcile(&desired, &owned_objects(&desired), Prune::All).await);
        println!(
            "50 local members in a network of {members}, after {:.0?}: {} threads for peers, {} more kernel threads \
             in all, {} MB more kernel memory",
            started.elapsed(),
            threads("wg0"),
            processes().count() as i64 - processes_before,
            (kernel_memory_kb() - memory_before) * 1024 / 1_000_000,
        );
        assert_eq!(threads("wg0"), 0);
    }
    for container in &containers {
        assert_eq!(container.run("wg show wg0 allowed-ips | wc -w").trim(), (3 * 999).to_string());
    }
}
