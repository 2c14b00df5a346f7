//! The latest HTTP requests to one app on this host. No other module keeps paths of finished requests. Pure.

use std::collections::VecDeque;
use std::sync::Arc;

use gossip::id::{AppId, NetworkId};
use node_state::text::printable;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::directory::Party;
use super::exchanges::{Exchange, PATH_BYTES_MAX};

/// How many requests a log keeps.
pub(super) const REQUESTS_MAX: usize = 1000;

/// An HTTP request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LoggedRequest {
    /// When the response began, in milliseconds since 1970, by the clock of the server's host.
    pub at_ms: u64,
    /// The client, such as `shop.web.1`, or its address.
    pub from: String,
    /// The server.
    pub to: String,
    /// The method; null if only the response was recognized.
    pub method: Option<String>,
    /// The path without its query. It ends in `…` if it was truncated.
    pub path: Option<String>,
    /// The status; null if the connection ended without a response.
    pub status: Option<u16>,
    /// The time to the first byte of the response, in microseconds.
    pub duration_us: Option<u64>,
}

/// How far a log has been read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    /// The log's random id, which distinguishes it from the log before a restart.
    pub log: u32,
    /// The number of requests before this position.
    pub requests: u64,
}

/// Asks a host for its log of an app.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogQuery {
    /// The app's network.
    pub network: NetworkId,
    /// The app.
    pub app: AppId,
    /// The end of the previous page.
    pub after: Option<LogPosition>,
}

/// The response to a [`LogQuery`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct LogPage {
    /// The requests, oldest first.
    pub requests: Vec<LoggedRequest>,
    /// The position after the last request.
    pub end: LogPosition,
    /// The number of unread requests that the log has evicted since the previous page.
    pub skipped: u64,
    /// The reason why some requests may be missing from the log.
    pub problem: Option<String>,
}

impl LogPage {
    /// Enforces the log's limits on a page from another host, which is untrusted.
    pub fn checked(mut self) -> LogPage {
        self.requests.truncate(REQUESTS_MAX);
        for LoggedRequest { from, to, method, path, .. } in &mut self.requests {
            for text in [from, to].into_iter().chain(method).chain(path) {
                *text = printable(text).chars().take(PATH_BYTES_MAX + 3).collect();
            }
        }
        self
    }
}

/// A ring buffer of requests, each with its client and server.
#[derive(Debug)]
pub(super) struct RequestRing {
    requests: VecDeque<(Exchange, Option<Arc<Party>>, Arc<Party>)>,
    end: LogPosition,
}

impl RequestRing {
    pub fn new(id: u32) -> RequestRing {
        RequestRing { requests: VecDeque::new(), end: LogPosition { log: id, requests: 0 } }
    }

    pub fn push(&mut self, exchange: Exchange, client: Option<Arc<Party>>, server: Arc<Party>) {
        if self.requests.len() == REQUESTS_MAX {
            self.requests.pop_front();
        }
        self.requests.push_back((exchange, client, server));
        self.end.requests += 1;
    }

    pub fn page(&self, after: Option<LogPosition>) -> LogPage {
        let kept = self.requests.len() as u64;
        let unread = match after {
            None => kept,
            Some(after) if after.log == self.end.log => self.end.requests.saturating_sub(after.requests),
            Some(_) => self.end.requests,
        };
        let requests = self.requests.iter().skip(kept.saturating_sub(unread) as usize);
        let requests = requests.map(|(exchange, client, server)| {
            let (method, path) = exchange.line.clone().unzip();
            LoggedRequest {
                at_ms: exchange.at_us / 1000,
                from: client
                    .as_ref()
                    .map_or_else(|| exchange.client.to_string(), |client| client.name.clone()),
                to: server.name.clone(),
                method,
                path,
                status: exchange.status,
                duration_us: exchange.duration_us,
            }
        });
        LogPage {
            requests: requests.collect(),
            end: self.end,
            skipped: unread.saturating_sub(kept),
            problem: None,
        }
    }
}
