//! The changes to one launch's hosts and rounds. [`advance`] follows each of them.

use evershard_proto::v1::takeover::Cause;
use evershard_proto::v1::{AttendRequest, Launch, LaunchHost, LaunchState, Takeover};

const TAKEOVERS_MAX: usize = 50;
const DEPARTED_MAX: usize = 256;

pub(super) fn is_over(launch: &Launch) -> bool {
    matches!(launch.state(), LaunchState::Finished | LaunchState::Failed)
}

pub(super) fn host_of(launch: &Launch, id: u64) -> Option<&LaunchHost> {
    launch.hosts.get(id)
}

/// How many seats the next round lacks a host for. 0 unless the launch is gathering.
pub fn vacant(launch: &Launch) -> u32 {
    if launch.state() != LaunchState::Gathering {
        return 0;
    }
    launch.seats.saturating_sub(launch.hosts.seated() as u32)
}

pub(super) fn push_bounded<T>(latest: &mut Vec<T>, item: T, most: usize) {
    latest.push(item);
    latest.drain(..latest.len().saturating_sub(most));
}

pub(super) fn admit(launch: &mut Launch, request: &AttendRequest) {
    launch.hosts.push(LaunchHost {
        id: request.host,
        label: request.label.clone(),
        seat: None,
        address: None,
    });
}

pub(super) fn ready(launch: &mut Launch, request: &AttendRequest, ends_round: bool) {
    if ends_round {
        gather_after(launch, request.round);
    }
    launch.hosts.update(request.host, |host| host.address = Some(request.text.clone()));
}

pub(super) fn finish(launch: &mut Launch, host: u64) {
    let seat = host_of(launch, host).and_then(|host| host.seat);
    launch.finished.extend(seat);
    if launch.finished.len() >= launch.seats as usize {
        launch.set_state(LaunchState::Finished);
    }
}

/// Removes a host at its own request.
pub(super) fn depart(launch: &mut Launch, request: &AttendRequest, cause: Cause, time_ms: u64) {
    let had_seat = host_of(launch, request.host).is_some_and(|host| host.seat.is_some());
    remove(launch, request.host, cause, time_ms);
    push_bounded(&mut launch.departed, request.host, DEPARTED_MAX);
    let has_spare = launch.hosts.next_spare().is_some();
    if cause == Cause::Failed && had_seat && !has_spare && !is_over(launch) {
        launch.set_state(LaunchState::Failed);
        launch.error.clone_from(&request.text);
    }
}

pub(super) fn remove(launch: &mut Launch, id: u64, cause: Cause, time_ms: u64) {
    let Some(host) = launch.hosts.remove(id) else { return };
    let Some(seat) = host.seat.filter(|_| !is_over(launch)) else { return };
    let lost =
        Takeover { seat, from: host.label, cause: cause.into(), lost_ms: time_ms, ..Takeover::default() };
    push_bounded(&mut launch.takeovers, lost, TAKEOVERS_MAX);
    launch.losses = launch.losses.saturating_add(1);
    if launch.state() == LaunchState::Running && !launch.finished.contains(&seat) {
        gather_after(launch, launch.round);
    }
}

fn gather_after(launch: &mut Launch, round: u64) {
    launch.round = round.saturating_add(1);
    launch.set_state(LaunchState::Gathering);
    launch.finished.clear();
    launch.master.clear();
}

/// Gives free seats to spares, and starts the round if all seats are ready.
pub(super) fn advance(launch: &mut Launch, time_ms: u64) {
    if launch.state() != LaunchState::Gathering {
        return;
    }
    // Spares that are ready come first. Another one has lost a seat, and is still stopping its ranks.
    while let Some(host) = launch.hosts.next_spare().filter(|_| launch.hosts.free_seat() < launch.seats) {
        let seat = launch.hosts.free_seat();
        let last = launch.takeovers.iter_mut().rfind(|takeover| takeover.seat == seat);
        if let Some(takeover) = last.filter(|takeover| takeover.taken_ms.is_none()) {
            takeover.to.clone_from(&host.label);
            takeover.taken_ms = Some(time_ms);
        }
        launch.hosts.update(host.id, |host| host.seat = Some(seat));
    }
    if launch.hosts.ready() < launch.seats as usize {
        return;
    }
    launch.set_state(LaunchState::Running);
    launch.follows_failure = false;
    for (id, seat) in Vec::from_iter(launch.hosts.iter().filter_map(|host| Some((host.id, host.seat?)))) {
        launch.hosts.update(id, |host| {
            let address = host.address.take();
            if seat == 0 {
                launch.master = address.unwrap_or_default();
            }
        });
    }
}
