//! Replaces tables at the end of a worker's step, on the meta leader. `evershard_meta::replacements` has the rules.

use std::time::{Duration, Instant};

use evershard_meta::jobs;
use evershard_meta::state::find_table;
use evershard_node::error::RequestError;
use evershard_proto::namespace::{Scope, split};
use evershard_proto::run::{draft_name, is_named_for};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{ErrorKind, ReplaceTablesRequest, TableReplacement};

use super::Catalog;

const DONE_WITHIN: Duration = Duration::from_secs(20);

impl Catalog {
    /// The request has the names of `scope`. Unless the caller `is_admin`, they must begin with the name of the worker's job.
    pub async fn replace_tables(
        &self,
        scope: &Scope,
        request: ReplaceTablesRequest,
        is_admin: bool,
    ) -> Result<(), RequestError> {
        self.view.expect_current().await?;
        let deadline = Instant::now() + DONE_WITHIN;
        if request.names.is_empty() && request.dropped.is_empty() {
            return self.finish_changes(deadline).await;
        }
        let state = self.view.meta_state();
        let job = request.worker.and_then(|worker| state.jobs.numbered(worker.job));
        let job = split(job.map_or("", jobs::name_of)).1;
        if let Some(other) =
            request.names.iter().chain(&request.dropped).find(|name| !is_admin && !is_named_for(name, job))
        {
            let what = format!(
                "table {other:?} lacks the name of job {job:?}, so only an admin token may replace or drop it"
            );
            return Err(RequestError::new(ErrorKind::Invalid, what));
        }
        let number_of = |name: &str| Some(find_table(&state, &scope.stored(name)?)?.number);
        let dropped = request.dropped.iter().filter_map(|name| number_of(name)).collect();
        let mut plan =
            TableReplacement { worker: request.worker, clock: request.clock, dropped, ..Default::default() };
        for name in &request.names {
            let missing =
                || RequestError::new(ErrorKind::UnknownTable, format!("table {name:?} has no draft"));
            let (draft, stored) = number_of(&draft_name(name)).zip(scope.stored(name)).ok_or_else(missing)?;
            evershard_model::check_name(&stored)
                .map_err(|error| RequestError::new(error.kind(), error.to_string()))?;
            plan.drafts.push(draft);
            plan.names.push(stored);
        }
        self.proposer.propose_meta(Command::ReplaceTables(plan), deadline).await.map(drop)
    }
}
