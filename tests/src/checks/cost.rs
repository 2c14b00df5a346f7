//! CPU and memory usage of a process (proc(5)).

use std::fs;
use std::io;

/// User and system time in seconds, including that of threads that have ended.
pub fn cpu_s(pid: i32) -> io::Result<f64> {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: each call writes to one local variable, which outlives the call.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid, &raw mut clock) == 0 && libc::clock_gettime(clock, &raw mut time) == 0
    };
    let seconds = time.tv_sec as f64 + time.tv_nsec as f64 / 1e9;
    is_read.then_some(seconds).ok_or_else(|| io::Error::other(format!("process {pid} does not exist")))
}

/// How often the current threads of a process have gone to sleep.
pub fn wakeups(pid: i32) -> io::Result<u64> {
    let of_thread = |thread: io::Result<fs::DirEntry>| {
        let status = fs::read_to_string(thread.ok()?.path().join("status")).ok()?;
        status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")?.trim().parse::<u64>().ok())
    };
    Ok(fs::read_dir(format!("/proc/{pid}/task"))?.filter_map(of_thread).sum())
}

/// Resident memory in megabytes.
pub fn resident_mb(pid: i32) -> io::Result<f64> {
    status_mb(pid, "VmRSS:")
}

/// Peak resident memory, in megabytes.
pub fn peak_mb(pid: i32) -> io::Result<f64> {
    status_mb(pid, "VmHWM:")
}

/// Reads a size field from `/proc/pid/status`.
fn status_mb(pid: i32, field: &str) -> io::Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kb = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse::<f64>().ok());
    kb.map(|kb| kb / 1024.0).ok_or_else(|| io::Error::other(format!("/proc/{pid}/status has no {field}")))
}
