//! With everything mended the cluster comes to itself: leaders, replicas that catch up, and a push that goes through. Then nobody stands for
//! election any more.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Checks, Promise};
use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::workload::Workload;

const POLL: Duration = Duration::from_millis(50);

/// How long it took. That a server takes its time to start is told apart: neither a push nor an election can do anything about it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Healed {
    /// Until all servers answered, since the last fault was over.
    pub(crate) answering: Duration,
    /// Until the next push was acknowledged, since all servers answered; 0 when it was before.
    pub(crate) push: Duration,
    /// Until every shard had a leader, since all servers answered.
    pub(crate) leaders: Duration,
    /// Until all replicas had caught up, since the last fault was over.
    pub(crate) converged: Duration,
}

/// Waits until the cluster is itself again. What took too long breaks the promise, and is waited for all the same, within limits.
pub(crate) async fn await_healing(
    cluster: &Cluster,
    workload: &Workload,
    plan: &Plan,
    checks: &Checks,
) -> Healed {
    let since = Instant::now();
    let probed = async {
        let is_acknowledged = workload.probe(plan.converge_within, checks).await;
        (is_acknowledged, since.elapsed())
    };
    let ((is_acknowledged, pushed), converged) =
        tokio::join!(probed, converge(cluster, plan.converge_within));
    let push = pushed.saturating_sub(converged.answering);
    match complaint(plan, is_acknowledged, push, &converged) {
        Some(what) => checks.broken(Promise::Liveness, format!("with all faults healed, {what}")),
        None => checks.held(Promise::Liveness),
    }
    let Converged { answering, leaders, replicas, .. } = converged;
    Healed { answering, push, leaders, converged: replicas }
}

/// What took too long, if anything did. `push` is counted from when all servers answered, as the leaders are.
fn complaint(plan: &Plan, is_acknowledged: bool, push: Duration, converged: &Converged) -> Option<String> {
    let Plan { converge_within, push_within, leader_within, .. } = plan;
    let Converged { leaders, missing, .. } = converged;
    if let Some(missing) = missing {
        Some(format!("not recovered after {converge_within:?}: {missing}"))
    } else if !is_acknowledged {
        Some(format!("no push was acknowledged in the {push:.1?} after all servers answered"))
    } else if push > *push_within {
        Some(format!(
            "a push was acknowledged {push:.1?} after all servers answered, not within {push_within:?}"
        ))
    } else if leaders > leader_within {
        Some(format!("it took {leaders:.1?} until every shard had a leader, not {leader_within:?}"))
    } else {
        None
    }
}

/// How long the cluster took.
#[derive(Debug)]
struct Converged {
    /// Until all servers answered; the whole time when they never did.
    answering: Duration,
    leaders: Duration,
    replicas: Duration,
    /// What there still was not when time was over.
    missing: Option<String>,
}

/// Waits until every server is ready, every shard has a leader, and every replica has applied what was committed when it had.
async fn converge(cluster: &Cluster, within: Duration) -> Converged {
    let since = Instant::now();
    let nodes = cluster.nodes().len();
    let (mut are_there, mut leaders): (Option<Instant>, Option<Duration>) = (None, None);
    let mut wanted = None;
    loop {
        let look = cluster.look().await;
        if look.answers() == nodes {
            // That a server takes its time to start is no election.
            let are_there = *are_there.get_or_insert_with(Instant::now);
            if leaders.is_none() && look.committed().is_ok() {
                leaders = Some(are_there.elapsed());
            }
        }
        let state = match &wanted {
            None => look.is_ready(nodes).and_then(|()| look.committed()).map(|committed| {
                wanted = Some(committed);
                false
            }),
            Some(wanted) => look.has_applied(wanted).map(|()| true),
        };
        let missing = match state {
            Ok(true) => None,
            Ok(false) => continue,
            Err(missing) if since.elapsed() > within => Some(missing),
            Err(_) => {
                sleep(POLL).await;
                continue;
            }
        };
        let replicas = since.elapsed();
        let answering = are_there.map_or(replicas, |are_there| are_there.duration_since(since));
        return Converged { answering, leaders: leaders.unwrap_or(replicas), replicas, missing };
    }
}

/// Leaves the cluster alone for as long as `calm`. The terms of its shards must stand still then, or soon: elections that go on with nothing
/// broken never end.
pub(crate) async fn await_standstill(cluster: &Cluster, calm: Duration, plan: &Plan, checks: &Checks) {
    let (within, deadline) = (plan.converge_within, Instant::now() + plan.converge_within);
    let mut before = cluster.look().await.terms();
    loop {
        // Whoever wants an election has begun one by then.
        sleep(calm.max(3 * plan.election_max)).await;
        let now = cluster.look().await.terms();
        let Some(risen) = first_risen(&before, &now) else { return };
        if Instant::now() >= deadline {
            let what = format!("with no fault active, Raft terms are still rising after {within:?}: {risen}");
            return checks.broken(Promise::Liveness, what);
        }
        before = now;
    }
}

/// A shard whose term is higher than before.
fn first_risen(before: &BTreeMap<u32, u64>, now: &BTreeMap<u32, u64>) -> Option<String> {
    now.iter().find_map(|(shard, term)| {
        let known = before.get(shard).filter(|known| *known < term)?;
        Some(format!("that of shard {shard} from {known} to {term}"))
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::options::{Cli, Command};

    #[test]
    fn what_servers_take_to_start_is_neither_the_next_pushs_fault_nor_an_elections() {
        let Command::Run(args) = Cli::parse_from(["evershard-chaos", "run", "--push-seconds", "5"]).command
        else {
            panic!("another command")
        };
        let (plan, second) = (Plan::new(&args).unwrap(), Duration::from_secs(1));
        let started =
            Converged { answering: 20 * second, leaders: second, replicas: 25 * second, missing: None };
        let complaint = |is_acknowledged, push, converged: &Converged| {
            complaint(&plan, is_acknowledged, push, converged).unwrap_or_default()
        };
        assert_eq!(complaint(true, 5 * second, &started), "");
        let late = complaint(true, 6 * second, &started);
        assert!(late.starts_with("a push was acknowledged 6.0s after all servers answered"), "{late}");
        assert!(complaint(false, 99 * second, &started).starts_with("no push was acknowledged"));
        let leaderless = Converged { leaders: 9 * second, ..started };
        assert!(complaint(true, second, &leaderless).contains("every shard had a leader"));
        let silent = Converged { missing: Some("2 of 3 servers answer".to_owned()), ..leaderless };
        assert!(complaint(false, second, &silent).ends_with(": 2 of 3 servers answer"));
    }

    #[test]
    fn only_a_term_that_was_known_can_rise() {
        let before = BTreeMap::from([(0, 3), (1, 7)]);
        assert_eq!(first_risen(&before, &BTreeMap::from([(0, 3), (1, 6), (2, 9)])), None, "not all answer");
        let risen = first_risen(&before, &BTreeMap::from([(0, 3), (1, 8)])).unwrap();
        assert_eq!(risen, "that of shard 1 from 7 to 8");
    }
}
