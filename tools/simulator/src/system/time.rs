//! Clocks, sleeps and random bytes.

use libc::{c_int, c_uint, c_void, clockid_t, time_t, timespec, timeval};

use crate::kernel;
use crate::kernel::clock::{self, BOOTED_AT, MICROSECOND, Nanos, SECOND};

pub(super) fn nanos(time: timespec) -> Nanos {
    (time.tv_sec as Nanos).saturating_mul(SECOND).saturating_add(time.tv_nsec as Nanos)
}

/// Converts an absolute time on either clock.
pub(super) fn deadline(time: timespec) -> Nanos {
    nanos(time).checked_sub(BOOTED_AT).unwrap_or(nanos(time))
}

pub(super) fn to_timespec(time: Nanos) -> timespec {
    timespec { tv_sec: (time / SECOND) as time_t, tv_nsec: (time % SECOND) as _ }
}

#[unsafe(no_mangle)]
extern "C" fn clock_gettime(id: clockid_t, time: &mut timespec) -> c_int {
    let is_wall_clock = matches!(id, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE);
    *time = to_timespec(if is_wall_clock { clock::read_wall() } else { clock::read() });
    0
}

#[unsafe(no_mangle)]
extern "C" fn gettimeofday(time: &mut timeval, _: *mut c_void) -> c_int {
    let now = to_timespec(clock::read() + BOOTED_AT);
    *time = timeval { tv_sec: now.tv_sec, tv_usec: now.tv_nsec / 1000 };
    0
}

#[unsafe(no_mangle)]
extern "C" fn time(copy: Option<&mut time_t>) -> time_t {
    let now = to_timespec(clock::read() + BOOTED_AT).tv_sec;
    copy.into_iter().for_each(|copy| *copy = now);
    now
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_nanosleep(
    _: clockid_t,
    flags: c_int,
    time: *const timespec,
    _: *mut timespec,
) -> c_int {
    // SAFETY: see the parent module.
    let time = unsafe { *time };
    let is_absolute = flags == libc::TIMER_ABSTIME;
    kernel::sleep(if is_absolute { deadline(time).saturating_sub(clock::now()) } else { nanos(time) });
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
    // SAFETY: the contract is the same.
    unsafe { clock_nanosleep(libc::CLOCK_MONOTONIC, 0, time, left) }
}

#[unsafe(no_mangle)]
extern "C" fn usleep(micros: c_uint) -> c_int {
    kernel::sleep(Nanos::from(micros) * MICROSECOND);
    0
}

#[unsafe(no_mangle)]
pub(super) unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _: c_uint) -> isize {
    if length > 0 {
        // SAFETY: see the parent module.
        clock::fill_randomly(unsafe { std::slice::from_raw_parts_mut(buffer, length) });
    }
    length as isize
}
