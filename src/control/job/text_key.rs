//! Hands out the key for stored text, on the meta leader. See `evershard_meta::text_key`.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use derive_new::new;
use evershard_meta::text_key::KEY_BYTES;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::MetaView;
use evershard_proto::cluster_version::CLUSTER_VERSION_TEXT_KEY;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{ErrorKind, MetaState};

use super::coordinator::RECORD_WITHIN;

#[derive(new)]
pub struct TextKeys {
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
}

impl TextKeys {
    /// The cluster's key, which is `proposed` if it has had none.
    pub async fn get(&self, proposed: Bytes) -> Result<Bytes, RequestError> {
        self.view.expect_current().await?;
        let state = self.view.meta_state();
        if proposed.len() != KEY_BYTES {
            let what = format!("a key for text has {KEY_BYTES} bytes, not {}", proposed.len());
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        if state.cluster_version < CLUSTER_VERSION_TEXT_KEY {
            let what = format!("a key for text needs cluster version {CLUSTER_VERSION_TEXT_KEY}");
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        let deadline = Instant::now() + RECORD_WITHIN;
        if state.text_key.is_empty() {
            self.proposer.propose_meta(Command::ProposeTextKey(proposed), deadline).await?;
        }
        self.view.wait_for_meta(deadline, |state: &MetaState| !state.text_key.is_empty()).await;
        Some(self.view.meta_state().text_key.clone()).filter(|key| !key.is_empty()).ok_or_else(|| {
            RequestError::new(ErrorKind::Unavailable, "this node has not yet received the key for text")
                .retry_soon()
        })
    }
}
