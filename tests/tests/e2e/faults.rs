//! Crashes, restarts, interference and bad input.

pub mod bad_lines;
mod boot;
mod chaos;
mod cold_start;
mod degraded;
mod drift;
mod input;
mod interruptions;
mod kernel_limits;
mod moving;
mod output;
mod power_cut;
pub mod reach;
mod refusals_attach;
mod refusals_commands;
mod refusals_start;
mod restart;
mod survival;
