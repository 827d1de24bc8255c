//! Samples the metrics of the cluster's jobs.

use evershard_control::backup::Backups;
use evershard_control::job::Jobs;
use evershard_meta::jobs;
use evershard_node::replica::MetaView;
use evershard_proto::v1::{Delay, JobDescription, WorkerState};
use evershard_telemetry::{metric_definitions as metric, render_once};
use metrics::gauge;

use super::labels::label_of;

/// Returns the series of jobs, which only the meta leader has.
pub(super) fn sample(view: &MetaView, backups: &Backups, services: &Jobs) -> String {
    let state = view.meta_state();
    render_once(|| {
        metric::describe_jobs();
        // Not by lease, which lapses on a busy node: the series would flicker.
        let known = if view.leads_meta() { state.jobs.clone() } else { Default::default() };
        for mut job in known.iter().map(|job| jobs::describe(job, false)) {
            backups.scheduler.annotate(&mut job);
            services.streams.annotate(&mut job);
            services.stalls.annotate(&mut job);
            job.history = services.histories.describe(job.number);
            let name = job.definition.as_ref().map_or("", |definition| &definition.name);
            record(&job, &label_of(name, known.iter().map(jobs::name_of)));
        }
    })
}

fn record(job: &JobDescription, job_name: &str) {
    let Some(definition) = &job.definition else { return };
    // Prometheus reserves the label `job`.
    let label = [("training_job", job_name.to_owned())];
    let in_state = |state| job.workers.iter().filter(move |worker| worker.state() == state);
    for (state, name) in [
        (WorkerState::Absent, "absent"),
        (WorkerState::Live, "live"),
        (WorkerState::Dead, "dead"),
        (WorkerState::Done, "done"),
    ] {
        let workers = gauge!(metric::JOB_WORKERS, "training_job" => job_name.to_owned(), "state" => name);
        workers.set(in_state(state).count() as f64);
    }
    let live = || in_state(WorkerState::Live).map(|worker| worker.clock);
    let step = live().min().or_else(|| job.workers.iter().map(|worker| worker.clock).max()).unwrap_or(0);
    gauge!(metric::JOB_STEP, &label).set(step as f64);
    gauge!(metric::JOB_STEP_SPREAD, &label).set(live().max().map_or(0, |fastest| fastest - step) as f64);
    gauge!(metric::JOB_ABORTED, &label).set(u8::from(!job.aborted.is_empty()));
    if let Some(position) = job.position {
        gauge!(metric::JOB_RUN_STEP, &label).set(position.step as f64);
    }
    if let Some(history) = &job.history {
        let (since, is_recent) = (history.waiting_since_ms, history.is_recent());
        let waiting_ms = if since == 0 { 0 } else { history.as_of_ms.saturating_sub(since) };
        let delaying = job.workers.iter().filter(|worker| worker.delay() != Delay::None);
        gauge!(metric::JOB_STARTS, &label).set(history.starts_total as f64);
        gauge!(metric::JOB_FAILED_STARTS, &label).set(if is_recent { history.failed_starts } else { 0 });
        gauge!(metric::JOB_SECONDS_SINCE_STEP, &label).set(waiting_ms as f64 / 1e3);
        gauge!(metric::JOB_DIVERGED, &label).set(u8::from(is_recent && history.skipped_batches > 0));
        gauge!(metric::JOB_DELAYING_WORKERS, &label).set(delaying.count() as f64);
        if let Some(goodput) = history.goodput() {
            gauge!(metric::JOB_GOODPUT_RATIO, &label).set(goodput);
        }
    }
    if let Some((lag, ready)) = job.stream_lag().zip(job.ready_lag()) {
        gauge!(metric::JOB_STREAM_LAG, &label).set(lag as f64);
        gauge!(metric::JOB_STREAM_READY_LAG, &label).set(ready as f64);
    }
    if let Some(schedule) = definition.checkpoints.as_ref().filter(|schedule| !schedule.url.is_empty()) {
        gauge!(metric::JOB_CHECKPOINT_INTERVAL_SECONDS, &label).set(schedule.every_ms as f64 / 1e3);
    }
    if let Some(last) = job.scheduled.as_ref().filter(|last| !last.name.is_empty()) {
        gauge!(metric::JOB_CHECKPOINT_AGE_SECONDS, &label).set(last.age_ms as f64 / 1e3);
    }
}
