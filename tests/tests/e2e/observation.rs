//! What agents report: the API, counters, the map and diagnosis.

mod api;
mod autoscaling;
mod counters;
mod doctor;
mod explain;
mod findings;
mod map;
mod map_nginx;
mod page;
mod top;
