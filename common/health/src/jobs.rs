//! Rules for jobs. Most give only warnings, because the cluster serves all the same.

use evershard_proto::v1::run_problem::Kind;
use evershard_proto::v1::{JobProblem, RunProblem, WaitingLaunch};

use crate::{Finding, Survey, Verdict, display_name, meta_leader};

/// A sweep can leave thousands of dead jobs.
const LISTED_MAX: usize = 10;

pub(crate) fn findings(survey: &Survey) -> Vec<Finding> {
    let leader = meta_leader(&survey.answers).and_then(|node| survey.answers.get(&node));
    // Stalled jobs come first, and then the newest.
    let mut problems = Vec::from_iter(leader.into_iter().flat_map(|status| status.job_problems.iter().rev()));
    problems.sort_by_key(|problem| problem.stalled_ms == 0);
    let rest = problems.len().saturating_sub(LISTED_MAX);
    let more = (rest > 0).then(|| {
        Finding::new(
            Verdict::Healthy,
            format!("{rest} more jobs are stalled or dead"),
            "see `evershardctl job list`",
        )
    });
    let mut runs = Vec::from_iter(leader.into_iter().flat_map(|status| status.run_problems.iter().rev()));
    runs.sort_by_key(|problem| (!degrades(survey, problem), problem.kind() == Kind::SlowRank));
    let runs = runs.into_iter().take(LISTED_MAX).map(|problem| run_finding(survey, problem));
    let launches = leader.into_iter().flat_map(|status| status.waiting_launches.iter().rev());
    let launches = launches.take(LISTED_MAX).map(launch_finding);
    runs.chain(launches).chain(problems.into_iter().take(LISTED_MAX).map(finding)).chain(more).collect()
}

fn launch_finding(launch: &WaitingLaunch) -> Finding {
    let WaitingLaunch { name, seats, vacant } = launch;
    let taken = seats.saturating_sub(*vacant);
    let text = format!("launch {:?} waits for a host: it has {taken} of {seats}", display_name(name));
    Finding::new(Verdict::Healthy, text, "start its torchrun command on another host")
}

/// A crash loop and a diverged run look alive, and no launcher repairs them. Once the run has stopped, they must not keep a
/// repaired script from starting.
fn degrades(survey: &Survey, problem: &RunProblem) -> bool {
    let is_counted = survey.counted_runs.as_ref().is_some_and(|scope| scope.contains(&problem.job));
    is_counted && problem.kind() != Kind::SlowRank && !problem.has_stopped
}

fn run_finding(survey: &Survey, problem: &RunProblem) -> Finding {
    let (state, remedy) = match problem.kind() {
        Kind::SlowRank => ("has a slow rank", "check that rank's host, device and data"),
        Kind::CrashLoop => (
            if problem.has_stopped { "has stopped after a crash loop" } else { "is in a crash loop" },
            "`evershardctl run show` says why each start ended",
        ),
        Kind::Diverged => ("may have diverged", "check its loss, and go back with `evershardctl run rewind`"),
    };
    let verdict = if degrades(survey, problem) { Verdict::Degraded } else { Verdict::Healthy };
    Finding::new(verdict, format!("job {:?} {state}: {}", display_name(&problem.job), problem.detail), remedy)
}

fn finding(problem: &JobProblem) -> Finding {
    let (state, remedy) = match problem.stalled_ms / 1000 {
        0 => ("dead".to_owned(), "restart or remove the job"),
        seconds => (
            format!("stalled, with no step for {seconds} s"),
            "check its workers, and restart them if they hang",
        ),
    };
    let mut text = format!("job {:?} is {state}", display_name(&problem.job));
    if !problem.workers.is_empty() {
        text += &format!(": see {}", problem.workers.join(", "));
    }
    if problem.is_incomplete {
        text += "; the cluster lacks its local state, so it is incomplete in new checkpoints";
    }
    Finding::new(Verdict::Healthy, text, remedy)
}
