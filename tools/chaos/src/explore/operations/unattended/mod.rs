//! What lets a job recover without an operator, after its worker has ended a step and not uploaded its local state.
//!
//! Each operation has a namespace of its own, and waits for no other.

mod archive_rule;
mod cluster_schedule;
mod come_back;
mod fenced_upload;
mod fenced_write;
mod forget;
mod fork;
mod going_back;
mod launch;
mod lose_host;
mod new_stage;
mod other_writer;
mod project;
mod promotion;
mod restore_job;
mod rewind;
mod trainer;

use evershard::{Error, ErrorKind};
use serde::{Deserialize, Serialize};

use super::tenants::limits::drop_all;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::turn::Turn;
pub(super) use cluster_schedule::reset as reset_schedule;
use project::Project;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Recovery {
    RestoreJob,
    FencedUpload,
    FencedWrite,
    ComeBack,
    ClusterSchedule,
    LoseHost,
    Rewind,
    /// With the seed of its actions.
    GoBack(u64),
    Launch,
    Fork,
    /// With the seed of its ids.
    NewStage(u64),
    /// With the delay of the write, in milliseconds.
    OtherWriter(Option<u64>),
    Promotion,
    /// Whether the checkpoints are erased too.
    Forget(bool),
}

enum Failure {
    /// A fault may have cost the caller its lease.
    Call(Error),
    /// A fault may have hit the mirror together with the host.
    Lost,
    /// A fault may have kept a host from renewing its lease.
    Unseated(String),
    Stop(Stop),
}

type Attempt<T = ()> = Result<T, Failure>;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::Call(error)
    }
}

impl From<Stop> for Failure {
    fn from(stop: Stop) -> Self {
        Failure::Stop(stop)
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Call(error) => error.into(),
            Failure::Lost => Stop::wrong("unattended", "a run has lost its local state"),
            Failure::Unseated(what) => Stop::wrong("launch", what),
            Failure::Stop(stop) => stop,
        }
    }
}

/// The worker is fenced because its lease `expires`, or else by a successor that has only joined.
pub(crate) async fn run(turn: &Turn<'_>, recovery: Recovery, expires: bool) -> Outcome<bool> {
    let (world, project) = (turn.world, Project::new(turn, expires).await?);
    let attempt = match recovery {
        Recovery::FencedUpload => Box::pin(fenced_upload::run(&project)).await,
        Recovery::FencedWrite => Box::pin(fenced_write::run(&project)).await,
        Recovery::ComeBack => Box::pin(come_back::run(&project)).await,
        Recovery::RestoreJob => Box::pin(restore_job::run(&project)).await,
        Recovery::LoseHost => Box::pin(lose_host::run(&project)).await,
        Recovery::Rewind => Box::pin(rewind::run(&project)).await,
        Recovery::GoBack(seed) => Box::pin(going_back::run(&project, seed)).await,
        Recovery::Fork => Box::pin(fork::run(&project)).await,
        Recovery::NewStage(seed) => Box::pin(new_stage::run(&project, seed)).await,
        Recovery::OtherWriter(delay_ms) => Box::pin(other_writer::run(&project, delay_ms)).await,
        Recovery::Promotion => Box::pin(promotion::run(&project)).await,
        Recovery::Forget(erases) => Box::pin(forget::run(&project, erases)).await,
        Recovery::Launch => Box::pin(launch::run(&project)).await,
        Recovery::ClusterSchedule => Box::pin(cluster_schedule::run(&project)).await,
    };
    let is_judged = match attempt {
        Ok(()) => true,
        Err(Failure::Call(error))
            if expires && error.kind() == ErrorKind::Fenced && project.was_disturbed().await =>
        {
            world.log(format_args!("    not judged, because a fault ended a lease early: {error}"));
            false
        }
        Err(Failure::Lost) if recovery == Recovery::LoseHost && project.was_disturbed().await => {
            world.log("    not judged, because the host was lost during a fault");
            false
        }
        Err(Failure::Unseated(what)) if project.was_disturbed().await => {
            world.log(format_args!("    not judged, because of a fault: {what}"));
            false
        }
        Err(failure) => return Err(failure.into()),
    };
    turn.until(async || drop_all(&project.client).await.map_err(|error| error.to_string())).await;
    Ok(is_judged)
}
