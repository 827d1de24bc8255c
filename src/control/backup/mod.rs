//! Checkpoints, restores, the log archive and replays. The `checkpoint` crate has their formats and targets.
//!
//! The meta leader coordinates each operation, and nodes do the shards' parts of it:
//!
//! | Operation | Coordinator | On each node |
//! |---|---|---|
//! | Checkpoint | `create` pauses the jobs, logs a cut in every shard, and writes the manifest last | `part_writer` |
//! | Restore | `restore` fills new groups or tables, checks their digests, and then switches to them | `part_loader` |
//! | Replay | `replay` makes a new checkpoint from an older one and the archived logs | `part_replayer` |
//!
//! `archive` copies each group's log to the archive. `schedule` starts periodic checkpoints, and prunes old ones.

mod archive;
mod create;
mod discarding;
mod forgetting;
mod lineage;
mod part_loader;
mod part_replayer;
mod part_writer;
mod replay;
mod restore;
mod schedule;
mod target;

use std::num::NonZeroU64;
use std::sync::Arc;

pub(crate) use archive::leaving::ArchiveRetention;
use archive::{Archive, Archiver};
use create::Checkpointer;
use create::cutting::Cutter;
use discarding::Discarding;
use evershard_checkpoint::target::Rate;
use evershard_node::NodeParts;
use evershard_node::replica::NodeError;
use evershard_process::wiring::{Tasks, shared};
use forgetting::Forgettings;
use part_loader::PartLoader;
use part_replayer::PartReplayer;
use part_writer::PartWriter;
use replay::Replayer;
use replay::parts::ReplayDispatcher;
pub use restore::Asker;
use restore::Restorer;
use restore::context::Context;
use restore::filling::Filler;
use restore::row_mover::RowMover;
use schedule::CheckpointScheduler;
use target::Markers;

use self::schedule::forking::Forker;
use self::schedule::leases::Leases;
use self::schedule::recovery::RecoveryPoints;
use self::schedule::requests::ScheduleRequests;
use self::schedule::trimmer::ArchiveTrimmer;
use crate::catalog::Catalog;
use crate::job::Jobs;

pub struct Backups {
    pub checkpointer: Arc<Checkpointer>,
    pub schedules: Arc<ScheduleRequests>,
    pub scheduler: Arc<CheckpointScheduler>,
    pub recovery_points: Arc<RecoveryPoints>,
    pub discarding: Arc<Discarding>,
    pub forgettings: Arc<Forgettings>,
    pub forker: Arc<Forker>,
    pub trimmer: Arc<ArchiveTrimmer>,
    pub restorer: Arc<Restorer>,
    pub replayer: Arc<Replayer>,
    pub part_writer: Arc<PartWriter>,
    pub part_loader: Arc<PartLoader>,
    pub row_mover: Arc<RowMover>,
    pub part_replayer: Arc<PartReplayer>,
    pub archive: Arc<Archive>,
    pub archiver: Arc<Archiver>,
    pub(crate) retention: Arc<ArchiveRetention>,
    pub markers: Arc<Markers>,
}

impl Backups {
    pub(super) fn new(
        node: &NodeParts,
        catalog: &Arc<Catalog>,
        jobs: &Jobs,
        tasks: &mut Tasks,
    ) -> Result<Arc<Self>, NodeError> {
        let NodeParts { config, peers, liveness, identity, replicas, view, proposer, .. } = node;
        let archive = Arc::new(Archive::new(&config.archive)?);
        let markers = shared!(Markers(tasks.stop));
        let rate = NonZeroU64::new(config.checkpoint_bytes_per_second).map(|rate| Arc::new(Rate::new(rate)));
        let cutter = shared!(Cutter(peers, node.recovery, jobs.holds, jobs.mirrors, view, proposer));
        let checkpointer = shared!(Checkpointer(
            config,
            view,
            cutter,
            archive,
            markers,
            node.recovery,
            proposer,
            jobs.histories
        ));
        let filler = shared!(Filler(peers, identity, view));
        let context = shared!(Context(view, proposer, catalog, filler));
        let dispatcher = shared!(ReplayDispatcher(peers, liveness, identity, view));
        let retention = shared!(ArchiveRetention(config, replicas, archive, liveness, identity, view));
        let leases = shared!(Leases(config, view, markers));
        let trimmer = shared!(ArchiveTrimmer(config, view, checkpointer));
        let scheduler = shared!(CheckpointScheduler(
            config,
            jobs.holds,
            proposer,
            view,
            checkpointer,
            markers,
            leases,
            trimmer,
            jobs.histories
        ));
        let forgettings = shared!(Forgettings(config, view, proposer));
        let restorer = shared!(Restorer(config, view, context, jobs.histories, markers, forgettings));
        let backups = Backups {
            forker: shared!(Forker(config, view, scheduler, restorer, jobs.mirrors)),
            discarding: shared!(Discarding(view, proposer, catalog, node.usage, jobs.mirrors)),
            recovery_points: shared!(RecoveryPoints(config, view, proposer, node.usage, scheduler)),
            schedules: shared!(ScheduleRequests(config, view, proposer, scheduler, jobs.histories)),
            forgettings,
            scheduler,
            trimmer,
            restorer,
            replayer: shared!(Replayer(config, view, dispatcher, markers)),
            part_writer: shared!(PartWriter(config, replicas, peers, rate, identity)),
            part_loader: shared!(PartLoader(config, replicas)),
            row_mover: shared!(RowMover(config, proposer)),
            part_replayer: shared!(PartReplayer(config, node.storage, node.disk)),
            archiver: shared!(Archiver(
                config,
                replicas,
                archive,
                liveness,
                identity,
                view,
                retention,
                proposer,
                node.recovery
            )),
            checkpointer,
            archive,
            retention,
            markers,
        };
        tasks.add(|stop| backups.restorer.clone().run(stop));
        tasks.add(|stop| backups.scheduler.clone().run(stop));
        tasks.add(|stop| backups.recovery_points.clone().run(stop));
        tasks.add(|stop| backups.archiver.clone().run(stop));
        tasks.add(|stop| backups.trimmer.clone().run(stop));
        Ok(Arc::new(backups))
    }
}
