//! `evershardctl job remove JOB`.

use std::process::ExitCode;

use evershard_proto::JOB_NUMBER_METADATA;
use evershard_proto::v1::RemoveJobRequest;
use serde_json::json;
use tonic::Request;

use crate::cli::{Global, Output};
use crate::confirm::{announce, confirm};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;

pub(crate) async fn run(global: &Global, name: &str, yes: bool) -> Result<ExitCode, CtlError> {
    let mut connection = Connection::open(global).await?;
    let job = super::find(&connection, name).await?;
    announce(&connection.routing, Some(&global.namespace));
    if !yes {
        eprintln!("job {name} has these workers: {}; clocks and cursors will be forgotten", job.head_count());
        confirm("remove it?")?;
        connection.begin_anew();
    }
    remove(&connection, name, job.number).await?;
    match global.output {
        Output::Json => output::json(&json!({ "removed": name }))?,
        Output::Table => eprintln!("job {name} is removed"),
    }
    Ok(ExitCode::SUCCESS)
}

/// With the number, a retry cannot remove a new job of the same name.
pub(crate) async fn remove(connection: &Connection, name: &str, number: u64) -> Result<(), CtlError> {
    connection
        .call("remove a job", |node| async move {
            let mut request = Request::new(RemoveJobRequest { name: name.to_owned() });
            request.metadata_mut().insert(JOB_NUMBER_METADATA, number.into());
            node.jobs().remove_job(request).await
        })
        .await?;
    Ok(())
}
