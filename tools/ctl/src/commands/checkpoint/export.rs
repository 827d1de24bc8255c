//! `evershardctl checkpoint export`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use evershard_checkpoint::export::{
    ExportOptions, Exported, ExportedTable, FILE_BYTES_DEFAULT, Format, Tensor, export_since,
};
use evershard_checkpoint::name::CheckpointName;
use indicatif::ProgressBar;
use serde::Serialize;

use super::patience;
use crate::cli::{Global, Output};
use crate::commands::status::bytes;
use crate::error::CtlError;
use crate::output;
use crate::progress;

/// Write a checkpoint's tables as safetensors, NumPy .npz or Parquet.
#[derive(Debug, Args)]
#[command(after_help = "\
A sparse table ITEMS becomes ITEMS.ids and ITEMS.vectors (float32, one row per id). Ids are int64 if they were
written as signed integers, and otherwise uint64. Tables named evershard.* are left out unless --table names them.
A dense tensor keeps its name and shape. --with-slots adds ITEMS.steps and optimizer state under PyTorch's names, such as
ITEMS.slots.exp_avg. Parquet output is one file per table, with columns id and vector, or value (row-major,
with the shape in the file metadata). Safetensors output larger than --file-bytes is split into several files
with an index. Ids are unordered. Existing files are never overwritten. No cluster is needed.

Writing npz or dense Parquet temporarily needs twice a table's size on disk. With --since, sparse tables are
read from the newer deltas alone, except across a newer base, a clear or a restore. A restored or recreated
table may be written whole, with all earlier ids removed.

Examples:
  evershardctl checkpoint export day-1 --from file:///ckpt --out model --format safetensors
  evershardctl checkpoint export day-1 --from s3://bucket/model --out . --format npz --table items --with-slots
  python -c 'from safetensors.numpy import load_file; print(load_file(\"model/day-1.safetensors\")[\"items.vectors\"].shape)'")]
pub(crate) struct ExportArgs {
    /// The checkpoint's name.
    name: CheckpointName,
    /// The directory or bucket.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Output directory, created if missing.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Output format.
    #[arg(long, value_enum)]
    format: FormatArg,
    /// Include only this table (repeatable) [default: all].
    #[arg(long = "table", value_name = "TABLE")]
    tables: Vec<String>,
    /// Also export optimizer state and step counts.
    #[arg(long)]
    with_slots: bool,
    /// Export only rows changed since this checkpoint, plus the ids to remove first as ITEMS.removed. Dense
    /// tensors are exported in full.
    #[arg(long, value_name = "NAME")]
    since: Option<CheckpointName>,
    /// Value for randomly initialised dense tensor elements that were never updated (only a server can
    /// compute their initial values).
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    fill: Option<f32>,
    /// Maximum size of a safetensors file. A single tensor may exceed it.
    #[arg(long, value_name = "BYTES", default_value_t = FILE_BYTES_DEFAULT, value_parser = clap::value_parser!(u64).range(1..))]
    file_bytes: u64,
}

/// What to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FormatArg {
    /// For safetensors, PyTorch, Hugging Face.
    Safetensors,
    /// For NumPy.
    Npz,
    /// For pyarrow, pandas, Spark, DuckDB.
    Parquet,
}

#[derive(Debug, Serialize)]
struct ExportView<'a> {
    name: &'a str,
    files: Vec<FileView>,
    tables: Vec<TableView<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    incomplete: Vec<String>,
}

#[derive(Debug, Serialize)]
struct FileView {
    path: String,
    bytes: u64,
}

#[derive(Debug, Serialize)]
struct TableView<'a> {
    name: &'a str,
    kind: &'static str,
    rows: u64,
    tensors: Vec<TensorView<'a>>,
}

#[derive(Debug, Serialize)]
struct TensorView<'a> {
    name: &'a str,
    dtype: &'static str,
    shape: &'a [u64],
}

fn view<'a>(name: &'a CheckpointName, done: &'a Exported) -> ExportView<'a> {
    let tensor = |tensor: &'a Tensor| TensorView {
        name: &tensor.name,
        dtype: tensor.dtype.name(),
        shape: &tensor.shape,
    };
    let table = |table: &'a ExportedTable| TableView {
        name: &table.name,
        kind: if table.is_dense { "dense" } else { "sparse" },
        rows: table.rows,
        tensors: table.tensors.iter().map(tensor).collect(),
    };
    let file = |(path, bytes): &(PathBuf, u64)| FileView { path: path.display().to_string(), bytes: *bytes };
    ExportView {
        name: name.as_str(),
        files: done.files.iter().map(file).collect(),
        tables: done.tables.iter().map(table).collect(),
        incomplete: Vec::new(),
    }
}

pub(crate) async fn run(global: &Global, args: &ExportArgs) -> Result<ExitCode, CtlError> {
    let target = super::open(global, &args.from)?;
    let content = patience::readable(global, &target, &args.name).await?;
    let since = match &args.since {
        Some(name) => Some(patience::manifest(global, &target, name).await?),
        None => None,
    };
    let options = ExportOptions {
        format: match args.format {
            FormatArg::Safetensors => Format::Safetensors,
            FormatArg::Npz => Format::Npz,
            FormatArg::Parquet => Format::Parquet,
        },
        tables: args.tables.clone(),
        with_slots: args.with_slots,
        fill: args.fill,
        file_bytes_max: args.file_bytes,
    };
    let is_wanted = |name: &String| args.tables.is_empty() || args.tables.contains(name);
    let rows = content.tables.iter().filter(|table| is_wanted(&table.name)).map(|table| table.rows).sum();
    // Shown on a terminal only.
    let bar = ProgressBar::new(rows);
    bar.set_style(progress::style("{bar:40} {pos} of {len} rows{speed}"));
    let done =
        export_since(&target, &content, since.as_ref(), &args.out, &options, |rows| bar.inc(rows)).await;
    bar.finish_and_clear();
    let done = done?;
    let view = ExportView { incomplete: content.incomplete_jobs(), ..view(&args.name, &done) };
    super::warn_incomplete(view.name, &view.incomplete);
    if global.output == Output::Json {
        output::json(&view)?;
        return Ok(ExitCode::SUCCESS);
    }
    output::print(&output::table(
        ["tensor", "dtype", "shape"],
        view.tables.iter().flat_map(|table| &table.tensors).map(|tensor| {
            let sizes: Vec<String> = tensor.shape.iter().map(u64::to_string).collect();
            [tensor.name.to_owned(), tensor.dtype.to_owned(), format!("[{}]", sizes.join(", "))]
        }),
    ))?;
    output::text_line("")?;
    output::print(&output::table(
        ["file", "size"],
        view.files.iter().map(|file| [file.path.clone(), bytes(file.bytes)]),
    ))?;
    if let Some(job) = content.jobs.iter().find(|job| !job.local_states.is_empty() && !job.incomplete) {
        eprintln!(
            "\nThese files have the tables, but no usable dense layers. For a run's whole model, call \
             evershard.torch.load(URL, {:?}, model, checkpoint={:?})",
            job.name, view.name
        );
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use evershard_checkpoint::export::Dtype;

    #[test]
    fn the_json_has_the_stable_shape() {
        let tensor =
            |name: &str, dtype, shape: &[u64]| Tensor { name: name.into(), dtype, shape: shape.to_vec() };
        let tensors =
            vec![tensor("items.ids", Dtype::U64, &[3]), tensor("items.vectors", Dtype::F32, &[3, 2])];
        let tables = vec![ExportedTable { name: "items".into(), is_dense: false, rows: 3, tensors }];
        let done = Exported { files: vec![("out/a.npz".into(), 9)], tables };
        let json = serde_json::to_string(&view(&"a".parse().unwrap(), &done)).unwrap();
        let expected = r#"{"name":"a","files":[{"path":"out/a.npz","bytes":9}],"tables":[{"name":"items","kind":"sparse","rows":3,"tensors":[{"name":"items.ids","dtype":"uint64","shape":[3]},{"name":"items.vectors","dtype":"float32","shape":[3,2]}]}]}"#;
        assert_eq!(json, expected);
    }
}
