//! A container's sockets and its TCP traffic. [`crate::linux::nft::flows`] counts its connections.

mod capture;
mod server;
mod sockets;
mod statistics;

pub use capture::{Capture, CapturedSegment, RequestSample};
pub use server::listeners;
pub(crate) use server::served_connections;
pub use sockets::{SocketState, TcpSocket, tcp_sockets};
pub(crate) use sockets::{accepted_connections, headers};
pub(crate) use statistics::has_no_connections;
pub use statistics::{TcpStatistics, tcp_statistics};
