//! A cable that keeps failing.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::Host;
use crate::host::cable::SwitchPort;

const DOWN: Duration = Duration::from_secs(3);
const UP: Duration = Duration::from_secs(2);

/// A host's link is down for three seconds of every five, until this is dropped.
pub struct FlappingLink {
    running: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl FlappingLink {
    /// Begins with an outage.
    pub fn start(host: &Host) -> FlappingLink {
        let port = host.switch_port();
        let (running, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || flap(&port, &stopped));
        FlappingLink { running: Some(running), thread: Some(thread) }
    }
}

fn flap(port: &SwitchPort, stopped: &Receiver<()>) {
    loop {
        port.set("down");
        let _ = stopped.recv_timeout(DOWN);
        port.set("up");
        if stopped.recv_timeout(UP) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

impl Drop for FlappingLink {
    fn drop(&mut self) {
        self.running = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
