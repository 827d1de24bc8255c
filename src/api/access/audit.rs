//! The audit log: one line per administrative or destructive call, under the log target `audit`.

use std::sync::Arc;

use parking_lot::Mutex;
use tonic::Code;

use super::caller::Call;

const SUBJECT_CHARS_MAX: usize = 256;

/// One line. It is logged when the last clone is dropped, so a caller cannot avoid it by disconnecting.
#[derive(Debug, Clone)]
pub(crate) struct Audit(Arc<Mutex<Record>>);

#[derive(Debug)]
struct Record {
    call: Call,
    method: String,
    subject: Option<String>,
    outcome: Code,
    is_streamed: bool,
    is_skipped: bool,
}

impl Audit {
    pub(super) fn new(call: Call, method: &str) -> Self {
        let (method, outcome) = (method.to_owned(), Code::Cancelled);
        Audit(Arc::new(Mutex::new(Record {
            call,
            method,
            subject: None,
            outcome,
            is_streamed: false,
            is_skipped: false,
        })))
    }

    /// For a call whose outcome comes at the end of its stream.
    pub(crate) fn of_stream<T>(request: &tonic::Request<T>) -> Option<Self> {
        request.extensions().get::<Audit>().inspect(|audit| audit.0.lock().is_streamed = true).cloned()
    }

    /// For a call that changes nothing worth a line.
    pub(crate) fn skip<T>(request: &tonic::Request<T>) {
        if let Some(audit) = request.extensions().get::<Audit>() {
            audit.0.lock().is_skipped = true;
        }
    }

    pub(super) fn name(&self, subject: &str) {
        self.0.lock().subject = Some(subject.chars().take(SUBJECT_CHARS_MAX).collect());
    }

    /// Takes the status of the response's headers.
    pub(super) fn responded(&self, code: Code) {
        let mut record = self.0.lock();
        if code != Code::Ok || !record.is_streamed {
            record.outcome = code;
        }
    }

    pub(crate) fn ended(&self, outcome: Code) {
        self.0.lock().outcome = outcome;
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let Record { call, method, subject, outcome, is_skipped: false, .. } = self else { return };
        let (who, from, namespace) = (&call.caller.grant().name, call.from, call.scope.as_str());
        tracing::info!(target: "audit", who, %from, method, subject, ?outcome, namespace, "admin action");
    }
}

/// Names what `request` acts on. Must not return a URL, which could contain credentials.
pub(crate) fn set_subject<T>(request: &tonic::Request<T>, describe: impl FnOnce(&T) -> String) {
    if let Some(audit) = request.extensions().get::<Audit>() {
        audit.name(&describe(request.get_ref()));
    }
}
