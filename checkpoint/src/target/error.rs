//! Why a target did not give or take what was asked.

use super::redact::hide;
use crate::manifest::ManifestError;
use crate::name::CheckpointName;
use crate::run::RunError;

/// Why a target did not give or take what was asked.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The URL leads nowhere.
    #[error("{url} is not a target (like file:///checkpoints or s3://bucket/path): {reason}")]
    Url {
        /// Without what may be secret.
        url: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The store refused, or is not there.
    #[error("{target}: cannot {action} {path}: {reason}")]
    Store {
        /// The target.
        target: String,
        /// What was tried.
        action: &'static str,
        /// With which file.
        path: String,
        /// What the store said, without what may be secret.
        reason: String,
    },
    /// A file that must be there is not.
    #[error("{target}: {path} is missing")]
    Missing {
        /// The target.
        target: String,
        /// Which file.
        path: String,
    },
    /// A file has another length than its manifest says.
    #[error("{target}: {path} has {found} bytes, its manifest says {expected}")]
    Length {
        /// The target.
        target: String,
        /// Which file.
        path: String,
        /// As the manifest says.
        expected: u64,
        /// What there is.
        found: u64,
    },
    /// A file's bytes have changed.
    #[error("{target}: {path} is corrupt: {what} mismatch")]
    Damaged {
        /// The target.
        target: String,
        /// Which file.
        path: String,
        /// Hash or crc32.
        what: &'static str,
    },
    /// A run that cannot be read.
    #[error("{target}: {source}")]
    Run {
        /// The target.
        target: String,
        /// Which, and where.
        source: RunError,
    },
    /// A manifest that cannot be read or written.
    #[error("{target}: {path}: {source}")]
    Manifest {
        /// The target.
        target: String,
        /// Which file.
        path: String,
        /// What is wrong with it.
        source: ManifestError,
    },
    /// A file that is whole, but not what its manifest or another file says.
    #[error("{target}: {path}: {what}")]
    Contradiction {
        /// The target.
        target: String,
        /// Which file.
        path: String,
        /// What contradicts what.
        what: String,
    },
    /// There is a checkpoint of this name.
    #[error("{target}: there is a checkpoint {name} already")]
    Exists {
        /// The target.
        target: String,
        /// Its name.
        name: CheckpointName,
    },
    /// Files are being collected all the time.
    #[error("{target}: files are being pruned ({path}) for {seconds} s; try again when that has ended")]
    Pruning {
        /// The target.
        target: String,
        /// Whose mark it is.
        path: String,
        /// How long was waited.
        seconds: u64,
    },
    /// Whether there is a checkpoint now is not known: the store failed when all was done but to hear of it.
    #[error(
        "{target}: cannot confirm that checkpoint {name} was created: {reason}; check with `evershardctl \
         checkpoint list`"
    )]
    Unsure {
        /// The target.
        target: String,
        /// Its name.
        name: CheckpointName,
        /// What the store said last, without what may be secret.
        reason: String,
    },
    /// The store overwrites what must be created once.
    #[error(
        "{target}: the store ignores `If-None-Match: *`, so a checkpoint could overwrite another of the \
         same name: use a store that supports conditional writes"
    )]
    Unconditional {
        /// The target.
        target: String,
    },
    /// There is no checkpoint of this name.
    #[error("{target}: there is no checkpoint {name}")]
    Unknown {
        /// The target.
        target: String,
        /// What was asked for.
        name: CheckpointName,
    },
}

impl TargetError {
    /// Whether the store could not be reached: another time it may be.
    #[must_use]
    pub fn is_of_the_store(&self) -> bool {
        matches!(self, TargetError::Store { .. } | TargetError::Unsure { .. })
    }

    /// Whether a checkpoint is not whole: a file is missing, cut or damaged.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        !matches!(
            self,
            TargetError::Url { .. }
                | TargetError::Store { .. }
                | TargetError::Exists { .. }
                | TargetError::Pruning { .. }
                | TargetError::Unsure { .. }
                | TargetError::Unconditional { .. }
                | TargetError::Unknown { .. }
        )
    }
}

/// What the store said, innermost first, without what may be secret.
pub(super) fn reason(error: &object_store::Error, secrets: &[String]) -> String {
    let mut innermost: &dyn std::error::Error = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    let text = innermost.to_string();
    hide(&without_xml(&text).unwrap_or(text), secrets)
}

/// Buckets answer with XML: their code and their message are what is to be said of it.
fn without_xml(text: &str) -> Option<String> {
    let (before, xml) = text.split_once('<')?;
    let inside = |tag: &str| {
        let (_, rest) = xml.split_once(&format!("{tag}>"))?;
        rest.split_once(&format!("</{tag}>")).map(|(inside, _)| inside)
    };
    Some(format!("{before}{} ({})", inside("Code")?, inside("Message").unwrap_or("no message")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_xml_the_code_and_the_message_are_said() {
        let said = |text: &str| {
            let source = text.to_owned().into();
            reason(&object_store::Error::Generic { store: "S3", source }, &[])
        };
        let xml = "<?xml version=\"1.0\"?><Error><Code>SignatureDoesNotMatch</Code><Message>No match</Message><AWSAccessKeyId>hunter2</AWSAccessKeyId></Error>";
        assert_eq!(said(&format!("403 Forbidden: {xml}")), "403 Forbidden: SignatureDoesNotMatch (No match)");
        assert_eq!(said("Connection refused (os error 111)"), "Connection refused (os error 111)");
        assert_eq!(said("a < b"), "a < b");
    }
}
