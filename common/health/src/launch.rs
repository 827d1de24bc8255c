//! The hosts of a run, as the JSON of `evershardctl` and the dashboard has them.

#![allow(missing_docs, reason = "the fields are those of launch.proto")]

use evershard_proto::v1::takeover::Cause;
use evershard_proto::v1::{Launch, LaunchState, Takeover};
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct LaunchView {
    /// torchrun's `--rdzv-id`.
    pub name: String,
    /// "running", "restarting", "waiting for a host", "stopped", "finished" or "failed".
    pub state: &'static str,
    pub round: u64,
    /// By seat. Null if it has no host.
    pub hosts: Vec<Option<String>>,
    pub spares: Vec<String>,
    pub takeovers: Vec<TakeoverView>,
}

#[derive(Debug, Serialize)]
pub struct TakeoverView {
    pub seat: u32,
    pub from: String,
    /// "fell silent", "left" or "failed".
    pub cause: &'static str,
    pub lost_ms: u64,
    /// Null until a host takes the seat.
    pub to: Option<String>,
    pub taken_ms: Option<u64>,
}

impl LaunchView {
    #[must_use]
    pub fn of(launch: &Launch) -> Self {
        let mut hosts = vec![None; launch.seats as usize];
        let mut spares = Vec::new();
        for host in &launch.hosts {
            match host.seat.and_then(|seat| hosts.get_mut(seat as usize)) {
                Some(seat) => *seat = Some(host.label.clone()),
                None => spares.push(host.label.clone()),
            }
        }
        let state = match launch.state() {
            LaunchState::Finished => "finished",
            LaunchState::Failed => "failed",
            LaunchState::Running => "running",
            _ if launch.hosts.is_empty() => "stopped",
            _ if hosts.contains(&None) => "waiting for a host",
            _ => "restarting",
        };
        let takeovers = launch.takeovers.iter().map(TakeoverView::of).collect();
        LaunchView { name: launch.name.clone(), state, round: launch.round, hosts, spares, takeovers }
    }
}

impl TakeoverView {
    fn of(takeover: &Takeover) -> Self {
        TakeoverView {
            seat: takeover.seat,
            from: takeover.from.clone(),
            cause: match takeover.cause() {
                Cause::Silent => "fell silent",
                Cause::Left => "left",
                Cause::Failed => "failed",
            },
            lost_ms: takeover.lost_ms,
            to: takeover.taken_ms.map(|_| takeover.to.clone()),
            taken_ms: takeover.taken_ms,
        }
    }
}
