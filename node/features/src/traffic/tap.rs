//! Captures the HTTP requests to one member, and adds them to the tally.

use std::convert::Infallible;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;
use std::{io, mem};

use netplumb::state::InterfaceRef;
use netplumb::traffic::{Capture, RequestSample};
use node_agent::AgentState;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::{Instant, sleep};

use super::directory::Party;
use super::exchanges::Exchanges;
use super::sampling::Sampling;
use super::tally::Tally;

/// The pause between two batches. The kernel timestamps each segment, so the pause does not affect measured durations.
const PAUSE: Duration = Duration::from_millis(20);
/// The pause while sampling, if the queue is empty. It is longer because waking up costs more than reading a few
/// segments.
const SAMPLING_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of segments in a batch.
const BATCH_SEGMENTS: usize = 512;
const RETRY: Duration = Duration::from_secs(1);
/// If the wall clock shifts by more than this relative to the monotonic clock, the shift counts as a clock jump.
const JUMP_US: u64 = 50_000;

/// The capture of one member.
pub(super) struct Tap {
    pub server: Arc<Party>,
    pub interface: InterfaceRef,
    pub tally: Arc<Mutex<Tally>>,
    pub state: watch::Receiver<AgentState>,
    /// A lock shared by all taps, so that together they use one thread at most.
    pub turn: Arc<Mutex<()>>,
}

impl Tap {
    /// Captures until the sender of `stop` is dropped. Reopens the socket if the interface is replaced.
    pub async fn run(self, mut stop: oneshot::Receiver<()>) {
        let mut exchanges = Exchanges::default();
        let mut sampling = Sampling::new(Instant::now());
        loop {
            let mut socket = None;
            let error = tokio::select! {
                _ = &mut stop => None,
                Err(error) = self.capture(&mut socket, &mut exchanges, &mut sampling) => Some(error),
            };
            spawn_blocking(move || drop(socket));
            let Some(error) = error else { break };
            let problem = format!("cannot capture requests: {error}");
            self.tally.lock().await.set_capture_problem(&self.server.member, Some(problem));
            exchanges.is_approximate = true;
            tokio::select! {
                _ = &mut stop => break,
                () = sleep(RETRY) => {}
            }
        }
        let unanswered = exchanges.finish(wall_clock_us());
        self.tally.lock().await.add_requests(
            &self.server,
            unanswered,
            sampling.one_in,
            false,
            Instant::now(),
        );
    }

    async fn capture(
        &self,
        socket: &mut Option<Capture>,
        exchanges: &mut Exchanges,
        sampling: &mut Sampling,
    ) -> io::Result<Infallible> {
        let InterfaceRef { netns, ifname } = self.interface.clone();
        let turn = self.turn.lock().await;
        let opened = spawn_blocking(move || netns.enter(|| Capture::open(&ifname))).await?;
        drop(turn);
        let socket = socket.insert(opened.map_err(io::Error::other)??);
        self.tally.lock().await.set_capture_problem(&self.server.member, None);
        let started = Instant::now();
        let mut offset = clock_offset_us(started);
        *sampling = Sampling::new(started);
        exchanges.set_sample(RequestSample::default());
        // Use a random secret for sampling, so that clients cannot control which of their requests are sampled.
        let secret = rand::random();
        loop {
            // After a flood, sampling may filter out every segment. Do not wait then, so that sampling can end.
            if sampling.one_in == 1 {
                readable(socket).await?;
            }
            let turn = self.turn.lock().await;
            let mut tally = self.tally.lock().await;
            let mut ended = Vec::new();
            let received = socket.receive(BATCH_SEGMENTS, |segment| ended.extend(exchanges.handle(&segment)));
            let is_empty = matches!(received, Ok(true));
            if clock_offset_us(started).abs_diff(offset) > JUMP_US {
                exchanges.clock_jumped(&mut ended);
            }
            if is_empty {
                // The socket is drained, so no segment from before a clock jump remains. Reset the baseline.
                offset = clock_offset_us(started);
            }
            let (segments, has_dropped) = socket.statistics();
            let is_approximate = mem::take(&mut exchanges.is_approximate) || has_dropped;
            if is_approximate || sampling.one_in > 1 || !ended.is_empty() {
                let view = self.state.borrow().view.clone();
                tally.set_view(&view);
                tally.add_requests(&self.server, ended, sampling.one_in, is_approximate, Instant::now());
            }
            drop(tally);
            received?;
            if sampling.update(segments, Instant::now()) {
                let sample = RequestSample::new(sampling.one_in, secret);
                socket.set_sample(sample)?;
                exchanges.set_sample(sample);
            }
            // Lets the agent's other tasks run before the next tap.
            yield_now().await;
            drop(turn);
            sleep(if is_empty && sampling.one_in > 1 { SAMPLING_PAUSE } else { PAUSE }).await;
        }
    }
}

/// Waits until the capture has a segment or an error. The socket is registered with epoll only while this function
/// waits. Otherwise every segment would wake the agent, even during a pause.
async fn readable(capture: &Capture) -> io::Result<()> {
    // SAFETY: `capture` keeps the descriptor open for longer than the registration exists.
    let socket = unsafe { AsyncFd::register_with_interest(capture.as_raw_fd(), Interest::READABLE) }?;
    socket.ready(Interest::READABLE | Interest::ERROR).await.map(drop)
}

/// The wall clock minus the time since `started`. Preemption between the two reads lowers the result and would look
/// like a jump, so this takes the highest of three samples.
fn clock_offset_us(started: Instant) -> u64 {
    let read = || wall_clock_us().saturating_sub(started.elapsed().as_micros() as u64);
    read().max(read()).max(read())
}

fn wall_clock_us() -> u64 {
    gossip::unix_ns() / 1000
}
