//! Installation, upgrades and the first commands.

mod commands;
mod demo;
mod download;
mod package;
mod programs;
pub mod quick_start;
mod releases;
mod selinux;
mod stock;
mod units;
mod upgrade;
