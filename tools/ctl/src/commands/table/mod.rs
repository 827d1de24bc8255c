//! `evershardctl table ...`.

mod clear;
mod drop;
mod forget;
mod get;
mod import;
mod list;
mod non_finite;
mod scan;
mod set_optimizer;
mod show;

use std::process::ExitCode;

use clap::Subcommand;
use evershard::Client;
use evershard_checkpoint::name::is_internal;
use evershard_proto::v1::{Routing, TableDefinition, TableDescription};

use crate::cli::Global;
use crate::commands::status::ClusterView;
use crate::error::CtlError;
pub(crate) use show::{definition_of, plain};

/// Manage tables and their rows.
#[derive(Debug, Subcommand)]
pub(crate) enum TableCommand {
    /// Show every table.
    #[command(
        after_help = "Example:\n  evershardctl table list --output json | jq '.tables[] | {name, rows}'"
    )]
    List,
    /// Show a table's optimizer, initialiser, size and sources of non-finite pushes.
    #[command(after_help = "\
Non-finite values are counted by session or rank (up to 64), with the last 16 events. The counts reset on
restart, include each rejected attempt, and trust what clients report.

Example:
  evershardctl table show items
  evershardctl table show items --output json | jq .non_finite_counts.sources")]
    Show {
        /// The table's name.
        table: String,
    },
    /// Show one row, and whether it was ever pushed.
    Get(get::GetArgs),
    Scan(scan::ScanArgs),
    Import(import::ImportArgs),
    SetOptimizer(set_optimizer::SetOptimizerArgs),
    Forget(forget::ForgetArgs),
    /// Remove all rows but keep the table definition. Later pulls return initial values.
    #[command(after_help = "Example:\n  evershardctl table clear items --yes")]
    Clear {
        /// The table's name.
        table: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
    /// Drop a table, with its rows and their optimizer state.
    #[command(after_help = "Example:\n  evershardctl table drop items --yes")]
    Drop {
        /// The table's name.
        table: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) async fn run(global: &Global, command: &TableCommand) -> Result<ExitCode, CtlError> {
    match command {
        TableCommand::List => list::run(global).await,
        TableCommand::Show { table } => show::run(global, table).await,
        TableCommand::Get(args) => get::run(global, args).await,
        TableCommand::Scan(args) => scan::run(global, args).await,
        TableCommand::Import(args) => import::run(global, args).await,
        TableCommand::SetOptimizer(args) => set_optimizer::run(global, args).await,
        TableCommand::Forget(args) => forget::run(global, args).await,
        TableCommand::Clear { table, yes } => clear::run(global, table, *yes).await,
        TableCommand::Drop { table, yes } => drop::run(global, table, *yes).await,
    }
}

/// The client that workers use, for what goes through sessions or reads many rows.
async fn connect(global: &Global) -> Result<Client, CtlError> {
    Ok(global.client(&global.endpoints.join(",")).await?)
}

/// "1200 rows", for who is asked whether they may go.
async fn rows_in_words(global: &Global, number: u32) -> Result<String, CtlError> {
    let view = ClusterView::gather(global, false).await?;
    let table = view.tables.iter().find(|table| table.number == number);
    Ok(match table {
        Some(table) if table.counted => format!("{} rows", table.rows),
        Some(table) => format!("at least {} rows", table.rows),
        None => "all its rows".to_owned(),
    })
}

/// The table of this name.
pub(crate) fn find<'a>(
    routing: &'a Routing,
    name: &str,
) -> Result<(&'a TableDescription, &'a TableDefinition), CtlError> {
    let named = |table: &'a TableDescription| table.definition.as_ref().map(|definition| (table, definition));
    let mut tables = routing.tables.iter().filter_map(named);
    tables.find(|(_, definition)| definition.name == name).ok_or_else(|| {
        let names = routing.tables.iter().filter_map(named).map(|(_, d)| d.name.as_str());
        let names: Vec<&str> = names.filter(|name| !is_internal(name)).collect();
        let existing = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        CtlError::Unknown { what: "table", name: name.to_owned(), existing }
    })
}
