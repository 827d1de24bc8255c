//! Rules for jobs. They give warnings, because the cluster serves all the same.

use evershard_proto::v1::JobProblem;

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
    problems.into_iter().take(LISTED_MAX).map(finding).chain(more).collect()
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
