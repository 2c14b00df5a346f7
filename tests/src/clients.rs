//! Single questions over DNS, HTTP, TCP and UDP.

pub mod dns;
pub mod http;
pub mod traffic;
