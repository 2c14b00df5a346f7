//! Runs the hosts of a large region on several threads, with the same trace in every run.
//!
//! Each shard runs some of the hosts. Virtual time advances in all shards at once, in ticks of one millisecond (the
//! resolution of tokio's timers). Every message takes at least one tick to arrive, so the shards are independent within
//! a tick. Between ticks, while all shards are idle, messages between shards are delivered in a fixed order and the
//! runner performs its operations.
//!
//! The trace depends on the number of shards, but not on the number of cores.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use gossip::testing::MemoryNetwork;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{self, Instant};

use super::{STACK_BYTES, clock, entropy};
use crate::trace::Trace;

/// Number of shards in a large region. It exceeds the usual core count, because the load within a tick is uneven. On
/// two cores, 1,000 hosts take 330 s with 8 shards, 400 s with two, and 550 s on one thread.
pub const SHARDS: usize = 8;
/// How far virtual time advances in one step.
const TICK: Duration = Duration::from_millis(1);

thread_local!(static IS_DRIVER: Cell<bool> = const { Cell::new(false) });
thread_local!(static DRIVEN: RefCell<Weak<Threads>> = const { RefCell::new(Weak::new()) });

/// The shards of a region.
pub struct Shards {
    /// The network between all hosts.
    pub network: MemoryNetwork,
    shards: Vec<Shard>,
    /// Stops the threads on drop.
    _threads: Option<Arc<Threads>>,
}

/// The runtime for a subset of the hosts.
pub struct Shard {
    /// The shard's number on the network.
    pub number: usize,
    /// Runs the hosts' tasks.
    pub runtime: Handle,
    /// Receives the hosts' events.
    pub trace: Trace,
}

impl Shard {
    /// Polls a future on the current thread. Tasks that it spawns run in the shard.
    pub async fn within<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        std::future::poll_fn(|context| {
            let _entered = self.runtime.enter();
            future.as_mut().poll(context)
        })
        .await
    }
}

impl Shards {
    /// Starts shards on this number of threads. With 0 the current runtime is the only shard.
    ///
    /// # Errors
    /// A thread cannot be started, or the current runtime is not a `driver`.
    pub fn start(threads: usize, trace: &Trace) -> anyhow::Result<Shards> {
        if threads == 0 {
            let shards = vec![Shard { number: 0, runtime: Handle::current(), trace: trace.clone() }];
            return Ok(Shards { network: MemoryNetwork::new(), shards, _threads: None });
        }
        anyhow::ensure!(IS_DRIVER.get(), "shards need a runtime made by driver()");
        let workers =
            (0..threads).map(|number| Worker::start(number + 1)).collect::<anyhow::Result<Vec<_>>>()?;
        let runtimes = || workers.iter().map(|(_, runtime)| runtime.clone());
        let network = MemoryNetwork::sharded(runtimes());
        let shard = |(number, runtime)| Shard { number, runtime, trace: trace.for_thread() };
        let shards: Vec<Shard> = (1..).zip(runtimes()).map(shard).collect();
        let tick = Arc::new(Notify::new());
        let threads = Arc::new(Threads {
            workers: workers.into_iter().map(|(worker, _)| worker).collect(),
            network: network.clone(),
            trace: trace.clone(),
            shard_traces: shards.iter().map(|shard| shard.trace.clone()).collect(),
            ticking: tokio::spawn(advance_on(tick.clone())).abort_handle(),
            tick,
        });
        DRIVEN.set(Arc::downgrade(&threads));
        Ok(Shards { network, shards, _threads: Some(threads) })
    }

    /// The shard of the host with this number.
    pub fn of(&self, host: usize) -> &Shard {
        &self.shards[host % self.shards.len()]
    }
}

/// The threads of all shards. Dropping this stops them.
struct Threads {
    workers: Vec<Arc<Worker>>,
    network: MemoryNetwork,
    trace: Trace,
    shard_traces: Vec<Trace>,
    /// Advances the driver's clock.
    tick: Arc<Notify>,
    ticking: AbortHandle,
}

impl Threads {
    /// Runs all shards up to the driver's current time.
    fn run_tick(&self) {
        self.workers.iter().for_each(|worker| worker.set(State::Running(Instant::now())));
        self.workers.iter().for_each(|worker| worker.wait());
        self.network.exchange();
        self.shard_traces.iter().for_each(|shard| self.trace.merge(shard));
        self.tick.notify_one();
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.ticking.abort();
        self.workers.iter().for_each(|worker| worker.set(State::Stopping));
        self.workers.iter().for_each(|worker| worker.wait());
    }
}

/// Creates a runtime for the current thread. It drives the shards that are started on it.
///
/// # Errors
/// tokio cannot create a runtime.
pub fn driver() -> anyhow::Result<Runtime> {
    IS_DRIVER.set(true);
    runtime(|| {
        if let Some(threads) = DRIVEN.with_borrow(Weak::upgrade) {
            threads.run_tick();
        }
    })
}

/// Creates a runtime with a paused clock. IO is disabled to avoid a system call each time the runtime becomes idle.
/// `on_idle` runs when no task is ready.
fn runtime(on_idle: impl Fn() + Send + Sync + 'static) -> anyhow::Result<Runtime> {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true).on_thread_park(on_idle);
    clock::with_fixed_time(|| builder.build()).context("cannot create a runtime")
}

async fn advance_on(tick: Arc<Notify>) {
    loop {
        tick.notified().await;
        time::advance(TICK).await;
    }
}

/// The thread of a shard.
struct Worker {
    state: Mutex<State>,
    changed: Condvar,
    /// Notified when the thread resumes.
    resumed: Notify,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Advances the clock to this time and runs until no task is ready.
    Running(Instant),
    Idle,
    Stopping,
    Stopped,
}

impl Worker {
    /// Starts the thread and waits until it is idle.
    fn start(number: usize) -> anyhow::Result<(Arc<Worker>, Handle)> {
        let state = Mutex::new(State::Running(Instant::now()));
        let worker = Arc::new(Worker { state, changed: Condvar::new(), resumed: Notify::new() });
        let idle = worker.clone();
        let runtime = runtime(move || idle.wait_while_idle())?;
        let (handle, seed, running) = (runtime.handle().clone(), rand::random(), worker.clone());
        let thread = thread::Builder::new().name(format!("shard {number}")).stack_size(STACK_BYTES);
        thread.spawn(move || {
            entropy::seed(seed);
            runtime.block_on(running.run());
            drop(runtime);
            running.set(State::Stopped);
        })?;
        worker.wait();
        Ok((worker, handle))
    }

    /// Called when no task is ready. Blocks the thread until the next tick.
    fn wait_while_idle(&self) {
        let mut state = self.state();
        if matches!(*state, State::Running(_)) {
            *state = State::Idle;
            self.changed.notify_all();
        }
        let is_idle = |state: &mut State| *state == State::Idle;
        drop(self.changed.wait_while(state, is_idle).unwrap_or_else(PoisonError::into_inner));
        self.resumed.notify_one();
    }

    fn set(&self, to: State) {
        *self.state() = to;
        self.changed.notify_all();
    }

    /// Waits until the thread is idle or stopped.
    fn wait(&self) {
        let is_running = |state: &mut State| matches!(state, State::Running(_) | State::Stopping);
        drop(self.changed.wait_while(self.state(), is_running).unwrap_or_else(PoisonError::into_inner));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Advances the shard's clock with each tick, until the thread stops.
    async fn run(&self) {
        loop {
            let state = *self.state();
            match state {
                State::Running(now) => {
                    time::advance(now.saturating_duration_since(Instant::now())).await;
                }
                State::Stopping => return,
                State::Idle | State::Stopped => {}
            }
            self.resumed.notified().await;
        }
    }
}
