//! The last step of a drain: the wait for the container's last answers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use netplumb::kernel::Kernel;
use netplumb::sockets::ServedConnection;
use node_state::host::model::Entry;
use node_state::text::count;
use tokio::time::{Instant, sleep};

use super::{Drain, INTERVAL};

/// How long a drain without options waits for a connection on which only the client sends.
const ONE_WAY_TIME: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClientConnection {
    client: SocketAddr,
    port: u16,
}

/// The connections from the first check that are still open, and whether each has been unanswered at every check. Later
/// connections do not count: they come from clients that have the container's own address.
#[derive(Default)]
struct OpenConnections(Option<BTreeMap<ClientConnection, bool>>);

impl OpenConnections {
    fn update(
        &mut self,
        current: Vec<ServedConnection>,
        awaits_one_way: bool,
    ) -> &BTreeMap<ClientConnection, bool> {
        let mut open = BTreeMap::new();
        for connection in current {
            let key = ClientConnection { client: connection.client, port: connection.port };
            let was_unanswered = match &self.0 {
                Some(before) => before.get(&key).copied(),
                None => Some(true),
            };
            if let Some(was_unanswered) = was_unanswered {
                let is_awaited = awaits_one_way || !connection.is_one_way;
                open.insert(key, was_unanswered && connection.is_unanswered && is_awaited);
            }
        }
        self.0.insert(open)
    }
}

/// Waits for the connections that a drained container has not answered. Returns a note about the connections that are left.
pub(super) async fn wait<K: Kernel>(drain: &Drain<'_, K>, entry: &Entry) -> Option<String> {
    if entry.is_awaiting_runtime() {
        return None;
    }
    let container = &entry.container;
    let deadline = drain.deadline_of_step();

    let mut connections = OpenConnections::default();
    loop {
        sleep(INTERVAL).await;
        let awaits_one_way = drain.options.awaits_uploads || drain.started.elapsed() < ONE_WAY_TIME;
        let open = match drain.kernel.served_connections(&entry.netns).await {
            Ok(current) => connections.update(current, awaits_one_way),
            Err(_) if !drain.kernel.netns_exists(&entry.netns, entry.inode).await => return None,
            Err(error) => return Some(format!("{container} may still be answering requests: {error}")),
        };
        if open.is_empty() {
            return None;
        }

        let unanswered = Vec::from_iter(open.keys().filter(|key| open[*key]));
        let Some(example) = unanswered.first() else {
            let idle = count(open.len(), "open connection");
            return Some(format!(
                "{container} still has {idle}; a stop cuts what its server does not finish"
            ));
        };
        if Instant::now() >= deadline {
            return Some(format!(
                "after {} s, {container} has not answered {}, such as that from {} to port {}",
                drain.started.elapsed().as_secs(),
                count(unanswered.len(), "connection"),
                example.client.ip(),
                example.port
            ));
        }
    }
}
