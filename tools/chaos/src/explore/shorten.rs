//! Shortens a failing history by removing ever smaller runs of steps (Zeller and Hildebrandt's delta debugging).

use futures_util::stream::{self, StreamExt};

use super::history::History;

/// Replaces `history` with each shorter one that `fails`, so it can be cancelled at any time. Tries `parallel` at once.
pub(super) async fn shorten(history: &mut History, parallel: usize, fails: impl AsyncFn(&History) -> bool) {
    let (mut size, mut end) = (history.steps.len().div_ceil(2), history.steps.len());
    while size > 0 {
        let attempt = async |end: usize| {
            let start = end.saturating_sub(size);
            let shorter = history.retain(|at| !(start..end).contains(&at));
            fails(&shorter).await.then_some((start, shorter))
        };
        let attempts = stream::iter((1..=end).rev().step_by(size)).map(attempt).buffered(parallel);
        let found = Box::pin(attempts.filter_map(std::future::ready)).next().await;
        match found {
            Some((start, shorter)) => (end, *history) = (start, shorter),
            None => (size, end) = (if size == 1 { 0 } else { size.div_ceil(2) }, history.steps.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::explore::catalog::KINDS;
    use crate::explore::generate::generate;

    #[tokio::test]
    async fn only_the_overlapping_steps_that_cause_the_failure_remain() {
        let mut history = generate(1, &KINDS.iter().collect::<Vec<_>>(), (30, false), None);
        (history.steps[9].kind, history.steps[9].spans) = ("first".to_owned(), 8);
        history.steps[16].kind = "second".to_owned();
        let fails = async |history: &History| {
            let find = |kind| history.steps.iter().position(|step| step.kind == kind);
            find("first")
                .zip(find("second"))
                .is_some_and(|(first, second)| first + history.steps[first].spans >= second)
        };
        shorten(&mut history, 3, fails).await;
        let steps: Vec<_> = history.steps.iter().map(|step| (step.kind.as_str(), step.spans)).collect();
        assert_eq!(steps, [("first", 1), ("second", 0)]);
    }
}
