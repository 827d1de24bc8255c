//! Who may answer a read: what each consistency asks of a replica, before its rows are read and after.
//!
//! | consistency | before | after |
//! |---|---|---|
//! | leader | the lease | |
//! | linearizable | a quorum confirms, then the replica applies as far | |
//! | bounded | the replica can show that it is fresh enough, or waits for that a moment | it still can: by the clock after its rows were read |
//! | any | the replica votes, and has the rows from before it joined | |
//!
//! Whoever asks for an index besides (its own last push, or where a scan is) waits for it a moment.
//!
//! A pause of the process anywhere in between, however long, is found by the check that comes after. One behind that cannot
//! hurt: what was acknowledged `max_staleness_ms` before the *call* is in the rows, whenever they arrive.
//!
//! Not here: how freshness is known (`evershard_node::group::read_index`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_node::group::Freshness;
use evershard_node::replica::ShardReplica;
use evershard_proto::v1::{Consistency, ErrorKind};
use evershard_storage::mutants::Mutant;

use super::RequestError;
use crate::access::{KnownCluster, Tenant};

/// A replica that is not fresh enough has this long to become it; then the client asks another one.
const FRESH_WITHIN: Duration = Duration::from_millis(200);
/// For a leader to apply what a quorum confirmed.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

/// What is asked of the replica that reads.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadTerms {
    consistency: Consistency,
    bound: Duration,
    min_index: u64,
}

impl ReadTerms {
    /// As they came.
    ///
    /// # Errors
    /// INVALID: a consistency of another version, or a bound of nothing.
    pub(super) fn new(
        group: u64,
        consistency: i32,
        max_staleness_ms: u32,
        min_index: u64,
    ) -> Result<Self, RequestError> {
        let invalid = |what: String| RequestError::new(ErrorKind::Invalid, what).in_group(group);
        let consistency = Consistency::try_from(consistency)
            .map_err(|_| invalid(format!("this build does not support consistency {consistency}")))?;
        if consistency == Consistency::Bounded && max_staleness_ms == 0 {
            return Err(invalid("a bounded read needs max_staleness_ms above 0".into()));
        }
        let bound = Duration::from_millis(max_staleness_ms.into());
        Ok(ReadTerms { consistency, bound, min_index })
    }
}

fn too_stale(group: u64, what: String) -> RequestError {
    RequestError::new(ErrorKind::TooStale, format!("group {group}: {what}")).in_group(group)
}

/// The checks around every pull, scan and search.
#[derive(Clone, new)]
pub(crate) struct ReadConsistency {
    freshness: Arc<Freshness>,
    known: KnownCluster,
}

impl ReadConsistency {
    /// Waits until the replica may read, for a moment at the most.
    pub(super) async fn before_read(
        &self,
        tenant: &Tenant,
        replica: &ShardReplica,
        tables: &[u32],
        terms: &ReadTerms,
    ) -> Result<(), RequestError> {
        let group = replica.listed.group;
        tables.iter().try_for_each(|table| tenant.check_table(*table))?;
        replica.expect_unsealed()?;
        tables.iter().try_for_each(|table| self.check_copied(replica, *table, terms.consistency))?;
        let refused = |error| RequestError::from_not_serving(group, &error);
        let until = Instant::now() + FRESH_WITHIN;
        // The slow paths are boxed to keep the future of every ordinary pull small.
        match terms.consistency {
            Consistency::Leader => {
                replica.raft.lease().await.map_err(refused)?;
                wait_index(replica, terms.min_index, until).await
            }
            Consistency::Linearizable => {
                let index = Box::pin(replica.raft.read_point()).await.map_err(refused)?;
                if replica.reader.applied() >= index
                    || Box::pin(replica.raft.wait_applied(index, APPLIED_WITHIN)).await
                {
                    return wait_index(replica, terms.min_index, until).await;
                }
                let what =
                    format!("group {group}: the leader has not applied {index} within {APPLIED_WITHIN:?}");
                Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon())
            }
            Consistency::Bounded => Box::pin(self.wait_fresh(replica, terms)).await,
            Consistency::Any => wait_index(replica, terms.min_index, until).await,
        }
    }

    /// A follower's rows may be old, but it must not answer from a copy that is still being made.
    fn check_copied(
        &self,
        replica: &ShardReplica,
        table: u32,
        consistency: Consistency,
    ) -> Result<(), RequestError> {
        if !matches!(consistency, Consistency::Any | Consistency::Bounded) {
            return Ok(());
        }
        let is_listed = || (self.known)().tables.iter().any(|known| known.number == table && !known.dropped);
        let what = match replica.reader.schema(table) {
            None if is_listed() => format!("has not applied the creation of table {table} yet"),
            Some(schema) if schema.is_loading() => {
                format!("is still loading table {table} from a checkpoint")
            }
            // A bounded read proves more, by its read index.
            _ if consistency == Consistency::Any && !has_old_rows(replica) => {
                "is still being copied".to_owned()
            }
            _ => return Ok(()),
        };
        let group = replica.listed.group;
        let what = format!("group {group}: this replica {what}");
        Err(RequestError::new(ErrorKind::Unavailable, what).in_group(group).retry_soon())
    }

    async fn wait_fresh(&self, replica: &ShardReplica, terms: &ReadTerms) -> Result<(), RequestError> {
        let group = replica.listed.group;
        let until = Instant::now() + FRESH_WITHIN;
        self.freshness.want(group, terms.bound);
        let mut heard = self.freshness.watch();
        wait_index(replica, terms.min_index, until).await?;
        loop {
            heard.mark_unchanged();
            // Wakes a sleeping leader. A follower goes by its read points.
            let _ = replica.raft.lease().await;
            let Err(error) = self.check_fresh(replica, terms, replica.reader.applied()) else {
                return Ok(());
            };
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(error);
            }
            match self.freshness.index_for(group, terms.bound) {
                Some(index) if index > replica.reader.applied() => {
                    Box::pin(replica.raft.wait_applied(index, left)).await;
                }
                _ => {
                    self.freshness.hurry(group);
                    // Whichever: the check decides.
                    let _ = tokio::time::timeout(left, heard.changed()).await;
                }
            }
        }
    }

    /// Whether rows that reflect `index` may be answered, now that they were read.
    pub(super) fn after_read(
        &self,
        replica: &ShardReplica,
        terms: &ReadTerms,
        index: u64,
    ) -> Result<(), RequestError> {
        // What was read before the seal is old by now, and another group may have answered newer reads.
        replica.expect_unsealed()?;
        check_index(replica, terms.min_index, index)?;
        match terms.consistency {
            Consistency::Leader | Consistency::Linearizable | Consistency::Any => Ok(()),
            Consistency::Bounded => self.check_fresh(replica, terms, index),
        }
    }

    fn check_fresh(&self, replica: &ShardReplica, terms: &ReadTerms, index: u64) -> Result<(), RequestError> {
        // A leader within its lease has all there is.
        if replica.raft.serving_lease().is_ok() {
            return Ok(());
        }
        let (group, bound) = (replica.listed.group, terms.bound);
        match self.freshness.age(group, index) {
            Some(age) if age <= bound => Ok(()),
            Some(age) => Err(too_stale(
                group,
                format!("this replica may be {age:.1?} stale, and the read allows {bound:?}"),
            )),
            None => Err(too_stale(group, "this replica has no recent read index from its leader".into())),
        }
    }
}

/// Whether the replica is a member that has applied everything from before its rebuild, move, split or restore.
fn has_old_rows(replica: &ShardReplica) -> bool {
    replica.is_complete()
        && replica.raft.votes()
        && (replica.raft.has_applied_promotion() || Mutant::RebuiltAnswersEarly.is_on())
}

fn check_index(replica: &ShardReplica, min_index: u64, index: u64) -> Result<(), RequestError> {
    if index >= min_index {
        return Ok(());
    }
    let what = format!("this replica has applied {index}, the read needs at least {min_index}");
    Err(too_stale(replica.listed.group, what))
}

async fn wait_index(replica: &ShardReplica, min_index: u64, until: Instant) -> Result<(), RequestError> {
    if replica.reader.applied() < min_index {
        Box::pin(replica.raft.wait_applied(min_index, until.saturating_duration_since(Instant::now()))).await;
    }
    check_index(replica, min_index, replica.reader.applied())
}
