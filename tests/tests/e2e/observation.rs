//! What agents report: the API, counters, the map and diagnosis.

mod advice;
mod api;
mod autoscaling;
mod bad_lines;
mod counters;
pub mod doctor;
mod explain;
mod findings;
mod history;
mod map;
mod map_nginx;
mod offload;
mod page;
mod shortages;
mod top;
