//! A run from its beginning to its verdict.

use std::fmt::Write;
use std::fs::{File, TryLockError};
use std::future::pending;
use std::mem::MaybeUninit;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evershard::ClientOptions;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::checks::{Calm, Checks, Promise, Verdict, check_damage, check_replicas, check_sums};
use crate::cluster::{Cluster, Shape};
use crate::drill::Drill;
use crate::endpoints::Endpoints;
use crate::error::ChaosError;
use crate::explore::preset::Preset;
use crate::fault::Fault;
use crate::history::History;
use crate::host::ThisMachine;
use crate::options::{Output, RunArgs};
use crate::plan::{Plan, server_program};
use crate::report::{self, Report};
use crate::schedule::{Schedule, shards_max};
use crate::training::Training;
use crate::view::{View, say};
use crate::workload::Workload;

/// Rounds that a dry run shows.
const ROUNDS_SHOWN: usize = 40;

/// Carries out `evershard-chaos run`. To be awaited by `block_on` of the runtime, as `#[tokio::main]` does: the kernel ties the lives of servers
/// and trainings to the thread that starts them.
pub(crate) async fn run(args: &RunArgs) -> Result<Verdict, ChaosError> {
    let plan = Plan::new(args)?;
    if args.dry_run {
        return show_schedule(&plan, args.shards);
    }
    let _claimed = claim(&args.out)?;
    report::remove_earlier(&args.out)?;
    let mut interrupts = Interrupts::watch()?;
    let (drill, home) = tokio::select! {
        begun = begin(args, plan) => begun?,
        // What had begun is gone by now: the servers, then their folder.
        () = interrupts.next() => return Err(ChaosError::Interrupted),
    };
    let drill = Arc::new(drill);
    end_on_interrupt(&drill, interrupts, home.as_ref().map(|home| home.path().to_path_buf()));
    let observed = CancellationToken::new();
    let observer = {
        let (drill, done) = (Arc::clone(&drill), observed.clone());
        tokio::spawn(async move { drill.observe(&done).await })
    };
    let scratch = tempfile::tempdir().map_err(|source| ChaosError::File {
        action: "create",
        path: std::env::temp_dir(),
        source,
    })?;
    let repair =
        if drill.plan.faults.contains(&Fault::Lose) { drill.plan.replace_after } else { Duration::ZERO };
    let (cluster, within) = (Arc::clone(&drill.cluster), drill.plan.converge_within + repair);
    let preset =
        Preset::new(cluster, within, home.as_ref().unwrap_or(&scratch).path(), drill.clone()).await?;
    play(&drill, &preset).await;
    conclude(&drill).await;
    observed.cancel();
    // It ends with its token; if it did not, the report lacks some samples.
    let _ = observer.await;
    drill.view.close();
    drill.training.iter().for_each(Training::close);

    let mut report = Report::new(args, &drill);
    drill.cluster.end_all().await;
    report.kept = home.filter(|_| report.verdict != Verdict::Valid || args.keep).map(TempDir::keep);
    report.write(&args.out)?;
    report.print(args.output == Output::Json)?;
    say(format_args!("evershard-chaos: the report is in {}", args.out.display()));
    Ok(report.verdict)
}

/// Makes the folder of the report, and keeps other runs out of it until the answer is dropped.
pub(crate) fn claim(out: &Path) -> Result<File, ChaosError> {
    let failed = |action, source| ChaosError::File { action, path: out.to_path_buf(), source };
    std::fs::create_dir_all(out).map_err(|source| failed("create", source))?;
    // The folder itself is locked: no file is left that says nothing.
    let folder = File::open(out).map_err(|source| failed("open", source))?;
    match folder.try_lock() {
        Ok(()) => Ok(folder),
        Err(TryLockError::WouldBlock) => Err(ChaosError::Taken { out: out.to_path_buf() }),
        // Some file systems have no locks, NFS none for folders: there nobody is kept out.
        Err(TryLockError::Error(_)) => Ok(folder),
    }
}

/// A cluster with all that pushes to it and watches it. Servers of our own have a folder, which stays when nothing comes of them: their logs say
/// why.
async fn begin(args: &RunArgs, plan: Plan) -> Result<(Drill, Option<TempDir>), ChaosError> {
    let program = server_program(args.evershard.as_deref());
    if let Some(endpoints) = &args.against {
        let cluster = Cluster::attach(endpoints, &program).await?;
        return Ok((prepare(args, plan, cluster).await?, None));
    }
    let home = tempfile::Builder::new()
        .prefix("cluster-")
        // Also when this is interrupted.
        .disable_cleanup(args.keep)
        .tempdir_in(&args.out)
        .map_err(|source| ChaosError::File {
            action: "create a directory in",
            path: args.out.clone(),
            source,
        })?;
    let shape = Shape {
        host: Arc::new(ThisMachine),
        program,
        nodes: plan.nodes,
        shards: args.shards,
        replicas: args.replicas,
        server_args: plan.server_args.clone(),
        tls: args.tls,
        cluster_version: None,
    };
    say(format_args!("evershard-chaos: starting {} servers in {}", plan.nodes, home.path().display()));
    let begun = async {
        let cluster = Cluster::start(&shape, home.path()).await?;
        prepare(args, plan, cluster).await
    };
    match begun.await {
        Ok(drill) => Ok((drill, Some(home))),
        Err(error) => {
            say(format_args!("evershard-chaos: the servers' logs stay in {}", home.keep().display()));
            Err(error)
        }
    }
}

/// Clients, a table, and everything that watches.
async fn prepare(args: &RunArgs, plan: Plan, cluster: Cluster) -> Result<Drill, ChaosError> {
    if plan.faults.contains(&Fault::Replay)
        && let Some(network) = &cluster.network
    {
        network.record_clients();
    }
    let endpoints = Endpoints { urls: cluster.endpoints(), credentials: cluster.credentials() };
    let client = endpoints.connect(ClientOptions::default()).await?;
    let checks = Arc::new(Checks::default());
    // A cluster of others may have tables of earlier runs.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let table = format!("chaos-{}-{}", plan.seed, now.as_secs());
    let workload = Workload::start(&endpoints, table, args.clients, plan.seed, &checks).await?;
    let beginning = cluster.await_leaders().await?;
    let shards = beginning.shards().len();
    say(format_args!(
        "evershard-chaos: seed {}, {} servers, {} shards, table {}, {:.1} minutes of {}",
        plan.seed,
        cluster.nodes().len(),
        shards,
        workload.table,
        plan.time.as_secs_f64() / 60.0,
        plan.faults.iter().map(ToString::to_string).collect::<Vec<String>>().join(", ")
    ));
    let training = plan.train.as_ref().map(|words| Training::new(words, &args.out, cluster.credentials()));
    let groups = if plan.faults.contains(&Fault::Split) { shards_max(args.shards) as usize } else { shards };
    let mut calm = Calm::new(groups, plan.log_kept_bytes);
    // A run may have a single round: there must be something to compare with.
    for node in cluster.nodes() {
        if let Some(taken) = cluster.taken(node, &beginning).await {
            calm.add(node, taken, training.is_none());
        }
    }
    Ok(Drill {
        view: View::new(plan.time),
        calm: Mutex::new(calm),
        plan,
        cluster: Arc::new(cluster),
        baseline: Mutex::new(beginning),
        client,
        workload,
        training,
        checks,
        history: History::new(),
        stop: CancellationToken::new(),
    })
}

/// Ctrl-C, and what means the same: SIGTERM, and that the terminal is gone.
pub(crate) struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
    /// The shell and the kernel both tell that the terminal is gone: only the first time counts. Nothing where `nohup` has it ignored.
    hangup: Option<Signal>,
}

impl Interrupts {
    /// From now on none of them ends this process by itself.
    pub(crate) fn watch() -> Result<Self, ChaosError> {
        let watched = |kind| signal(kind).map_err(|source| ChaosError::Signals { source });
        let hangup = if is_ignored(libc::SIGHUP) { None } else { Some(watched(SignalKind::hangup())?) };
        let (interrupt, terminate) = (SignalKind::interrupt(), SignalKind::terminate());
        Ok(Interrupts { interrupt: watched(interrupt)?, terminate: watched(terminate)?, hangup })
    }

    /// The next, also one that came while nobody waited.
    pub(crate) async fn next(&mut self) {
        let Interrupts { interrupt, terminate, hangup } = self;
        let hung_up = async {
            match hangup.as_mut() {
                Some(hangup) => hangup.recv().await,
                None => pending().await,
            }
        };
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hung_up => *hangup = None,
        }
    }
}

/// Whether whoever started this process wants such a signal to do nothing.
fn is_ignored(signal: i32) -> bool {
    let mut present = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: without a new action nothing changes; the present one is written to the pointer, which is to a live local.
    let asked = unsafe { libc::sigaction(signal, std::ptr::null(), present.as_mut_ptr()) };
    // SAFETY: it has only numbers and a pointer that may be null, so that zeros are one too.
    asked == 0 && unsafe { present.assume_init() }.sa_sigaction == libc::SIG_IGN
}

/// An interrupt ends the rounds, and what happened until then is judged. A second one ends everything; only the servers' folder stays, and
/// servers of another's cluster that are down.
fn end_on_interrupt(drill: &Arc<Drill>, mut interrupts: Interrupts, home: Option<PathBuf>) {
    let drill = Arc::downgrade(drill);
    tokio::spawn(async move {
        for is_last in [false, true] {
            interrupts.next().await;
            let Some(drill) = drill.upgrade() else { return };
            drill.stop.cancel();
            if is_last {
                for node in drill.cluster.nodes() {
                    // Nobody's server stays frozen.
                    drill.cluster.signal(node, libc::SIGCONT);
                }
                drill.training.iter().for_each(Training::close);
                tell_what_stays(&drill.cluster, home.as_deref());
                std::process::exit(i32::from(Verdict::Unknown.exit_code()));
            }
        }
    });
}

/// `home` is the folder of servers of our own.
fn tell_what_stays(cluster: &Cluster, home: Option<&Path>) {
    if let Some(home) = home {
        if home.exists() {
            say(format_args!("evershard-chaos: the servers' data and logs stay in {}", home.display()));
        }
        return;
    }
    for node in cluster.nodes().into_iter().filter(|node| cluster.process(*node).is_none()) {
        say(format_args!(
            "evershard-chaos: server {node} stays down; `evershard dev` starts it (start-node {node})"
        ));
    }
}

/// Faults, and what trains meanwhile. To be awaited where [`run`] is.
async fn play(drill: &Drill, preset: &Preset) {
    let over = CancellationToken::new();
    let faults = async {
        drill.play(preset).await;
        over.cancel();
    };
    tokio::join!(faults, drill.train(&over));
}

/// Nothing is broken any more: what can only be judged at the end.
async fn conclude(drill: &Drill) {
    let checks = &drill.checks;
    let ledger = drill.workload.finish(checks).await;
    drill.look_for_the_fallen().await;
    check_sums(&drill.client, &drill.workload.table, &ledger, checks).await;
    check_replicas(&drill.client, checks).await;
    let baseline = drill.baseline.lock().clone();
    check_damage(&drill.cluster, &baseline, checks).await;
    // Also who fell while all this was looked at.
    drill.look_for_the_fallen().await;
    drill.calm.lock().check(checks);
    let happened = drill.history.happened();
    for (fault, wanted) in &drill.plan.wanted {
        let times = happened.get(fault).copied().unwrap_or(0);
        if times >= *wanted {
            checks.held(Promise::Coverage);
        } else {
            checks.unknown(Promise::Coverage, format!("{fault} happened {times} times, not {wanted}"));
        }
    }
}

fn show_schedule(plan: &Plan, shards: u32) -> Result<Verdict, ChaosError> {
    let mut text =
        format!("seed {}, {} servers; times are from the beginning of each round\n", plan.seed, plan.nodes);
    for (number, round) in Schedule::new(plan.seed, &plan.faults, shards).take(ROUNDS_SHOWN).enumerate() {
        for stroke in &round.strokes {
            let (begins, ends) = (stroke.begins.as_secs_f64(), stroke.ends.as_secs_f64());
            let (whom, shard) =
                (if stroke.fault.is_for_followers() { "a follower" } else { "leader" }, stroke.shard);
            // Writing to a string cannot fail.
            let _ = writeln!(
                text,
                "round {:>2}  {begins:>4.1} to {ends:>4.1} s  {} ({whom} of shard {shard})",
                number + 1,
                stroke.fault
            );
        }
    }
    report::print(&text)?;
    Ok(Verdict::Valid)
}
