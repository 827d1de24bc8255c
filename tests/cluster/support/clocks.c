/* Clocks that are wrong, for one server: stands before the C library (LD_PRELOAD).
 *
 * The first number of the file MACHINE_DIAL, which is shared with the test, is by how many seconds the wall clock is ahead, and may
 * change at any time; the second one is how often it was read. With MACHINE_SPEED=10 all clocks run ten times as fast from the
 * start on, and so does the time of whoever waits.
 *
 * Waits that end at a point of a clock are given to the kernel by its own clocks. The C library's own sleeps (usleep) take as long as
 * ever.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000
/* What the C library itself does; of what it has in several versions, the one of today. */
#define REAL(name) ((__typeof__(name) *)dlsym(RTLD_NEXT, #name))
#define REAL_OF(name, version) ((__typeof__(name) *)dlvsym(RTLD_NEXT, #name, version))

static _Atomic int64_t *dial;
static int64_t speed = 1;
/* By clock: when the process began. */
static int64_t began[CLOCK_BOOTTIME + 1];
static __typeof__(clock_gettime) *real_clock;
static __typeof__(syscall) *real_syscall;
static __typeof__(epoll_wait) *real_epoll;
static __typeof__(nanosleep) *real_sleep;
static __typeof__(clock_nanosleep) *real_clock_sleep;
static __typeof__(pthread_cond_timedwait) *real_timedwait;
static __typeof__(pthread_cond_clockwait) *real_clockwait;

static int64_t to_ns(const struct timespec *time) {
    /* Whoever waits for longer than a century waits for ever. */
    int64_t seconds = time->tv_sec < 5000000000 ? time->tv_sec : 5000000000;
    return seconds * SECOND + time->tv_nsec;
}

static struct timespec of_ns(int64_t ns) {
    if (ns < 0) ns = 0;
    return (struct timespec){.tv_sec = ns / SECOND, .tv_nsec = ns % SECOND};
}

__attribute__((constructor)) static void begin(void) {
    real_clock = REAL(clock_gettime);
    real_syscall = REAL(syscall);
    real_epoll = REAL(epoll_wait);
    real_sleep = REAL(nanosleep);
    real_clock_sleep = REAL(clock_nanosleep);
    real_timedwait = REAL_OF(pthread_cond_timedwait, "GLIBC_2.3.2");
    real_clockwait = REAL(pthread_cond_clockwait);
    const char *path = getenv("MACHINE_DIAL"), *faster = getenv("MACHINE_SPEED");
    int file = path ? open(path, O_RDWR) : -1;
    _Atomic int64_t *shared = mmap(NULL, 2 * sizeof *dial, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (shared == MAP_FAILED) abort();
    close(file);
    if (faster) speed = atoll(faster);
    for (clockid_t clock = 0; clock <= CLOCK_BOOTTIME; clock++) {
        struct timespec now;
        real_clock(clock, &now);
        began[clock] = to_ns(&now);
    }
    dial = shared;
}

/* The clock whose beginning counts for this one; -1: it is none of time, or nothing has begun. */
static clockid_t kind(clockid_t clock) {
    if (!dial) return -1;
    switch (clock) {
    case CLOCK_REALTIME:
    case CLOCK_REALTIME_COARSE:
        return CLOCK_REALTIME;
    case CLOCK_MONOTONIC:
    case CLOCK_MONOTONIC_COARSE:
        return CLOCK_MONOTONIC;
    case CLOCK_BOOTTIME:
        return clock;
    default:
        return -1;
    }
}

static int64_t ahead(clockid_t kind) {
    return kind == CLOCK_REALTIME ? dial[0] * SECOND : 0;
}

/* When the kernel's clock shows what is `shown` here. */
static struct timespec real_time(clockid_t clock, const struct timespec *shown) {
    clockid_t of = kind(clock);
    if (of < 0) return *shown;
    return of_ns(began[of] + (to_ns(shown) - ahead(of) - began[of]) / speed);
}

static struct timespec real_length(const struct timespec *length) {
    return of_ns((to_ns(length) + speed - 1) / speed);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = (real_clock ? real_clock : REAL(clock_gettime))(clock, now);
    clockid_t of = kind(clock);
    if (failed || of < 0) return failed;
    *now = of_ns(began[of] + (to_ns(now) - began[of]) * speed + ahead(of));
    if (of == CLOCK_REALTIME) dial[1]++;
    return 0;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    struct timespec time;
    (void)zone;
    clock_gettime(CLOCK_REALTIME, &time);
    *now = (struct timeval){.tv_sec = time.tv_sec, .tv_usec = time.tv_nsec / 1000};
    return 0;
}

time_t time(time_t *seconds) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (seconds) *seconds = now.tv_sec;
    return now.tv_sec;
}

int nanosleep(const struct timespec *length, struct timespec *left) {
    struct timespec real = real_length(length);
    return real_sleep(&real, left);
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *until, struct timespec *left) {
    struct timespec real = flags & TIMER_ABSTIME ? real_time(clock, until) : real_length(until);
    return real_clock_sleep(clock, flags, &real, left);
}

int epoll_wait(int queue, struct epoll_event *events, int count, int timeout_ms) {
    int real = timeout_ms > 0 ? (int)((timeout_ms + speed - 1) / speed) : timeout_ms;
    return real_epoll(queue, events, count, real);
}

int pthread_cond_timedwait(pthread_cond_t *restrict condition, pthread_mutex_t *restrict mutex,
                           const struct timespec *restrict until) {
    struct timespec real = real_time(CLOCK_REALTIME, until);
    /* A shared library's constructor can start jemalloc's background thread before begin() runs. */
    return (real_timedwait ? real_timedwait : REAL_OF(pthread_cond_timedwait, "GLIBC_2.3.2"))(condition, mutex, &real);
}

int pthread_cond_clockwait(pthread_cond_t *restrict condition, pthread_mutex_t *restrict mutex, clockid_t clock,
                           const struct timespec *restrict until) {
    struct timespec real = real_time(clock, until);
    return real_clockwait(condition, mutex, clock, &real);
}

/* Rust's locks wait by this. */
long syscall(long number, ...) {
    long values[6];
    struct timespec real;
    va_list list;
    va_start(list, number);
    for (int at = 0; at < 6; at++) values[at] = va_arg(list, long);
    va_end(list);
    if (number == SYS_futex) {
        int operation = (int)values[1];
        const struct timespec *until = (const struct timespec *)values[3];
        int waits = (operation & FUTEX_CMD_MASK) == FUTEX_WAIT;
        int waits_until = (operation & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET;
        if ((waits || waits_until) && until) {
            clockid_t clock = operation & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC;
            real = waits ? real_length(until) : real_time(clock, until);
            values[3] = (long)&real;
        }
    }
    return (real_syscall ? real_syscall : REAL(syscall))(
        number, values[0], values[1], values[2], values[3], values[4], values[5]);
}
