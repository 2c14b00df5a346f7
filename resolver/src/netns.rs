//! Work in a container's network namespace.

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::thread;
use tokio::sync::oneshot;

/// Runs `work` in `netns`. A temporary thread enters the namespace, because setns(2) changes the calling thread.
pub(crate) async fn enter<T: Send + 'static>(
    netns: &Arc<OwnedFd>,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (netns, (done, result)) = (Arc::clone(netns), oneshot::channel());
    thread::Builder::new().name("dns-netns".to_owned()).spawn(move || {
        let entered = move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network));
        let _ = done.send(entered.map_err(io::Error::from).and_then(|()| work()));
    })?;
    result.await.map_err(io::Error::other)?
}
