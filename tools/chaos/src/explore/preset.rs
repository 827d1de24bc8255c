//! `evershard-chaos run` as a preset: one endless history of faults, whose rounds come from its schedule.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::execute::execute_steps;
use super::finding::Stop;
use super::history::{Setup, Step};
use super::operation::Operation;
use super::operations::faults::Target;
pub(crate) use super::world::Witness;
use super::world::{Settings, World};
use crate::cluster::Cluster;
use crate::error::ChaosError;
use crate::fault::Fault;
use crate::host::ThisMachine;
use crate::schedule::{Round, Stroke};

/// Why a round did not end.
#[derive(Debug)]
pub(crate) enum Failure {
    /// A placement change did not complete without a fault.
    Stalled(String),
    Tool(ChaosError),
}

#[derive(Debug)]
pub(crate) struct Preset(World);

impl Preset {
    /// Each stage of a placement change must end `within` this. The log of events goes to `dir`.
    pub(crate) async fn new(
        cluster: Arc<Cluster>,
        within: Duration,
        dir: &Path,
        witness: Arc<dyn Witness>,
    ) -> Result<Self, ChaosError> {
        let setup = Setup { nodes: cluster.nodes().len() as u64, ..Setup::default() };
        // No fault runs `evershardctl`.
        let settings = Settings {
            host: Arc::new(ThisMachine),
            server: dir.into(),
            server_args: Vec::new(),
            heal_within: within,
        };
        World::over(cluster, &setup, &settings, dir, Some(witness)).await.map(Preset)
    }

    /// Returns the faults that did not do what they were meant to.
    pub(crate) async fn play(&self, round: &Round) -> Result<Vec<Fault>, Failure> {
        let step = |&Stroke { fault, shard, begins, ends }: &Stroke| {
            let target = if fault.is_for_followers() { Target::Follower } else { Target::Leader };
            let (after_ms, millis) = (begins.as_millis() as u64, (ends - begins).as_millis() as u64);
            Step {
                kind: fault.to_string(),
                spans: 1,
                operation: Operation::Fault { fault, target, shard, millis, after_ms },
            }
        };
        let faults = round.strokes.iter().map(|stroke| stroke.fault);
        match execute_steps(&self.0, &Vec::from_iter(round.strokes.iter().map(step))).await {
            Ok(counted) => Ok(faults.filter(|fault| !counted.contains(&fault.to_string())).collect()),
            Err(Stop::Found(finding)) => Err(Failure::Stalled(finding.message)),
            Err(Stop::Tool(error)) => Err(Failure::Tool(error)),
            Err(Stop::Unrecoverable) => Ok(faults.collect()),
        }
    }
}
