//! Numbers the sessions, and ties those of a worker to its epoch.

use evershard_model::is_of_worker;
use evershard_proto::cluster_version::CLUSTER_VERSION_HISTORIES;
use evershard_proto::v1::{MetaOutcome, MetaSession, MetaState, OpenMetaSession, WorkerIdentity};

use super::jobs;

pub(super) fn apply_open(state: &mut MetaState, open: OpenMetaSession) -> MetaOutcome {
    let OpenMetaSession { nonce, worker, follows_splits, namespace, is_late } = open;
    if let Some(known) = state.sessions.iter().find(|session| session.nonce == nonce) {
        return MetaOutcome { session: known.session, ..MetaOutcome::default() };
    }
    let has_histories = state.cluster_version >= CLUSTER_VERSION_HISTORIES;
    let is_late = is_late && has_histories;
    if let Some(worker) = &worker
        && let Err((kind, error)) = jobs::live_worker(state, worker)
        && !(is_late && is_last_of_rank(state, worker))
    {
        return jobs::of_kind(kind, error);
    }
    if has_histories && is_of_worker(state.next_session) != worker.is_some() {
        state.next_session += 1;
    }
    let session = state.next_session;
    state.next_session += 1;
    state.sessions.push(MetaSession {
        session,
        nonce,
        worker,
        ending: false,
        follows_splits,
        namespace,
        is_late,
    });
    MetaOutcome { session, ..MetaOutcome::default() }
}

fn is_last_of_rank(state: &MetaState, identity: &WorkerIdentity) -> bool {
    let job = state.jobs.numbered(identity.job);
    job.and_then(|job| job.workers.get(identity.rank as usize))
        .is_some_and(|worker| worker.epoch == identity.epoch)
}
