//! The audit log: one line per administrative call, under the log target `audit`.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use tonic::Code;

const SUBJECT_CHARS_MAX: usize = 256;

/// What a call acts on. Its handler fills it in.
#[derive(Debug, Clone, Default)]
pub(super) struct Subject(Arc<OnceLock<String>>);

/// Logs when dropped, so a caller cannot avoid the line by disconnecting.
pub(super) struct Record {
    pub(super) who: String,
    pub(super) from: SocketAddr,
    pub(super) method: String,
    pub(super) subject: Subject,
    pub(super) outcome: Code,
}

impl Drop for Record {
    fn drop(&mut self) {
        let Record { who, from, method, subject, outcome } = self;
        let subject = subject.0.get().map(String::as_str);
        tracing::info!(target: "audit", who, %from, method, subject, ?outcome, "admin action");
    }
}

/// Names what `request` acts on. Must not return a URL, which could contain credentials.
pub(crate) fn set_subject<T>(request: &tonic::Request<T>, describe: impl FnOnce(&T) -> String) {
    if let Some(subject) = request.extensions().get::<Subject>() {
        subject.0.get_or_init(|| describe(request.get_ref()).chars().take(SUBJECT_CHARS_MAX).collect());
    }
}
