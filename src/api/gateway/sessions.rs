//! The sessions that the gateway uses for pushes that bring none.
//!
//! A session returns to the pool however its call ends, also if that is cancelled, so there is at most one per concurrent call.

use bytes::Bytes;
use evershard_storage::mutants::Mutant;
use parking_lot::Mutex;

#[derive(Debug, Clone, Default)]
pub(super) struct Session {
    /// Opening it again with this gives the same session, if the reply was lost.
    pub(super) nonce: Bytes,
    /// 0 until it is open.
    pub(super) number: u64,
    /// Of its last push.
    pub(super) sequence: u64,
    /// Some shards may not have consumed `sequence`.
    pub(super) is_unsettled: bool,
}

impl Session {
    pub(super) fn unopened() -> Self {
        Session { nonce: Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes()), ..Session::default() }
    }
}

#[derive(Debug, Default)]
pub(super) struct Pool(Mutex<Vec<Session>>);

pub(super) struct Borrowed<'a> {
    pool: &'a Pool,
    pub(super) session: Session,
}

impl Pool {
    pub(super) fn borrow(&self) -> Borrowed<'_> {
        Borrowed { pool: self, session: self.0.lock().pop().unwrap_or_else(Session::unopened) }
    }
}

impl Drop for Borrowed<'_> {
    fn drop(&mut self) {
        if !(Mutant::SessionNotReturned.is_on() && self.session.is_unsettled) {
            self.pool.0.lock().push(std::mem::take(&mut self.session));
        }
    }
}
