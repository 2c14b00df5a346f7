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

/// How long a drain without options waits for a stream of logs.
const LOG_STREAM_TIME: Duration = Duration::from_secs(5);
/// The ports of syslog, Graphite and Fluentd, which do not answer. On its socket, a stream of logs looks like an upload.
const LOG_PORTS: [u16; 6] = [514, 601, 1514, 2003, 5140, 24_224];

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
        awaits_log_streams: bool,
    ) -> &BTreeMap<ClientConnection, bool> {
        let mut open = BTreeMap::new();
        for connection in current {
            let key = ClientConnection { client: connection.client, port: connection.port };
            let was_unanswered = match &self.0 {
                Some(before) => before.get(&key).copied(),
                None => Some(true),
            };
            if let Some(was_unanswered) = was_unanswered {
                let is_log_stream = connection.is_one_way && LOG_PORTS.contains(&connection.port);
                let is_awaited = awaits_log_streams || !is_log_stream;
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
        let awaits_log_streams =
            drain.options.awaits_log_streams || drain.started.elapsed() < LOG_STREAM_TIME;
        let open = match drain.kernel.served_connections(&entry.netns).await {
            Ok(current) => connections.update(current, awaits_log_streams),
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
