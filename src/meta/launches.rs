//! Launches in the meta group's state: which host has which seat, and which round of ranks may run.
//!
//! Suppose that hosts A and B run round 1 on two seats, and C is a spare. B falls silent, and the leader logs the end of its
//! lease. That ends round 1, and gives B's seat to C. A sees round 2 in its standing, stops its ranks, and says that it is ready.
//! C has been ready all along, so round 2 runs. If B returns, it is a spare, and its old ranks cannot join a job.
//!
//! A new host *continues* the launch of its name if it has the same key and command. Any other is *refused* while that launch
//! has hosts, and otherwise *begins* a new one. A host that continues a finished launch has nothing to run, so that needs a key.
//!
//! Invariants:
//! - a seat has at most one host, and a host keeps its seat until it goes;
//! - the hosts of a running round never change, except that one which has finished may go;
//! - rounds only grow, and only the workers of the running round join a job;
//! - a host is told that a launch has finished only if that had its own key and command;
//! - an unfinished launch is not forgotten while one of its jobs exists.
//!
//! Not here: leases and waiting (`job::launches`).

mod seats;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use evershard_proto::cluster_version::CLUSTER_VERSION_SAFE_DEFAULTS;
use evershard_proto::limits::{LAUNCH_HOSTS_MAX, LAUNCHES_MAX, WORKERS_MAX};
use evershard_proto::namespace::split;
use evershard_proto::v1::takeover::Cause;
use evershard_proto::v1::{
    AttendLaunch, AttendRequest, ErrorKind, ExpireHosts, HostAction, Launch, LaunchState, MetaOutcome,
    MetaState, Seating, Standing,
};
use prost::Message;
pub use seats::vacant;
use seats::{host_of, is_over};

use super::jobs::{self, of_kind};
use super::state::{conflict, refused};

const JOBS_MAX: usize = 16;

/// One change that a call makes. A host's first call may need three.
#[derive(Debug, Clone, Copy)]
enum Change {
    Begin,
    Admit,
    Ready { ends_round: bool },
    Finish,
    Remove(Cause),
}

/// Entries from below this version were decided by the key alone, and are replayed in that way.
fn has_strict_rules(state: &MetaState) -> bool {
    state.cluster_version >= CLUSTER_VERSION_SAFE_DEFAULTS
}

/// A launch by its stored name.
pub fn find<'a>(state: &'a MetaState, name: &str) -> Option<&'a Launch> {
    state.launches.iter().find(|launch| launch.name == name)
}

/// The launch of the last worker that has joined this job.
pub fn of_job<'a>(state: &'a MetaState, job: &str) -> Option<&'a Launch> {
    state.launches.iter().find(|launch| launch.jobs.iter().any(|name| name == job))
}

/// Whether a call must be logged. Most only renew a lease.
///
/// # Errors
/// The outcome with which apply would refuse it.
pub fn is_change(state: &MetaState, request: &AttendRequest) -> Result<bool, Box<MetaOutcome>> {
    Ok(next_change(state, request)?.is_some())
}

fn next_change(state: &MetaState, request: &AttendRequest) -> Result<Option<Change>, Box<MetaOutcome>> {
    let goes = matches!(request.action(), HostAction::Leave | HostAction::Fail);
    let Some(launch) = find(state, &request.name) else {
        return Ok((!goes && request.number == 0).then_some(Change::Begin));
    };
    if is_replaced(launch, request) || launch.departed.contains(&request.host) {
        return Ok(None);
    }
    let Some(host) = host_of(launch, request.host) else {
        return if goes { Ok(None) } else { entry(state, launch, request) };
    };
    let is_running = launch.state() == LaunchState::Running;
    Ok(match request.action() {
        HostAction::Leave => Some(Change::Remove(Cause::Left)),
        HostAction::Fail => Some(Change::Remove(Cause::Failed)),
        _ if is_over(launch) => None,
        HostAction::Stay => None,
        HostAction::Ready => {
            // The host's round is above the launch's only if an unsafe recovery has lost entries.
            let may_end = host.seat.is_some() || !has_strict_rules(state);
            let ends_round = request.round > launch.round || (request.round == launch.round && may_end);
            // The host has yet to hear that the round which it asked for is running.
            let is_served = is_running && host.seat.is_some();
            let is_new = !is_served && host.address.as_ref() != Some(&request.text);
            (ends_round || is_new).then_some(Change::Ready { ends_round })
        }
        HostAction::Finished => {
            let is_new = host.seat.is_some_and(|seat| !launch.finished.contains(&seat));
            (is_running && request.round == launch.round && is_new).then_some(Change::Finish)
        }
    })
}

fn is_replaced(launch: &Launch, request: &AttendRequest) -> bool {
    request.number != 0 && request.number != launch.number
}

/// Whether the host was started for a launch that has already finished.
fn is_late(state: &MetaState, launch: &Launch, request: &AttendRequest) -> bool {
    let is_same = difference(launch, request).is_none() && request.requeues <= launch.requeues;
    launch.state() == LaunchState::Finished
        && !request.key.is_empty()
        && request.key == launch.key
        && (is_same || !has_strict_rules(state))
}

/// What keeps a host from running beside those of the launch.
fn difference(launch: &Launch, request: &AttendRequest) -> Option<String> {
    if launch.seats != request.seats {
        Some(format!("--nnodes {}, not {}", launch.seats, request.seats))
    } else if launch.layout != request.layout && !launch.layout.is_empty() {
        Some(format!("{}, not {}", launch.layout, request.layout))
    } else if launch.key != request.key {
        Some(format!("the launch id {:?}, not {:?}", launch.key, request.key))
    } else {
        (launch.command != request.command)
            .then(|| "another command: its script or arguments differ".to_owned())
    }
}

/// For a host that the launch does not have.
fn entry(
    state: &MetaState,
    launch: &Launch,
    request: &AttendRequest,
) -> Result<Option<Change>, Box<MetaOutcome>> {
    if is_over(launch) {
        // The old hosts must first hear how it ended.
        let may_begin = request.number == 0 && launch.hosts.is_empty() && !is_late(state, launch, request);
        return Ok(may_begin.then_some(Change::Begin));
    }
    let Some(difference) = difference(launch, request) else { return Ok(Some(Change::Admit)) };
    if launch.hosts.is_empty() && request.number == 0 {
        return Ok(Some(Change::Begin));
    }
    Err(Box::new(conflict(format!(
        "--rdzv-id {:?} is in use by a job with {difference}, whose hosts include {:?}. Give each job its own --rdzv-id, \
         or stop that job and wait {} ms for its leases to end",
        split(&launch.name).1,
        launch.hosts.iter().next().map_or("", |host| &host.label),
        launch.lease_ms
    ))))
}

pub(super) fn apply_attend(state: &mut MetaState, attend: AttendLaunch) -> MetaOutcome {
    let AttendLaunch { request: Some(request), time_ms, random } = attend else {
        return refused("attend_launch without a request");
    };
    if !(1..=WORKERS_MAX).contains(&request.seats) || request.round == u64::MAX {
        return refused(format!("a launch has 1 to {WORKERS_MAX} seats, and a round that can grow"));
    }
    // Begin, admit, and the action.
    for _ in 0..3 {
        let change = match next_change(state, &request) {
            Ok(Some(change)) => change,
            Ok(None) => break,
            Err(refusal) => return *refusal,
        };
        if let Some(full) = check_room(state, &request, change) {
            return of_kind(ErrorKind::TooLarge, full);
        }
        if matches!(change, Change::Begin) {
            begin(state, &request, random);
        }
        let is_strict = has_strict_rules(state);
        let Some(launch) = state.launches.find_mut(|launch| launch.name == request.name) else { break };
        match change {
            Change::Begin => {}
            Change::Admit => {
                if is_strict && launch.hosts.is_empty() {
                    launch.lease_ms = request.lease_ms;
                    launch.layout.clone_from(&request.layout);
                }
                launch.requeues = launch.requeues.max(request.requeues);
                seats::admit(launch, &request);
            }
            Change::Ready { ends_round } => seats::ready(launch, &request, ends_round),
            Change::Finish => seats::finish(launch, request.host),
            Change::Remove(cause) => seats::depart(launch, &request, cause, time_ms),
        }
        seats::advance(launch, time_ms);
    }
    MetaOutcome::default()
}

fn check_room(state: &MetaState, request: &AttendRequest, change: Change) -> Option<String> {
    let counts = state.launches.iter().map(|launch| launch.hosts.len());
    match change {
        Change::Begin if find(state, &request.name).is_none() => {
            let live = counts.filter(|hosts| *hosts > 0).count();
            (live >= LAUNCHES_MAX)
                .then(|| format!("the cluster has {LAUNCHES_MAX} launches with hosts already"))
        }
        Change::Admit => (counts.sum::<usize>() >= LAUNCH_HOSTS_MAX)
            .then(|| format!("the cluster's launches have {LAUNCH_HOSTS_MAX} hosts already")),
        _ => None,
    }
}

/// The launch to forget if there are too many: one that has finished or has no job. Finished ones go first, but not
/// those of the newer half, whose late spares may still come.
fn disposable(state: &MetaState) -> Option<usize> {
    let idle = || state.launches.iter().enumerate().filter(|(_, launch)| launch.hosts.is_empty());
    if !has_strict_rules(state) {
        return idle().next().map(|(at, _)| at);
    }
    let has_finished = |launch: &Launch| launch.state() == LaunchState::Finished;
    let finished = idle().find(|(at, launch)| has_finished(launch) && *at < LAUNCHES_MAX / 2);
    let found = finished.or_else(|| {
        let existing = BTreeSet::from_iter(state.jobs.iter().map(jobs::name_of));
        idle().find(|(_, launch)| {
            has_finished(launch) || launch.jobs.iter().all(|job| !existing.contains(job.as_str()))
        })
    });
    found.map(|(at, _)| at)
}

/// What a launch takes over from the `former` one of its name. Its id decides whether `fresh=True` discards a run.
fn inherited(former: Option<Launch>, request: &AttendRequest, random: u64, is_strict: bool) -> Launch {
    let has_finished = former.as_ref().is_some_and(|former| former.state() == LaunchState::Finished);
    let reused = has_finished && request.key.is_empty();
    let id = if is_strict || request.key.is_empty() { format!("{random:016x}") } else { request.key.clone() };
    match former.filter(|former| former.key == request.key) {
        Some(former) if !is_strict && !has_finished => former,
        Some(former) if is_strict && !reused && former.command == request.command => Launch {
            follows_failure: former.follows_failure || former.state() == LaunchState::Failed,
            ..former
        },
        Some(former) if !has_finished => {
            Launch { id, is_changed: true, jobs: former.jobs, ..Launch::default() }
        }
        _ => Launch { id, reused, ..Launch::default() },
    }
}

/// Puts a launch without hosts in the place of the one that has its name.
fn begin(state: &mut MetaState, request: &AttendRequest, random: u64) {
    let at = state.launches.iter().position(|launch| launch.name == request.name);
    let former = at.map(|at| state.launches.remove(at));
    if state.launches.len() >= LAUNCHES_MAX
        && let Some(at) = disposable(state)
    {
        state.launches.remove(at);
    }
    let kept = inherited(former, request, random, has_strict_rules(state));
    state.last_launch = state.last_launch.saturating_add(1);
    state.launches.push(Launch {
        number: state.last_launch,
        name: request.name.clone(),
        key: request.key.clone(),
        command: request.command.clone(),
        layout: request.layout.clone(),
        requeues: request.requeues,
        seats: request.seats,
        lease_ms: request.lease_ms,
        round: kept.round.saturating_add(1),
        state: LaunchState::Gathering.into(),
        finished: Vec::new(),
        master: String::new(),
        error: String::new(),
        ..kept
    });
}

pub(super) fn apply_expire(state: &mut MetaState, expire: &ExpireHosts) -> MetaOutcome {
    if let Some(launch) = state.launches.numbered_mut(expire.launch) {
        // All go before any seat is filled, so that a silent spare gets none.
        for host in &expire.hosts {
            seats::remove(launch, *host, Cause::Silent, expire.time_ms);
        }
        seats::advance(launch, expire.time_ms);
    }
    MetaOutcome::default()
}

/// What the host of `request` is told.
pub fn standing(state: &MetaState, request: &AttendRequest) -> Standing {
    let mut standing = match find(state, &request.name).filter(|launch| !is_replaced(launch, request)) {
        None if request.number == 0 => Standing::default(),
        None => {
            Standing { number: request.number, state: LaunchState::Replaced.into(), ..Standing::default() }
        }
        Some(launch) => standing_in(state, launch, request),
    };
    let coarse = Standing { vacant: standing.vacant.min(1), ..standing.clone() };
    standing.version = u64::from(crc32fast::hash(&coarse.encode_to_vec())) + 1;
    standing
}

fn standing_in(state: &MetaState, launch: &Launch, request: &AttendRequest) -> Standing {
    let host = host_of(launch, request.host);
    let is_known = host.is_some() || request.number != 0 || launch.departed.contains(&request.host);
    if !is_known && !is_late(state, launch, request) {
        return Standing { lease_ms: launch.lease_ms, ..Standing::default() };
    }
    Standing {
        number: launch.number,
        id: launch.id.clone(),
        reused: launch.reused,
        state: launch.state,
        round: launch.round,
        seat: host.and_then(|host| host.seat),
        master: launch.master.clone(),
        vacant: vacant(launch),
        lease_ms: launch.lease_ms,
        error: launch.error.clone(),
        losses: launch.losses,
        is_changed: launch.is_changed,
        follows_failure: launch.follows_failure,
        version: 0,
    }
}

/// Refuses a worker whose round is over. A launch that this namespace lacks fences nobody, because a script may train in another
/// namespace or cluster than that of its launcher.
///
/// # Errors
/// Why the worker is fenced.
pub fn check_seating(state: &MetaState, seating: &Seating) -> Result<(), String> {
    let Some(launch) = find(state, &seating.launch) else { return Ok(()) };
    let is_current = launch.number == seating.number && launch.round == seating.round;
    if is_current && launch.state() == LaunchState::Running {
        return Ok(());
    }
    Err(format!(
        "this process is fenced: it belongs to round {} of launch {:?}, which is over. Its launcher will stop it",
        seating.round,
        split(&launch.name).1
    ))
}

/// Records which launch, if any, the newest worker of a job belongs to.
pub(super) fn note_join(state: &mut MetaState, job: &str, seating: Option<&Seating>) {
    let now = seating.and_then(|seating| find(state, &seating.launch)).map(|launch| launch.number);
    let before = of_job(state, job).map(|launch| launch.number);
    if now == before {
        return;
    }
    if let Some(launch) = before.and_then(|number| state.launches.numbered_mut(number)) {
        launch.jobs.retain(|name| name != job);
    }
    if let Some(launch) = now.and_then(|number| state.launches.numbered_mut(number)) {
        seats::push_bounded(&mut launch.jobs, job.to_owned(), JOBS_MAX);
    }
}
