//! Holds the leases of this cluster's schedules at their targets, on the meta leader.
//!
//! A restore brings a job's schedule along. In a drill, the original cluster still renews its lease, and the restored
//! schedule pauses. After a disaster the lease expires, and the schedule continues.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_checkpoint::target::{LEASE_RENEWED_EVERY, Lease, Standing};
use evershard_config::ServerConfig;
use evershard_node::replica::MetaView;
use evershard_process::ticker::sleep_unless;
use evershard_proto::shard_command::CLUSTER_VERSION_IDENTITY;
use evershard_proto::v1::{CheckpointSchedule, MetaJob, MetaState};
use evershard_storage::mutants::Mutant;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::{TEND_EVERY, lane_of, name_of, scheduled};
use crate::backup::target::{Markers, create_target};

/// A stalled request is abandoned while there is still time for another.
const RENEW_WITHIN: Duration = Duration::from_secs(10);
const RELEASE_WITHIN: Duration = Duration::from_secs(2);

/// Why a schedule may not run now.
#[derive(Debug)]
pub(super) enum Obstacle {
    /// Its lease is being taken.
    Pending,
    Paused(String),
    Failed(String),
}

#[derive(Debug, Default)]
struct Place {
    wanted: BTreeSet<String>,
    standings: BTreeMap<String, Standing>,
    failure: Option<String>,
}

#[derive(new)]
pub(crate) struct Leases {
    config: Arc<ServerConfig>,
    view: Arc<MetaView>,
    markers: Arc<Markers>,
    /// By URL. Each has a task, which removes it.
    #[new(default)]
    places: Mutex<HashMap<String, Place>>,
}

/// Names a job in every cluster that it is restored to.
fn key_of(state: &MetaState, job: &MetaJob) -> String {
    let first_cluster = job.lineage.as_ref().map_or(&state.cluster_id, |lineage| &lineage.first_cluster);
    if job.id == 0 { format!("{first_cluster}/{}", name_of(job)) } else { format!("{:016x}", job.id) }
}

fn url_of(job: &MetaJob, schedule: &CheckpointSchedule) -> String {
    let (scope, url) = lane_of(job, schedule);
    scope.location(url.trim_end_matches('/'))
}

fn needs_leases(state: &MetaState) -> bool {
    state.cluster_version >= CLUSTER_VERSION_IDENTITY && !Mutant::ScheduleWithoutLease.is_on()
}

impl Leases {
    pub(super) fn check(&self, job: &MetaJob, schedule: &CheckpointSchedule) -> Result<(), Obstacle> {
        let state = self.view.meta_state();
        if job.paused_url == schedule.url {
            return Err(Obstacle::Paused("this cluster is a clone, and the target is its original's".into()));
        }
        if !needs_leases(&state) {
            return Ok(());
        }
        let places = self.places.lock();
        let place = places.get(&url_of(job, schedule)).ok_or(Obstacle::Pending)?;
        match place.standings.get(&key_of(&state, job)) {
            Some(Standing::Held(until)) if Instant::now() < *until => Ok(()),
            Some(Standing::Elsewhere(cluster)) if place.failure.is_none() => Err(Obstacle::Paused(format!(
                "cluster {cluster} runs it; it continues here if that one stops"
            ))),
            _ => Err(place.failure.clone().map_or(Obstacle::Pending, Obstacle::Failed)),
        }
    }

    /// Takes and releases leases as the schedules change. Called on the meta leader.
    pub(super) fn follow(self: &Arc<Self>, state: &MetaState) {
        let mut places = self.places.lock();
        let running: HashSet<String> = places.keys().cloned().collect();
        places.values_mut().for_each(|place| place.wanted.clear());
        for (job, schedule) in
            scheduled(state).filter(|(job, it)| needs_leases(state) && job.paused_url != it.url)
        {
            places.entry(url_of(job, schedule)).or_default().wanted.insert(key_of(state, job));
        }
        for url in places.keys().filter(|url| !running.contains(*url)) {
            self.markers.tasks.spawn(self.clone().hold(url.clone(), self.markers.stop.clone()));
        }
    }

    async fn hold(self: Arc<Self>, url: String, stop: CancellationToken) {
        let (mut lease, mut claimed, mut due_at) = (None, BTreeSet::new(), Instant::now());
        loop {
            let wanted = self.places.lock().get(&url).map(|place| place.wanted.clone()).unwrap_or_default();
            if self.view.meta_leader_elsewhere().is_some() {
                // The next leader continues the same lease.
                lease = None;
                break;
            }
            if wanted.is_empty() {
                break;
            }
            // The last survivor of a lost cluster must not keep the lease.
            if (wanted != claimed || Instant::now() >= due_at) && self.view.leading_meta().is_ok() {
                // Two clusters that have withdrawn for each other must not try again together.
                let jitter = Duration::from_millis(evershard_process::random_id() % 500);
                (claimed, due_at) = (wanted, Instant::now() + LEASE_RENEWED_EVERY - jitter);
                let Some(renewed) = stop.run_until_cancelled(self.renew(&url, &mut lease, &claimed)).await
                else {
                    break;
                };
                if let Some(place) = self.places.lock().get_mut(&url) {
                    place.failure = renewed.map(|standings| place.standings = standings).err();
                }
            }
            if !sleep_unless(&stop, TEND_EVERY).await {
                break;
            }
        }
        self.places.lock().insert(url.clone(), Place::default());
        let may_continue = stop.is_cancelled() && self.view.meta_state().nodes.len() > 1;
        if let Some(lease) = lease
            && !matches!(timeout(RELEASE_WITHIN, lease.release(may_continue)).await, Ok(Ok(())))
        {
            tracing::warn!("cannot release the lease of a checkpoint schedule; it expires by itself");
        }
        self.places.lock().remove(&url);
    }

    async fn renew(
        &self,
        url: &str,
        lease: &mut Option<Lease>,
        jobs: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, Standing>, String> {
        let renewed = async {
            let lease = match lease {
                Some(lease) => lease,
                None => {
                    let target = create_target(&self.config, url).await.map_err(|error| error.to_string())?;
                    lease.insert(Lease::new(target, self.view.meta_state().cluster_id.clone()))
                }
            };
            lease.renew(jobs).await.map_err(|error| error.to_string())
        };
        timeout(RENEW_WITHIN, renewed).await.unwrap_or_else(|_| {
            let cause =
                lease.as_ref().and_then(Lease::last_failure).unwrap_or_else(|| "it does not answer".into());
            Err(format!("cannot renew the schedule's lease at its target: {cause}"))
        })
    }
}
