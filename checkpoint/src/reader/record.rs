//! A job's record of its local state, which lists the states in its table.

use evershard_proto::namespace::Scope;
use evershard_proto::state_table::is_local_state;
use evershard_proto::v1::{LocalState, LocalStates};
use prost::Message;
use serde::Deserialize;

use crate::manifest::{Content, JobEntry};

/// The start that has written a state, and the state's clock, size and digest.
pub(crate) type Stored = (String, u64, u64, String);

/// That of the first rank. The start `run` has made the states after the clock `since`, and `before` that of `since` itself.
#[derive(Debug, Deserialize)]
pub(crate) struct Record {
    #[serde(default)]
    run: String,
    #[serde(default)]
    since: u64,
    #[serde(default)]
    before: String,
    pub(crate) stored: Vec<Stored>,
}

impl Record {
    pub(crate) fn of(job: &JobEntry) -> Option<Self> {
        serde_json::from_slice(&first_state(job)?.record).ok()
    }

    /// The valid state of this clock.
    pub(crate) fn at(self, clock: u64) -> Option<Stored> {
        let valid = if clock > self.since { self.run } else { self.before };
        self.stored.into_iter().find(|(run, at, ..)| *at == clock && *run == valid)
    }
}

fn first_state(job: &JobEntry) -> Option<LocalState> {
    LocalStates::decode(&job.local_states[..]).ok()?.states.into_iter().next()
}

/// The job whose local state is in this table.
pub(crate) fn job_of<'a>(content: &'a Content, table: &str) -> Option<&'a JobEntry> {
    content.jobs.iter().filter(|_| is_local_state(table)).find(|job| {
        let stored = first_state(job).and_then(|state| Scope::of(&job.name).stored(&state.table));
        stored.is_some_and(|name| name == table)
    })
}
