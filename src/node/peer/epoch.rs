//! The recovery epoch, which fences nodes and clients that missed an unsafe recovery.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use evershard_proto::RECOVERY_METADATA;
use evershard_proto::namespace;
use evershard_proto::v1::{ErrorDetail, ErrorKind};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::error::RequestError;

/// The epoch of a node, shared by all that asks and is asked in its name. As an interceptor it says the epoch in each call, and
/// selects all namespaces unless the call names one.
#[derive(Debug, Clone, Default)]
pub struct RecoveryEpoch(Arc<AtomicU64>);

impl RecoveryEpoch {
    /// As of now.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    pub(crate) fn set(&self, epoch: u64) {
        self.0.store(epoch, Ordering::SeqCst);
    }

    /// Refuses what is asked under any other epoch: one of both has not heard of a recovery.
    ///
    /// # Errors
    /// OTHER_RECOVERY, with this node's epoch.
    pub fn expect(&self, asked: u64) -> Result<(), RequestError> {
        let own = self.get();
        if asked == own {
            return Ok(());
        }
        let message = format!(
            "this node is at recovery epoch {own}, the request at {asked}: one side has not yet learned of \
             an unsafe recovery"
        );
        Err(RequestError::from(ErrorDetail {
            kind: ErrorKind::OtherRecovery as i32,
            message,
            recovery_epoch: own,
            ..Default::default()
        })
        .retry_soon())
    }

    /// Refuses what is asked in the name of a recovery that this node has not heard of. Who asks under a lower epoch, or
    /// none, may be a wiped node or an operator's tool: it learns by the answer.
    ///
    /// # Errors
    /// OTHER_RECOVERY.
    pub fn admit(&self, metadata: &MetadataMap) -> Result<(), RequestError> {
        Self::named_in(metadata)
            .filter(|asked| *asked > self.get())
            .map_or(Ok(()), |asked| self.expect(asked))
    }

    /// Refuses what another node asks under any other epoch.
    ///
    /// # Errors
    /// OTHER_RECOVERY.
    pub fn expect_same(&self, metadata: &MetadataMap) -> Result<(), RequestError> {
        self.expect(Self::named_in(metadata).unwrap_or(0))
    }

    fn named_in(metadata: &MetadataMap) -> Option<u64> {
        metadata.get(RECOVERY_METADATA).and_then(|value| value.to_str().ok()?.parse().ok())
    }
}

impl Interceptor for RecoveryEpoch {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(RECOVERY_METADATA, MetadataValue::from(self.get()));
        if !request.metadata().contains_key(namespace::METADATA) {
            request.metadata_mut().insert(namespace::METADATA, MetadataValue::from_static("*"));
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(epoch: Option<u64>) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        if let Some(epoch) = epoch {
            metadata.insert(RECOVERY_METADATA, MetadataValue::from(epoch));
        }
        metadata
    }

    #[test]
    fn streams_ask_under_the_same_epoch_and_calls_under_none_that_is_unheard_of() {
        let own = RecoveryEpoch::default();
        own.set(6);
        assert!(own.expect(6).is_ok());
        for other in [0, 5, 7] {
            let refused = own.expect(other).expect_err("another epoch");
            assert_eq!((refused.kind(), refused.0.recovery_epoch), (ErrorKind::OtherRecovery, 6));
        }
        for known in [None, Some(0), Some(6)] {
            assert!(own.admit(&asked(known)).is_ok(), "{known:?}");
        }
        assert_eq!(own.admit(&asked(Some(7))).expect_err("unheard of").kind(), ErrorKind::OtherRecovery);
    }
}
