/* Preloaded into warren: shifts its clocks by the numbers in the file that CALENDAR_FILE names. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct shift {
    /* Seconds that have passed on all clocks. */
    int64_t passed;
    /* Seconds by which the wall clock is wrong. */
    int64_t error;
};

static const volatile struct shift *shift;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);

__attribute__((constructor)) static void start(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");

    const char *path = getenv("CALENDAR_FILE");
    int file = path ? open(path, O_RDONLY) : -1;
    shift = mmap(NULL, sizeof *shift, PROT_READ, MAP_SHARED, file, 0);
    if (shift == MAP_FAILED) {
        abort();
    }
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = real_clock_gettime(clock, time);
    if (clock == CLOCK_REALTIME) {
        time->tv_sec += shift->passed + shift->error;
    } else if (clock == CLOCK_MONOTONIC || clock == CLOCK_BOOTTIME) {
        time->tv_sec += shift->passed;
    }
    return result;
}

/* Rust's timed waits give the kernel a deadline on the monotonic clock, which has to be shifted back. */
long syscall(long number, ...) {
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) {
        arguments[i] = va_arg(list, long);
    }
    va_end(list);

    struct timespec deadline;
    if (number == SYS_futex && ((int)arguments[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && arguments[3]) {
        deadline = *(const struct timespec *)arguments[3];
        deadline.tv_sec = deadline.tv_sec > shift->passed ? deadline.tv_sec - shift->passed : 0;
        arguments[3] = (long)&deadline;
    }
    return real_syscall(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
