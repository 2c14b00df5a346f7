//! Serves the sockets of one container.

use super::limits::Limits;
use super::query_handler::{ListenerContext, QueryHandler};
use super::socket::{Sockets, TrackedSocket};
use super::{tcp, udp};
use crate::docker::DockerResolver;
use crate::scope::Scope;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

/// Answers one container's queries until it is closed or dropped.
#[derive(Debug)]
pub struct Listener {
    tasks: [JoinHandle<()>; 2],
    /// Tells the tasks to read no further queries.
    stop: watch::Sender<()>,
    /// This channel closes after the last socket is closed.
    open: mpsc::Receiver<Infallible>,
}

impl Listener {
    /// Answers queries on `sockets` from the current `scope`. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// A socket cannot be registered with the runtime.
    pub fn serve(
        sockets: Sockets,
        scope: watch::Receiver<Arc<Scope>>,
        context: ListenerContext,
    ) -> io::Result<Listener> {
        Listener::start(sockets, context.limits.clone(), QueryHandler::new(scope, context))
    }

    /// Like [`serve`](Self::serve), for queries that were sent to Docker's resolver. Docker still answers for
    /// non-private names and for short names that exist in the container's other networks.
    ///
    /// # Errors
    /// A socket cannot be registered with the runtime.
    pub fn serve_for_docker(
        sockets: Sockets,
        scope: watch::Receiver<Arc<Scope>>,
        context: ListenerContext,
        docker: DockerResolver,
    ) -> io::Result<Listener> {
        Listener::start(
            sockets,
            context.limits.clone(),
            QueryHandler::new(scope, context).relaying_to(docker),
        )
    }

    fn start(sockets: Sockets, limits: Limits, handler: QueryHandler) -> io::Result<Listener> {
        sockets.udp.set_nonblocking(true)?;
        sockets.tcp.set_nonblocking(true)?;
        let (sender, open) = mpsc::channel(1);
        let tcp_listener = TrackedSocket::new(TcpListener::from_std(sockets.tcp)?, sender);
        let udp_socket = tcp_listener.track(UdpSocket::from_std(sockets.udp)?);
        let stop = watch::Sender::new(());
        let tasks = [
            tokio::spawn(udp::serve(Arc::new(udp_socket), handler.clone(), stop.subscribe())),
            tokio::spawn(tcp::serve(tcp_listener, handler, limits, stop.subscribe())),
        ];
        Ok(Listener { tasks, stop, open })
    }

    /// Leaves further datagrams and connections to another process that has the sockets. The result waits until the
    /// queries that were read are answered, and the connections have ended.
    pub fn finish(mut self) -> impl Future<Output = ()> {
        self.stop.send_replace(());
        async move { while self.open.recv().await.is_some() {} }
    }

    /// Closes all sockets, including accepted connections, and waits until they are closed. Until then, they keep the
    /// container's network namespace alive. Dropping the listener does the same without waiting.
    pub async fn close(mut self) {
        self.abort();
        while self.open.recv().await.is_some() {}
    }

    fn abort(&self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.abort();
    }
}

#[cfg(test)]
mod namespace_tests;
#[cfg(test)]
mod tests;
