//! Why a request to a store failed, and what the operator can do about it.

use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use super::redact::hide;

/// The kind of a store's failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The store is overloaded or unreachable, and was so until the deadline for retries.
    Temporary,
    /// Temporary credentials have run out.
    ExpiredCredentials,
    /// The store does not know the key, or the secret is wrong.
    WrongCredentials,
    /// The credentials are valid, but may not do this.
    Permissions,
    /// The bucket or container does not exist.
    NoBucket,
    /// The file is in a storage class from which it cannot be read.
    ColdStorage,
    /// The file does not exist.
    NotFound,
    /// A file that was to be created exists.
    Exists,
    /// The store's own words are all that is known.
    Other,
}

const CHECKSUM_ADVICE: &str = "a bucket with Object Lock needs AWS_CHECKSUM_ALGORITHM=sha256 on every node";

impl Cause {
    fn advice(self) -> Option<&'static str> {
        Some(match self {
            Cause::ExpiredCredentials => "the credentials have expired: renew them",
            Cause::WrongCredentials => "the credentials are not valid: check the key and its secret",
            Cause::Permissions => {
                "a permission is missing: allow listing, reading, writing and deleting under this URL"
            }
            Cause::NoBucket => "the bucket does not exist: create it, or correct the URL",
            Cause::ColdStorage => {
                "the file is in cold storage: restore it, and exempt this URL from lifecycle rules"
            }
            Cause::Temporary | Cause::NotFound | Cause::Exists | Cause::Other => return None,
        })
    }
}

/// A failed HTTP request. Its text may contain secrets.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{text}")]
pub(super) struct Refusal {
    pub(super) cause: Cause,
    pub(super) text: String,
    /// The reply has a status and no error code, as every reply to HEAD.
    pub(super) is_bare: bool,
}

/// What tells a slow store from a failing one while a call is in progress.
#[derive(Debug, Default)]
pub(super) struct Activity {
    /// Of the latest attempt.
    last_failure: Mutex<Option<Refusal>>,
    /// When a long listing, or a look at many files, last advanced.
    advanced_at: Mutex<Option<Instant>>,
}

impl Activity {
    #[cfg(feature = "clouds")]
    pub(super) fn set_failure(&self, refusal: Option<Refusal>) {
        *self.last_failure.lock().unwrap_or_else(PoisonError::into_inner) = refusal;
    }

    pub(super) fn last_failure(&self) -> Option<Refusal> {
        self.last_failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn advance(&self) {
        *self.advanced_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    pub(super) fn advanced_at(&self) -> Option<Instant> {
        *self.advanced_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A failed call of a store, without secrets.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) cause: Cause,
    pub(super) reason: String,
    /// As in [`Refusal`].
    pub(super) is_bare: bool,
}

impl Failure {
    pub(super) fn of(error: &object_store::Error, secrets: &[String]) -> Self {
        let inner = innermost(error);
        if let Some(refusal) = inner.downcast_ref::<Refusal>() {
            return Failure::of_refusal(refusal, secrets);
        }
        let cause = match error {
            object_store::Error::NotFound { .. } => Cause::NotFound,
            object_store::Error::AlreadyExists { .. } => Cause::Exists,
            _ => Cause::Other,
        };
        Failure::new(cause, &inner.to_string(), secrets)
    }

    pub(super) fn of_refusal(refusal: &Refusal, secrets: &[String]) -> Self {
        Failure { is_bare: refusal.is_bare, ..Failure::new(refusal.cause, &refusal.text, secrets) }
    }

    pub(super) fn new(cause: Cause, text: &str, secrets: &[String]) -> Self {
        let text = hide(without_xml(text).as_deref().unwrap_or(text), secrets);
        // S3 has no error code of its own for this.
        let needs_checksum = text.contains("Object Lock") && text.contains("x-amz-checksum");
        let advice = cause.advice().or(needs_checksum.then_some(CHECKSUM_ADVICE));
        let reason = advice.map_or_else(|| text.clone(), |advice| format!("{text}; {advice}"));
        Failure { cause, reason, is_bare: false }
    }
}

pub(super) fn innermost<'a>(
    mut error: &'a (dyn std::error::Error + 'static),
) -> &'a (dyn std::error::Error + 'static) {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

/// The text of the first element with this tag.
pub(super) fn xml_element<'a>(xml: &'a str, tag: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{tag}>"))?;
    rest.split_once(&format!("</{tag}>")).map(|(inside, _)| inside)
}

/// Keeps the code and the message of a bucket's XML reply. Its other elements may repeat a key.
fn without_xml(text: &str) -> Option<String> {
    let (before, _) = text.split_once('<')?;
    let message = xml_element(text, "Message").unwrap_or("no message");
    Some(format!("{before}{} ({message})", xml_element(text, "Code")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_xml_only_the_code_and_the_message_are_shown() {
        let said = |text: &str| Failure::new(Cause::Other, text, &[]).reason;
        let xml = "<?xml version=\"1.0\"?><Error><Code>SignatureDoesNotMatch</Code><Message>No match</Message><AWSAccessKeyId>hunter2</AWSAccessKeyId></Error>";
        assert_eq!(said(&format!("403 Forbidden: {xml}")), "403 Forbidden: SignatureDoesNotMatch (No match)");
        assert_eq!(said("Connection refused (os error 111)"), "Connection refused (os error 111)");
        assert_eq!(said("a < b"), "a < b");
        assert!(said("400: Object Lock needs an x-amz-checksum- header").ends_with(CHECKSUM_ADVICE));
    }
}
