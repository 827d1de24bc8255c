//! The threads that copy and update many rows at once.

use std::num::NonZero;
use std::sync::OnceLock;

use rayon::prelude::*;
use rayon::{ThreadPool, ThreadPoolBuilder};

/// More would only wait for the memory.
const THREADS_MAX: usize = 8;
/// About how many floats one job has. Fewer than two jobs are not worth waking a thread.
pub(super) const JOB_FLOATS: usize = 1 << 17;

/// They start with the first large call. Rayon's global pool would not survive a fork.
#[derive(Debug, Default)]
pub(super) struct Threads(OnceLock<Option<ThreadPool>>);

impl Threads {
    /// Does the jobs, which have so many floats together, and returns their results in order.
    pub(super) fn map<J: Send, R: Send>(
        &self,
        floats: usize,
        jobs: Vec<J>,
        work: impl Fn(J) -> R + Sync,
    ) -> Vec<R> {
        let is_large = floats >= 2 * JOB_FLOATS && jobs.len() > 1;
        match is_large.then(|| self.0.get_or_init(start).as_ref()).flatten() {
            Some(pool) => pool.install(|| jobs.into_par_iter().map(&work).collect()),
            None => jobs.into_iter().map(work).collect(),
        }
    }
}

/// `None` with one core, or if the system has no threads to give.
fn start() -> Option<ThreadPool> {
    let cores = std::thread::available_parallelism().map(NonZero::get).ok().filter(|cores| *cores > 1)?;
    let named = ThreadPoolBuilder::new().thread_name(|number| format!("evershard-rows-{number}"));
    named.num_threads(cores.min(THREADS_MAX)).build().ok()
}
