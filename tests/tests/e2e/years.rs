//! A region that nobody tends: real agents and certificates, on a calendar that jumps.

mod absence;
mod faults;
mod grace;
mod machines;
mod new_ca;
mod region;
mod year;
