//! Authentication and authorization for both ports.
//!
//! `listener` terminates TLS, `guard` identifies the caller of each request and checks it against `policy`, and
//! `keyring` reloads certificates and tokens. A node without TLS has no keyring and no guard.

mod audit;
mod caller;
mod guard;
mod keyring;
mod listener;
mod misdirected;
pub mod policy;

pub(crate) use audit::set_subject;
pub(crate) use caller::Caller;
pub(crate) use guard::guarded;
pub(crate) use keyring::Keyring;
pub(crate) use listener::{Listener, Origin};
pub(crate) use misdirected::{IsElsewhere, refuse_misdirected};
