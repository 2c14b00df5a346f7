//! Many attaches at once on a slow host, in virtual time. Their waiting for each other must fail none of them.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gossip::id::NetworkId;
use gossip::pause::PauseSwitch;
use gossip::testing::MemoryNetwork;
use netplumb::MemoryKernel;
use netplumb::kernel::{TunnelProbe, TunnelReply};
use netplumb::observed::Observed;
use netplumb::op::Op;
use netplumb::testing::Surroundings;
use node_agent::Handle;
use node_agent::store::MemoryStore;
use node_state::error::{Error, ErrorKind};
use tokio::time::{Instant, sleep};

use super::Agent;
use super::fixtures::{address, agent, call, kernel};
use crate::members::attach::AttachRequest;

type TestAgent = Agent<MemoryKernel, MemoryStore>;

const BURST: usize = 120;
/// What a change of the journal costs the event loop of an overloaded host. A burst then takes longer than any time limit
/// of an allocation.
const CHANGE_TIME: Duration = Duration::from_millis(200);

/// The second of two hosts, whose agent can be made to stand still.
struct SlowHost {
    agent: TestAgent,
    kernel: MemoryKernel,
    switch: PauseSwitch,
}

impl SlowHost {
    async fn start(wires: &MemoryNetwork) -> SlowHost {
        let kernel = kernel(2);
        let switch = PauseSwitch::default();
        let starting = agent(wires, 2, &kernel, MemoryStore::default(), gossip::unix_ns);
        let agent = switch.clone().govern(starting).await;
        SlowHost { agent, kernel, switch }
    }

    fn overload(&self) {
        tokio::spawn(pause_after_each_change(self.agent.handle.clone(), self.switch.clone()));
    }

    /// Requests for containers that each have a network of their own.
    fn burst(&self) -> Vec<AttachRequest> {
        (0..BURST).map(|number| call(&self.kernel, NetworkId::random(), &format!("c{number}"))).collect()
    }
}

async fn pause_after_each_change(handle: Handle, switch: PauseSwitch) {
    let mut states = handle.state.clone();
    loop {
        let journal = states.borrow().journal.clone();
        if states.wait_for(|state| !Arc::ptr_eq(&state.journal, &journal)).await.is_err() {
            return;
        }

        switch.pause();
        sleep(CHANGE_TIME).await;
        switch.resume();
    }
}

async fn quiet_host(wires: &MemoryNetwork) -> TestAgent {
    agent(wires, 1, &kernel(1), MemoryStore::default(), gossip::unix_ns).await
}

/// Attaches all at once, and returns the errors.
async fn attach_all(agent: &TestAgent, requests: Vec<AttachRequest>) -> Vec<Error> {
    let attaches = requests.into_iter().map(|request| tokio::spawn(agent.members.clone().attach(request)));
    join_all(attaches).await.into_iter().filter_map(|attach| attach.unwrap().err()).collect()
}

#[track_caller]
fn assert_none_failed(errors: &[Error]) {
    assert!(errors.is_empty(), "{} attaches failed, the first with {:?}", errors.len(), errors[0]);
}

/// calico#11824, cilium#25805
#[tokio::test(start_paused = true)]
async fn a_burst_at_boot_waits_for_an_overloaded_event_loop() {
    let wires = MemoryNetwork::new();
    let _coordinator = quiet_host(&wires).await;
    let host = SlowHost::start(&wires).await;
    host.overload();

    assert_none_failed(&attach_all(&host.agent, host.burst()).await);
}

#[tokio::test(start_paused = true)]
async fn a_burst_holds_up_no_other_change() {
    let wires = MemoryNetwork::new();
    let _other = quiet_host(&wires).await;
    let host = SlowHost::start(&wires).await;
    host.agent.members.clone().attach(call(&host.kernel, NetworkId::random(), "first")).await.unwrap();
    host.overload();

    // The watchdog and other hosts' allocations wait for the event loop in the same way.
    let probe = async {
        let mut states = host.agent.handle.state.clone();
        states.wait_for(|state| state.journal.live().count() > 1).await.unwrap();
        host.agent.handle.is_responsive(10 * CHANGE_TIME).await
    };
    let (errors, is_responsive) = tokio::join!(attach_all(&host.agent, host.burst()), probe);

    assert!(is_responsive);
    assert_none_failed(&errors);
}

#[tokio::test(start_paused = true)]
async fn an_attach_outlasts_a_stall_of_its_own_agent() {
    let host = SlowHost::start(&MemoryNetwork::new()).await;
    let mut states = host.agent.handle.state.clone();
    states.wait_for(|state| state.generation > 0).await.unwrap();

    // The host has just joined, so the attach has to wait. After the stall, the host may grant nothing for a while.
    let request = call(&host.kernel, NetworkId::random(), "c");
    let attach = tokio::spawn(host.agent.members.clone().attach(request));
    sleep(Duration::from_millis(100)).await;
    assert!(!attach.is_finished());
    host.switch.pause();
    sleep(Duration::from_secs(20)).await;
    host.switch.resume();

    attach.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_silent_coordinator_fails_a_burst_as_soon_as_a_single_attach() {
    let wires = MemoryNetwork::new();
    let _silent = quiet_host(&wires).await;
    let host = SlowHost::start(&wires).await;
    host.agent.members.clone().attach(call(&host.kernel, NetworkId::random(), "first")).await.unwrap();
    // Until no attempt is repeated because a host has just come.
    sleep(Duration::from_secs(20)).await;

    // No other host can grant a chosen address.
    let mut requests = host.burst();
    for request in &mut requests {
        request.options.address = Some([10, 240, 0, 7].into());
    }
    wires.cut(address(2), address(1));
    let began = Instant::now();
    let errors = attach_all(&host.agent, requests).await;

    assert!(!errors.is_empty());
    for error in errors {
        assert_eq!(error.kind, ErrorKind::Unavailable);
        assert!(error.message.contains("did not grant it (rounds: 5,"), "{error}");
    }
    assert_eq!(began.elapsed(), Duration::from_millis(1500));
}

/// A kernel in which each op takes this long.
struct SlowOps(Duration);

impl Surroundings for SlowOps {
    fn probe(&self, _: Vec<TunnelProbe>) -> Pin<Box<dyn Future<Output = Vec<TunnelReply>> + Send>> {
        Box::pin(async { Vec::new() })
    }

    fn op_time(&self) -> Duration {
        self.0
    }

    fn applied(&self, _: &Op, _: &Observed) {}
}

#[tokio::test(start_paused = true)]
async fn a_burst_waits_for_a_kernel_that_makes_progress() {
    let host = SlowHost::start(&MemoryNetwork::new()).await;
    host.kernel.set_surroundings(Arc::new(SlowOps(Duration::from_millis(100))));

    let began = Instant::now();
    assert_none_failed(&attach_all(&host.agent, host.burst()).await);
    assert!(began.elapsed() > Duration::from_secs(120), "the burst took only {:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_burst_does_not_wait_for_a_kernel_that_hangs() {
    let host = SlowHost::start(&MemoryNetwork::new()).await;
    host.agent.members.clone().attach(call(&host.kernel, NetworkId::random(), "first")).await.unwrap();
    host.kernel.set_surroundings(Arc::new(SlowOps(Duration::from_secs(3600))));

    let began = Instant::now();
    let errors = attach_all(&host.agent, host.burst()).await;

    assert_eq!(errors.iter().filter(|error| error.kind == ErrorKind::Timeout).count(), BURST);
    // The limit of the build, and that of its undoing.
    assert_eq!(began.elapsed(), Duration::from_secs(120 + 15));
}
