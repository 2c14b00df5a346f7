//! What the kernel should contain, what it does contain, and the operations in between. Pure.

pub mod observed;
pub mod op;
pub mod sockets;
pub mod state;
pub mod tables;
