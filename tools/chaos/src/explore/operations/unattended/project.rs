//! The namespace of one operation, in which the job [`MODEL`] trains, loses its worker and is restored.

use std::fmt::Display;
use std::time::Duration;

use evershard::local_state::LocalStates;
use evershard::{CheckpointOptions, Client, Error, ErrorKind, Job, JobOptions, RestoreOptions, definition};
use evershard_proto::cluster_version::CLUSTER_VERSION_HISTORIES;
use evershard_proto::v1::WorkerState;
use tokio::time::sleep;

use super::trainer::{self, DIM, Trainer, state_table};
use super::{Attempt, Failure};
use crate::explore::ctl::Reply;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::model::Time;
use crate::explore::operations::backups::is_in_the_way;
use crate::explore::turn::Turn;
use crate::mirrored_run::{MirroredRun, StartError};

pub(super) const MODEL: &str = "model";
const SHORT_LEASE: Duration = Duration::from_secs(4);
/// Outlasts every fault.
const LONG_LEASE: Duration = Duration::from_mins(10);
/// A checkpoint that is due begins to wait for the worker's state within this time.
const LAST_MOMENTS: Duration = Duration::from_millis(300);

pub(super) struct Project<'a> {
    pub(super) turn: &'a Turn<'a>,
    pub(super) namespace: String,
    pub(super) client: Client,
    expires: bool,
    from: Time,
}

impl<'a> Project<'a> {
    pub(super) async fn new(turn: &'a Turn<'a>, expires: bool) -> Outcome<Self> {
        let (namespace, from) = (turn.world.unique_name("unattended"), turn.world.now());
        let client = turn.world.connect_to(&namespace).await?;
        Ok(Project { turn, namespace, client, expires, from })
    }

    pub(super) async fn was_disturbed(&self) -> bool {
        self.turn.world.was_disturbed(self.from).await
    }

    pub(super) fn wrong(&self, what: impl Display) -> Failure {
        Stop::wrong("unattended", format_args!("in {}, {what}", self.namespace)).into()
    }

    pub(super) async fn job(&self, client: &Client, name: &str) -> Result<Job, Error> {
        let lease = if self.expires && name == MODEL { SHORT_LEASE } else { LONG_LEASE };
        client.job(name, JobOptions { lease, ..JobOptions::default() }).await
    }

    /// Creates a job with its tables, and trains it.
    pub(super) async fn start(&self, job: &'static str, steps: u64) -> Attempt<Trainer> {
        for table in [job.to_owned(), state_table(job)] {
            self.client.create_table(definition::sparse(&table, DIM as u32, definition::sgd(1.0))).await?;
        }
        let mut trainer = self.join(job).await?;
        trainer.train_to(steps).await?;
        self.turn.progress();
        Ok(trainer)
    }

    pub(super) async fn join(&self, job: &'static str) -> Attempt<Trainer> {
        let client = self.turn.world.connect_to(&self.namespace).await?;
        let worker = self.job(&client, job).await?.worker(0).await?;
        Ok(Trainer { job, client, worker })
    }

    /// Ends a step without uploading its state, and fences the worker. Returns the means to call in its name.
    pub(super) async fn strand(&self, mut trainer: Trainer) -> Attempt<LocalStates> {
        trainer.step_without_upload().await?;
        sleep(LAST_MOMENTS).await;
        let states = LocalStates::of(&trainer.worker);
        drop(trainer);
        if !self.expires {
            self.join(MODEL).await?;
        }
        self.await_expiry().await?;
        Ok(states)
    }

    pub(super) async fn has_histories(&self) -> Result<bool, Error> {
        Ok(self.client.admin().confirmed_routing().await?.cluster_version >= CLUSTER_VERSION_HISTORIES)
    }

    pub(super) async fn save(&self, name: &str) -> Attempt {
        let Project { client, turn, .. } = self;
        loop {
            let error: Error =
                match client.checkpoint(&turn.world.url, name, CheckpointOptions::default()).await {
                    Err(error) if error.kind() != ErrorKind::Conflict => error,
                    // A conflict is with an earlier attempt.
                    _ => return Ok(()),
                };
            if !is_in_the_way(&error) && !self.was_disturbed().await {
                return Err(error.into());
            }
            turn.wait_for(format_args!("checkpoint {name}: {error}")).await;
        }
    }

    /// Repeats a command until it succeeds, or its reply `is_final`.
    pub(super) async fn ctl(&self, words: &[&str], is_final: impl Fn(&str) -> bool) -> Attempt<Reply> {
        let Project { turn, namespace, .. } = self;
        loop {
            let reply =
                turn.world.ctl(&[&["--namespace", namespace, "--output=json"], words].concat()).await?;
            let what = format!("{words:?} in {namespace}: {}", reply.text());
            if reply.is_success() || is_final(&what) {
                turn.world.log(format_args!("    {namespace}: {words:?} exits with {:?}", reply.code));
                turn.progress();
                return Ok(reply);
            }
            let is_busy = ["being restored", "is in progress"].iter().any(|cause| what.contains(cause));
            if !is_busy && !self.was_disturbed().await {
                return Err(Stop::failed(what).into());
            }
            turn.wait_for(what).await;
        }
    }

    pub(super) async fn start_run(&self, gain: u16) -> Attempt<MirroredRun> {
        self.start_named_run(MODEL, gain).await
    }

    pub(super) async fn start_named_run(&self, name: &str, gain: u16) -> Attempt<MirroredRun> {
        let client = self.turn.world.connect_to(&self.namespace).await?;
        let started = MirroredRun::start(&client, &self.job(&client, name).await?, gain).await;
        self.turn.progress();
        match started {
            Ok(run) => Ok(run),
            Err(StartError::Call(error)) => Err(error.into()),
            Err(StartError::Lost(_)) => Err(Failure::Lost),
            Err(wrong) => Err(self.wrong(wrong)),
        }
    }

    pub(super) async fn await_expiry(&self) -> Attempt {
        while self.expires && !self.is_dead().await? {
            self.turn.wait_for(format_args!("the worker's lease in {} to end", self.namespace)).await;
        }
        self.turn.progress();
        Ok(())
    }

    async fn is_dead(&self) -> Result<bool, Error> {
        let jobs = self.client.jobs(Some(MODEL)).await?;
        Ok(jobs.iter().flat_map(|job| &job.workers).any(|worker| worker.state() == WorkerState::Dead))
    }

    /// The worker cannot change the record. If it did all the same, the record would lack every state.
    pub(super) async fn expect_fenced(&self, states: &LocalStates, when: &str) -> Attempt {
        match trainer::record(&self.client, MODEL, states, &[]).await {
            Err(error) if matches!(error.kind(), ErrorKind::Fenced | ErrorKind::UnknownJob) => Ok(()),
            other => Err(self.wrong(format_args!("a fenced worker's upload {when} gave {other:?}"))),
        }
    }

    /// Restores the job from its own schedule, or the namespace from a checkpoint `of_cluster`, and joins again.
    /// After a call that failed, the clock tells whether the job has left the step that is `lost`.
    pub(super) async fn restore(&self, lost: u64, of_cluster: Option<&str>) -> Attempt<Trainer> {
        let (world, mut trainer) = (self.turn.world, self.join(MODEL).await?);
        self.turn.begin();
        loop {
            let restored = match of_cluster {
                None => LocalStates::of(&trainer.worker).restore_job(vec![MODEL.to_owned()], false).await,
                Some(name) => {
                    let restoring =
                        self.client.restore_from(Some("*"), &world.url, name, RestoreOptions::default());
                    restoring.await.map(|done| done.name)
                }
            };
            match &restored {
                Ok(name) => world.log(format_args!("    {} has returned to {name}", self.namespace)),
                Err(error) => {
                    let what = format!("the restore in {}: {error}", self.namespace);
                    let is_final = matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Internal);
                    if is_final || !(is_in_the_way(error) || self.was_disturbed().await) {
                        return Err(Stop::failed(what).into());
                    }
                    self.turn.wait_for(what).await;
                }
            }
            trainer = self.join(MODEL).await?;
            if restored.is_ok() || trainer.worker.clock() != lost {
                self.turn.progress();
                return Ok(trainer);
            }
        }
    }

    /// The new worker finds the job at `clock` and continues, and its predecessor can no longer upload.
    pub(super) async fn resume(&self, mut trainer: Trainer, clock: u64, old: &LocalStates) -> Attempt {
        trainer.expect_at(clock).await?;
        trainer::record(&self.client, MODEL, &LocalStates::of(&trainer.worker), &[clock]).await?;
        self.expect_fenced(&old.after_fencing(), "after its successor began").await?;
        trainer.expect_at(clock).await?;
        trainer.train_to(clock + 1).await?;
        self.turn.world.comparisons.update(|count| count + 1);
        Ok(trainer.worker.leave().await?)
    }
}
