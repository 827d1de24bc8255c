//! Keeps other writers from the tables of a job. For `evershardctl`; not a stable interface.

use evershard_proto::v1::GuardTablesRequest;

use crate::job_call::call;
use crate::{Error, Worker};

impl Worker {
    /// Lets only this job's workers write to these tables.
    #[doc(hidden)]
    pub async fn guard_tables(&self, tables: &[u32]) -> Result<(), Error> {
        let inner = &self.client().inner;
        let request = &GuardTablesRequest { worker: Some(self.identity()), tables: tables.to_vec() };
        call(inner, "guard tables", |mut client| async move { client.guard_tables(request.clone()).await })
            .await
            .map(drop)
    }
}
