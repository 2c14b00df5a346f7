//! The settings that make glibc return free memory.

/// Limits glibc to one heap, and makes it return large blocks to the kernel when they are freed (mallopt(3)). With a
/// heap per thread, the agent needs 50 % more memory. Call before any other thread starts.
pub(crate) fn tune() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the calls only set numeric allocator options.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 << 20);
    }
}

/// Returns free pages to the kernel every 20 s (malloc_trim(3)). By itself, glibc returns only the end of its heap.
pub(crate) async fn return_free_memory() {
    #[cfg(target_env = "gnu")]
    loop {
        tokio::time::sleep(std::time::Duration::from_secs(20)).await;
        // SAFETY: the function has no preconditions.
        unsafe { libc::malloc_trim(0) };
    }
}
