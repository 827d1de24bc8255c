//! `evershardctl checkpoint diff`.

mod compare;
mod findings;
mod live;
mod page;
mod plots;
mod report;
mod schema;
mod text;

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;

use clap::Args;
use evershard_checkpoint::diff::Side;
use evershard_checkpoint::forget;
use evershard_checkpoint::manifest::Content;
use evershard_checkpoint::name::{BadName, CheckpointName};
use evershard_checkpoint::reader::Batch;
use evershard_checkpoint::target::Target;
use evershard_proto::namespace::Scope;

use super::patience;
use crate::cli::{Global, Output};
use crate::error::CtlError;
use crate::output;
use compare::Wanted;
use live::Temporary;
use report::Report;

const LIVE: &str = "@live";

/// Compare two versions of a model: its tables row by row, and its dense layers.
#[derive(Debug, Args)]
#[command(after_help = "\
The report begins with what is unusual. For each table and layer, it gives norms, drift, new and removed ids, values
that are not finite, and the rows that moved most. Rows are matched by id, also across rewinds, forks and wider tables.
They are equal if their weights, optimizer state and step counts are bit-identical.

Only @live needs a cluster. It takes a temporary checkpoint of the namespace under URL/comparing, and deletes it
afterwards. Layers, and the first version of a table that was restored, forked or widened, wait in TMPDIR.

Examples:
  evershardctl checkpoint diff day-1 day-2 --from file:///ckpt --html report.html
  evershardctl checkpoint diff day-2 @live --from file:///ckpt --run ranker
  evershardctl checkpoint diff day-2 day-2 --from file:///ckpt --run ranker --run-b trial
  evershardctl checkpoint diff day-1 day-1 --from file:///ckpt --from-b s3://bucket/copy --exit-code
  evershardctl checkpoint diff day-1 day-2 --from file:///ckpt --table items --output json | jq '.tables[0].changed'")]
pub(crate) struct DiffArgs {
    /// The first version: the name of a checkpoint or release, or @live for the cluster's present state.
    a: Version,
    /// The second version.
    b: Version,
    /// The directory or bucket.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Location of the second version [default: same as --from].
    #[arg(long, value_name = "URL")]
    from_b: Option<String>,
    /// Namespace of the second version [default: same as --namespace].
    #[arg(long, value_name = "NAME")]
    namespace_b: Option<Scope>,
    /// Include only the tables and layers of this run [default: a release's run, or all].
    #[arg(long, value_name = "NAME")]
    run: Option<String>,
    /// The run of the second version, such as a fork [default: same as --run].
    #[arg(long, value_name = "NAME", requires = "run")]
    run_b: Option<String>,
    /// Include only this table (repeatable), and no layers [default: all].
    #[arg(long = "table", value_name = "TABLE")]
    tables: Vec<String>,
    /// The length of each list of ids, such as the rows that moved most.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    top: u32,
    /// Also write the report to this file, as one page with plots.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Also write the text to this file, for the Python package.
    #[arg(long, value_name = "FILE", hide = true)]
    text: Option<PathBuf>,
    /// Only read all rows of both versions. It is the baseline of `make bench-diff`.
    #[arg(long, hide = true)]
    read_only: bool,
    /// Exit with code 1 if the versions differ.
    #[arg(long)]
    exit_code: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Version {
    Checkpoint(CheckpointName),
    Live,
}

impl FromStr for Version {
    type Err = BadName;

    fn from_str(text: &str) -> Result<Self, BadName> {
        if text == LIVE { Ok(Version::Live) } else { text.parse().map(Version::Checkpoint) }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Version::Checkpoint(name) => name.fmt(f),
            Version::Live => f.write_str(LIVE),
        }
    }
}

pub(crate) async fn run(global: &Global, args: &DiffArgs) -> Result<ExitCode, CtlError> {
    args.html.as_deref().map(require_folder).transpose()?;
    let mut temporaries = Vec::new();
    let compared = tokio::select! {
        biased;
        () = live::interrupted(), if args.a == Version::Live || args.b == Version::Live => {
            Err(CtlError::Stopped { look: "there is no report" })
        }
        compared = Box::pin(make(global, args, &mut temporaries)) => compared,
    };
    for temporary in temporaries {
        temporary.remove().await;
    }
    let report = compared?;
    super::warn_incomplete(&report.a, &report.incomplete_a);
    super::warn_incomplete(&report.b, &report.incomplete_b);
    match global.output {
        Output::Json => output::json(&report)?,
        Output::Table => output::text_line(&text::render(&report))?,
    }
    if let Some(path) = &args.text {
        write(path, &text::render(&report))?;
    }
    if let Some(path) = &args.html {
        write(path, &page::render(&report))?;
    }
    Ok(if args.exit_code && !report.equal { ExitCode::from(1) } else { ExitCode::SUCCESS })
}

/// The caller removes the `temporaries`, also after an error or a signal.
async fn make(
    global: &Global,
    args: &DiffArgs,
    temporaries: &mut Vec<Temporary>,
) -> Result<Report, CtlError> {
    let namespace = args.namespace_b.as_ref().unwrap_or(&global.namespace).clone();
    let global_b = Global { namespace, ..global.clone() };
    let versions =
        [(global, &args.from, &args.a), (&global_b, args.from_b.as_ref().unwrap_or(&args.from), &args.b)];
    // A wrong name must not cost a checkpoint of the cluster.
    let is_swapped = args.a == Version::Live;
    let mut first = open(versions[usize::from(is_swapped)], temporaries).await?;
    let mut second = if is_swapped && args.b == Version::Live && global.namespace == global_b.namespace {
        // Opened again, because each target counts the bytes that are read from it.
        (temporaries[0].target()?, first.1.clone())
    } else {
        open(versions[usize::from(!is_swapped)], temporaries).await?
    };
    if is_swapped {
        std::mem::swap(&mut first, &mut second);
    }
    let sides = [&first, &second].map(|(target, content)| Side { target, content });
    if args.read_only {
        read_all(sides).await?;
        return Ok(Report::default());
    }
    let released = sides.map(|side| side.content.release.as_ref().map(|release| release.run.as_str()));
    let runs = match args.run.as_deref() {
        Some(run) => Some([run, args.run_b.as_deref().unwrap_or(run)]),
        None => released[0].or(released[1]).map(|run| [run, released[1].unwrap_or(run)]),
    };
    let wanted = Wanted {
        versions: [args.a.to_string(), args.b.to_string()],
        runs,
        tables: &args.tables,
        with_internal: global.shows_internal,
        top: args.top as usize,
    };
    compare::compare(sides, &wanted).await
}

async fn open(
    (global, url, version): (&Global, &String, &Version),
    temporaries: &mut Vec<Temporary>,
) -> Result<(Target, Content), CtlError> {
    let (target, name) = match version {
        Version::Checkpoint(name) => (super::open(global, url)?, name.clone()),
        Version::Live => {
            let temporary = Temporary::plan(global, url)?;
            temporaries.push(temporary.clone());
            temporary.create().await?
        }
    };
    let mut content = patience::manifest(global, &target, &name).await?;
    patience::told(&target, forget::hide(&target, &mut content)).await?;
    Ok((target, content))
}

async fn read_all(sides: [Side<'_>; 2]) -> Result<(), CtlError> {
    let mut batch = Batch::default();
    for side in sides {
        for table in &side.content.tables {
            let mut rows = side.rows(table);
            while rows.next_batch(&mut batch).await? {}
        }
    }
    Ok(())
}

/// A comparison can take long, so this is checked first.
fn require_folder(path: &Path) -> Result<(), CtlError> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    if path.is_dir() || folder.is_some_and(|folder| !folder.is_dir()) {
        let what = format!("--html needs a file in a directory that exists, not {}", path.display());
        return Err(CtlError::Usage { what });
    }
    Ok(())
}

fn write(path: &Path, text: &str) -> Result<(), CtlError> {
    let named =
        |error: std::io::Error| std::io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    Ok(std::fs::write(path, text).map_err(named)?)
}
