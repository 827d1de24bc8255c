//! Known bugs that can be switched on, one at a time, to see that the tests catch them.
//!
//! Built with the feature `failpoints` (never in a release), a process started with `EVERSHARD_MUTANT=no-dedup` has that bug. Each
//! stands where the right code is, and asks [`Mutant::is_on`].
//!
//! This crate has no dependencies, so the clients and tools can use it.
//!
//! Not here: who must catch which (`scripts/mutants.sh`), crash points (the crate `fail`).

use std::sync::OnceLock;

/// The variable that names one.
const VARIABLE: &str = "EVERSHARD_MUTANT";

/// What the variable takes.
const NAMES: [(&str, Mutant); 77] = [
    ("ack-before-fsync", Mutant::AckBeforeFsync),
    ("no-dedup", Mutant::NoDedup),
    ("sessions-left-out", Mutant::SessionsLeftOut),
    ("version-ignored", Mutant::VersionIgnored),
    ("purge-past-flush", Mutant::PurgePastFlush),
    ("stale-lease", Mutant::StaleLease),
    ("fsync-retried", Mutant::FsyncRetried),
    ("commit-without-quorum", Mutant::CommitWithoutQuorum),
    ("duplicates-twice", Mutant::DuplicatesTwice),
    ("gradients-shifted", Mutant::GradientsShifted),
    ("vote-not-synced", Mutant::VoteNotSynced),
    ("hold-outlives-leader", Mutant::HoldOutlivesLeader),
    ("held-remembered", Mutant::HeldRemembered),
    ("jobs-only-counted", Mutant::JobsOnlyCounted),
    ("forgotten-is-fatal", Mutant::ForgottenIsFatal),
    ("cut-scan-left", Mutant::CutScanLeft),
    ("replay-unannounced", Mutant::ReplayUnannounced),
    ("ping-renews-lease", Mutant::PingRenewsLease),
    ("ping-proves-leader", Mutant::PingProvesLeader),
    ("sleep-before-commit", Mutant::SleepBeforeCommit),
    ("publish-unverified", Mutant::PublishUnverified),
    ("spill-moves-replay", Mutant::SpillMovesReplay),
    ("handover-skipped", Mutant::HandoverSkipped),
    ("sums-of-others", Mutant::SumsOfOthers),
    ("copy-built-upon", Mutant::CopyBuiltUpon),
    ("resend-refused", Mutant::ResendRefused),
    ("tables-unrepaired", Mutant::TablesUnrepaired),
    ("checkpoints-unqueued", Mutant::CheckpointsUnqueued),
    ("session-not-returned", Mutant::SessionNotReturned),
    ("quota-bypassed", Mutant::QuotaBypassed),
    ("split-unmarked", Mutant::SplitUnmarked),
    ("merge-loses-run", Mutant::MergeLosesRun),
    ("release-forgets-offset", Mutant::ReleaseForgetsOffset),
    ("full-stream-refuses", Mutant::FullStreamRefuses),
    ("loss-unnoticed", Mutant::LossUnnoticed),
    ("answer-unsettled", Mutant::AnswerUnsettled),
    ("absence-kept", Mutant::AbsenceKept),
    ("size-of-memory", Mutant::SizeOfMemory),
    ("spilled-counted-twice", Mutant::SpilledCountedTwice),
    ("outdated-rule-evicts", Mutant::OutdatedRuleEvicts),
    ("quota-needs-shard", Mutant::QuotaNeedsShard),
    ("rebuilt-answers-early", Mutant::RebuiltAnswersEarly),
    ("attempt-unnumbered", Mutant::AttemptUnnumbered),
    ("key-overflow-ignored", Mutant::KeyOverflowIgnored),
    ("rewrite-forgets-progress", Mutant::RewriteForgetsProgress),
    ("copy-outlives-recovery", Mutant::CopyOutlivesRecovery),
    ("local-state-unchecked", Mutant::LocalStateUnchecked),
    ("relay-skips-tls", Mutant::RelaySkipsTls),
    ("lane-on-two-threads", Mutant::LaneOnTwoThreads),
    ("range-sums-every-key", Mutant::RangeSumsEveryKey),
    ("early-rows-of-one-rank", Mutant::EarlyRowsOfOneRank),
    ("step-rate-not-logged", Mutant::StepRateNotLogged),
    ("sections-share-index", Mutant::SectionsShareIndex),
    ("waiting-push-overtaken", Mutant::WaitingPushOvertaken),
    ("splits-share-number", Mutant::SplitsShareNumber),
    ("copy-admitted", Mutant::CopyAdmitted),
    ("rollback-unnoticed", Mutant::RollbackUnnoticed),
    ("any-cluster-answers", Mutant::AnyClusterAnswers),
    ("delta-on-any-history", Mutant::DeltaOnAnyHistory),
    ("owned-by-name", Mutant::OwnedByName),
    ("schedule-without-lease", Mutant::ScheduleWithoutLease),
    ("ordered-by-clock", Mutant::OrderedByClock),
    ("archive-never-forks", Mutant::ArchiveNeverForks),
    ("returned-replica-blocks", Mutant::ReturnedReplicaBlocks),
    ("refusal-wears-off", Mutant::RefusalWearsOff),
    ("replaced-server-stays", Mutant::ReplacedServerStays),
    ("idle-copy-holds-lease", Mutant::IdleCopyHoldsLease),
    ("first-interval-restarts", Mutant::FirstIntervalRestarts),
    ("failover-loses-step", Mutant::FailoverLosesStep),
    ("snapshot-unverified", Mutant::SnapshotUnverified),
    ("absence-holds-nothing", Mutant::AbsenceHoldsNothing),
    ("stale-mirror-stored", Mutant::StaleMirrorStored),
    ("abandoned-is-ancestor", Mutant::AbandonedIsAncestor),
    ("hold-ignored", Mutant::HoldIgnored),
    ("outside-write-ignored", Mutant::OutsideWriteIgnored),
    ("split-drops-hold", Mutant::SplitDropsHold),
    ("committing-evicted", Mutant::CommittingEvicted),
];

/// A known bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// What is appended is acknowledged when it is written, and synced a while later.
    AckBeforeFsync,
    /// A push that comes again is applied again.
    NoDedup,
    /// The shard metadata is laid out without its sessions: in flushes, and so in raft snapshots, and in checkpoints.
    SessionsLeftOut,
    /// An entry changes rows that hold it already.
    VersionIgnored,
    /// The log is purged up to what is applied, whether it was flushed or not.
    PurgePastFlush,
    /// A leader answers from its lease although the lease ran out.
    StaleLease,
    /// A sync that failed is tried again, and then believed.
    FsyncRetried,
    /// A follower that could not be reached counts as one that has what it was sent.
    CommitWithoutQuorum,
    /// Of an id that comes more than once in a push, each row after the first counts twice.
    DuplicatesTwice,
    /// Every row behind one that was evicted gets the gradient of the row before it.
    GradientsShifted,
    /// A vote is given before it is synced.
    VoteNotSynced,
    /// Shards count as cut at one moment although another node led the meta group meanwhile, and let the workers go.
    HoldOutlivesLeader,
    /// Who was held for one cut counts as held for the next.
    HeldRemembered,
    /// Shards count as cut at one moment if there are as many jobs as before, wherever their workers are.
    JobsOnlyCounted,
    /// A checkpoint that cannot build upon the one before is given up, and no base is written.
    ForgottenIsFatal,
    /// The scan of a cut stays when whoever asked for it went while it began.
    CutScanLeft,
    /// Entries that are read from disk to be applied are not announced to the state machine.
    ReplayUnannounced,
    /// A sleeping leader serves reads as long as its last pings were answered.
    PingRenewsLease,
    /// Followers trust a leader whose node answers pings, even if the replica has stopped.
    PingProvesLeader,
    /// A group sleeps although a follower missed the last commit index.
    SleepBeforeCommit,
    /// A step is published although a shard lacks parts of it.
    PublishUnverified,
    /// A flush of only the cold rows moves the start of replay, as if it had written all.
    SpillMovesReplay,
    /// Clients are given a restored table while shards still serve the former one.
    HandoverSkipped,
    /// A namespace's checkpoint keeps the prepared gradients of other namespaces.
    SumsOfOthers,
    /// A checkpoint builds on a copy of another namespace's checkpoint.
    CopyBuiltUpon,
    /// A new leader refuses resent parts of a step, for a quota or a dropped table.
    ResendRefused,
    /// A table that a shard lost in an unsafe recovery is neither repaired nor reported.
    TablesUnrepaired,
    /// Concurrent checkpoints fail when a shard is busy.
    CheckpointsUnqueued,
    /// A cancelled plain gRPC push leaves its session open.
    SessionNotReturned,
    /// Plain gRPC pushes ignore the byte quota.
    QuotaBypassed,
    /// The halves of a split build upon their parent's checkpoint without the rows that changed since.
    SplitUnmarked,
    /// A merged link of a checkpoint lacks one of its runs.
    MergeLosesRun,
    /// A step that releases a stream's partition does not commit its offset.
    ReleaseForgetsOffset,
    /// A full stream refuses new partitions, although the removal of deleted ones would make room.
    FullStreamRefuses,
    /// A link that keeps losing packets counts as working.
    LossUnnoticed,
    /// Calls do not wait for the end of a BSP step whose workers were answered.
    AnswerUnsettled,
    /// An id is still remembered as absent after its row has left memory.
    AbsenceKept,
    /// A table's size is the number of its rows in memory.
    SizeOfMemory,
    /// An eviction counts a row twice if the row leaves memory during the scan.
    SpilledCountedTwice,
    /// An eviction takes effect although its rule has been replaced.
    OutdatedRuleEvicts,
    /// A node without shards does not know what a namespace stores.
    QuotaNeedsShard,
    /// A rebuilt replica answers reads before it has applied its promotion.
    RebuiltAnswersEarly,
    /// A command has no attempt number, so a delayed attempt takes effect again.
    AttemptUnnumbered,
    /// The recently written keys count as complete after they have overflowed.
    KeyOverflowIgnored,
    /// Each round of a follower's rewrite also removes the rows of the earlier rounds.
    RewriteForgetsProgress,
    /// A follower keeps its copy after an unsafe recovery.
    CopyOutlivesRecovery,
    /// A token can set the local state of another namespace's worker.
    LocalStateUnchecked,
    /// Relayed connections do not use TLS.
    RelaySkipsTls,
    /// Two apply threads run the work of one group at once.
    LaneOnTwoThreads,
    /// Each key range of a parallel sum also adds the other ranges' keys.
    RangeSumsEveryKey,
    /// Rows that are pulled before their step commits have only the first rank's gradients.
    EarlyRowsOfOneRank,
    /// A step's sum is logged without the learning rate that its workers sent.
    StepRateNotLogged,
    /// All tables of a pull are compared with the log index of its first table.
    SectionsShareIndex,
    /// A push does not wait for the earlier pushes of its stream to its shard.
    WaitingPushOvertaken,
    /// Concurrent splits give their upper halves the same shard number.
    SplitsShareNumber,
    /// A copy of a node is admitted while its original answers.
    CopyAdmitted,
    /// A disk that has gone back in time votes.
    RollbackUnnoticed,
    /// A node answers the clients of any cluster, and all clusters count groups and sessions alike.
    AnyClusterAnswers,
    /// A delta builds on a cut that a rollback has undone.
    DeltaOnAnyHistory,
    /// A schedule deletes the checkpoints of any job with its name.
    OwnedByName,
    /// A restored schedule runs while another cluster runs it.
    ScheduleWithoutLease,
    /// The checkpoint with the latest wall-clock time is the newest.
    OrderedByClock,
    /// After a rollback, the log is appended to the abandoned archive.
    ArchiveNeverForks,
    /// A replica that returns keeps its successor from being created, for good.
    ReturnedReplicaBlocks,
    /// A rolled-back disk is admitted once it has been started often enough.
    RefusalWearsOff,
    /// A server that was replaced while it was frozen keeps running, and can be admitted again.
    ReplacedServerStays,
    /// A stopped job holds its schedule's lease.
    IdleCopyHoldsLease,
    /// Each meta leader waits a whole interval before a schedule's first checkpoint.
    FirstIntervalRestarts,
    /// The first step that a shard applies under a new leader changes no row.
    FailoverLosesStep,
    /// A snapshot is installed without a check of its blocks.
    SnapshotUnverified,
    /// The log is purged although an absent voter still needs it.
    AbsenceHoldsNothing,
    /// A mirrored copy counts for its clock, whichever start of the workers made it.
    StaleMirrorStored,
    /// Rewinds and retention ignore which checkpoints a restore has abandoned.
    AbandonedIsAncestor,
    /// Other clients write to a held table.
    HoldIgnored,
    /// A run goes back by itself over another client's write.
    OutsideWriteIgnored,
    /// The halves of a split do not inherit holds.
    SplitDropsHold,
    /// A trainer evicts rows whose commit has not been applied.
    CommittingEvicted,
}

impl Mutant {
    /// Whether this process has the bug. Never without the feature `failpoints`: there this is `false` for the compiler.
    #[inline]
    #[must_use]
    pub fn is_on(self) -> bool {
        cfg!(feature = "failpoints") && chosen() == Some(self)
    }
}

/// The bug that the environment names, read once. A name that nobody knows ends the process.
fn chosen() -> Option<Mutant> {
    static CHOSEN: OnceLock<Option<Mutant>> = OnceLock::new();
    *CHOSEN.get_or_init(|| {
        let wanted = std::env::var(VARIABLE).ok().filter(|name| !name.is_empty())?;
        let found = NAMES.into_iter().find(|(name, _)| *name == wanted);
        if found.is_none() {
            let names = NAMES.map(|(name, _)| name).join(", ");
            eprintln!("evershard: {VARIABLE}: there is no {wanted:?}; there are {names}");
            std::process::exit(2);
        }
        found.map(|(_, mutant)| mutant)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_chosen_one_is_on() {
        let chosen = std::env::var(VARIABLE).unwrap_or_default();
        for (name, mutant) in NAMES {
            assert_eq!(mutant.is_on(), cfg!(feature = "failpoints") && name == chosen, "{name}");
        }
    }

    /// In processes of their own: the environment is read once.
    #[cfg(feature = "failpoints")]
    #[test]
    fn an_unknown_name_ends_the_process_and_says_which_there_are() {
        let run = |name: &str| {
            std::process::Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "tests::only_the_chosen_one_is_on", "--nocapture"])
                .env(VARIABLE, name)
                .output()
                .unwrap()
        };
        for (name, _) in NAMES {
            let output = run(name);
            assert!(output.status.success(), "{name}: {output:?}");
        }
        let output = run("no-such-bug");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{said}");
        assert!(NAMES.iter().all(|(name, _)| said.contains(name)) && said.contains("no-such-bug"), "{said}");
    }
}
