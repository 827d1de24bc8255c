//! The files in which a node records its starts and those of its peers, and that it was refused as a copy.

use std::path::Path;

use evershard_proto::v1::StoredIncarnations;
use evershard_storage::durable_file::{self, DurableFileError};
use prost::Message;

/// The starts of this node and its peers.
pub const INCARNATIONS_FILE: &str = "incarnations";
/// Keeps a copy from starting later, at a moment when its original is down. It holds the original's address.
pub const REFUSED_FILE: &str = "refused-copy";

const MAGIC: [u8; 8] = *b"EVINCARN";
const VERSION: u32 = 1;

/// A corrupt file reads as an empty one. The peers then take the disk for rolled back, which is safe.
pub(super) fn read(data: &Path) -> Result<StoredIncarnations, DurableFileError> {
    match durable_file::read(&data.join(INCARNATIONS_FILE), MAGIC, VERSION) {
        Ok(body) => Ok(body.and_then(|body| Message::decode(&body[..]).ok()).unwrap_or_default()),
        Err(error @ (DurableFileError::Corrupt { .. } | DurableFileError::OtherVersion { .. })) => {
            tracing::error!(%error, "cannot tell which starts this disk has seen; its replicas may be rebuilt");
            Ok(StoredIncarnations::default())
        }
        Err(error) => Err(error),
    }
}

pub(super) fn write(data: &Path, stored: &StoredIncarnations) -> Result<(), DurableFileError> {
    durable_file::write(&data.join(INCARNATIONS_FILE), MAGIC, VERSION, &stored.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use evershard_formats::bytes_or_damaged;
    use evershard_formats::golden::server_golden;
    use evershard_proto::v1::{Greeting, Incarnation, IntactReplica};
    use proptest::prelude::*;

    use super::*;

    fn example() -> StoredIncarnations {
        let greeting = |node, replicas| Greeting {
            node,
            address: format!("http://node-{node}"),
            incarnations: vec![Incarnation { id: 7 + node, number: 2, progress: 3 }],
            replicas,
            ..Greeting::default()
        };
        let replica = IntactReplica { group: 4, replica: 5, found_index: Some(6), voters: 3 };
        let (own, peers) = (Some(greeting(1, vec![])), vec![greeting(2, vec![replica])]);
        StoredIncarnations { own, peers, ..StoredIncarnations::default() }
    }

    #[test]
    fn the_layout_stays_as_it_is() {
        let data = tempfile::tempdir().unwrap();
        write(data.path(), &example()).unwrap();
        assert_eq!(read(data.path()).unwrap(), example());
        let bytes = std::fs::read(data.path().join(INCARNATIONS_FILE)).unwrap();
        assert_eq!(server_golden("incarnations-1.bin", &bytes), bytes);
    }

    proptest! {
        #[test]
        fn fuzz_incarnations(bytes in bytes_or_damaged(Just(example().encode_to_vec()))) {
            let data = tempfile::tempdir().unwrap();
            durable_file::write(&data.path().join(INCARNATIONS_FILE), MAGIC, VERSION, &bytes).unwrap();
            prop_assert!(read(data.path()).is_ok());
        }
    }
}
