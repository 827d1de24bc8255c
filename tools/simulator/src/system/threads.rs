//! Threads, processes, and everything on which a thread can block.

use std::collections::BTreeMap;
use std::ptr;
use std::sync::{Mutex, OnceLock};

use libc::{
    c_int, c_long, c_void, pthread_attr_t, pthread_cond_t, pthread_key_t, pthread_mutex_t, pthread_t,
    timespec,
};

use super::time::{deadline, getrandom, nanos};
use super::{direct_reads, raw, returned};
use crate::kernel::clock::{self, MICROSECOND, MILLISECOND, Nanos};
use crate::kernel::context::{Context, await_parked};
use crate::kernel::{self, HARNESS, Signal, ThreadId};

type Routine = extern "C" fn(*mut c_void) -> *mut c_void;
type Create = unsafe extern "C" fn(*mut pthread_t, *const pthread_attr_t, Routine, *mut c_void) -> c_int;

/// POSIX runs the destructors of thread-local keys in at least this many rounds.
const DESTRUCTOR_ROUNDS: usize = 4;

static THREADS: Mutex<BTreeMap<pthread_t, ThreadId>> = Mutex::new(BTreeMap::new());
/// Where the first thread began, which `main` creates. So does every thread of Rust's standard library.
static RUST_ROUTINE: OnceLock<usize> = OnceLock::new();
static EXIT_KEY: OnceLock<pthread_key_t> = OnceLock::new();

struct Start {
    context: &'static Context,
    routine: Routine,
    argument: *mut c_void,
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    thread: *mut pthread_t,
    attributes: *const pthread_attr_t,
    routine: Routine,
    argument: *mut c_void,
) -> c_int {
    // RocksDB shares its threads among all servers, so they must not end with one.
    let is_shared = routine as usize != *RUST_ROUTINE.get_or_init(|| routine as usize);
    let (id, context) = kernel::create_thread(if is_shared { HARNESS } else { kernel::process() });
    let start = Box::into_raw(Box::new(Start { context, routine, argument }));
    // SAFETY: the next definition of this name is the C library's. `enter` takes over `start`.
    let handle = unsafe {
        let create: Create = std::mem::transmute(libc::dlsym(libc::RTLD_NEXT, c"pthread_create".as_ptr()));
        assert_eq!(create(thread, attributes, enter, start.cast()), 0, "cannot start a thread");
        *thread
    };
    await_parked();
    THREADS.lock().expect("no panic holds it").insert(handle, id);
    0
}

extern "C" fn enter(start: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` passed a box.
    let start = unsafe { Box::from_raw(start.cast::<Start>()) };
    start.context.park();
    schedule_exit(1);
    (start.routine)(start.argument)
}

fn schedule_exit(round: usize) {
    let key = EXIT_KEY.get_or_init(|| {
        let mut key = 0;
        // SAFETY: it writes to a live local.
        unsafe { libc::pthread_key_create(&raw mut key, Some(leave)) };
        key
    });
    // SAFETY: the key exists, and the value is never dereferenced.
    unsafe { libc::pthread_setspecific(*key, ptr::without_provenance(round)) };
}

/// Keeps the turn until the thread's other destructors have run.
extern "C" fn leave(round: *mut c_void) {
    if round.addr() == DESTRUCTOR_ROUNDS {
        kernel::end_thread();
    }
    schedule_exit(round.addr() + 1);
}

#[unsafe(no_mangle)]
extern "C" fn pthread_join(thread: pthread_t, result: Option<&mut *mut c_void>) -> c_int {
    let Some(id) = THREADS.lock().expect("no panic holds it").remove(&thread) else { return libc::ESRCH };
    kernel::join(id);
    result.into_iter().for_each(|result| *result = ptr::null_mut());
    0
}

/// Polls, because a mutex is rarely held by a thread that is blocked.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_mutex_lock(mutex: *mut pthread_mutex_t) -> c_int {
    let mut pause = 10 * MICROSECOND;
    // SAFETY: see the parent module.
    while unsafe { libc::pthread_mutex_trylock(mutex) } != 0 {
        kernel::sleep(pause);
        pause = (2 * pause).min(20 * MILLISECOND);
    }
    0
}

unsafe fn await_condition(condition: usize, mutex: *mut pthread_mutex_t, deadline: Option<Nanos>) -> c_int {
    // SAFETY: the caller holds the mutex. No other thread runs between the unlock and the wait.
    unsafe {
        libc::pthread_mutex_unlock(mutex);
        let was_signalled = kernel::wait(Signal::Address(condition), deadline);
        pthread_mutex_lock(mutex);
        if was_signalled { 0 } else { libc::ETIMEDOUT }
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_cond_wait(condition: *mut pthread_cond_t, mutex: *mut pthread_mutex_t) -> c_int {
    // SAFETY: see the parent module.
    unsafe { await_condition(condition.addr(), mutex, None) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_cond_timedwait(
    condition: *mut pthread_cond_t,
    mutex: *mut pthread_mutex_t,
    time: &timespec,
) -> c_int {
    // SAFETY: see the parent module.
    unsafe { await_condition(condition.addr(), mutex, Some(deadline(*time))) }
}

#[unsafe(no_mangle)]
extern "C" fn pthread_cond_signal(condition: *mut pthread_cond_t) -> c_int {
    wake(condition.addr(), 1);
    0
}

#[unsafe(no_mangle)]
extern "C" fn pthread_cond_broadcast(condition: *mut pthread_cond_t) -> c_int {
    wake(condition.addr(), usize::MAX);
    0
}

fn wake(address: usize, most: usize) -> usize {
    if kernel::has_started() { kernel::wake(Signal::Address(address), most) } else { 0 }
}

#[unsafe(no_mangle)]
extern "C" fn sched_yield() -> c_int {
    kernel::yield_now();
    0
}

/// Rust's locks and channels wait through this.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> isize {
    let operation = b as c_int & libc::FUTEX_CMD_MASK;
    // SAFETY: see the parent module.
    returned(unsafe {
        match (number, operation) {
            (libc::SYS_getrandom, _) => Ok(getrandom(a as *mut u8, b, 0)),
            (libc::SYS_futex, libc::FUTEX_WAKE) => Ok(wake(a, c as u32 as usize) as isize),
            (libc::SYS_futex, _) if *(a as *const u32) != c as u32 => Err(libc::EAGAIN),
            (libc::SYS_futex, _) => {
                let until = (d as *const timespec).as_ref().map(|time| match operation {
                    libc::FUTEX_WAIT => clock::now().saturating_add(nanos(*time)),
                    _ => deadline(*time),
                });
                kernel::wait(Signal::Address(a), until).then_some(0).ok_or(libc::ETIMEDOUT)
            }
            _ => direct_reads::call(number, [a, b, c, d])
                .unwrap_or_else(|| raw::call(number, [a, b, c, d, e, f])),
        }
    })
}

/// Process ids appear in messages and files.
#[unsafe(no_mangle)]
extern "C" fn getpid() -> c_int {
    kernel::process() as c_int + 1
}

/// The ids of [`getpid`] are not real, so no signal may leave.
#[unsafe(no_mangle)]
extern "C" fn kill(_: c_int, _: c_int) -> c_int {
    returned(Err(libc::EPERM))
}

#[unsafe(no_mangle)]
extern "C" fn _exit(code: c_int) -> ! {
    if kernel::process() != HARNESS {
        kernel::end_process(kernel::process(), code << 8);
    }
    raw::exit_now(code)
}

/// All simulated threads run on one real thread, which must keep its priority.
#[unsafe(no_mangle)]
extern "C" fn sched_setscheduler(_: c_int, _: c_int, _: *const c_void) -> c_int {
    0
}
