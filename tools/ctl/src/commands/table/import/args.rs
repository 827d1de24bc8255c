//! The flags of `evershardctl table import`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use evershard::TensorDtype;
use evershard_proto::v1::optimizer::Kind;
use evershard_proto::v1::{Adagrad, Adam, AdamW, Ftrl, Optimizer, RmsProp, RowwiseAdagrad, Sgd};

/// Import rows from files into a table.
#[derive(Debug, Args)]
#[command(
    after_help = "Reads safetensors, NumPy, torch.save, Parquet, Arrow, JSON Lines, CSV, TSV and word vectors, compressed or not.
Several files, a directory or a safetensors index make one table. Rows are numbered from 0 only if nothing in the
input could be ids. Input with several readings is refused, with the flags that choose each.

All input is checked before the first row is written. Repeating an import gives the same result.

Text is UTF-8, or UTF-16 with a byte order mark. Without a header, the columns are c1, c2 and so on. A line
that starts with # is a comment, unless it could be a row or names the columns. A cell can hold a vector as
[0.5, 1], [[0.5 1]], {0.5,1}, tensor([0.5, 1]) or 0.5;1.0. Decimal commas are read, but 1,234 is refused
unless another value shows that the mark is decimal. Parquet may use any codec but LZO. Names in a torch.save
file are joined: model.emb.weight.

The vectors are the array or exported table named like --table, a list column `vector`, or the only candidate.
Numbered columns are read in numeric order. Negative ids are read as two's complement. Float ids that may have
been rounded, and keys such as 007 and 7 that are one number, are refused. --hash-ids does not trim spaces,
and hashes a UUID as its lower-case text with hyphens. A dense tensor needs each row number once as an id.

Directories are read recursively, part-2 before part-10. Each part uses its own ids, or those of a file beside
it with the same number: ids_3.npy for vectors_3.npy. Row numbers continue across parts. Names that start with
. or _ are ignored, except for exported tables, and other files that are not data are reported as skipped.

Limits: a line has at most 4 MiB, and a pickle 32 MiB without its tensor data. A Parquet page may exceed 128
MiB if the footer confirms its size, but the lengths of its delta-encoded strings may not. TMPDIR needs 8
bytes per id, and 4 per value for each of Fortran order, one column per dimension, and a dense tensor with
ids. It also takes unpacked bzip2, xz, compressed binary files, Parquet pages above 16 MiB and categorical
dictionaries.

--separator does not apply to an --ids file.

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
    pub(super) files: Vec<PathBuf>,
    /// Target table. If it does not exist, it is created and --optimizer is required.
    #[arg(long, value_name = "TABLE")]
    pub(super) table: String,
    /// The vectors: an array, an exported table, or columns such as x,y or d0..d63 [default: detected].
    #[arg(long, value_name = "NAME")]
    pub(super) array: Option<String>,
    /// The ids: a column, an array or a file [default: detected].
    #[arg(long, value_name = "NAME")]
    pub(super) ids: Option<String>,
    /// Use the row numbers, from 0, as ids.
    #[arg(long, conflicts_with_all = ["ids", "hash_ids"])]
    pub(super) row_numbers: bool,
    /// Hash string keys to ids, as evershard.hash_ids does.
    #[arg(long)]
    pub(super) hash_ids: bool,
    /// Whether text files start with column names [default: detected].
    #[arg(long, value_name = "BOOL")]
    pub(super) header: Option<bool>,
    /// Between the cells of text files: comma, semicolon, tab, pipe, space, none or one character [default: detected].
    #[arg(long, value_name = "SEP", value_parser = separator)]
    pub(super) separator: Option<u8>,
    /// Whether double quotes enclose cells [default: true, except between spaces].
    #[arg(long, value_name = "BOOL")]
    pub(super) quotes: Option<bool>,
    /// Lines before the header or the data of each text file [default: detected].
    #[arg(long, value_name = "N")]
    pub(super) skip_lines: Option<u64>,
    /// Skip rows of empty cells even if ids are row numbers.
    #[arg(long)]
    pub(super) skip_empty_rows: bool,
    /// Report progress as lines, from which the Python package draws its bar.
    #[arg(long, hide = true, env = "EVERSHARD_PROGRESS_LINES")]
    pub(super) progress_lines: bool,
    /// The worker with which the writes end. The Python package sets it.
    #[arg(long, hide = true, env = "_EST_FENCE")]
    pub(super) fence: Option<evershard::fence::Ticket>,
    /// Do not import exported optimizer state.
    #[arg(long)]
    pub(super) weights_only: bool,
    /// Skip the confirmation prompt, which a table that has rows needs.
    #[arg(long)]
    pub(super) yes: bool,
    /// Check the input and report how it is read, without changing the cluster.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Create a dense tensor with the array's shape instead of a sparse table.
    #[arg(long, requires = "optimizer")]
    pub(super) dense: bool,
    /// Optimizer for a new table. Set other hyperparameters with `table set-optimizer`.
    #[arg(long, value_enum)]
    pub(super) optimizer: Option<OptimizerArg>,
    /// Learning rate [default: 0.001 for adam and adamw, 0.1 for ftrl, else 0.01].
    #[arg(long, requires = "optimizer")]
    pub(super) lr: Option<f32>,
    /// How a new table stores its weights [default: f32].
    #[arg(long, value_enum, requires = "optimizer", conflicts_with = "dense")]
    pub(super) dtype: Option<DtypeArg>,
}

fn separator(text: &str) -> Result<u8, &'static str> {
    evershard_import::separator(text)
        .ok_or("expected comma, semicolon, tab, pipe, space, none or one ASCII character")
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum DtypeArg {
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
pub(super) enum OptimizerArg {
    Sgd,
    Adagrad,
    RowwiseAdagrad,
    Adam,
    Adamw,
    Rmsprop,
    Ftrl,
}

impl OptimizerArg {
    pub(super) fn definition(self, lr: Option<f32>) -> Optimizer {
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
