//! The gRPC handler of `MonitorService`.

use std::sync::Arc;

use derive_new::new;
use evershard_proto::v1::monitor_service_server::MonitorService;
use evershard_proto::v1::{GetActivityRequest, NodeActivity};
use evershard_telemetry::{Elections, Exporter, Readiness};
use tonic::{Request, Response, Status};

use crate::service_macro::service;

#[derive(new)]
pub(crate) struct MonitorHandler {
    exporter: Exporter,
    readiness: Readiness,
    elections: Arc<Elections>,
}

service!(
    impl MonitorService for MonitorHandler {
        async fn get_activity(
            &self,
            request: Request<GetActivityRequest>,
        ) -> Result<Response<NodeActivity>, Status> {
            let with_shards = request.get_ref().with_shards;
            let text = self.exporter.scrape().await;
            let is_wanted =
                |line: &&str| line.starts_with("evershard_") && (with_shards || !line.contains("{shard=\""));
            Ok(Response::new(NodeActivity {
                metrics: text.split_inclusive('\n').filter(is_wanted).collect(),
                problem: self.readiness.problem().unwrap_or_default(),
                elections: self.elections.latest(),
            }))
        }
    }
);
