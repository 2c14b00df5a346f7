//! The first byte of a request, which selects its handler.

use crate::wire::Request;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// From a joining host.
    Probe = 0,
    /// For the node, which encodes it.
    Node = 1,
    /// For one page of a snapshot.
    Snapshot = 2,
    /// For one host's records.
    Records = 3,
    /// For the region's statements.
    Statements = 4,
}

impl RequestKind {
    /// Prefixes a request with its kind.
    pub(crate) fn wrap(self, mut body: Vec<u8>) -> Vec<u8> {
        body.insert(0, self as u8);
        body
    }

    /// Removes the kind from a request. Returns `None` if it is empty or unknown.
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
