//! `evershardctl top`: looks at the cluster every second, and shows what moves.
//!
//! A look asks every node for its status and its metrics (`look`); two looks make rates (`view`); what fits the terminal is drawn
//! (`frame`, `screen`). While a look is under way keys are heard: it ends at once.

mod frame;
mod look;
mod metrics;
mod screen;
mod view;

use std::io::{IsTerminal, stdout};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cli::{Global, Output};
use crate::error::CtlError;
use crate::output;
use look::Look;
use screen::{Input, Screen};
use view::TopView;

/// A node that does not answer must not hold up the view for longer.
const LOOK_SECONDS_MAX: u64 = 3;

/// Nodes, shards and jobs, live: who leads, who lags, how much is pushed and pulled.
#[derive(Debug, Args)]
#[command(after_help = "\
Press q, Esc or Ctrl-C to quit. Prints a single frame when writing to a pipe or file, or with --output json.

Examples:
  evershardctl top
  evershardctl top --once --output json | jq '[.nodes[].pushes_per_s] | add'")]
pub(crate) struct TopArgs {
    /// Print one frame and exit.
    #[arg(long)]
    once: bool,
    /// Refresh interval.
    #[arg(long, value_name = "SECONDS", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=3600))]
    every: u64,
}

pub(crate) async fn run(global: &Global, args: &TopArgs) -> Result<ExitCode, CtlError> {
    let every = Duration::from_secs(args.every);
    let first = Look::take(global).await?;
    if !args.once && global.output == Output::Table && stdout().is_terminal() {
        return live(global, every, first).await;
    }
    sleep(every).await;
    let second = Look::take(global).await?;
    let view = TopView::of(&second, Some(&first));
    match global.output {
        Output::Json => output::json(&view)?,
        Output::Table => output::text_line(&frame::lines(&view, usize::MAX).join("\n"))?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn live(global: &Global, every: Duration, first: Look) -> Result<ExitCode, CtlError> {
    let quick = Global { timeout: global.timeout.min(LOOK_SECONDS_MAX), ..global.clone() };
    let mut screen = Screen::enter()?;
    let mut shown = TopView::of(&first, None);
    let mut last = first;
    let mut next = Instant::now() + every;
    loop {
        screen.draw(&shown)?;
        let due = next;
        let looked = async {
            sleep_until(due).await;
            Look::take(&quick).await
        };
        tokio::pin!(looked);
        let looked = loop {
            tokio::select! {
                looked = &mut looked => break looked,
                input = screen.input() => match input {
                    Input::End => return Ok(ExitCode::SUCCESS),
                    Input::Redraw => screen.draw(&shown)?,
                },
            }
        };
        next = Instant::now().max(next + every);
        match looked {
            Ok(look) => {
                shown = TopView::of(&look, Some(&last));
                last = look;
            }
            Err(error) => shown.problem = Some(error.to_string()),
        }
    }
}
