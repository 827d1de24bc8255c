//! Launches on the meta leader: hosts renew their leases here, and wait here for their standing to change.
//!
//! Only a call that changes a launch is logged, and it wakes the waiting ones only if the change concerns them.
//!
//! Not here: what the calls do (`meta::launches`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use derive_new::new;
use evershard_health::display_name;
use evershard_meta::launches;
use evershard_node::error::RequestError;
use evershard_node::group::{Proposer, accepted, expect_short};
use evershard_node::replica::MetaView;
use evershard_process::now_ms;
use evershard_process::random_id;
use evershard_process::ticker::sleep_unless;
use evershard_proto::limits::{LAUNCH_ERROR_BYTES_MAX, LAUNCH_TEXT_BYTES_MAX, WORKERS_MAX};
use evershard_proto::namespace::split;
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{
    AttendLaunch, AttendRequest, ErrorKind, ExpireHosts, HostAction, JobDescription, Launch, LaunchHost,
    MetaState, Seating, Standing, WaitingLaunch,
};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::coordinator::{LOOK_EVERY, RECORD_WITHIN};
use super::leases::Leases;

const CHECK_EVERY: Duration = Duration::from_millis(100);
/// A client gives one node six seconds.
const WAIT_MAX: Duration = Duration::from_secs(3);
const LEASE_MS: std::ops::RangeInclusive<u32> = 500..=3_600_000;

#[derive(new)]
pub struct Launches {
    view: Arc<MetaView>,
    proposer: Arc<Proposer>,
    leases: Arc<Leases>,
    #[new(default)]
    changed: Notify,
}

impl Launches {
    /// Runs until `stop`: on the meta leader, removes the hosts whose leases have ended.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        while sleep_unless(&stop, CHECK_EVERY).await {
            let expired = self.leases.expired(&self.leases.hosts, leased_hosts).await;
            for of_launch in expired.chunk_by(|one, next| one.0 == next.0) {
                let launch = of_launch[0].0;
                let hosts = Vec::from_iter(of_launch.iter().map(|(_, host)| *host));
                let name = self.view.meta_state().launches.numbered(launch).map(|it| display_name(&it.name));
                tracing::warn!(name, hosts = hosts.len(), "hosts of a launch have not renewed their leases");
                let expire = Command::ExpireHosts(ExpireHosts { launch, hosts, time_ms: now_ms() });
                // One attempt, here: a later leader has granted new leases.
                let outcome = self.proposer.propose_meta(expire, Instant::now()).await;
                self.changed.notify_waiters();
                if let Err(error) = outcome {
                    tracing::warn!(%error, "cannot remove the silent hosts of a launch; retrying");
                    break;
                }
            }
        }
    }

    /// What all hosts of a launch must hear of at once. The arrival of a further host changes none of it.
    fn outline(&self, name: &str) -> Option<impl PartialEq + use<>> {
        let state = self.view.meta_state();
        let launch = launches::find(&state, name)?;
        Some((
            launch.number,
            launch.state,
            launch.round,
            launch.losses,
            launches::vacant(launch) > 0,
            launch.hosts.is_empty(),
        ))
    }

    /// Serves a host's call, whose `name` is the stored one.
    ///
    /// # Errors
    /// NOT_LEADER elsewhere; INVALID, CONFLICT, TOO_LARGE, UNAVAILABLE.
    pub async fn attend(&self, mut request: AttendRequest) -> Result<Standing, RequestError> {
        if request.action() == HostAction::Fail {
            request.text.truncate(request.text.floor_char_boundary(LAUNCH_ERROR_BYTES_MAX));
        }
        check(&request)?;
        self.view.expect_current().await?;
        self.renew(&request);
        let deadline = Instant::now() + RECORD_WITHIN;
        let is_change = launches::is_change(&self.view.meta_state(), &request);
        if is_change.or_else(|refusal| accepted(*refusal).map(|_| false))? {
            let attend =
                AttendLaunch { request: Some(request.clone()), time_ms: now_ms(), random: random_id() };
            let before = self.outline(&request.name);
            let outcome = self.proposer.propose_meta(Command::AttendLaunch(attend), deadline).await;
            if self.outline(&request.name) != before {
                self.changed.notify_waiters();
            }
            outcome?;
            self.renew(&request);
        }
        self.wait(&request).await
    }

    fn renew(&self, request: &AttendRequest) {
        let state = self.view.meta_state();
        let launch = launches::find(&state, &request.name);
        if let Some(launch) = launch.filter(|launch| launch.hosts.get(request.host).is_some()) {
            self.leases.hosts.renew((launch.number, request.host));
        }
    }

    /// A waiting call does not renew the lease, because its host may have fallen silent since it was sent.
    async fn wait(&self, request: &AttendRequest) -> Result<Standing, RequestError> {
        let began = Instant::now();
        loop {
            let changed = self.changed.notified();
            self.view.leading_meta()?;
            let standing = launches::standing(&self.view.meta_state(), request);
            let wait = Duration::from_millis(request.wait_ms.min(standing.lease_ms / 4).into()).min(WAIT_MAX);
            let left = wait.saturating_sub(began.elapsed());
            if standing.version != request.seen || left.is_zero() {
                return Ok(standing);
            }
            // After a timeout, the loop checks that this node still leads.
            let _ = tokio::time::timeout(left.min(LOOK_EVERY), changed).await;
        }
    }

    /// # Errors
    /// NOT_LEADER elsewhere; FENCED if the round is over.
    pub async fn check_seating(&self, seating: &Seating) -> Result<(), RequestError> {
        self.view.expect_current().await?;
        let checked = launches::check_seating(&self.view.meta_state(), seating);
        checked.map_err(|fenced| RequestError::new(ErrorKind::Fenced, fenced))
    }

    /// Adds the launch to the description of a job, which still has its stored name.
    pub fn annotate(&self, job: &mut JobDescription) {
        let state = self.view.meta_state();
        let launch =
            job.definition.as_ref().and_then(|definition| launches::of_job(&state, &definition.name));
        job.launch = launch.map(|launch| {
            let mut shown = Launch { departed: Vec::new(), jobs: Vec::new(), ..launch.clone() };
            split(&launch.name).1.clone_into(&mut shown.name);
            // A caller that knows a host's id can act for it.
            shown.hosts = launch.hosts.iter().map(|host| LaunchHost { id: 0, ..host.clone() }).collect();
            shown
        });
    }

    /// The launches whose hosts wait for more. Empty unless this node leads.
    pub fn waiting(&self) -> Vec<WaitingLaunch> {
        if !self.view.leads_meta() {
            return Vec::new();
        }
        let state = self.view.meta_state();
        let live = state.launches.iter().filter(|launch| !launch.hosts.is_empty());
        let all = live.map(|it| WaitingLaunch {
            name: it.name.clone(),
            seats: it.seats,
            vacant: launches::vacant(it),
        });
        all.filter(|launch| launch.vacant > 0).collect()
    }
}

/// The hosts of all launches, grouped by launch, each with the length of its lease.
fn leased_hosts(state: &MetaState) -> Vec<((u64, u64), Duration)> {
    let mut all = Vec::new();
    for launch in &state.launches {
        let lease = Duration::from_millis(launch.lease_ms.into());
        all.extend(launch.hosts.iter().map(|host| ((launch.number, host.id), lease)));
    }
    all
}

fn check(request: &AttendRequest) -> Result<(), RequestError> {
    let name = split(&request.name).1;
    expect_short("a launch's name", name.len(), LAUNCH_TEXT_BYTES_MAX)?;
    expect_short("a launch's id", request.key.len(), LAUNCH_TEXT_BYTES_MAX)?;
    expect_short("a host's label", request.label.len(), LAUNCH_TEXT_BYTES_MAX)?;
    expect_short("the digest of a command", request.command.len(), LAUNCH_TEXT_BYTES_MAX)?;
    expect_short("the layout of a host's ranks", request.layout.len(), LAUNCH_TEXT_BYTES_MAX)?;
    if request.action() != HostAction::Fail {
        expect_short("a host's address", request.text.len(), 2 * LAUNCH_TEXT_BYTES_MAX)?;
    }
    let problem = if name.is_empty() || name.contains(char::is_control) {
        "a launch needs a name without control characters".to_owned()
    } else if request.host == 0 {
        "a host's id cannot be 0".to_owned()
    } else if HostAction::try_from(request.action).is_err() {
        format!("this server does not know the host action {}: upgrade it", request.action)
    } else if !(1..=WORKERS_MAX).contains(&request.seats) {
        format!("a launch has 1 to {WORKERS_MAX} seats, not {}", request.seats)
    } else if !LEASE_MS.contains(&request.lease_ms) {
        format!("a host's lease is {} to {} ms, not {}", LEASE_MS.start(), LEASE_MS.end(), request.lease_ms)
    } else {
        return Ok(());
    };
    Err(RequestError::new(ErrorKind::Invalid, problem))
}
