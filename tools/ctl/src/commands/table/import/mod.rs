//! `evershardctl table import FILE... --table NAME`: rows of files become rows of a table.
//!
//! It walks: what the files have (`evershard_import`) -> all of it is read once and checked -> the table, created if it is not
//! there -> batches of rows, several under way. A row is set, not added to, so doing it again gives the same.

mod args;

use std::collections::VecDeque;
use std::process::ExitCode;
use std::sync::Arc;

use evershard::TensorDtype;
use evershard::fence::{Fence, Ticket};
use evershard::{Client, PullOptions, PushHandle, ScanOptions, Table, Tensor, definition};
use evershard_import::{Import, ImportBatch, ImportError, ImportOptions, ImportRows};
use evershard_proto::precision::Precision;
use evershard_proto::tensor::TensorLayout;
use evershard_proto::v1::{CheckImportRequest, NonFinitePolicy, TableDefinition};
use indicatif::{ProgressBar, ProgressDrawTarget};
use serde::Serialize;
use tokio::sync::mpsc;

pub(crate) use self::args::ImportArgs;
use self::args::OptimizerArg;
use crate::cli::{Global, Output};
use crate::confirm::{announce, confirm};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;
use crate::progress;

/// Batches that are sent and not yet acknowledged: of 1 MiB each, about.
const BATCHES_UNDER_WAY: usize = 8;
/// Batches that are read and not yet sent.
const BATCHES_READ: usize = 2;

#[derive(Debug, Serialize)]
struct ImportedView<'a> {
    name: &'a str,
    created: bool,
    rows: u64,
    shape: &'a [u64],
    dim: u64,
    /// `None` for row numbers.
    id_source: Option<&'a str>,
    vector_source: String,
    optimizer_state: bool,
    notes: Vec<String>,
    dry_run: bool,
}

impl ImportedView<'_> {
    fn explain(&self) {
        let Self { rows, dim, vector_source, .. } = self;
        let ids = self.id_source.map_or("row numbers".into(), |name| format!("'{name}'"));
        let state = if self.optimizer_state { ", with optimizer state" } else { "" };
        eprintln!("ids: {ids}; vectors: '{vector_source}'; {rows} rows of dim {dim}{state}");
        self.notes.iter().for_each(|note| eprintln!("note: {note}"));
    }
}

/// A bar on a terminal, or lines `progress STAGE DONE TOTAL`.
#[derive(Clone)]
struct Progress {
    bar: ProgressBar,
    as_lines: bool,
}

impl Progress {
    fn new(as_lines: bool) -> Self {
        let target = if as_lines { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        Progress { bar: ProgressBar::with_draw_target(None, target), as_lines }
    }

    /// `rows` is 0 while it is unknown.
    fn start(&self, stage: &'static str, rows: u64) {
        self.bar.set_style(progress::style(if rows == 0 {
            "{msg}"
        } else {
            "{msg} {bar:40} {pos} of {len} rows{speed}"
        }));
        self.bar.reset();
        self.bar.set_length(rows);
        self.bar.set_message(stage);
        self.inc(0);
    }

    fn inc(&self, rows: u64) {
        self.bar.inc(rows);
        if self.as_lines {
            eprintln!(
                "progress {} {} {}",
                self.bar.message(),
                self.bar.position(),
                self.bar.length().unwrap_or(0)
            );
        }
    }
}

/// Where the rows go.
enum Destination {
    Rows(Table),
    Blocks(Tensor),
}

impl Destination {
    fn behind(&self, fence: &Fence) -> Result<Self, evershard::Error> {
        match self {
            Destination::Rows(table) => Ok(Destination::Rows(fence.table(table))),
            Destination::Blocks(tensor) => fence.tensor(tensor).map(Destination::Blocks),
        }
    }

    async fn begin(&self, batch: &ImportBatch, has_state: bool) -> Result<PushHandle, evershard::Error> {
        match self {
            Destination::Rows(table) if has_state => table.replace_begin(&batch.ids, &batch.values).await,
            Destination::Blocks(tensor) if has_state => {
                tensor.replace_blocks_begin(&batch.ids, &batch.values).await
            }
            Destination::Rows(table) => table.assign_begin(&batch.ids, &batch.values).await,
            Destination::Blocks(tensor) => {
                let first = batch.ids.first().copied().unwrap_or(0);
                tensor.assign_blocks_begin(first, &batch.values).await
            }
        }
    }
}

/// Has the cluster check the table, the quota and the caller's role.
async fn check_with_cluster(
    connection: &Connection,
    table: &TableDefinition,
    rows: u64,
) -> Result<(), CtlError> {
    // A dry run needs no optimizer.
    let optimizer = table.optimizer.or(Some(OptimizerArg::Sgd.definition(None)));
    let request =
        &CheckImportRequest { definition: Some(TableDefinition { optimizer, ..table.clone() }), rows };
    let checked = connection.call_meta_leader("accept the import", |node| async move {
        node.imports().check_import(request.clone()).await
    });
    checked.await.map(drop)
}

/// Checks the quota for an existing sparse table, which keeps the rows that the input does not list.
async fn check_added_rows(
    global: &Global,
    connection: &mut Connection,
    import: Arc<Import>,
    definition: &TableDefinition,
) -> Result<(), CtlError> {
    connection.begin_anew();
    // Only a table without a byte quota takes this many.
    if check_with_cluster(connection, definition, u64::MAX).await.is_ok() {
        return Ok(());
    }
    let table = client(global, connection).await?.table(&definition.name).await?;
    let mut total = table.size(ScanOptions::default()).await?;
    if check_with_cluster(connection, definition, total + import.shape()[0]).await.is_ok() {
        return Ok(());
    }
    let dim = definition.dim;
    let (mut batches, reading) = read_ahead(blocking(move || import.rows(dim)).await?);
    while let Some(mut batch) = batches.recv().await {
        let options = PullOptions { want_exists: true, ..PullOptions::default() };
        let found = table.pull_with(&batch.ids, options, &mut batch.values).await?;
        total += found.exists.iter().map(|exists| u64::from(*exists == 0)).sum::<u64>();
    }
    reading.await?;
    connection.begin_anew();
    check_with_cluster(connection, definition, total).await
}

async fn client(global: &Global, connection: &Connection) -> Result<Client, CtlError> {
    let addresses: Vec<&str> = connection.nodes().map(|(_, node)| node.address.as_str()).collect();
    Ok(global.client(&addresses.join(",")).await?)
}

/// Asks before an import replaces rows, which may be trained ones.
async fn confirm_overwrite(
    global: &Global,
    connection: &Connection,
    known: &TableDefinition,
) -> Result<(), CtlError> {
    let client = client(global, connection).await?;
    let table = match known.tensor {
        None => client.table(&known.name).await?,
        Some(_) => client.tensor(&known.name).await?.table().clone(),
    };
    let rows = table.size(ScanOptions::default()).await?;
    if rows == 0 {
        return Ok(());
    }
    announce(&connection.routing, Some(&global.namespace));
    eprintln!("table {} has {rows} rows, and the import replaces those that the input lists", known.name);
    confirm("overwrite them?")
}

/// The definition of a table that is not there.
fn new_definition(args: &ImportArgs, import: &Import) -> Result<TableDefinition, CtlError> {
    if args.optimizer.is_none() && !args.dry_run {
        let what = format!(
            "there is no table {}: to create it, pass an optimizer, such as --optimizer adagrad --lr 0.05",
            args.table
        );
        return Err(CtlError::Usage { what });
    }
    let optimizer = args.optimizer.map(|optimizer| optimizer.definition(args.lr));
    if args.dense {
        TensorLayout::new(import.shape())
            .map_err(|error| ImportError::Input(format!("cannot create tensor {:?}: {error}", args.table)))?;
        return Ok(definition::dense(&args.table, import.shape(), optimizer));
    }
    let dtype = args.dtype.map_or(TensorDtype::F32, TensorDtype::from).into();
    Ok(TableDefinition { dtype, ..definition::sparse(&args.table, import.new_dim()?, optimizer) })
}

/// That the files can be this table, and nothing else is asked of it.
fn check_definition(args: &ImportArgs, import: &Import, known: &TableDefinition) -> Result<(), CtlError> {
    let table = args.table.clone();
    if let Some(optimizer) = args.optimizer
        && known.optimizer != Some(optimizer.definition(args.lr))
    {
        let what = format!(
            "table {table} exists with another optimizer: leave --optimizer out, or change it with `table set-optimizer`"
        );
        return Err(CtlError::Usage { what });
    }
    if args.dtype.is_some_and(|dtype| known.dtype() != dtype.into()) {
        return Err(CtlError::Usage {
            what: format!("table {table} exists with another dtype: leave --dtype out"),
        });
    }
    let (has, fits) = match &known.tensor {
        Some(tensor) => (format!("the shape {:?}", tensor.shape), tensor.shape == import.shape()),
        None => (format!("rows of {} values", known.dim), import.dim()? == known.dim),
    };
    if fits { Ok(()) } else { Err(CtlError::OtherShape { table, has, found: import.shape().to_vec() }) }
}

/// Runs file work off the runtime.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImportError> + Send + 'static,
) -> Result<T, ImportError> {
    tokio::task::spawn_blocking(work).await.unwrap_or(Err(ImportError::Ended))
}

pub(crate) async fn run(global: &Global, args: &ImportArgs) -> Result<ExitCode, CtlError> {
    let mut connection = Connection::open(global).await?;
    let known = super::find(&connection.routing, &args.table).ok().map(|(_, definition)| definition.clone());
    if let Some(known) = known.as_ref().filter(|_| !args.yes && !args.dry_run) {
        confirm_overwrite(global, &connection, known).await?;
    }
    let (files, dry_run) = (args.files.clone(), args.dry_run);
    let options = ImportOptions {
        table: args.table.clone(),
        array: args.array.clone(),
        ids: args.ids.clone(),
        row_numbers: args.row_numbers,
        hash_ids: args.hash_ids,
        header: args.header,
        separator: args.separator,
        quotes: args.quotes,
        skip_lines: args.skip_lines,
        skip_empty_rows: args.skip_empty_rows,
        dense: known.as_ref().map_or(args.dense, |known| known.tensor.is_some()),
        weights_only: args.weights_only,
    };
    let progress = Progress::new(args.progress_lines);
    progress.start("reading", 0);
    let import = blocking(move || Import::open_with(&files, options)).await?;
    let wanted = match &known {
        Some(known) => check_definition(args, &import, known).map(|()| known.clone())?,
        None => new_definition(args, &import)?,
    };
    let import = Arc::new(import);
    let rows = import.shape().first().copied().unwrap_or(1);
    let width = wanted.dim;
    let units = if wanted.tensor.is_some() {
        import.shape().iter().product::<u64>().div_ceil(u64::from(width.max(1)))
    } else {
        rows
    };

    connection.begin_anew();
    check_with_cluster(&connection, &wanted, units).await?;
    progress.start("checking", units);
    let (source, table, counted) = (import.clone(), wanted.clone(), progress.clone());
    let notes = blocking(move || {
        let notes = source.review(&table)?;
        let largest =
            (table.non_finite() == NonFinitePolicy::Reject).then(|| Precision::of(&table).largest());
        if source.needs_check(&table) {
            source.rows_for(&table)?.check(largest, |rows| counted.inc(rows))?;
        } else {
            counted.inc(units);
        }
        Ok(notes)
    });
    let view = ImportedView {
        name: &args.table,
        created: known.is_none() && !dry_run,
        rows,
        shape: import.shape(),
        dim: import.shape().iter().skip(1).product(),
        id_source: import.id_source(),
        vector_source: import.vector_source(),
        optimizer_state: import.has_state_for(&wanted),
        notes: notes.await?,
        dry_run,
    };
    if known.is_some() && wanted.tensor.is_none() {
        check_added_rows(global, &mut connection, import.clone(), &wanted).await?;
    }
    if global.output == Output::Table {
        progress.bar.suspend(|| view.explain());
    }
    let stored = if dry_run {
        Ok(())
    } else {
        store(global, &connection, import.clone(), wanted, &view, &progress, args.fence).await
    };
    progress.bar.finish_and_clear();
    stored?;
    match global.output {
        Output::Json => output::json(&view)?,
        Output::Table if dry_run => eprintln!("dry run: nothing was written"),
        Output::Table => {
            let created = if view.created { ", which is new" } else { "" };
            eprintln!("{rows} rows of the input were written to table {}{created}", view.name);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Creates the table if necessary, and writes the checked input to it.
async fn store(
    global: &Global,
    connection: &Connection,
    import: Arc<Import>,
    table: TableDefinition,
    view: &ImportedView<'_>,
    progress: &Progress,
    fence: Option<Ticket>,
) -> Result<(), CtlError> {
    let definition = table.clone();
    let input = import.clone();
    let rows = blocking(move || input.rows_for(&definition)).await?;

    let client = client(global, connection).await?;
    let into = match (view.created, table.tensor.is_some()) {
        (false, true) => Destination::Blocks(client.tensor(view.name).await?),
        (false, false) => Destination::Rows(client.table(view.name).await?),
        (true, true) => Destination::Blocks(client.create_tensor(table).await?),
        (true, false) => Destination::Rows(client.create_table(table).await?),
    };
    let into = match fence {
        Some(ticket) => into.behind(&Fence::new(&client, ticket))?,
        None => into,
    };
    progress.start("writing", progress.bar.length().unwrap_or(0));
    let write_all = async {
        let has_large_ids = write(rows, &into, view.optimizer_state, progress).await?;
        if has_large_ids && let Destination::Rows(table) = &into {
            table.raise_id_type(blocking(move || import.type_of_large_ids()).await?).await?;
        }
        Ok(())
    };
    let written = write_all.await;
    client.close().await;
    written
}

/// Reads on its own thread. The future tells whether the batches ended because of an error.
fn read_ahead(
    mut rows: ImportRows,
) -> (mpsc::Receiver<ImportBatch>, impl Future<Output = Result<(), ImportError>>) {
    let (read, batches) = mpsc::channel(BATCHES_READ);
    let reading = tokio::task::spawn_blocking(move || {
        let mut batch = ImportBatch::default();
        while rows.next_batch(&mut batch)? {
            if read.blocking_send(std::mem::take(&mut batch)).is_err() {
                break;
            }
        }
        Ok(())
    });
    (batches, async { reading.await.unwrap_or(Err(ImportError::Ended)) })
}

/// Keeps a few batches in flight. Returns whether an id was 2^63 or more.
async fn write(
    rows: ImportRows,
    into: &Destination,
    has_state: bool,
    progress: &Progress,
) -> Result<bool, CtlError> {
    let (mut batches, reading) = read_ahead(rows);
    let mut under_way = VecDeque::new();
    let mut has_large_ids = false;
    while let Some(batch) = batches.recv().await {
        has_large_ids |= batch.ids.iter().any(|id| id.cast_signed() < 0);
        under_way.push_back((
            into.begin(&batch, has_state).await.map_err(CtlError::NotWritten)?,
            batch.ids.len() as u64,
        ));
        if under_way.len() >= BATCHES_UNDER_WAY {
            settle(&mut under_way, progress).await?;
        }
    }
    while !under_way.is_empty() {
        settle(&mut under_way, progress).await?;
    }
    reading.await?;
    Ok(has_large_ids)
}

/// Waits for the batch that was begun first.
async fn settle(under_way: &mut VecDeque<(PushHandle, u64)>, progress: &Progress) -> Result<(), CtlError> {
    if let Some((handle, rows)) = under_way.pop_front() {
        handle.wait().await.map_err(CtlError::NotWritten)?;
        progress.inc(rows);
    }
    Ok(())
}
