//! Chooses the checkpoint that a new one builds on. Whenever that is in doubt, the new one is a base.

use std::collections::HashMap;
use std::sync::Arc;

use evershard_checkpoint::manifest::{Content, RUNS_MAX, Rank};
use evershard_checkpoint::newest::Newest;
use evershard_checkpoint::target::{Target, TargetError};
use evershard_meta::namespaces;
use evershard_meta::state::serving;
use evershard_proto::namespace::Scope;
use evershard_proto::v1::MetaState;
use evershard_shard::ShardMetadata;
use evershard_storage::mutants::Mutant;
use parking_lot::Mutex;

/// Targets whose manifests are remembered.
const TARGETS_MAX: usize = 512;

/// What a target has before a new checkpoint.
#[derive(Default)]
pub(super) struct Earlier {
    /// Of any cluster.
    pub(super) newest: Option<Rank>,
    pub(super) parent: Option<Arc<Content>>,
    /// See [`Newest::is_large`].
    pub(super) are_many: bool,
}

/// By URL. It saves reading each manifest again for every checkpoint.
#[derive(Default)]
pub(super) struct Parents(Mutex<HashMap<String, Newest>>);

impl Parents {
    /// # Errors
    /// The manifests cannot be listed, or the store fails temporarily.
    pub(super) async fn find(
        &self,
        target: &Target,
        (state, scope): (&MetaState, &Scope),
        is_base: bool,
    ) -> Result<Earlier, TargetError> {
        let (mut known, mut earlier) =
            (self.0.lock().remove(target.url()).unwrap_or_default(), Earlier::default());
        known.refresh(target).await?;
        earlier.are_many = known.is_large();
        let found = async {
            let newest = known.find(target, None).await;
            earlier.newest = known.highest();
            newest?;
            if !is_base {
                earlier.parent = parent(&mut known, target, state, scope).await?;
            }
            Ok::<_, TargetError>(())
        };
        match found.await {
            Ok(()) => {}
            Err(error) if error.is_temporary() => return Err(error),
            Err(error) => tracing::warn!(%error, "no usable previous checkpoint; writing a full one"),
        }
        self.keep(target, known);
        Ok(earlier)
    }

    /// Orders a new checkpoint after the `earlier` ones. See [`Newest::place`].
    pub(super) async fn place(
        &self,
        target: &Target,
        content: &mut Content,
        date_ms: u64,
        earlier: &Earlier,
    ) -> Result<(), TargetError> {
        let mut known = self.0.lock().remove(target.url()).unwrap_or_default();
        known.place(target, content, date_ms, earlier.newest).await?;
        if Mutant::OrderedByClock.is_on() {
            content.state_ms = date_ms;
        }
        self.keep(target, known);
        Ok(())
    }

    fn keep(&self, target: &Target, mut known: Newest) {
        known.shrink();
        let mut all = self.0.lock();
        if all.len() >= TARGETS_MAX {
            all.clear();
        }
        all.insert(target.url().to_owned(), known);
    }
}

/// The newest checkpoint that this cluster has cut for the scope, if its chains can be read and can grow.
async fn parent(
    known: &mut Newest,
    target: &Target,
    state: &MetaState,
    scope: &Scope,
) -> Result<Option<Arc<Content>>, TargetError> {
    while let Some(content) = known.find(target, Some(&state.cluster_id)).await? {
        if content.is_replayed() || !is_of_scope(target, &content, state, scope).await? {
            known.skip(&content.name);
            continue;
        }
        let links = content.shards.iter().flat_map(|shard| &shard.links);
        let added = namespaces::tables(state, scope).count() * serving(state).count();
        // The rest is for tables that change by more than one file per shard.
        if links.map(|link| link.runs.len()).sum::<usize>() + added > RUNS_MAX / 4 * 3 {
            return Ok(None);
        }
        target.check_chains(&content, known.stored_ms(&content.name).unwrap_or(0)).await?;
        return Ok(Some(content));
    }
    Ok(None)
}

/// False if it leaves out tables that the scope had then. It is another namespace's then, and was copied here.
async fn is_of_scope(
    target: &Target,
    content: &Content,
    state: &MetaState,
    scope: &Scope,
) -> Result<bool, TargetError> {
    let new: Vec<u32> = namespaces::tables(state, scope)
        .map(|table| table.number)
        .filter(|number| content.table(*number).is_none())
        .collect();
    let Some(shard) = content.shards.first().filter(|_| !new.is_empty()) else { return Ok(true) };
    let then = ShardMetadata::decode(&target.read_state(&shard.state).await?);
    let is_own = then.is_ok_and(|then| new.iter().all(|number| !then.schemas.contains_key(number)));
    Ok(is_own || Mutant::CopyBuiltUpon.is_on())
}
