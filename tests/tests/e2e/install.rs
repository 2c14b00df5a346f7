//! Installation, upgrades and the first commands.

mod demo;
mod package;
mod programs;
mod quick_start;
mod releases;
mod units;
mod upgrade;
