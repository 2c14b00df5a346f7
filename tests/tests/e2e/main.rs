//! The end-to-end tests, in one program so that they are linked once. `tests/lists` says when and how each runs.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod catalog;
mod datapath;
mod dns;
mod faults;
mod forwards;
mod guests;
mod install;
mod observation;
mod orchestrators;
mod platform;
mod region;
mod release;
mod runtimes;
mod security;
mod server;
mod stack;
mod tables;
mod years;

/// Runs before `main`: once the test harness has started its threads, the process can no longer change its mount namespace.
#[used]
#[unsafe(link_section = ".init_array")]
static ISOLATE: extern "C" fn() = isolate;

extern "C" fn isolate() {
    // SAFETY: no other thread exists before `main`.
    unsafe { tests::isolation::isolate_process() }.expect("the machine's runtimes can be hidden");
}
