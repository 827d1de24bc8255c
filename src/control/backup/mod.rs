//! Checkpoints, restores, the log archive and replays.

mod archive;
mod create;
mod lineage;
mod part_loader;
mod part_replayer;
mod part_writer;
mod replay;
mod restore;
mod schedule;
mod target;

pub use archive::leaving::ArchiveRetention;
pub use archive::{Archive, Archiver};
pub use create::Checkpointer;
pub use create::cutting::Cutter;
pub use part_loader::PartLoader;
pub use part_replayer::{PartReplayer, Replaying};
pub use part_writer::PartWriter;
pub use replay::Replayer;
pub use replay::parts::ReplayDispatcher;
pub use restore::Restorer;
pub use restore::filling::Filler;
pub use restore::moved_rows::RowMover;
pub use restore::some_tables::TableRestorer;
pub use schedule::CheckpointScheduler;
