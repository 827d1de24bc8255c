//! The file of a record, `forgotten/<id>-<namespace>.ids`. It is written once. A damaged one fails its readers.
//!
//! ```text
//! "EVSHFGT" | version u8 | CRC32 of the rest, u32 | v1::Forgetting
//! ```

use std::collections::BTreeSet;

use bytes::Bytes;
use evershard_proto::forgetting::IDS_MAX;
use evershard_proto::v1::Forgetting;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;

use crate::target::{Target, TargetError};

const FOLDER: &str = "forgotten";
const MAGIC: &[u8; 7] = b"EVSHFGT";
const VERSION: u32 = 1;
const BYTES_MAX: u64 = 2 * (IDS_MAX * size_of::<u64>()) as u64;
const READ_AT_ONCE: usize = 16;

fn name_of(record: &Forgetting) -> String {
    format!("{:016x}-{}.ids", record.id, record.namespace)
}

/// `None` for the name of another program's file.
fn id_of(name: &str) -> Option<u64> {
    let (digits, _) = name.strip_suffix(".ids")?.split_once('-')?;
    u64::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 16)
}

pub(super) fn encode(record: &Forgetting) -> Bytes {
    let body = record.encode_to_vec();
    [&MAGIC[..], &[VERSION as u8], &crc32fast::hash(&body).to_le_bytes(), &body].concat().into()
}

pub(super) fn decode(bytes: &[u8]) -> Option<Forgetting> {
    let (checksum, body) = bytes.strip_prefix(MAGIC)?.strip_prefix(&[VERSION as u8])?.split_first_chunk()?;
    let is_intact = u32::from_le_bytes(*checksum) == crc32fast::hash(body);
    is_intact.then(|| Forgetting::decode(body).ok())?.filter(Forgetting::is_valid)
}

/// The names of the records' files.
pub(crate) async fn listed(target: &Target) -> Result<BTreeSet<String>, TargetError> {
    Ok(target.names_in(FOLDER).await?.into_iter().filter(|name| id_of(name).is_some()).collect())
}

/// The records at a target whose ids are wanted.
///
/// # Errors
/// One is damaged, or the store fails.
pub async fn records(
    target: &Target,
    is_wanted: impl Fn(u64) -> bool,
) -> Result<Vec<Forgetting>, TargetError> {
    let mut names = listed(target).await?;
    names.retain(|name| id_of(name).is_some_and(&is_wanted));
    let reads = Vec::from_iter(names.into_iter().map(|name| read(target, format!("{FOLDER}/{name}"))));
    stream::iter(reads).buffered(READ_AT_ONCE).try_collect().await
}

async fn read(target: &Target, path: String) -> Result<Forgetting, TargetError> {
    let bytes = target.read_document(&path, BYTES_MAX).await?.unwrap_or_default();
    decode(&bytes).ok_or_else(|| target.damaged(&path, "version or checksum"))
}

/// Writes those of the records that the target lacks.
///
/// # Errors
/// The store fails.
pub async fn publish(target: &Target, records: &[Forgetting]) -> Result<(), TargetError> {
    if records.is_empty() {
        return Ok(());
    }
    let present = listed(target).await?;
    for record in records {
        let name = name_of(record);
        if !present.contains(&name) {
            target.create_document(FOLDER, &name, encode(record)).await?;
        }
    }
    Ok(())
}

/// For a target that has no checkpoint, and will get none.
///
/// # Errors
/// The store fails.
pub async fn remove_all(target: &Target) -> Result<(), TargetError> {
    for name in listed(target).await? {
        target.remove(&format!("{FOLDER}/{name}")).await?;
    }
    Ok(())
}
