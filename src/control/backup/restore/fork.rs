//! Restores one run of a checkpoint under another name.

use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::reader::Description;
use evershard_node::error::RequestError;
use evershard_process::random_id;
use evershard_proto::namespace::Scope;
use evershard_proto::run::is_named_for;
use evershard_proto::state_table::{Note, table_of};
use evershard_proto::v1::{
    ErrorKind, ForkJobRequest, LocalStates, NamespaceRestore, RestoreCheckpointRequest, RestoreDone, SwapRun,
};
use prost::Message;
use serde_json::json;

use super::context::Order;
use super::filling::RestoreEvents;
use super::plan::corrupt;
use super::{Restorer, jobs_of, namespace, release};
use crate::backup::forgetting::Route;
use crate::backup::target::target_error;

fn refused(fork: &ForkJobRequest, why: &str) -> RequestError {
    RequestError::new(ErrorKind::Invalid, format!("cannot fork run {:?}: {why}", fork.source))
}

impl Restorer {
    /// `request` has the location of a checkpoint of `saved`, which is the `source` namespace or the whole cluster. The copy is in
    /// the namespace of `swap`. `None` after a dry run.
    pub(crate) async fn restore_fork(
        &self,
        (saved, source): (&Scope, &Scope),
        (fork, swap): (&ForkJobRequest, SwapRun),
        mut request: RestoreCheckpointRequest,
        events: &RestoreEvents,
    ) -> Result<Option<RestoreDone>, RequestError> {
        request.no_schedules = true;
        let (target, restoring) = self.open(&request).await?;
        let scope = Scope::of(&swap.name);
        let mut plan = self.plan(&target, &request, Route { saved, source, destination: &scope }).await?;
        namespace::adopt(&mut plan.content, saved, source)?;
        plan.content.jobs.retain(|job| job.name == fork.source);
        let state_table = table_of(&fork.source).ok_or_else(|| refused(fork, "its name is too long"))?;
        let lacks = |what: &str| refused(fork, &format!("checkpoint {} lacks {what}", request.name));
        let then = plan.content.jobs.first().ok_or_else(|| lacks("it"))?;
        let described = Description::read(&target, &plan.content, &state_table, then.clock()).await;
        let described = described.map_err(|error| target_error(&error))?.filter(|_| !then.incomplete);
        let described = described.ok_or_else(|| lacks("its layers"))?;
        let mut names = new_names(&described, fork, scope == *source)?;
        let new_state_table =
            table_of(&fork.name).ok_or_else(|| refused(fork, "the new name is too long"))?;
        let mut tables = plan.content.tables.iter();
        let number = tables.find(|table| table.name == state_table).map_or(0, |table| table.number);
        plan.notes = Some((number, notes(&described, fork)));
        plan.copy_of.clone_from(&fork.source);
        names.push((state_table, new_state_table.clone()));
        rename_tables(&mut plan.content, &names).map_err(|table| lacks(&format!("table {table:?}")))?;
        rename_job(&mut plan.content, &fork.name, &new_state_table)?;
        namespace::adopt(&mut plan.content, &scope, &scope)?;
        request.tables = names.into_iter().map(|(_, new)| new).collect();
        namespace::check_quota(&self.view.meta_state(), &scope, &plan.reports(), 1)?;
        let order = Order { request: &request, target: &target, plan: &plan, events, unattended: None };
        let whole = NamespaceRestore { fork: Some(swap), ..jobs_of(&scope) };
        let done = self.restore_tables(order, Some(whole), None).await?;
        release(restoring).await;
        Ok(done)
    }
}

/// The tables to copy, and their new names. Within a namespace, the copy shares those that the run only reads.
fn new_names(
    described: &Description,
    fork: &ForkJobRequest,
    is_same_namespace: bool,
) -> Result<Vec<(String, String)>, RequestError> {
    let mut names = Vec::new();
    for table in &described.tables {
        if !is_same_namespace || is_named_for(table, &fork.source) {
            names.push((table.clone(), described.name_in_copy(table, &fork.name)));
        } else if !described.read_only.contains(table) {
            let why = format!(
                "the copy would also train table {table:?}, which lacks the run's name. Fork into another namespace"
            );
            return Err(refused(fork, &why));
        }
    }
    Ok(names)
}

fn notes(described: &Description, fork: &ForkJobRequest) -> Vec<(Note, String)> {
    let identity = json!({ "id": format!("{:016x}", random_id()), "launch_ids": fork.launch_ids });
    let mut notes = vec![
        (Note::Identity, identity.to_string()),
        (Note::Description, json!(described.of_copy(&fork.name)).to_string()),
    ];
    notes.extend([Note::Left, Note::Task, Note::Next].map(|note| (note, "{}".to_owned())));
    notes
}

/// Leaves only these tables. The error is a name that the checkpoint lacks.
fn rename_tables<'a>(content: &mut Content, names: &'a [(String, String)]) -> Result<(), &'a str> {
    if let Some((old, _)) =
        names.iter().find(|(old, _)| content.tables.iter().all(|table| table.name != *old))
    {
        return Err(old);
    }
    content.tables.retain_mut(|table| {
        let renamed = names.iter().find(|(old, _)| *old == table.name);
        renamed.inspect(|(_, new)| table.name.clone_from(new)).is_some()
    });
    Ok(())
}

fn rename_job(content: &mut Content, name: &str, state_table: &str) -> Result<(), RequestError> {
    for job in &mut content.jobs {
        let mut local =
            LocalStates::decode(&job.local_states[..]).map_err(|error| corrupt(&job.name, &error))?;
        local.states.iter_mut().for_each(|state| state_table.clone_into(&mut state.table));
        job.local_states = local.encode_to_vec();
        name.clone_into(&mut job.name);
    }
    Ok(())
}
