//! Sends a placement change to the meta leader, follows its progress and prints the result.
//!
//! The cluster carries out a recorded change by itself, so leaving early never stops one.

mod estimate;
pub(crate) mod goal;
mod view;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use evershard_proto::v1::change_placement_request::Change;
use evershard_proto::v1::{ChangePlacementRequest, GetPlacementRequest, Placement, Routing};
use indicatif::HumanDuration;
use tokio::time::{Instant, sleep};

use crate::cli::{Global, Output};
use crate::connection::Connection;
use crate::error::CtlError;
use crate::output;
use estimate::Estimate;
use goal::{Goal, Progress, Watchdog};
use view::PlacementView;

const POLL: Duration = Duration::from_millis(250);
/// Progress is printed when it changes, and at least this often.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Flags shared by the commands that change placement.
#[derive(Debug, Args)]
pub(crate) struct ChangeFlags {
    /// Cancel the operation. Finished moves are not undone.
    #[arg(long)]
    pub(crate) cancel: bool,
    /// Return once the cluster has recorded the change.
    #[arg(long, conflicts_with = "cancel")]
    no_wait: bool,
}

/// One command's connection to the meta leader.
pub(crate) struct Operation {
    connection: Connection,
    placement: Placement,
    output: Output,
    /// The command line without flags, such as `node drain 3`.
    command: String,
}

impl Operation {
    /// Connects and reads the current placement.
    pub(crate) async fn open(global: &Global, command: String) -> Result<Self, CtlError> {
        let connection = Connection::open(global).await?;
        let mut operation =
            Operation { connection, placement: Placement::default(), output: global.output, command };
        operation.poll().await?;
        Ok(operation)
    }

    /// The meta leader's routing table.
    pub(crate) fn routing(&self) -> &Routing {
        &self.connection.routing
    }

    /// As of the last reply.
    pub(crate) fn placement(&self) -> &Placement {
        &self.placement
    }

    /// Fails unless the node is a member of the cluster.
    pub(crate) fn expect_node(&self, id: u64) -> Result<(), CtlError> {
        if self.connection.node(id).is_some() {
            return Ok(());
        }
        let existing: Vec<String> = self.connection.nodes().map(|(id, _)| id.to_string()).collect();
        Err(CtlError::Unknown { what: "node", name: id.to_string(), existing: existing.join(", ") })
    }

    /// Prints the running and planned moves without changing anything.
    pub(crate) fn show(&self) -> Result<ExitCode, CtlError> {
        self.print("dry-run", || PlacementView::of(&self.placement).to_text())
    }

    /// Sends the change that cancels this command.
    pub(crate) async fn cancel(mut self, change: Change) -> Result<ExitCode, CtlError> {
        self.send(change).await?;
        self.print("cancelled", || format!("{}: cancelled", self.command))
    }

    /// Sends a change and, without `--no-wait`, follows it until the goal is reached.
    pub(crate) async fn start(
        mut self,
        change: Change,
        goal: &impl Goal,
        flags: &ChangeFlags,
    ) -> Result<ExitCode, CtlError> {
        self.send(change).await?;
        if flags.no_wait {
            self.placement.obstacles.iter().for_each(|obstacle| eprintln!("obstacle: {obstacle}"));
            return self.print("started", || format!("{}: started", self.command));
        }
        let command = self.command.clone();
        tokio::select! {
            // Installs the signal handler before the first progress line.
            biased;
            Ok(()) = tokio::signal::ctrl_c() => return Err(CtlError::Detached { command }),
            followed = self.follow(goal) => followed?,
        }
        self.print("done", || format!("{command}: done"))
    }

    async fn follow(&mut self, goal: &impl Goal) -> Result<(), CtlError> {
        let started = Instant::now();
        let (mut watchdog, mut estimate) = (Watchdog::default(), Estimate::default());
        let (mut reported, mut reported_at) = (None, started);
        loop {
            let progress = goal.progress(&self.placement);
            let obstacles = &self.placement.obstacles;
            let expired = watchdog.expired(&progress, self.routing().meta_leader_node, started.elapsed());
            match progress {
                Progress::Done => return Ok(()),
                Progress::Stuck(reason) if expired => {
                    let obstacles = obstacles.iter().map(|obstacle| format!("\n  {obstacle}")).collect();
                    return Err(CtlError::Stuck { command: self.command.clone(), reason, obstacles });
                }
                Progress::Stuck(_) => {}
                Progress::Working(work) => {
                    // Sizes change with every push, so they do not count as news.
                    let news = Some((work.left, work.running, work.phase.clone(), obstacles.clone()));
                    let time_left =
                        estimate.time_left(started.elapsed(), work.bytes).filter(|_| work.phase.is_some());
                    if news != reported || reported_at.elapsed() >= REPORT_EVERY {
                        let time_left = time_left.map(|left| format!(", about {}", HumanDuration(left)));
                        eprintln!("{}: {work}{}", self.command, time_left.unwrap_or_default());
                        obstacles.iter().for_each(|obstacle| eprintln!("  obstacle: {obstacle}"));
                        (reported, reported_at) = (news, Instant::now());
                    }
                }
            }
            sleep(POLL).await;
            self.poll().await.inspect_err(|_| {
                eprintln!("{}: the change stays recorded; rerun the command to follow it", self.command);
            })?;
        }
    }

    async fn poll(&mut self) -> Result<(), CtlError> {
        self.connection.begin_anew();
        let reply = self.connection.call_meta_leader("report the placement", |node| async move {
            node.cluster().get_placement(GetPlacementRequest {}).await
        });
        let reply = reply.await?;
        self.accept(reply)
    }

    async fn send(&mut self, change: Change) -> Result<(), CtlError> {
        self.connection.begin_anew();
        let request = ChangePlacementRequest { change: Some(change) };
        let reply = self.connection.call_meta_leader("change the placement", |node| async move {
            node.cluster().change_placement(request).await
        });
        let reply = reply.await?;
        self.accept(reply)
    }

    fn accept(&mut self, (placement, address): (Placement, String)) -> Result<(), CtlError> {
        let Some(routing) = placement.routing.clone() else {
            return Err(CtlError::BadReply { address, what: "a placement without a routing table".into() });
        };
        // The meta leadership can move to a node that joined after this command started.
        self.connection.adopt(routing)?;
        self.placement = placement;
        Ok(())
    }

    fn print(&self, state: &str, text: impl FnOnce() -> String) -> Result<ExitCode, CtlError> {
        match self.output {
            Output::Json => output::json(&view::Outcome {
                operation: &self.command,
                state,
                placement: PlacementView::of(&self.placement),
            })?,
            Output::Table => output::text_line(&text())?,
        }
        Ok(ExitCode::SUCCESS)
    }
}
