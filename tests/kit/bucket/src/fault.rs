//! What goes wrong, and with which requests.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// What goes wrong with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The server answers with this status, and does nothing.
    Status(u16),
    /// The same, with this error code.
    Code(u16, &'static str),
    /// The connection breaks when half of the request's body has come.
    CutUpload,
    /// The connection breaks when half of the answer's body has gone.
    CutAnswer,
    /// The server does what it is asked for, and the connection breaks before anybody hears of it.
    LostAnswer,
    /// Nothing comes for so long, and then the connection breaks.
    Silence(Duration),
}

#[derive(Debug)]
struct Rule {
    method: String,
    text: String,
    fault: Fault,
    left: usize,
}

/// The faults that wait for their requests.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    rules: Mutex<Vec<Rule>>,
    count: AtomicUsize,
    requests: AtomicUsize,
    ignores_conditions: AtomicBool,
}

impl Faults {
    fn rules(&self) -> MutexGuard<'_, Vec<Rule>> {
        self.rules.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, method: &str, text: &str, fault: Fault, left: usize) {
        self.rules().push(Rule { method: method.to_owned(), text: text.to_owned(), fault, left });
    }

    pub(crate) fn clear(&self) {
        self.rules().clear();
    }

    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    pub(crate) fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    pub(crate) fn ignore_conditions(&self) {
        self.ignores_conditions.store(true, Ordering::Relaxed);
    }

    pub(crate) fn ignores_conditions(&self) -> bool {
        self.ignores_conditions.load(Ordering::Relaxed)
    }

    /// The fault that waits for this request.
    pub(crate) fn take(&self, method: &str, target: &str) -> Option<Fault> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let mut rules = self.rules();
        let waits = |rule: &&mut Rule| rule.left > 0 && rule.method == method && target.contains(&rule.text);
        let rule = rules.iter_mut().find(waits)?;
        rule.left -= 1;
        self.count.fetch_add(1, Ordering::Relaxed);
        Some(rule.fault)
    }
}
