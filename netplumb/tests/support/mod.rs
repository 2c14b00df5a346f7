//! Temporary network namespaces. Each belongs to a thread and ends with it.

#[path = "../../../tests/src/needs.rs"]
pub mod needs;
#[path = "../../../tests/src/rights.rs"]
pub mod rights;

use std::process::Command;
use std::sync::mpsc::{self, Sender};
use std::thread::JoinHandle;

use rustix::thread::UnshareFlags;

type Job = Box<dyn FnOnce() + Send>;

/// A namespace in which `lo` is up.
pub struct Netns {
    jobs: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
    tid: i32,
}

impl Netns {
    pub fn new() -> Netns {
        rights::NAMESPACES.require();
        // SAFETY: only the network namespace is unshared, no memory or descriptors.
        Netns::entered_by(|| unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) })
    }

    /// The namespace that `enter` moves the calling thread to.
    pub fn entered_by(enter: impl FnOnce() -> rustix::io::Result<()> + Send + 'static) -> Netns {
        let (jobs, work) = mpsc::channel::<Job>();
        let (born, birth) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            enter().expect("the thread enters its namespace");
            born.send(rustix::thread::gettid().as_raw_nonzero().get()).unwrap();
            work.into_iter().for_each(|job| job());
        });
        let tid = birth.recv().expect("the thread enters its namespace");
        let netns = Netns { jobs: Some(jobs), thread: Some(thread), tid };
        netns.sh("ip link set lo up");
        netns
    }

    /// Runs `work` in the namespace and forwards its panics.
    pub fn run<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> R {
        let (reply, answer) = mpsc::channel();
        let job: Job = Box::new(move || {
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
            reply.send(result).unwrap();
        });
        self.jobs.as_ref().unwrap().send(job).unwrap();
        answer.recv().unwrap().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs a shell script that must succeed, and returns its output.
    pub fn sh(&self, script: &str) -> String {
        let (ok, output) = self.try_sh(script);
        assert!(ok, "{script}: {output}");
        output
    }

    /// Runs a shell script. Returns whether it succeeded, and its output.
    pub fn try_sh(&self, script: &str) -> (bool, String) {
        if script.contains("sysctl ") {
            needs::need(&["sysctl"]);
        }

        let script = script.to_owned();
        self.run(move || {
            let output = Command::new("sh").args(["-c", &script]).output().unwrap();
            let text = [output.stdout, output.stderr].concat();
            (output.status.success(), String::from_utf8_lossy(&text).into_owned())
        })
    }

    /// The thread id, for `ip link … netns`.
    pub fn tid(&self) -> i32 {
        self.tid
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
