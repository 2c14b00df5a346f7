//! Makes runs repeatable: all randomness comes from the seed, all time is virtual, and threads stay in step.

mod clock;
mod entropy;
mod shards;

use std::io;
use std::process::{self, ExitCode};
use std::thread;

use anyhow::Context as _;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

pub use self::shards::{SHARDS, Shards};

/// Stack size of threads that run agents. The futures of an unoptimised build are large.
const STACK_BYTES: usize = 16 << 20;

/// Runs one seed on a new thread, as `entropy::seed` requires.
///
/// # Errors
/// The run failed, or its thread could not be started.
pub fn run_seed<F>(seed: u64, run: impl FnOnce() -> F + Send + 'static) -> anyhow::Result<ExitCode>
where
    F: Future<Output = anyhow::Result<ExitCode>>,
{
    let print_panic = std::panic::take_hook();
    // Exit the process on any panic. By default, only the task that panicked would stop.
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        eprintln!("seed {seed}: failed with a panic");
        process::exit(1);
    }));
    let thread = thread::Builder::new().name(format!("seed {seed}")).stack_size(STACK_BYTES);
    let thread = thread.spawn(move || {
        entropy::seed(seed);
        shards::driver()?.block_on(run())
    })?;
    thread.join().unwrap_or_else(|_| unreachable!("a panic ends the process"))
}

/// Runs `work` with the randomness of a seed, without using up any of the run's own.
pub fn with_seed<T: Send>(seed: u64, work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let thread = scope.spawn(|| {
            entropy::seed(seed);
            work()
        });
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// When the wall clocks of a run start, in nanoseconds since 1970: after 2023, and at another time for each seed.
pub fn epoch_ns(seed: u64) -> u64 {
    (1_700_000_000 + seed % 100_000_000) * 1_000_000_000
}

/// Logs to stderr, filtered by `RUST_LOG`. By default, logs only errors.
///
/// # Errors
/// `RUST_LOG` is invalid.
pub fn start_log() -> anyhow::Result<()> {
    let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| "error".into());
    let filter: Targets = filter.parse().with_context(|| format!("RUST_LOG={filter}"))?;
    let log =
        tracing_subscriber::fmt().without_time().with_max_level(LevelFilter::TRACE).with_writer(io::stderr);
    log.finish().with(filter).init();
    Ok(())
}
