// A library for LD_PRELOAD that slows down a process's time when it receives SIGUSR2.
//
// Callgrind runs a node about a hundred times slower. In real time, the node would spend most of
// its instructions on periodic work, time out its peers, and reject requests as overloaded.
//
// The functions below are those through which Rust's standard library, tokio and RocksDB read the
// time or wait for it. libfaketime would add too many instructions to each clock reading.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <linux/futex.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

enum { SLOWDOWN = 100, NS_PER_SECOND = 1000000000, SYSCALL_ARGUMENTS = 6 };

static atomic_bool is_slow;
// The readings of both clocks when the signal arrived.
static int64_t origin_ns[] = {[CLOCK_REALTIME] = 0, [CLOCK_MONOTONIC] = 0};

static bool is_slowed(clockid_t clock) {
    return is_slow && (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC);
}

static int64_t to_ns(struct timespec time) { return time.tv_sec * NS_PER_SECOND + time.tv_nsec; }

static struct timespec from_ns(int64_t ns) {
    return (struct timespec){.tv_sec = ns / NS_PER_SECOND, .tv_nsec = ns % NS_PER_SECOND};
}

// Returns the real time at which a slowed clock shows `time`. With an origin of 0, this converts a
// duration. Times that are more than a day away stay unchanged, so that nothing overflows.
static struct timespec to_real(struct timespec time, int64_t origin) {
    if (time.tv_sec - origin / NS_PER_SECOND > 24 * 3600 || to_ns(time) < origin) {
        return time;
    }
    return from_ns(origin + (to_ns(time) - origin) * SLOWDOWN);
}

static void slow_down(int signal) {
    (void)signal;
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    origin_ns[CLOCK_REALTIME] = to_ns(now);
    clock_gettime(CLOCK_MONOTONIC, &now);
    origin_ns[CLOCK_MONOTONIC] = to_ns(now);
    is_slow = true;
}

__attribute__((constructor)) static void install_handler(void) { signal(SIGUSR2, slow_down); }

// Declares `real`, the function that this library replaces.
#define FIND_REAL(name)                                                                            \
    static __typeof__(name) *real;                                                                 \
    if (!real) {                                                                                   \
        real = dlsym(RTLD_NEXT, #name);                                                            \
    }

int clock_gettime(clockid_t clock, struct timespec *time) {
    FIND_REAL(clock_gettime);
    bool must_convert = is_slowed(clock);
    int result = real(clock, time);
    if (must_convert) {
        *time = from_ns(origin_ns[clock] + (to_ns(*time) - origin_ns[clock]) / SLOWDOWN);
    }
    return result;
}

int gettimeofday(struct timeval *time, void *zone) {
    (void)zone;
    struct timespec now;
    int result = clock_gettime(CLOCK_REALTIME, &now);
    TIMESPEC_TO_TIMEVAL(time, &now);
    return result;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time,
                    struct timespec *remaining) {
    FIND_REAL(clock_nanosleep);
    if (!is_slowed(clock)) {
        return real(clock, flags, time, remaining);
    }
    struct timespec real_time = to_real(*time, flags & TIMER_ABSTIME ? origin_ns[clock] : 0);
    return real(clock, flags, &real_time, NULL);
}

int epoll_wait(int epoll, struct epoll_event *events, int events_max, int timeout_ms) {
    FIND_REAL(epoll_wait);
    if (is_slow && timeout_ms > 0 && timeout_ms < INT_MAX / SLOWDOWN) {
        timeout_ms *= SLOWDOWN;
    }
    return real(epoll, events, events_max, timeout_ms);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex,
                           const struct timespec *deadline) {
    FIND_REAL(pthread_cond_timedwait);
    struct timespec real_deadline =
        is_slow ? to_real(*deadline, origin_ns[CLOCK_REALTIME]) : *deadline;
    return real(condition, mutex, &real_deadline);
}

// Rust's timed waits are futex calls with a deadline on the monotonic clock.
long syscall(long number, ...) {
    FIND_REAL(syscall);
    long words[SYSCALL_ARGUMENTS];
    va_list arguments;
    va_start(arguments, number);
    for (int index = 0; index < SYSCALL_ARGUMENTS; index++) {
        words[index] = va_arg(arguments, long);
    }
    va_end(arguments);

    struct timespec real_deadline;
    bool is_wait = number == SYS_futex && (int)words[1] == FUTEX_WAIT_BITSET_PRIVATE;
    if (is_slow && is_wait && words[3]) {
        real_deadline = to_real(*(struct timespec *)words[3], origin_ns[CLOCK_MONOTONIC]);
        words[3] = (long)&real_deadline;
    }
    return real(number, words[0], words[1], words[2], words[3], words[4], words[5]);
}
