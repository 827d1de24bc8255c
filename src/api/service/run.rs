//! `RunService`.

use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_control::backup::Backups;
use evershard_control::catalog::Catalog;
use evershard_control::job::Jobs;
use evershard_proto::v1::run_service_server::RunService;
use evershard_proto::v1::{
    FinishForgettingRequest, ForgetReply, ForgetRequest, KeepRecoveryPointsRequest, ListForgettingsReply,
    ListForgettingsRequest, ListKeptReply, ListKeptRequest, MarkWritesRequest, RecoveryStatus,
    RemoveDiscardedRunRequest, ReplaceTablesReply, ReplaceTablesRequest, RunReply, SwapRunReply,
    SwapRunRequest, TextKey,
};
use tonic::{Request, Response, Status};

use super::RequestError;
use crate::access::{Tenant, set_subject};
use crate::service_macro::service;

#[derive(new)]
pub(crate) struct RunHandler {
    jobs: Arc<Jobs>,
    backups: Arc<Backups>,
    catalog: Arc<Catalog>,
}

service!(
    impl RunService for RunHandler {
        async fn keep_recovery_points(
            &self,
            request: Request<KeepRecoveryPointsRequest>,
        ) -> Result<Response<RecoveryStatus>, Status> {
            Tenant::of(&request).check_worker(request.get_ref().worker)?;
            let KeepRecoveryPointsRequest { worker, tables, wait_ms } = request.into_inner();
            self.jobs.driver.settle(worker).await?;
            let worker = RequestError::need_worker(worker)?;
            let wait = Duration::from_millis(wait_ms.into());
            Ok(Response::new(self.backups.recovery_points.keep(&worker, tables, wait).await?))
        }

        async fn swap_run(&self, request: Request<SwapRunRequest>) -> Result<Response<SwapRunReply>, Status> {
            set_subject(&request, |asked| asked.name.clone());
            let tenant = Tenant::of(&request);
            let mut request = request.into_inner();
            tenant.qualify(&mut request.name)?;
            self.jobs.driver.settle_all().await;
            self.backups.discarding.swap(request).await?;
            Ok(Response::new(SwapRunReply {}))
        }

        async fn remove_discarded_run(
            &self,
            request: Request<RemoveDiscardedRunRequest>,
        ) -> Result<Response<SwapRunReply>, Status> {
            set_subject(&request, |asked| asked.name.clone());
            let tenant = Tenant::of(&request);
            let RemoveDiscardedRunRequest { mut name, job } = request.into_inner();
            tenant.qualify(&mut name)?;
            self.backups.discarding.remove(&name, job).await?;
            Ok(Response::new(SwapRunReply {}))
        }

        async fn replace_tables(
            &self,
            request: Request<ReplaceTablesRequest>,
        ) -> Result<Response<ReplaceTablesReply>, Status> {
            set_subject(&request, |asked| format!("{} replaced, {} dropped", asked.names.len(), asked.dropped.len()));
            let tenant = Tenant::of(&request);
            let request = request.into_inner();
            tenant.check_worker(request.worker)?;
            self.jobs.driver.settle(request.worker).await?;
            self.catalog.replace_tables(&tenant.scope, request, tenant.is_admin()).await?;
            Ok(Response::new(ReplaceTablesReply {}))
        }

        async fn get_text_key(&self, request: Request<TextKey>) -> Result<Response<TextKey>, Status> {
            Ok(Response::new(TextKey { key: self.jobs.text_keys.get(request.into_inner().key).await? }))
        }

        async fn mark_writes(&self, request: Request<MarkWritesRequest>) -> Result<Response<RunReply>, Status> {
            let tenant = Tenant::of(&request);
            let mut mark = request.into_inner();
            tenant.qualify(&mut mark.job)?;
            self.jobs.local_states.mark_writes(mark).await?;
            Ok(Response::new(RunReply {}))
        }

        async fn forget(&self, request: Request<ForgetRequest>) -> Result<Response<ForgetReply>, Status> {
            set_subject(&request, |asked| asked.table.clone());
            let tenant = Tenant::of(&request);
            let mut request = request.into_inner();
            tenant.qualify(&mut request.table)?;
            request.urls.iter().try_for_each(|url| tenant.check_url(url))?;
            let turn = self.backups.restorer.exclude()?;
            let namespaces = self.backups.forgettings.record(&request).await?;
            drop(turn);
            Ok(Response::new(self.backups.forgettings.spread(namespaces, request.urls).await?))
        }

        async fn list_forgettings(
            &self,
            request: Request<ListForgettingsRequest>,
        ) -> Result<Response<ListForgettingsReply>, Status> {
            let tenant = Tenant::of(&request);
            let mut request = request.into_inner();
            if !request.table.is_empty() {
                tenant.qualify(&mut request.table)?;
            }
            Ok(Response::new(self.backups.forgettings.list(&tenant.scope, &request).await?))
        }

        async fn finish_forgetting(
            &self,
            request: Request<FinishForgettingRequest>,
        ) -> Result<Response<RunReply>, Status> {
            self.backups.forgettings.finish(&Tenant::of(&request).scope, request.get_ref().id).await?;
            Ok(Response::new(RunReply {}))
        }

        async fn list_kept(&self, request: Request<ListKeptRequest>) -> Result<Response<ListKeptReply>, Status> {
            Ok(Response::new(self.backups.discarding.list(&Tenant::of(&request).scope).await?))
        }
    }
);
