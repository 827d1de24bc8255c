//! `evershardctl table import FILE... --table NAME`: rows of files become rows of a table.
//!
//! It walks: what the files have (`evershard_checkpoint::import`) -> all of it is read once and checked -> the table, created if it is not
//! there -> batches of rows, several under way. A row is set, not added to, so doing it again gives the same.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{Args, ValueEnum};
use evershard::TensorDtype;
use evershard::{PushHandle, Table, Tensor, definition};
use evershard_checkpoint::import::{Import, ImportBatch, ImportError, ImportOptions, ImportRows};
use evershard_proto::shard_command::{CLUSTER_VERSION_ELASTIC_JOBS, CLUSTER_VERSION_NAMESPACES};
use evershard_proto::tensor::TensorLayout;
use evershard_proto::v1::optimizer::Kind;
use evershard_proto::v1::{
    Adagrad, Adam, AdamW, CheckImportRequest, Ftrl, NonFinitePolicy, Optimizer, RmsProp, RowwiseAdagrad, Sgd,
    TableDefinition,
};
use indicatif::{ProgressBar, ProgressDrawTarget};
use serde::Serialize;
use tokio::sync::mpsc;
use tonic::{Code, Response};

use crate::cli::{Global, Output};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;
use crate::progress;

/// Batches that are sent and not yet acknowledged: of 1 MiB each, about.
const BATCHES_UNDER_WAY: usize = 8;
/// Batches that are read and not yet sent.
const BATCHES_READ: usize = 2;

/// Import rows from files into a table.
#[derive(Debug, Args)]
#[command(
    after_help = "Reads safetensors, NumPy, torch.save, Parquet, Arrow, JSON Lines, CSV, TSV and word vectors, compressed or not.
Several files, a directory or a safetensors index make one table. Rows are numbered from 0 only if nothing in the
input could be ids. Input with several readings is refused, with the flags that choose each.

All input is checked before the first row is written. Repeating an import gives the same result.

Examples:
  evershardctl table import vectors.npy --ids ids.npy --table items --dry-run
  evershardctl table import glove.txt --hash-ids --table words --optimizer sgd
  evershardctl table import model/day-1.safetensors --table items
  evershardctl table import bert.safetensors --table words --array embeddings.word_embeddings.weight --optimizer adam --lr 0.001
  evershardctl table import part-*.parquet --table items --optimizer adagrad --lr 0.05"
)]
pub(crate) struct ImportArgs {
    /// Files or directories.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Target table. If it does not exist, it is created and --optimizer is required.
    #[arg(long, value_name = "TABLE")]
    table: String,
    /// The vectors: an array, an exported table, or columns such as x,y or d0..d63 [default: detected].
    #[arg(long, value_name = "NAME")]
    array: Option<String>,
    /// The ids: a column, an array or a file [default: detected].
    #[arg(long, value_name = "NAME")]
    ids: Option<String>,
    /// Use the row numbers, from 0, as ids.
    #[arg(long, conflicts_with_all = ["ids", "hash_ids"])]
    row_numbers: bool,
    /// Hash string keys to ids, as evershard.hash_ids does.
    #[arg(long)]
    hash_ids: bool,
    /// Whether text files start with column names [default: detected].
    #[arg(long, value_name = "BOOL")]
    header: Option<bool>,
    /// Between the cells of text files: comma, semicolon, tab, pipe, space, none or one character [default: detected].
    #[arg(long, value_name = "SEP", value_parser = separator)]
    separator: Option<u8>,
    /// Whether double quotes enclose cells [default: true, except between spaces].
    #[arg(long, value_name = "BOOL")]
    quotes: Option<bool>,
    /// Lines before the header or the data of each text file [default: detected].
    #[arg(long, value_name = "N")]
    skip_lines: Option<u64>,
    /// Skip rows of empty cells even if ids are row numbers.
    #[arg(long)]
    skip_empty_rows: bool,
    /// Report progress as lines, from which the Python package draws its bar.
    #[arg(long, hide = true, env = "EVERSHARD_PROGRESS_LINES")]
    progress_lines: bool,
    /// Do not import exported optimizer state.
    #[arg(long)]
    weights_only: bool,
    /// Check the input and report how it is read, without changing the cluster.
    #[arg(long)]
    dry_run: bool,
    /// Create a dense tensor with the array's shape instead of a sparse table.
    #[arg(long, requires = "optimizer")]
    dense: bool,
    /// Optimizer for a new table. Set other hyperparameters with `table set-optimizer`.
    #[arg(long, value_enum)]
    optimizer: Option<OptimizerArg>,
    /// Learning rate [default: 0.001 for adam and adamw, 0.1 for ftrl, else 0.01].
    #[arg(long, requires = "optimizer")]
    lr: Option<f32>,
    /// How a new table stores its weights [default: f32].
    #[arg(long, value_enum, requires = "optimizer", conflicts_with = "dense")]
    dtype: Option<DtypeArg>,
}

fn separator(text: &str) -> Result<u8, &'static str> {
    evershard_checkpoint::import::separator(text)
        .ok_or("expected comma, semicolon, tab, pipe, space, none or one ASCII character")
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum DtypeArg {
    F32,
    Bf16,
    F16,
}

impl From<DtypeArg> for TensorDtype {
    fn from(dtype: DtypeArg) -> Self {
        match dtype {
            DtypeArg::F32 => Self::F32,
            DtypeArg::Bf16 => Self::Bf16,
            DtypeArg::F16 => Self::F16,
        }
    }
}

/// How a new table is trained, with the numbers that PyTorch has by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OptimizerArg {
    Sgd,
    Adagrad,
    RowwiseAdagrad,
    Adam,
    Adamw,
    Rmsprop,
    Ftrl,
}

impl OptimizerArg {
    fn definition(self, lr: Option<f32>) -> Optimizer {
        let lr = lr.unwrap_or(match self {
            OptimizerArg::Adam | OptimizerArg::Adamw => 0.001,
            OptimizerArg::Ftrl => 0.1,
            _ => 0.01,
        });
        let kind = match self {
            OptimizerArg::Sgd => Kind::Sgd(Sgd { lr }),
            OptimizerArg::Adagrad => Kind::Adagrad(Adagrad { lr, eps: 1e-10, initial_accumulator: 0.0 }),
            OptimizerArg::RowwiseAdagrad => {
                Kind::RowwiseAdagrad(RowwiseAdagrad { lr, eps: 1e-10, initial_accumulator: 0.0 })
            }
            OptimizerArg::Adam => Kind::Adam(Adam { lr, beta1: 0.9, beta2: 0.999, eps: 1e-8 }),
            OptimizerArg::Adamw => Kind::AdamW(AdamW { lr, beta1: 0.9, beta2: 0.999, eps: 1e-8 }),
            OptimizerArg::Rmsprop => {
                Kind::RmsProp(RmsProp { lr, alpha: 0.99, eps: 1e-8, ..Default::default() })
            }
            OptimizerArg::Ftrl => Kind::Ftrl(Ftrl { lr, beta: 1.0, ..Default::default() }),
        };
        let weight_decay = if self == OptimizerArg::Adamw { 0.01 } else { 0.0 };
        Optimizer { kind: Some(kind), weight_decay, ..Default::default() }
    }
}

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

/// Has the cluster check the table, the quota and the caller's role. False if its servers are too old for that.
async fn check_with_cluster(
    connection: &Connection,
    table: &TableDefinition,
    rows: u64,
) -> Result<bool, CtlError> {
    // A dry run needs no optimizer.
    let optimizer = table.optimizer.or(Some(OptimizerArg::Sgd.definition(None)));
    let request =
        &CheckImportRequest { definition: Some(TableDefinition { optimizer, ..table.clone() }), rows };
    let may_be_old = connection.routing.cluster_version < CLUSTER_VERSION_NAMESPACES;
    let checked = connection.call_meta_leader("accept the import", |node| async move {
        match node.imports().check_import(request.clone()).await {
            // A secured server denies the methods that it does not know.
            Err(status)
                if may_be_old && matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) =>
            {
                Ok(Response::new(false))
            }
            reply => reply.map(|_| Response::new(true)),
        }
    });
    Ok(checked.await?.0)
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
    Ok(TableDefinition { dtype, ..definition::sparse(&args.table, import.dim()?, optimizer) })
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
    let mut import = blocking(move || Import::open_with(&files, options)).await?;
    let wanted = match &known {
        Some(known) => check_definition(args, &import, known).map(|()| known.clone())?,
        None => new_definition(args, &import)?,
    };
    if connection.routing.cluster_version < CLUSTER_VERSION_ELASTIC_JOBS && import.has_state_for(&wanted) {
        import.skip_state("run `evershardctl cluster raise-version` first");
    }
    let import = Arc::new(import);
    let rows = import.shape().first().copied().unwrap_or(1);
    let width = wanted.dim;
    let units = if wanted.tensor.is_some() {
        import.shape().iter().product::<u64>().div_ceil(u64::from(width.max(1)))
    } else {
        rows
    };

    connection.begin_anew();
    let is_checked = check_with_cluster(&connection, &wanted, units).await?;
    progress.start("checking", units);
    let (source, table, counted) = (import.clone(), wanted.clone(), progress.clone());
    let notes = blocking(move || {
        let mut notes = source.review(&table)?;
        notes.extend(
            (dry_run && !is_checked)
                .then(|| "the servers did not check the table or your role: upgrade the cluster".into()),
        );
        if source.needs_check(&table) {
            source
                .rows_for(&table)?
                .check(table.non_finite() == NonFinitePolicy::Reject, |rows| counted.inc(rows))?;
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
    if global.output == Output::Table {
        progress.bar.suspend(|| view.explain());
    }
    let stored = if dry_run {
        Ok(())
    } else {
        store(global, &connection, import.clone(), wanted, &view, &progress).await
    };
    progress.bar.finish_and_clear();
    stored?;
    match global.output {
        Output::Json => output::json(&view)?,
        Output::Table if dry_run => eprintln!("dry run: nothing was written"),
        Output::Table => {
            let created = if view.created { ", which is new" } else { "" };
            eprintln!("{rows} rows are in table {}{created}", view.name);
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
) -> Result<(), CtlError> {
    let definition = table.clone();
    let rows = blocking(move || import.rows_for(&definition)).await?;

    let addresses: Vec<&str> = connection.nodes().map(|(_, node)| node.address.as_str()).collect();
    let client = global.client(&addresses.join(",")).await?;
    let into = match (view.created, table.tensor.is_some()) {
        (false, true) => Destination::Blocks(client.tensor(view.name).await?),
        (false, false) => Destination::Rows(client.table(view.name).await?),
        (true, true) => Destination::Blocks(client.create_tensor(table).await?),
        (true, false) => Destination::Rows(client.create_table(table).await?),
    };
    progress.start("writing", progress.bar.length().unwrap_or(0));
    let written = write(rows, &into, view.optimizer_state, progress).await;
    client.close().await;
    written
}

/// Reads on a thread of its own, and has a few batches under way.
async fn write(
    mut rows: ImportRows,
    into: &Destination,
    has_state: bool,
    progress: &Progress,
) -> Result<(), CtlError> {
    let (read, mut batches) = mpsc::channel(BATCHES_READ);
    let reading = tokio::task::spawn_blocking(move || {
        let mut batch = ImportBatch::default();
        while rows.next_batch(&mut batch)? {
            if read.blocking_send(std::mem::take(&mut batch)).is_err() {
                break;
            }
        }
        Ok(())
    });
    let mut under_way = VecDeque::new();
    while let Some(batch) = batches.recv().await {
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
    Ok(reading.await.unwrap_or(Err(ImportError::Ended))?)
}

/// Waits for the batch that was begun first.
async fn settle(under_way: &mut VecDeque<(PushHandle, u64)>, progress: &Progress) -> Result<(), CtlError> {
    if let Some((handle, rows)) = under_way.pop_front() {
        handle.wait().await.map_err(CtlError::NotWritten)?;
        progress.inc(rows);
    }
    Ok(())
}
