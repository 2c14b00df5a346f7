//! A region that nobody tends: real agents and certificates, on a calendar that jumps.

mod absence;
mod faults;
mod machines;
mod region;
mod year;
