//! Observes the traffic of this host's members, for the map, the request log and the metrics (docs/design/traffic.md).
//!
//! `observer` reads the kernel's counters and `tap` captures HTTP. Both feed a `tally` for each network. Hosts send
//! each other a `report` of their tally, and the reports of all hosts are merged into the `map`. `failures`
//! reports connections that keep failing.

mod counts;
mod directory;
mod exchanges;
mod failures;
mod log;
mod map;
mod observer;
mod report;
mod requests;
mod sampling;
mod tally;
mod tap;
#[cfg(test)]
mod tests;

pub use directory::Directory;
pub(crate) use failures::FailureWatch;
pub use log::{LogPage, LogPosition, LogQuery, LoggedRequest};
pub use map::{Edge, EdgeRequests, Gap, TrafficMap, Workload};
pub use observer::Observer;
pub use report::{HostReport, merge};
pub use requests::ReportTraffic;
pub(crate) use requests::start;
