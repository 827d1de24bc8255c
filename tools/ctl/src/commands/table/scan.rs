//! `evershardctl table scan TABLE`: rows as they come, so that a table of any size can be read.

use std::process::ExitCode;

use clap::Args;
use evershard::{IdType, ScanOptions, Table, TableScan};
use serde::Serialize;

use super::connect;
use crate::cli::{Global, Output};
use crate::error::CtlError;
use crate::output;

/// List stored rows, in no particular order.
#[derive(Debug, Args)]
#[command(after_help = "\
JSON output is one object per line. Pushes continue during the scan; for a point-in-time view, use `checkpoint
create` and `checkpoint export`.

Examples:
  evershardctl table scan items
  evershardctl table scan items --all --output json > items.jsonl")]
pub(crate) struct ScanArgs {
    /// The table's name.
    table: String,
    /// Maximum number of rows to print.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    /// Print all rows.
    #[arg(long, conflicts_with = "limit")]
    all: bool,
}

#[derive(Debug, Serialize)]
struct RowView<'a> {
    id: i128,
    weights: &'a [f32],
}

pub(crate) async fn run(global: &Global, args: &ScanArgs) -> Result<ExitCode, CtlError> {
    let client = connect(global).await?;
    let limit = if args.all { u64::MAX } else { args.limit };
    let scanned = async {
        let table = client.table(&args.table).await?;
        let rows_max = u32::try_from(limit).unwrap_or(0);
        print(global, &table, table.scan(ScanOptions { rows_max, ..ScanOptions::default() }), limit).await
    };
    let scanned = scanned.await;
    client.close().await;
    let left = scanned?;
    if left && !args.all {
        eprintln!("there are more rows: --all shows them, or --limit");
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether there was more than `limit`.
async fn print(global: &Global, table: &Table, mut scan: TableScan, limit: u64) -> Result<bool, CtlError> {
    let is_signed = table.definition().id_type() == IdType::Signed;
    let mut shown = 0;
    while let Some(piece) = scan.next_piece().await? {
        let mut lines = Vec::new();
        for (id, weights) in piece.ids.iter().zip(piece.values.chunks(table.dim().max(1))) {
            if shown == limit {
                if !lines.is_empty() {
                    output::text_line(&lines.join("\n"))?;
                }
                return Ok(true);
            }
            shown += 1;
            let id = if is_signed { i128::from(id.cast_signed()) } else { i128::from(*id) };
            lines.push(match global.output {
                Output::Json => {
                    serde_json::to_string(&RowView { id, weights }).map_err(std::io::Error::other)?
                }
                Output::Table => {
                    let weights: Vec<String> = weights.iter().map(f32::to_string).collect();
                    format!("{id:>20}  {}", weights.join(" "))
                }
            });
        }
        output::text_line(&lines.join("\n"))?;
    }
    if shown == 0 {
        eprintln!("table {} has no rows", table.name());
    }
    Ok(false)
}
