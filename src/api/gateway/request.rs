//! Validates plain requests and splits them by shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use evershard_model::{KeyRange, TableSchema};
use evershard_node::error::RequestError;
use evershard_proto::key::key_of;
use evershard_proto::limits::{MESSAGE_BYTES_MAX, PUSH_BODY_BYTES_HARD_MAX};
use evershard_proto::push_body::{Encoding, Operation, PushBody, PushBodyBuilder};
use evershard_proto::v1::optimizer::Kind;
use evershard_proto::v1::table_push_request::Operation as Plain;
use evershard_proto::v1::{ErrorKind, ShardDescription, TableDefinition, TablePushRequest};
use evershard_shard::apply::{ShardScope, validate_push};

/// The rows that a request names.
pub(super) struct Rows {
    pub(super) keys: Vec<u64>,
    pub(super) shape: Vec<u64>,
}

impl Rows {
    pub(super) fn new(schema: &TableSchema, ids: &[u64]) -> Result<Self, RequestError> {
        let name = schema.name();
        let shape = match &schema.definition().tensor {
            None => vec![ids.len() as u64, schema.dim().into()],
            Some(tensor) if ids.is_empty() => tensor.shape.clone(),
            Some(_) => {
                return Err(RequestError::new(
                    ErrorKind::Invalid,
                    format!("{name:?} is a dense tensor: leave the ids empty"),
                ));
            }
        };
        let mut rows = Rows { keys: Vec::new(), shape };
        if rows.elements() > MESSAGE_BYTES_MAX / 4 {
            let what = format!(
                "table {name:?}: one call covers at most {} values, not {}",
                MESSAGE_BYTES_MAX / 4,
                rows.elements()
            );
            return Err(RequestError::new(ErrorKind::TooLarge, what));
        }
        let blocks = 0..schema.tensor().map_or(0, |layout| layout.blocks());
        rows.keys = ids.iter().copied().chain(blocks).map(|id| key_of(schema.number(), id)).collect();
        Ok(rows)
    }

    pub(super) fn elements(&self) -> usize {
        self.shape.iter().product::<u64>() as usize
    }

    /// The positions of each shard's rows. The shards are in key order and cover all keys.
    pub(super) fn by_shard(&self, shards: &[ShardDescription]) -> Vec<Vec<usize>> {
        let mut positions = vec![Vec::new(); shards.len()];
        for (position, key) in self.keys.iter().enumerate() {
            positions[shards.partition_point(|shard| shard.range_start <= *key) - 1].push(position);
        }
        positions
    }
}

/// Refuses a decay rate of 0. Protobuf reads an omitted field as 0, which would silently train without that average.
pub(super) fn expect_decays(definition: &TableDefinition) -> Result<(), RequestError> {
    let betas = |first, second| vec![("beta1", first, 0.9), ("beta2", second, 0.999)];
    let decays = match definition.optimizer.and_then(|optimizer| optimizer.kind) {
        Some(Kind::Adam(adam)) => betas(adam.beta1, adam.beta2),
        Some(Kind::AdamW(adam)) => betas(adam.beta1, adam.beta2),
        Some(Kind::SparseAdam(adam)) => betas(adam.beta1, adam.beta2),
        Some(Kind::RmsProp(rms_prop)) => vec![("alpha", rms_prop.alpha, 0.99)],
        _ => Vec::new(),
    };
    let Some((field, _, usual)) = decays.into_iter().find(|(_, value, _)| *value == 0.0) else {
        return Ok(());
    };
    let what = format!(
        "table {:?}: the optimizer needs {field}, which is usually {usual}. For no averaging, give 1e-30",
        definition.name
    );
    Err(RequestError::new(ErrorKind::Invalid, what))
}

/// One validated body per shard, without its session. Shards without rows get an empty one, so that all of them can use the caller's
/// sequence number.
pub(super) fn push_bodies(
    schema: &Arc<TableSchema>,
    shards: &[ShardDescription],
    request: &TablePushRequest,
) -> Result<Vec<Bytes>, RequestError> {
    let refuse = |kind, what: String| RequestError::new(kind, format!("table {:?}: {what}", schema.name()));
    let operation = match Plain::try_from(request.operation)
        .map_err(|error| refuse(ErrorKind::Invalid, error.to_string()))?
    {
        Plain::Gradient => Operation::Gradient,
        Plain::Assign => Operation::Set,
        Plain::Add => Operation::Add,
        Plain::Remove => Operation::Remove,
    };
    if request.lr.is_some_and(|lr| lr.is_nan() || operation != Operation::Gradient) {
        return Err(refuse(ErrorKind::Invalid, "lr must be a number, and applies to gradients only".into()));
    }
    let rows = Rows::new(schema, &request.ids)?;
    let (expected, dim) =
        if operation.has_values() { (rows.elements(), schema.dim() as usize) } else { (0, 0) };
    if request.values.len() != expected {
        return Err(refuse(
            ErrorKind::LengthMismatch,
            format!("expected {expected} values, got {}", request.values.len()),
        ));
    }
    let schemas = BTreeMap::from([(schema.number(), schema.clone())]);
    let body = |(shard, positions): (&ShardDescription, Vec<usize>)| {
        let keys: Vec<u64> = positions.iter().map(|at| rows.keys[*at]).collect();
        let mut builder = PushBodyBuilder::new(0);
        let payload =
            builder.section(schema.number(), operation, Encoding::F32, schema.dim(), request.lr, &keys);
        // Pads the last block of a tensor.
        let row = |at: &usize| request.values[at * dim..].iter().chain(std::iter::repeat(&0.0)).take(dim);
        let values = positions.iter().flat_map(row);
        payload.as_chunks_mut().0.iter_mut().zip(values).for_each(|(raw, value)| *raw = value.to_le_bytes());
        let bytes = builder.finish(0, 1, request.clock);
        let parsed = PushBody::parse(&bytes).map_err(|_| {
            refuse(
                ErrorKind::TooLarge,
                format!(
                    "one push sends at most {PUSH_BODY_BYTES_HARD_MAX} bytes to a shard, not {}: push fewer rows, or use the Python or Rust client for a tensor",
                    bytes.len()
                ),
            )
        })?;
        validate_push(&parsed, &schemas, &ShardScope { shard: shard.shard, range: KeyRange::ALL })
            .map_err(|refusal| refusal.detail())?;
        Ok(bytes)
    };
    shards.iter().zip(rows.by_shard(shards)).map(body).collect()
}
