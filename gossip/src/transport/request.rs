//! The first byte of a request, which selects its handler.

use super::wire::Request;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// A probe from a joining host.
    Probe = 0,
    /// A request that the `node` crate encodes and handles.
    Node = 1,
    /// A request for one page of a snapshot.
    Snapshot = 2,
    /// A request for one host's records.
    Records = 3,
    /// A request for the region's statements.
    Statements = 4,
}

impl RequestKind {
    /// Prefixes a request with its kind.
    pub(crate) fn wrap(self, mut body: Vec<u8>) -> Vec<u8> {
        body.insert(0, self as u8);
        body
    }

    /// Strips the kind from a request and returns it. `None` if the request is empty or the kind is unknown.
    pub(crate) fn unwrap(request: &mut Request) -> Option<RequestKind> {
        let kind = match request.body.first()? {
            0 => RequestKind::Probe,
            1 => RequestKind::Node,
            2 => RequestKind::Snapshot,
            3 => RequestKind::Records,
            4 => RequestKind::Statements,
            _ => return None,
        };
        request.body.remove(0);
        Some(kind)
    }
}
