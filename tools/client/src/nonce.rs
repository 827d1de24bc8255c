//! Tokens by which a server recognises a repeated request.

use rand::RngExt;
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;

/// Drawn from the operating system. Forked processes inherit the thread's generator: they would draw the same token,
/// be given the same session, and have their pushes discarded as duplicates.
pub(crate) fn nonce() -> [u8; 16] {
    UnwrapErr(SysRng).random()
}
