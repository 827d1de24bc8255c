//! Two hosts and a spare share the seats of a launch. A host falls silent, returns as a spare, and takes over in its turn.

use std::time::Duration;

use evershard::launch::{self, AttendRequest, HostAction, LaunchState, Seating, Standing};
use evershard::{Client, ErrorKind};
use futures_util::future::try_join_all;

use super::project::{MODEL, Project};
use super::{Attempt, Failure};

const SEATS: usize = 2;
const LEASE: Duration = Duration::from_secs(4);

struct Host {
    client: Client,
    request: AttendRequest,
    standing: Standing,
}

impl Host {
    async fn new(project: &Project<'_>, id: u64) -> Attempt<Self> {
        let request = AttendRequest {
            name: MODEL.into(),
            host: id,
            label: format!("host {id}"),
            seats: SEATS as u32,
            lease_ms: LEASE.as_millis() as u32,
            text: format!("address of {id}"),
            ..AttendRequest::default()
        };
        let client = project.turn.world.connect_to(&project.namespace).await?;
        Ok(Host { client, request, standing: Standing::default() })
    }

    /// Whether its ranks belong to the running round.
    fn runs(&self) -> bool {
        let standing = &self.standing;
        standing.state() == LaunchState::Running
            && standing.seat.is_some()
            && standing.round == self.request.round
    }

    /// One call, as a launcher makes it. `while_running` is its action while it has ranks.
    async fn attend(&mut self, while_running: HostAction) -> Attempt {
        let action = if self.runs() { while_running } else { HostAction::Ready };
        self.request.set_action(action);
        self.standing = launch::attend(&self.client, &self.request).await?;
        self.request.number = self.standing.number;
        let has_round = self.standing.state() == LaunchState::Running && self.standing.seat.is_some();
        if action == HostAction::Ready && has_round {
            self.request.round = self.standing.round;
            let seating =
                Seating { launch: MODEL.into(), number: self.standing.number, round: self.standing.round };
            launch::set_seating(&self.client, seating);
        }
        Ok(())
    }
}

/// The hosts call until `is_done` holds for them.
async fn attend_until(
    project: &Project<'_>,
    hosts: &mut [Host],
    while_running: HostAction,
    is_done: impl Fn(&[Host]) -> bool,
) -> Attempt {
    loop {
        try_join_all(hosts.iter_mut().map(|host| host.attend(while_running))).await?;
        if is_done(hosts) {
            project.turn.progress();
            return Ok(());
        }
        project.turn.wait_for(format_args!("the launch in {}", project.namespace)).await;
    }
}

/// Whether all seats run one round after this one.
fn runs_after(hosts: &[Host], round: u64) -> bool {
    let rounds = Vec::from_iter(hosts.iter().filter(|host| host.runs()).map(|host| host.request.round));
    rounds.len() == SEATS && rounds.iter().all(|own| *own == rounds[0] && *own > round)
}

pub(super) async fn run(project: &Project<'_>) -> Attempt {
    let mut hosts = Vec::new();
    for id in 1..=3 {
        hosts.push(Host::new(project, id).await?);
    }
    attend_until(project, &mut hosts, HostAction::Stay, |hosts| runs_after(hosts, 0)).await?;
    project.turn.begin();
    let id = hosts[0].standing.id.clone();
    for (losses, seat) in [(1, 0), (2, 1)] {
        // The one that falls silent goes last, and the spare first.
        hosts.sort_by_key(|host| (host.runs(), host.standing.seat == Some(seat)));
        let [live @ .., silent] = &mut hosts[..] else { unreachable!("there are three hosts") };
        let round = silent.request.round;
        attend_until(project, live, HostAction::Stay, |hosts| runs_after(hosts, round)).await?;
        match project.job(&silent.client, MODEL).await?.worker(seat).await {
            Err(error) if error.kind() == ErrorKind::Fenced => {}
            other => {
                return Err(project.wrong(format_args!("a replaced host's join gave {:?}", other.map(drop))));
            }
        }
        let [spare, survivor] = [0, 1].map(|at| &live[at].standing);
        if spare.id != id || spare.seat == survivor.seat || spare.master != survivor.master {
            return Err(project.wrong(format_args!("the hosts disagree: {spare:?} and {survivor:?}")));
        }
        if spare.losses != losses || spare.seat != Some(seat) {
            let lost = format!("a host that kept calling has lost its seat: {spare:?}");
            return Err(Failure::Unseated(lost));
        }
        attend_until(project, &mut hosts, HostAction::Stay, |hosts| runs_after(hosts, round)).await?;
    }
    let have_finished =
        |hosts: &[Host]| hosts.iter().all(|host| host.standing.state() == LaunchState::Finished);
    attend_until(project, &mut hosts, HostAction::Finished, have_finished).await?;
    project.turn.world.comparisons.update(|count| count + 1);
    Ok(())
}
