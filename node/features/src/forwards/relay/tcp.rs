//! Forwards the connections to one port.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use node_state::host::model::ForwardCommand;
use rustix::process::{Resource, getrlimit};
use socket2::Socket;
use tokio::io::Interest;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use super::dialer::Dialer;
use super::listener;
use super::stream::{StreamEnd, register};

const CONNECTIONS_MAX: u64 = 8192;
/// The descriptors that a process needs besides two for each connection.
const SPARE_DESCRIPTORS: u64 = 160;
/// How often a target that is down is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a private name is looked up without a client. An older address may belong to another app when the agent stops.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// How many connections a process serves. Its ports share the limit.
#[derive(Clone)]
pub struct ConnectionLimit {
    max: usize,
    room: Arc<Semaphore>,
}

impl ConnectionLimit {
    pub fn new(command: ForwardCommand, is_stored: bool) -> ConnectionLimit {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u32::MAX.into());
        let max = connections_max(command, is_stored, descriptors) as usize;
        ConnectionLimit { max, room: Arc::new(Semaphore::new(max)) }
    }
}

/// Only open files limit `forward` in the foreground, because existing units may rely on that.
fn connections_max(command: ForwardCommand, is_stored: bool, descriptors: u64) -> u64 {
    let possible = (descriptors.saturating_sub(SPARE_DESCRIPTORS) / 2).max(1);
    if command == ForwardCommand::Forward && !is_stored { possible } else { possible.min(CONNECTIONS_MAX) }
}

struct TcpPort {
    dialer: Dialer,
    limit: ConnectionLimit,
    failed_dial: Notify,
}

/// Returns only if the listener fails.
pub async fn serve(socket: Socket, dialer: Dialer, limit: ConnectionLimit) -> io::Error {
    let port = Arc::new(TcpPort { dialer, limit, failed_dial: Notify::new() });
    let Err(error) = port.serve(&socket).await;
    error
}

impl TcpPort {
    /// Listens only while an outside target accepts. Clients are refused otherwise, and so try another member.
    async fn serve(self: &Arc<Self>, socket: &Socket) -> io::Result<Infallible> {
        loop {
            if socket.is_listener()? {
                tokio::select! {
                    failed = self.accept(socket) => return failed,
                    () = self.wait_until_down() => listener::close(socket)?,
                }
            }

            sleep(PROBE_INTERVAL).await;
            if self.dialer.check().await.is_ok() {
                listener::open(socket)?;
            }
        }
    }

    /// A container never counts as down, because its connections wait for a successor.
    async fn wait_until_down(&self) {
        loop {
            if self.dialer.is_outside() {
                self.failed_dial.notified().await;
                if self.dialer.check().await.is_err() {
                    return;
                }
            } else {
                sleep(REFRESH_INTERVAL).await;
                _ = self.dialer.check().await;
            }
        }
    }

    async fn accept(self: &Arc<Self>, socket: &Socket) -> io::Result<Infallible> {
        let listener = register(socket.try_clone()?)?;
        loop {
            let accepted = listener
                .async_io(Interest::READABLE, |_| socket.accept4(libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC));
            let client = match accepted.await {
                Ok((client, _)) => client,
                Err(error) => {
                    if error.raw_os_error() == Some(libc::EMFILE) {
                        self.dialer.faults.note_refusal("open files".to_owned());
                    }
                    sleep(ACCEPT_RETRY).await;
                    continue;
                }
            };

            match self.limit.room.clone().try_acquire_owned() {
                Ok(permit) => _ = tokio::spawn(self.clone().forward(client, permit)),
                Err(_) => {
                    self.dialer.faults.note_refusal(format!("{} connections", self.limit.max));
                    _ = client.set_linger(Some(Duration::ZERO));
                }
            }
        }
    }

    async fn forward(self: Arc<Self>, client: Socket, _permit: OwnedSemaphorePermit) -> io::Result<()> {
        let client = StreamEnd::new(register(client)?);
        // The state of a dial is larger than that of an open connection.
        let server = match Box::pin(self.dialer.connect()).await {
            Ok(server) => StreamEnd::new(server),
            Err(reason) if self.dialer.is_outside() => {
                self.dialer.faults.log(format!("reset a connection, because {reason}"));
                self.failed_dial.notify_waiters();
                return Ok(());
            }
            Err(reason) => {
                self.dialer.note_down(&reason);
                self.dialer.faults.log(format!("closed a connection, because {reason}"));
                client.finish();
                return Ok(());
            }
        };

        if let Err(error) = tokio::try_join!(client.copy_to(&server), server.copy_to(&client)) {
            // Many clients end their connections with a reset.
            if !matches!(error.raw_os_error(), Some(libc::ECONNRESET | libc::EPIPE | libc::ENOTCONN)) {
                let target = self.dialer.port.target_text();
                self.dialer.faults.log(format!("a connection to {target} broke: {error}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_open_files_limit_a_forward_in_the_foreground() {
        assert_eq!(connections_max(ForwardCommand::Forward, false, 100_160), 50_000);
        assert_eq!(connections_max(ForwardCommand::Forward, true, 100_160), 8192);
        assert_eq!(connections_max(ForwardCommand::Expose, false, 100_160), 8192);
    }
}
