//! The job handler: workers join, tick and leave; people look.
//!
//! What needs the meta group's leader is answered NOT_LEADER by the other nodes, with its address: a call that waits for other
//! workers is not forwarded.
//!
//! Not here: what a call means (`job::coordinator`).

use std::sync::Arc;

use derive_new::new;
use evershard_control::backup::Backups;
use evershard_control::job::{JobChange, Jobs};
use evershard_proto::v1::job_service_server::JobService;
use evershard_proto::v1::{
    ArriveAtStepReply, ArriveAtStepRequest, CheckpointSchedule, CompleteStepReply, CompleteStepRequest,
    CreateJobRequest, ErrorKind, GuardTablesReply, GuardTablesRequest, JobDescription, JoinJobReply,
    JoinJobRequest, LeasePartitionReply, LeasePartitionRequest, LeaveJobReply, LeaveJobRequest,
    ListJobsReply, ListJobsRequest, RemoveJobReply, RemoveJobRequest, RenewWorkerReply, RenewWorkerRequest,
    TickReply, TickRequest,
};
use tonic::{Request, Response, Status};

use super::RequestError;
use crate::access::policy::Need;
use crate::access::{Audit, Tenant, set_subject};
use crate::service_macro::service;
use evershard_proto::namespace::Scope;
use evershard_security::Role;

/// The job service.
#[derive(Clone, new)]
pub(super) struct JobHandler {
    jobs: Arc<Jobs>,
    backups: Arc<Backups>,
}

service!(
    impl JobService for JobHandler {
        async fn create_job(
            &self,
            request: Request<CreateJobRequest>,
        ) -> Result<Response<JobDescription>, Status> {
            let CreateJobRequest { definition, resize, replaces_lease } = request.get_ref().clone();
            let change = match (resize, replaces_lease) {
                (false, false) => JobChange::None,
                (true, false) => JobChange::Workers,
                (false, true) => JobChange::Lease,
                (true, true) => {
                    let what = "change a job's lease and its number of workers in separate calls";
                    return Err(RequestError::new(ErrorKind::Invalid, what).into());
                }
            };
            let definition = definition
                .ok_or_else(|| RequestError::new(ErrorKind::Invalid, "create_job needs a definition"))?;
            let mut stored = definition.clone();
            Tenant::of(&request).qualify(&mut stored.name)?;
            match self.backups.scheduler.changed_schedule(&stored) {
                None => Audit::skip(&request),
                Some(schedule) if schedule.url.is_empty() => {
                    set_subject(&request, |_| format!("{} (schedule off)", definition.name))
                }
                Some(CheckpointSchedule { url, every_ms, every_steps, keep_last }) => {
                    set_subject(&request, |_| {
                        let rules = definition.retention.map(|it| format!(", {it:?}")).unwrap_or_default();
                        format!(
                            "{} (schedule: every_ms={every_ms}, every_steps={every_steps}, keep_last={keep_last}{rules})",
                            definition.name
                        )
                    });
                    Tenant::of(&request).check_url(url)?;
                    if self.backups.scheduler.would_delete_more(&stored) {
                        Tenant::of(&request).authorize(Need::Token(Role::Admin), &Scope::of(&stored.name))?;
                    }
                }
            }
            self.jobs
                .coordinator
                .create_job(stored.clone(), change, self.backups.scheduler.check_new_schedule(&stored))
                .await?;
            Ok(Response::new(JobDescription { definition: Some(definition), ..Default::default() }))
        }

        async fn join_job(&self, request: Request<JoinJobRequest>) -> Result<Response<JoinJobReply>, Status> {
            let follows_splits = request.metadata().contains_key(evershard_proto::SPLITS_METADATA);
            let (tenant, mut request) = (Tenant::of(&request), request.into_inner());
            tenant.qualify(&mut request.job)?;
            if let Some(seating) = &mut request.seating {
                tenant.qualify(&mut seating.launch)?;
            }
            let mut reply = self.jobs.coordinator.join_job_here(request, follows_splits).await?;
            self.jobs.histories.refresh(reply.worker.unwrap_or_default().job);
            reply.definition.as_mut().map(|definition| tenant.localize(&mut definition.name));
            Ok(Response::new(reply))
        }

        async fn guard_tables(&self, request: Request<GuardTablesRequest>) -> Result<Response<GuardTablesReply>, Status> {
            let tenant = Tenant::of(&request);
            let GuardTablesRequest { worker, tables } = request.into_inner();
            tenant.check_worker(worker)?;
            tables.iter().try_for_each(|table| tenant.check_table(*table))?;
            self.jobs.coordinator.guard_tables(&RequestError::need_worker(worker)?, tables).await?;
            Ok(Response::new(GuardTablesReply {}))
        }

        async fn tick(&self, request: Request<TickRequest>) -> Result<Response<TickReply>, Status> {
            Tenant::of(&request).check_worker(request.get_ref().worker)?;
            self.jobs.driver.settle(request.get_ref().worker).await?;
            Ok(Response::new(self.jobs.coordinator.tick_here(request.into_inner()).await?))
        }

        async fn arrive_at_step(
            &self,
            request: Request<ArriveAtStepRequest>,
        ) -> Result<Response<ArriveAtStepReply>, Status> {
            Tenant::of(&request).check_worker(request.get_ref().worker)?;
            self.jobs.driver.settle(request.get_ref().worker).await?;
            Ok(Response::new(self.jobs.steps.arrive_here(request.into_inner()).await?))
        }

        async fn complete_step(
            &self,
            request: Request<CompleteStepRequest>,
        ) -> Result<Response<CompleteStepReply>, Status> {
            Tenant::of(&request).check_worker(request.get_ref().worker)?;
            self.jobs.steps.complete_step_here(request.into_inner()).await?;
            Ok(Response::new(CompleteStepReply {}))
        }

        async fn lease_partition(
            &self,
            request: Request<LeasePartitionRequest>,
        ) -> Result<Response<LeasePartitionReply>, Status> {
            Tenant::of(&request).check_worker(request.get_ref().worker)?;
            self.jobs.driver.settle(request.get_ref().worker).await?;
            Ok(Response::new(self.jobs.coordinator.lease_partition(request.into_inner()).await?))
        }

        async fn renew_worker(
            &self,
            request: Request<RenewWorkerRequest>,
        ) -> Result<Response<RenewWorkerReply>, Status> {
            Tenant::of(&request).check_worker(request.get_ref().worker)?;
            let RenewWorkerRequest { worker, report } = request.into_inner();
            let worker = RequestError::need_worker(worker)?;
            self.jobs.coordinator.renew_worker_here(&worker)?;
            if let Some(report) = report {
                if report.skipped_batches > 0 || !report.end.is_empty() || report.repeated_ids != 0 {
                    self.jobs.driver.settle(Some(worker)).await?;
                    self.jobs.histories.report(&worker, &report);
                }
                if report.resident_clock > 0 {
                    self.jobs.histories.report_resident_clock(worker.job, report.resident_clock);
                }
                self.jobs.stalls.report(&worker, &report);
            }
            Ok(Response::new(RenewWorkerReply {}))
        }

        async fn leave_job(&self, request: Request<LeaveJobRequest>) -> Result<Response<LeaveJobReply>, Status> {
            Tenant::of(&request).check_worker(request.get_ref().worker)?;
            self.jobs.driver.settle(request.get_ref().worker).await?;
            let worker = RequestError::need_worker(request.into_inner().worker)?;
            self.jobs.coordinator.leave_job_here(worker).await?;
            self.jobs.histories.refresh(worker.job);
            Ok(Response::new(LeaveJobReply {}))
        }

        async fn list_jobs(&self, request: Request<ListJobsRequest>) -> Result<Response<ListJobsReply>, Status> {
            let tenant = Tenant::of(&request);
            let ListJobsRequest { mut name, with_cursors, with_history } = request.into_inner();
            if !name.is_empty() {
                tenant.qualify(&mut name)?;
            }
            self.jobs.driver.settle_all().await;
            let mut jobs = self.jobs.coordinator.jobs_here(&tenant.scope, &name, with_cursors).await?;
            if with_history {
                jobs.iter_mut().for_each(|job| self.jobs.launches.annotate(job));
            }
            jobs.retain_mut(|job| job.definition.as_mut().is_some_and(|it| tenant.localize(&mut it.name)));
            for job in &mut jobs {
                self.backups.scheduler.annotate(job);
                self.jobs.streams.annotate(job);
                if with_history {
                    if !name.is_empty() {
                        self.backups.schedules.confirm_last_checkpoint(job.number).await;
                    }
                    job.history = self.jobs.histories.describe(job.number);
                    job.is_state_mirrored = !name.is_empty() && self.jobs.mirrors.covers(job.number).await;
                }
                self.jobs.stalls.annotate(job);
            }
            Ok(Response::new(ListJobsReply { jobs }))
        }

        async fn remove_job(
            &self,
            request: Request<RemoveJobRequest>,
        ) -> Result<Response<RemoveJobReply>, Status> {
            set_subject(&request, |asked| asked.name.clone());
            let number = request.metadata().get(evershard_proto::JOB_NUMBER_METADATA).map(|number| {
                let number = number.to_str().ok().and_then(|number| number.parse().ok());
                number.ok_or_else(|| Status::invalid_argument("the job number is not a number"))
            });
            let mut name = request.get_ref().name.clone();
            Tenant::of(&request).qualify(&mut name)?;
            self.jobs.coordinator.remove_job(name, number.transpose()?).await?;
            Ok(Response::new(RemoveJobReply {}))
        }
    }
);
