//! Repeatedly changes kernel objects that the agent owns.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::netns::Netns;

/// Interval between two attempts.
const PAUSE: Duration = Duration::from_millis(20);

/// Repeats one command in a namespace until it is dropped.
pub struct Saboteur {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Saboteur {
    /// Repeats `line` in `netns`. Ignores failures, because the change may already be in place.
    pub fn repeat(netns: &Netns, line: &str) -> Saboteur {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, netns, line) = (stop.clone(), netns.clone(), line.to_owned());
        let work = move || {
            crate::wait::paced(PAUSE, || {
                let _ = netns.try_run(&line);
                !stopped.load(Ordering::Relaxed)
            });
        };
        Saboteur { stop, thread: Some(std::thread::spawn(work)) }
    }
}

impl Drop for Saboteur {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
