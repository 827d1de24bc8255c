//! `ImportService`.

use std::sync::Arc;

use derive_new::new;
use evershard_control::catalog::Catalog;
use evershard_node::Usage;
use evershard_node::replica::MetaView;
use evershard_proto::v1::import_service_server::ImportService;
use evershard_proto::v1::{CheckImportReply, CheckImportRequest};
use tonic::{Request, Response, Status};

use crate::access::Tenant;
use crate::service_macro::service;

#[derive(new)]
pub(crate) struct ImportHandler {
    view: Arc<MetaView>,
    catalog: Arc<Catalog>,
    usage: Arc<Usage>,
}

service!(
    impl ImportService for ImportHandler {
        async fn check_import(
            &self,
            request: Request<CheckImportRequest>,
        ) -> Result<Response<CheckImportReply>, Status> {
            let tenant = Tenant::of(&request);
            let CheckImportRequest { definition, rows } = request.into_inner();
            let mut definition = definition.unwrap_or_default();
            tenant.qualify(&mut definition.name)?;
            let schema = self.catalog.try_create(&definition)?;
            if !tenant.scope.is_all() {
                let bytes = rows.saturating_mul(4 * schema.shape().floats() as u64);
                let state = self.view.meta_state();
                self.usage.prepare_check(&state, &definition.name).await?;
                self.usage.check_growth(&state, &definition.name, bytes)?;
            }
            Ok(Response::new(CheckImportReply {}))
        }
    }
);
