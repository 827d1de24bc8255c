//! Makes a copy durable: writes its rows, adds it to the job's record, and removes the states that it replaces.

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_meta::{local_state, table_restore};
use evershard_node::Usage;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::Replicas;
use evershard_process::turns::Turns;
use evershard_proto::state_table::Note;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{ErrorKind, LocalState, MetaState, MetaTable, Rollback, StoreMirror};
use evershard_telemetry::metric_definitions as metric;

use super::held::StateCopy;
use super::record::{Record, Stored};
use super::rows::{RowWriter, Session, blocking};

const RECORD_WITHIN: Duration = Duration::from_secs(10);
const CATCH_UP_PAUSE: Duration = Duration::from_millis(5);

/// The state of this node's own meta replica, which never goes back. Empty if it has none.
pub(super) fn meta_of(replicas: &Replicas) -> Arc<MetaState> {
    replicas.meta().map(|meta| meta.machine.state()).unwrap_or_default()
}

/// What the meta group says about the place of a copy.
struct Place {
    local: LocalState,
    record: Record,
    clock: u64,
    table: MetaTable,
    rollback: Option<Rollback>,
}

impl Place {
    fn of(state: &MetaState, copy: &StateCopy) -> Result<Self, RequestError> {
        let job = state.jobs.numbered(copy.job).ok_or_else(changed)?;
        let local = local_state::find(job, copy.rank).ok_or_else(changed)?.clone();
        let missing =
            || RequestError::new(ErrorKind::UnknownTable, format!("there is no table {:?}", local.table));
        let table = local_state::table_of(state, job, &local).ok_or_else(missing)?.clone();
        let (record, clock) = (Record::parse(&local.record)?, local_state::clock_of(job, copy.rank));
        Ok(Place { local, record, clock, table, rollback: job.rollback })
    }

    fn lacks(&self, copy: &StateCopy) -> bool {
        self.record.accepts(&copy.run, copy.clock) && !self.local.clocks.contains(&copy.clock)
    }
}

fn changed() -> RequestError {
    RequestError::new(ErrorKind::Unavailable, "the job changed while its local state was stored").retry_soon()
}

#[derive(new)]
pub(super) struct Storer {
    replicas: Arc<Replicas>,
    proposer: Arc<Proposer>,
    usage: Arc<Usage>,
    rows: RowWriter,
    #[new(default)]
    turns: Turns<(u64, u32)>,
}

impl Storer {
    /// Does nothing if the copy is stale, or stored already. Fails with CORRUPT only if the copy is damaged.
    pub(super) async fn store(&self, copy: &Arc<StateCopy>) -> Result<(), RequestError> {
        let _turn = self.turns.lock(&(copy.job, copy.rank)).await;
        let state = meta_of(&self.replicas);
        let place = Place::of(&state, copy)?;
        if !place.lacks(copy) {
            return Ok(());
        }
        let name = table_restore::name_of(&place.table);
        self.usage.prepare_check(&state, name).await?;
        self.usage.check(&state, name)?;
        let (own, run) = (copy.clone(), place.record.run_of(copy.clock).unwrap_or_default().to_owned());
        let digest =
            move || own.is_intact().then(|| Stored::new(&run, own.clock, own.parts.iter().map(|it| &it[..])));
        let damaged =
            || RequestError::new(ErrorKind::Corrupt, "the state was corrupted in the node's memory");
        let new = blocking(digest).await?.ok_or_else(damaged)?;
        let mut session = self.rows.open(&state, place.table.number).await?;
        let written = self.write(&mut session, &place, copy, new).await;
        self.rows.close(session).await;
        written.map_err(|error| RequestError::new(ErrorKind::Unavailable, error.0.message).retry_soon())
    }

    async fn write(
        &self,
        session: &mut Session,
        first: &Place,
        copy: &StateCopy,
        new: Stored,
    ) -> Result<(), RequestError> {
        self.rows.write(session, new.ids(copy.rank), &copy.parts).await?;
        fail::fail_point!("mirror::rows_written");
        let (deadline, mut has_indexed) = (Instant::now() + RECORD_WITHIN, false);
        let unneeded = loop {
            let mut place = Place::of(&meta_of(&self.replicas), copy)?;
            if (place.table.number, place.rollback) != (first.table.number, first.rollback)
                || Instant::now() > deadline
            {
                return Err(changed());
            }
            let replaced = place.lacks(copy).then(|| place.record.add(new.clone(), place.clock));
            // It comes first, because a checkpoint may follow the record at once. After a conflict it must be corrected.
            if copy.has_index && (replaced.is_some() || has_indexed) {
                let id = Note::Index.ids().start;
                self.rows.write(session, id..id + 1, &[place.record.index(place.clock).into()]).await?;
                has_indexed = true;
            }
            // The next start of the workers removes any rows that the record does not list.
            let Some(replaced) = replaced else { return Ok(()) };
            if self.record(copy, place, deadline).await? {
                break replaced;
            }
        };
        fail::fail_point!("mirror::recorded");
        metrics::counter!(metric::MIRRORS_STORED_TOTAL).increment(1);
        for stored in unneeded {
            self.rows.write(session, stored.ids(copy.rank), &[]).await?;
        }
        Ok(())
    }

    /// False after a conflict. In either case, it waits for this node's replica to have the newer record.
    async fn record(&self, copy: &StateCopy, place: Place, deadline: Instant) -> Result<bool, RequestError> {
        let store = StoreMirror {
            job: copy.job,
            before: Some(place.local.clone()),
            table: place.table.number,
            rollback: place.rollback,
            clocks: place.record.clocks(),
            record: place.record.encode().into(),
        };
        let is_recorded = match self.proposer.propose_meta(Command::StoreMirror(store), deadline).await {
            Err(error) if error.kind() != ErrorKind::Conflict => return Err(error),
            outcome => outcome.is_ok(),
        };
        let is_same = |now: Place| now.local == place.local && now.table.number == place.table.number;
        while Place::of(&meta_of(&self.replicas), copy).is_ok_and(is_same) && Instant::now() < deadline {
            tokio::time::sleep(CATCH_UP_PAUSE).await;
        }
        Ok(is_recorded)
    }
}
