//! What both kinds of restore tell the shards besides rows.

use std::time::{Duration, Instant};

use evershard_meta::cluster_version::definition_entries;
use evershard_model::StepTable;
use evershard_node::error::RequestError;
use evershard_node::group::Proposer;
use evershard_node::replica::MetaView;
use evershard_proto::key::key_of;
use evershard_proto::limits::JOBS_MAX;
use evershard_proto::load_body::{LoadBodyBuilder, LoadShape};
use evershard_proto::push_body::PushBodyBuilder;
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::state_table::{DIM, Note, floats_of};
use evershard_proto::v1::age_entry::Change;
use evershard_proto::v1::{ErrorKind, GroupPlacement, MetaJob, TableAge, TableAges, TableDescription};
use futures_util::future::try_join_all;

/// For groups to be created, and to have leaders.
pub(super) const MADE_WITHIN: Duration = Duration::from_mins(1);
/// Between two proposals to a frozen group.
const THAW_POLL: Duration = Duration::from_millis(50);

/// Proposes until the deadline. A restore cancels splits, but a group that one has frozen refuses commands until its leader thaws it.
pub(super) async fn propose_once_thawed(
    proposer: &Proposer,
    group: u64,
    command: &ShardCommand,
    deadline: Instant,
) -> Result<(), RequestError> {
    loop {
        match proposer.propose_to_shard(group, command, deadline).await {
            Err(error) if error.kind() == ErrorKind::Unavailable && Instant::now() + THAW_POLL < deadline => {
                tokio::time::sleep(THAW_POLL).await;
            }
            outcome => return outcome,
        }
    }
}

/// Each table's age has an offset for every job, so those of all tables may exceed one log entry.
const AGES_PER_ENTRY: usize = 256;

/// The groups that receive a restore's rows.
pub(super) struct Shards<'a> {
    pub(super) view: &'a MetaView,
    pub(super) proposer: &'a Proposer,
    pub(super) groups: &'a [GroupPlacement],
}

impl Shards<'_> {
    /// Records on every shard how many steps each restored job has done, with an empty last step.
    pub(super) async fn resume_steps(&self, jobs: &[MetaJob]) -> Result<(), RequestError> {
        // Only cluster version 10 restores this many jobs.
        let mut entries = Vec::from_iter((jobs.len() > JOBS_MAX).then(StepTable::keep_more_entry));
        for job in jobs {
            let Some(step) = job.step.checked_sub(1) else { continue };
            let body = PushBodyBuilder::new(0).finish(0, 1, step);
            entries.push(ShardCommand::Step { job: job.number, step, part: 0, of: 1, body });
        }
        for entry in entries {
            let deadline = Instant::now() + MADE_WITHIN;
            try_join_all(
                self.groups
                    .iter()
                    .map(|group| propose_once_thawed(self.proposer, group.group, &entry, deadline)),
            )
            .await?;
        }
        Ok(())
    }

    /// Continues the time and the step of tables that have their rows, so that loading does not age them.
    pub(super) async fn resume_ages(
        &self,
        ages_of: impl Fn(&GroupPlacement) -> Vec<TableAge>,
    ) -> Result<(), RequestError> {
        let ages = self.groups.iter().map(|group| (group.group, ages_of(group)));
        let told = ages.filter(|(_, tables)| !tables.is_empty()).map(|(group, tables)| async move {
            for tables in tables.chunks(AGES_PER_ENTRY) {
                let entry = ShardCommand::Age(Change::Resume(TableAges { tables: tables.to_vec() }));
                propose_once_thawed(self.proposer, group, &entry, Instant::now() + MADE_WITHIN).await?;
            }
            Ok::<_, RequestError>(())
        });
        let told: Vec<_> = told.collect();
        try_join_all(told).await.map(drop)
    }

    /// Replaces notes in a state table that is being loaded.
    pub(super) async fn write_notes(&self, table: u32, notes: &[(Note, String)]) -> Result<(), RequestError> {
        for (note, text) in notes {
            // The zero ends a text that fills its last row.
            let floats = floats_of(format!("{text}\0").as_bytes());
            for (id, row) in note.ids().zip(floats.chunks(DIM as usize)) {
                let key = key_of(table, id);
                let mut body = LoadBodyBuilder::new(table, LoadShape { dim: DIM, state: 0, notes: 0 });
                body.push((key, 0, 0), &[row]);
                let entry = ShardCommand::Load(body.finish());
                if let Some(group) =
                    self.groups.iter().find(|it| (it.range_start..=it.range_end).contains(&key))
                {
                    propose_once_thawed(self.proposer, group.group, &entry, Instant::now() + MADE_WITHIN)
                        .await?;
                }
            }
        }
        Ok(())
    }

    /// Definitions to all shards, in order, each with whether the table is ordered.
    pub(super) async fn tell_definitions(
        &self,
        tables: Vec<(TableDescription, bool)>,
    ) -> Result<(), RequestError> {
        let entries: Vec<ShardCommand> = tables
            .into_iter()
            .flat_map(|(table, is_ordered)| {
                definition_entries(&self.view.meta_state(), table, is_ordered, false)
            })
            .collect();
        let entries = &entries;
        let told = self.groups.iter().map(|group| async move {
            for entry in entries {
                propose_once_thawed(self.proposer, group.group, entry, Instant::now() + MADE_WITHIN).await?;
            }
            Ok::<_, RequestError>(())
        });
        try_join_all(told).await.map(|_| ())
    }
}
