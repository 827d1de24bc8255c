//! Opens and fills the tables of a model together, in a few round trips. For the Python package; not a stable interface.

use std::collections::HashMap;

use evershard_proto::push_body::Operation;
use evershard_proto::v1::TableDefinition;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::batch::get_row;
use crate::pull::{PullOptions, Wanted, check_output, pull_each};
use crate::push::{self, PushOptions};
use crate::{Client, Error, Table};

const CREATED_AT_ONCE: usize = 64;

/// The sparse tables of these names, or `None` where there is none.
///
/// # Errors
/// As [`Client::table`].
pub async fn open(client: &Client, names: &[String]) -> Result<Vec<Option<Table>>, Error> {
    let routing = client.routing_with(names).await?;
    let mut by_name = HashMap::new();
    for table in &routing.tables {
        if let Some(definition) = table.definition.as_ref().filter(|definition| definition.tensor.is_none()) {
            by_name.insert(&definition.name, table);
        }
    }
    Ok(names.iter().map(|name| Some(Table::new(client.inner.clone(), by_name.get(name)?))).collect())
}

/// Creates or opens tables. A definition that is refused gives `None`.
///
/// # Errors
/// Any other of [`Client::create_table`].
pub async fn create(client: &Client, definitions: Vec<TableDefinition>) -> Result<Vec<Option<Table>>, Error> {
    let create = async |definition| match client.create_table(definition).await {
        Err(Error::Refused(_)) => Ok(None),
        created => created.map(Some),
    };
    let all = Vec::from_iter(definitions.into_iter().map(create));
    stream::iter(all).buffered(CREATED_AT_ONCE).try_collect().await
}

/// Overwrites rows of several tables, whose handles are all behind the same fence or none.
///
/// # Errors
/// As [`Table::assign`].
pub async fn assign(rows: &[(&Table, &[u64], &[f32])]) -> Result<(), Error> {
    let Some((first, ..)) = rows.first() else { return Ok(()) };
    let options = PushOptions::default();
    let contents = Vec::from_iter(
        rows.iter().map(|(table, ids, values)| table.content(Operation::Set, ids, values, options)),
    );
    push::begin(&first.bound.inner, &contents, options).await?.wait().await.map(drop)
}

/// Pulls from tables of one client. Returns a byte per id of each table: 1 if the row exists.
///
/// # Errors
/// As [`Table::pull`].
pub async fn pull_with_exists(pulls: &mut [(&Table, &[u64], &mut [f32])]) -> Result<Vec<Vec<u8>>, Error> {
    let Some(&(first, _, _)) = pulls.first() else { return Ok(Vec::new()) };
    let mut wanted = Vec::with_capacity(pulls.len());
    for &(table, ids, ref out) in &*pulls {
        check_output(ids, table.dim(), out)?;
        wanted.push(Wanted::all((table.number(), table.name()), table.dim(), ids));
    }
    let options = PullOptions { want_exists: true, ..PullOptions::default() };
    let take = |position: usize, place: usize, row: &[u8]| {
        let (table, _, out) = &mut pulls[position];
        get_row(&mut out[place * table.dim()..][..table.dim()], row);
    };
    Ok(pull_each(&first.bound.inner, &wanted, options, take).await?.exists)
}
