//! A log entry in words: what it is, and whom it is about.
//!
//! Not here: deciding what an entry does; that is the server's.

use evershard_proto::push_body::{KIND_PUSH, Operation, PushBody, Section};
use evershard_proto::shard_command::ShardCommand;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::prepared_entry::Action;
use evershard_proto::v1::split_entry::Step as SplitStep;
use evershard_proto::v1::{MetaCommand, TableDefinition, WorkerIdentity};
use evershard_storage::log::Entry;
use prost::Message;

use super::META_GROUP;
use super::membership_in_words;

/// Kinds of entries, as the raft crate writes them.
const ENTRY_BLANK: u8 = 0;
const ENTRY_COMMAND: u8 = 1;
const ENTRY_MEMBERSHIP: u8 = 2;

/// An entry in words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Words {
    /// One word, or two: "push".
    pub(crate) kind: &'static str,
    pub(crate) about: String,
}

fn words(kind: &'static str, about: impl Into<String>) -> Words {
    Words { kind, about: about.into() }
}

/// What an entry of this group says.
pub(crate) fn describe(group: u64, entry: &Entry) -> Words {
    match entry.kind {
        ENTRY_BLANK => words("leader", "a leader has begun"),
        ENTRY_MEMBERSHIP => words("members", membership_in_words(&entry.payload)),
        ENTRY_COMMAND if group == META_GROUP => meta_command(&entry.payload),
        ENTRY_COMMAND if entry.payload.first() == Some(&KIND_PUSH) => push(&entry.payload),
        ENTRY_COMMAND => shard_command(&entry.payload),
        other => words("unknown", format!("an entry of kind {other}, {} bytes", entry.payload.len())),
    }
}

fn push(body: &[u8]) -> Words {
    let body = match PushBody::parse(body) {
        Ok(body) => body,
        Err(error) => return words("push", error.to_string()),
    };
    let clock = if body.clock == 0 { String::new() } else { format!(" clock {}", body.clock) };
    let sections: Vec<String> = body.sections().map(|section| rows(&section)).collect();
    let about =
        if sections.is_empty() { "nothing: uses up its number".to_owned() } else { sections.join(", ") };
    words("push", format!("session {} number {}{clock}: {about}", body.session, body.seq))
}

fn rows(section: &Section<'_>) -> String {
    let (count, table, encoding) = (section.count(), section.table, section.encoding.name());
    match section.operation {
        Operation::Gradient => format!("gradients of {count} rows of table {table} ({encoding})"),
        Operation::Replace => format!("values and optimizer state for {count} rows of table {table}"),
        Operation::Set => format!("values for {count} rows of table {table}"),
        Operation::Add => format!("sums onto {count} rows of table {table}"),
        Operation::Remove => format!("{count} rows of table {table} go"),
        Operation::Record => format!("whole records of {count} rows of table {table}"),
        Operation::Clear => format!("all rows of table {table} go"),
    }
}

fn shard_command(payload: &[u8]) -> Words {
    match ShardCommand::decode(payload) {
        Err(error) => words("unknown", error.to_string()),
        Ok(ShardCommand::Schema { table, dropped }) => {
            let name = name(table.definition.as_ref());
            let what = if dropped { "dropped" } else { "defined" };
            let version = table.definition_version;
            words("schema", format!("table {} {name} is {what}, version {version}", table.number))
        }
        Ok(ShardCommand::Scrub { scrub_id }) => words("scrub", format!("digest {scrub_id}")),
        Ok(ShardCommand::Sessions { floor, live }) => {
            words("sessions", format!("those below {floor} end, but for {}", live.len()))
        }
        Ok(ShardCommand::Step { job, step, part, of, body }) => {
            let sections =
                PushBody::parse_step(&body).map(|body| body.sections().map(|s| rows(&s)).collect());
            let sums: Vec<String> = sections.unwrap_or_default();
            words("step", format!("job {job} step {step}, part {part} of {of}: {}", sums.join(", ")))
        }
        Ok(ShardCommand::Prepared(entry)) => {
            let what = match entry.action {
                Some(Action::Prepare(part)) => format!("part {} of {} is prepared", part.part, part.of),
                Some(Action::Commit(part)) => format!("part {part} is applied"),
                Some(Action::EndSpan(end)) => {
                    let steps = end.span.map_or(1, |span| span.steps);
                    format!("part {} is applied, and ends a span of {steps} steps", end.part)
                }
                Some(Action::KeepMoreJobs(_)) => "the shard remembers more jobs".to_owned(),
                Some(Action::Discard(_)) | None => "its parts are discarded".to_owned(),
            };
            words("step", format!("job {} step {}, ballot {}: {what}", entry.job, entry.step, entry.ballot))
        }
        Ok(ShardCommand::Hold(entry)) => {
            let job = entry.hold.and_then(|hold| hold.worker).unwrap_or_default().job;
            match &entry.tables[..] {
                [] => words("hold", format!("job {job} releases its tables")),
                tables => words("hold", format!("job {job} holds the tables {tables:?}")),
            }
        }
        Ok(ShardCommand::Evict { table, rows, .. }) => {
            words("evict", format!("{} rows of table {table} go, unless they changed", rows.len()))
        }
        Ok(ShardCommand::Cut { checkpoint, above, .. }) => {
            words("cut", format!("checkpoint {checkpoint:016x}, of what changed after entry {above}"))
        }
        Ok(ShardCommand::Load(body)) => {
            words("load", format!("{} rows of table {} from a checkpoint", body.len(), body.table))
        }
        Ok(ShardCommand::Copy(body)) => {
            words("load", format!("{} rows of table {} from another table", body.len(), body.table))
        }
        Ok(ShardCommand::LoadState(_)) => words("load", "clocks and steps from a checkpoint"),
        Ok(ShardCommand::Age(_)) => words("clocks", "how the rows of a table age"),
        Ok(ShardCommand::Saturating) => words("arithmetic", "16-bit weights saturate"),
        Ok(ShardCommand::OutsideWrites) => words("arithmetic", "tables record their last outside write"),
        Ok(ShardCommand::LongRun) => words("arithmetic", "updates use the arithmetic for long runs"),
        Ok(ShardCommand::RelativeClocks) => words("clocks", "table steps continue across jobs"),
        Ok(ShardCommand::Split(step)) => words(
            "split",
            match step {
                SplitStep::Freeze(low) => format!("frozen for group {low}"),
                SplitStep::Thaw(low) => format!("thawed after group {low} failed"),
                SplitStep::State(state) => format!("round {} begins", state.round),
                SplitStep::Rows(rows) => format!("rows of round {}", rows.round),
                SplitStep::Marks(marks) => format!("{} rows are marked as changed", marks.keys.len()),
            },
        ),
        Ok(ShardCommand::Seal) => words("seal", "the group ends: another has its keys"),
    }
}

fn name(definition: Option<&TableDefinition>) -> &str {
    definition.map_or("?", |definition| &definition.name)
}

fn worker(worker: Option<&WorkerIdentity>) -> String {
    worker
        .map_or_else(|| "a worker".to_owned(), |w| format!("job {} rank {} epoch {}", w.job, w.rank, w.epoch))
}

fn meta_command(payload: &[u8]) -> Words {
    let command = match MetaCommand::decode(payload) {
        Ok(MetaCommand { command: Some(command) }) => command,
        Ok(_) => return words("unknown", "a command of a newer build"),
        Err(error) => return words("unknown", error.to_string()),
    };
    match command {
        Command::ReplaceTables(plan) => {
            words("replace-tables", format!("{:?} at clock {}", plan.names, plan.clock))
        }
        Command::Attempted(attempted) => match attempted.command {
            Some(command) => meta_command(&command.encode_to_vec()),
            None => words("attempt", "earlier attempts of its call are refused".to_owned()),
        },
        Command::Identified(identified) => {
            meta_command(&identified.command.unwrap_or_default().encode_to_vec())
        }
        Command::AdoptClone(clone) => words("clone", format!("the cluster becomes {}", clone.cluster_id)),
        Command::SetClusterSchedule(_) | Command::SetClusterRetention(_) => {
            words("schedule", "of the whole cluster")
        }
        Command::StoreMirror(store) => words("mirror", format!("of job {} is stored", store.job)),
        Command::RecordHistory(record) => words("history", format!("of job {}", record.job)),
        Command::AttendLaunch(_) => words("launch", "a host reports a change"),
        Command::ExpireHosts(expire) => {
            words("launch", format!("{} loses {} hosts", expire.launch, expire.hosts.len()))
        }
        Command::RecordTarget(_) => words("target", "of a checkpoint is recorded"),
        Command::RecordSchedule(record) => {
            let step = record.progress.map_or(0, |progress| progress.step);
            words("schedule", format!("of job {} has saved step {step}", record.job))
        }
        Command::ForkArchive(fork) => words("archive", format!("continues in fork {:016x}", fork.to)),
        Command::Init(init) => {
            words("cluster", format!("{} begins with {} nodes", init.cluster_id, init.nodes.len()))
        }
        Command::RegisterNode(node) => {
            let node = node.node.unwrap_or_default();
            words("node", format!("{} is at {}", node.id, node.address))
        }
        Command::CreateTable(table) | Command::CreateTensor(table) => {
            words("table", format!("{} is created", name(table.definition.as_ref())))
        }
        Command::ActivateTable(table) => {
            let what = if table.dropped { "dropped" } else { "there" };
            words("table", format!("{}: every shard knows that it is {what}", table.number))
        }
        Command::RemoveTable(table) => words("table", format!("{} {} is dropped", table.number, table.name)),
        Command::SetOptimizer(table) => {
            words("table", format!("{} {} gets other hyper-parameters", table.number, table.name))
        }
        Command::Part(part) => {
            words("restore", format!("part {} of {} of its beginning", part.index, part.count))
        }
        Command::SetRules(table) => {
            words("table", format!("{} {} gets other rules", table.number, table.name))
        }
        Command::SyncStream(sync) => words(
            "stream",
            format!("{} reports {} partitions", worker(sync.worker.as_ref()), sync.seen.len()),
        ),
        Command::SeekStream(seek) => words(
            "stream",
            format!("{}: partition {} goes to offset {}", seek.job, seek.partition, seek.offset),
        ),
        Command::OpenSession(session) => match &session.worker {
            Some(owner) => words("session", format!("one is opened for {}", worker(Some(owner)))),
            None => words("session", "one is opened"),
        },
        Command::ExpireSessions(sessions) => words("session", format!("{:?} end", sessions.sessions)),
        Command::MarkReplicaCreated(made) => {
            words("replica", format!("{} of group {} is made", made.replica, made.group))
        }
        Command::ReplaceReplica(old) => {
            words("replica", format!("{} of group {} is to be replaced", old.old, old.group))
        }
        Command::FinishReplacement(done) => {
            words("replica", format!("{} of group {} has the place of {}", done.new, done.group, done.old))
        }
        Command::RaiseVersion(raise) => words("cluster", format!("is of version {}", raise.version)),
        Command::RaiseAfterLoss(raise) => words(
            "cluster",
            format!("is of version {}, and continues after an unsafe recovery", raise.version),
        ),
        Command::SetQuota(quota) => words("namespace", format!("{}: the quota changes", quota.namespace)),
        Command::CreateJob(job) => {
            words("job", format!("{} is created", job.definition.unwrap_or_default().name))
        }
        Command::JoinJob(join) => words("job", format!("{}: rank {} is taken", join.job, join.rank)),
        Command::Tick(tick) => {
            words("job", format!("{} is at clock {}", worker(tick.worker.as_ref()), tick.clock))
        }
        Command::EndWorker(end) => {
            let how = if end.left { "has left" } else { "is dead" };
            words("job", format!("{} {how}", worker(end.worker.as_ref())))
        }
        Command::RemoveJob(job) => words("job", format!("{} is removed", job.name)),
        Command::Arrive(arrival) => {
            words("job", format!("{} has arrived at step {}", worker(arrival.worker.as_ref()), arrival.step))
        }
        Command::ArriveAll(all) => words("job", format!("{} workers have arrived", all.arrivals.len())),
        Command::RecordLine(line) => {
            words("namespace", format!("{} descends from {}", line.namespace, line.first_maker))
        }
        Command::KeepRecovery(new) => {
            words("run", format!("recovery points have {} tables", new.tables.len()))
        }
        Command::RecordRecoveryPoint(_) => words("run", "a recovery point is complete"),
        Command::ProposeTextKey(_) => words("run", "a key for stored text is proposed"),
        Command::MarkWrites(_) => words("run", "its direct writes are marked"),
        Command::RecordForgetting(record) => {
            words("table", format!("{} ids are forgotten", record.row_ids().count()))
        }
        Command::FinishForgetting(_) => words("table", "the rows of forgotten ids are removed"),
        Command::ForgetRecovery(_) => words("run", "its recovery points are deleted"),
        Command::SwapRun(swap) => {
            words("run", format!("job {} is set aside, and job {} returns", swap.job, swap.returning_job))
        }
        Command::RemoveDiscardedRun(job) => words("run", format!("the discarded job {job} is removed")),
        Command::GuardTables(guard) => {
            words("job", format!("{} guards {} tables", guard.job, guard.tables.len()))
        }
        Command::SetArchiveForSchedules(_) => words("archive", "what it keeps changes"),
        Command::ReplaceLease(_) => words("job", "the lease changes"),
        Command::ResizeJob(_) => words("job", "the number of workers changes"),
        Command::LeasePartition(_) => words("job", "a worker asks for a partition"),
        Command::ClaimBallot(job) => words("job", format!("{job}: a new ballot")),
        Command::DecideStep(decide) => {
            let (decision, workers) = (decide.decision.unwrap_or_default(), decide.contributors.len());
            words("job", format!("{}: step {} is decided for {workers} workers", decision.job, decision.step))
        }
        Command::StepDone(done) => words("job", format!("{}: step {} is over", done.job, done.step)),
        Command::BeginRestore(restore) => {
            words("restore", format!("{:016x} of checkpoint {} begins", restore.id, restore.name))
        }
        Command::CommitRestore(restore) => words("restore", format!("{:016x} is committed", restore.id)),
        Command::AbortRestore(restore) => words("restore", format!("{:016x} is aborted", restore.id)),
        Command::FinishRestore(restore) => words("restore", format!("{:016x} is done", restore.id)),
        Command::BeginTables(restore) => {
            words("restore", format!("{:016x} of {} tables begins", restore.id, restore.tables.len()))
        }
        Command::AbortTables(restore) => {
            words("restore", format!("{:016x} of tables is aborted", restore.id))
        }
        Command::Placement(placement) => {
            let change = placement.change.as_ref().map(|change| format!("{change:?}")).unwrap_or_default();
            words("placement", change.chars().take(200).collect::<String>())
        }
        Command::SetLocalState(set) => {
            let state = set.state.clone().unwrap_or_default();
            words("local-state", format!("of rank {}, stored for clocks {:?}", state.rank, state.clocks))
        }
        Command::FinishTables(restore) => words("restore", format!("{:016x} of tables is done", restore.id)),
    }
}

#[cfg(test)]
mod tests {
    use evershard_formats::golden::package;

    use super::*;

    fn entry(kind: u8, payload: Vec<u8>) -> Entry {
        Entry { index: 1, term: 1, leader: 1, kind, time_ms: 0, payload: payload.into() }
    }

    /// Every command that a log can hold has words: the golden files of all of them are read.
    #[test]
    fn every_command_has_words() {
        let golden = package(env!("CARGO_MANIFEST_DIR")).join("../../proto/golden");
        let mut seen = 0;
        for file in std::fs::read_dir(golden).unwrap() {
            let path = file.unwrap().path();
            let name = path.file_name().unwrap().to_str().unwrap().to_owned();
            let group = match name.split('-').next().unwrap() {
                "push" | "shard" => 1,
                "meta" if name.starts_with("meta-command") => META_GROUP,
                _ => continue,
            };
            let found = describe(group, &entry(ENTRY_COMMAND, std::fs::read(&path).unwrap()));
            assert!(found.kind != "unknown" && !found.about.is_empty(), "{name}: {found:?}");
            seen += 1;
        }
        assert!(seen > 20, "{seen}");
    }

    #[test]
    fn what_is_not_known_is_said_and_does_no_harm() {
        assert_eq!(describe(1, &entry(0, Vec::new())).kind, "leader");
        for payload in [vec![], vec![1], vec![1; 40], vec![99, 1, 0, 0, 0, 0, 0, 0]] {
            for group in [0, 1] {
                assert!(!describe(group, &entry(ENTRY_COMMAND, payload.clone())).about.is_empty());
            }
        }
        assert_eq!(describe(1, &entry(7, vec![1])).kind, "unknown");
    }
}
