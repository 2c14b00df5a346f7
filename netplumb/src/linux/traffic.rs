//! Observes a container's TCP traffic without changing it. [`crate::linux::nft::flows`] counts its connections.

mod capture;
mod sockets;
mod statistics;

pub use capture::{Capture, CapturedSegment, RequestSample};
pub(crate) use sockets::accepted_connections;
pub use sockets::{SocketState, TcpSocket, tcp_sockets};
pub use statistics::{TcpStatistics, tcp_statistics};
