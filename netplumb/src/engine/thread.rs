//! A thread of the engine.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread::JoinHandle;

use rustix::event::{EventfdFlags, eventfd};

use super::event_loop::{Command, EventLoop, InterfaceTable};

/// A running thread. It ends when this value is dropped.
pub(super) struct EngineThread {
    /// Sends commands to the thread. None only during drop.
    commands: Option<Sender<Command>>,
    wake: Arc<OwnedFd>,
    thread: Option<JoinHandle<()>>,
}

impl EngineThread {
    /// Starts the thread.
    pub(super) fn start(number: usize) -> io::Result<EngineThread> {
        let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let (commands, receiver) = mpsc::channel();
        let event_loop = EventLoop::new(wake.clone(), receiver)?;
        let thread = std::thread::Builder::new().name(format!("wireguard-{number}"));
        let thread = thread.spawn(move || event_loop.run())?;
        Ok(EngineThread { commands: Some(commands), wake, thread: Some(thread) })
    }

    /// Runs `work` on the thread and returns its result. None if the thread has ended.
    pub(super) fn call<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut InterfaceTable) -> R + Send + 'static,
    ) -> Option<R> {
        let (reply, answer) = mpsc::sync_channel(1);
        let command: Command = Box::new(move |table| {
            // The caller may have stopped waiting.
            let _ = reply.send(work(table));
        });
        self.commands.as_ref()?.send(command).ok()?;
        self.wake();
        answer.recv().ok()
    }

    /// Wakes the thread. The write fails only if the eventfd's counter is full, and then the thread wakes anyway.
    fn wake(&self) {
        let _ = rustix::io::write(&self.wake, &1_u64.to_ne_bytes());
    }
}

impl Drop for EngineThread {
    fn drop(&mut self) {
        self.commands = None;
        self.wake();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("a WireGuard engine thread panicked");
        }
    }
}
