//! Gives the paused clocks of several tokio runtimes the same start time.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicPtr, Ordering};

thread_local!(static IS_FIXED: Cell<bool> = const { Cell::new(false) });

/// The start time of all clocks.
const START: libc::timespec = libc::timespec { tv_sec: 1_000_000, tv_nsec: 0 };

/// Runs `make` while the system's monotonic clock shows a fixed time on this thread.
pub fn with_fixed_time<T>(make: impl FnOnce() -> T) -> T {
    IS_FIXED.set(true);
    let made = make();
    IS_FIXED.set(false);
    made
}

/// Replaces clock_gettime(2). Calls the original except within [`with_fixed_time`].
///
/// # Safety
/// `time` points to a writable `timespec`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    if clock == libc::CLOCK_MONOTONIC && IS_FIXED.get() {
        // SAFETY: guaranteed by the caller.
        unsafe { time.write(START) };
        return 0;
    }
    let clock_gettime = ORIGINAL.load(Ordering::Relaxed);
    // SAFETY: the pointer always refers to libc's clock_gettime, `look_up` or `system_call`, which have the same
    // signature. The caller guarantees that the arguments are valid.
    unsafe { std::mem::transmute::<*mut c_void, ClockGettime>(clock_gettime)(clock, time) }
}

type ClockGettime = unsafe extern "C" fn(libc::clockid_t, *mut libc::timespec) -> c_int;

/// libc's clock_gettime(2), looked up on first use. It reads the clock without a system call, which saves 3 % of the
/// run time because tokio reads the clock so often.
static ORIGINAL: AtomicPtr<c_void> = AtomicPtr::new(look_up as *mut c_void);

#[cold]
unsafe extern "C" fn look_up(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    // Use the system call during the lookup to avoid recursion, because dlsym may read the clock itself.
    ORIGINAL.store(system_call as *mut c_void, Ordering::Relaxed);
    // SAFETY: RTLD_NEXT is always valid and skips this program. The name ends with a zero byte.
    let next = unsafe { libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr()) };
    if !next.is_null() {
        ORIGINAL.store(next, Ordering::Relaxed);
    }
    // SAFETY: guaranteed by the caller.
    unsafe { system_call(clock, time) }
}

unsafe extern "C" fn system_call(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "tests the system clock")]
    fn time_is_frozen_only_within_with_fixed_time() {
        let ticks = || {
            let then = Instant::now();
            std::thread::sleep(Duration::from_millis(2));
            then.elapsed() > Duration::from_millis(1)
        };
        assert!(ticks());
        assert!(!with_fixed_time(ticks));
        assert!(ticks());
        assert_eq!(with_fixed_time(Instant::now), with_fixed_time(Instant::now));
    }
}
