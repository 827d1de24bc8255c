//! Holds the leases of this cluster's schedules at their targets, on the meta leader.
//!
//! A restore into another cluster brings a job's schedule along, but paused: that cluster may only be a trial, and must not
//! delete the original's checkpoints. Once the schedule is set again, what it does depends on the original:
//!
//! | The original's job | The restored schedule |
//! |---|---|
//! | runs | is paused until that cluster stops answering |
//! | has stopped | continues, and never deletes the original's checkpoints |
//! | was removed, or its cluster was shut down | continues |

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use derive_new::new;
use evershard_checkpoint::target::{LEASE_RENEWED_EVERY, Lease, Need, Standing};
use evershard_config::ServerConfig;
use evershard_meta::{cluster_schedule, schedule_progress};
use evershard_node::replica::MetaView;
use evershard_proto::v1::{CheckpointSchedule, MetaJob, MetaState};
use evershard_storage::mutants::Mutant;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::due::need_of;
use super::{TEND_EVERY, lane_of, name_of, scheduled};
use crate::backup::lineage::origin_of;
use crate::backup::target::{Markers, create_target, open_target};

/// A stalled request is abandoned while there is still time for another.
const RENEW_WITHIN: Duration = Duration::from_secs(10);
const RELEASE_WITHIN: Duration = Duration::from_secs(2);
/// How soon the task of a target whose schedules all rest notices that another node leads.
const REST_POLL: Duration = Duration::from_secs(2);
/// Its claim is retried this often, with pauses that double. The target may have been deleted.
const REST_RETRIES: u32 = 10;

/// By [`key_of`].
type Needs = BTreeMap<String, Need>;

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
    needs: Needs,
    changed: Arc<Notify>,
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

/// Names a job in every cluster that it is restored to. A fork under another name has checkpoints, and so a lease, of its own.
fn key_of(state: &MetaState, job: &MetaJob) -> String {
    if job.number == cluster_schedule::NUMBER {
        return format!("{}/{}", origin_of(state), name_of(job));
    }
    let first_cluster = job.lineage.as_ref().map_or(&state.cluster_id, |lineage| &lineage.first_cluster);
    let first_name = job.lineage.as_ref().map_or("", |lineage| &lineage.first_name);
    if job.id == 0 {
        format!("{first_cluster}/{}", name_of(job))
    } else if first_name.is_empty() || first_name == name_of(job) {
        format!("{:016x}", job.id)
    } else {
        format!("{:016x}/{}", job.id, name_of(job))
    }
}

fn url_of(job: &MetaJob, schedule: &CheckpointSchedule) -> String {
    let (scope, url) = lane_of(job, schedule);
    scope.location(url.trim_end_matches('/'))
}

/// Why a schedule that came from another cluster may not use its target.
fn paused_by_origin(job: &MetaJob, schedule: &CheckpointSchedule) -> Option<&'static str> {
    if job.paused_url == schedule.url {
        return Some("this cluster is a clone, and the target is its original's");
    }
    let is_inherited = schedule_progress::of(job).is_some_and(|progress| progress.is_inherited);
    (is_inherited && !Mutant::IdleCopyHoldsLease.is_on()).then_some(
        "the job was restored from another cluster. To continue there, set the schedule again with `checkpoints=` or \
         `evershardctl job schedule`",
    )
}

impl Leases {
    /// If the schedule may run, returns the other clusters whose checkpoints of the job must stay.
    pub(super) fn check(
        &self,
        job: &MetaJob,
        schedule: &CheckpointSchedule,
    ) -> Result<Vec<String>, Obstacle> {
        let state = self.view.meta_state();
        if let Some(why) = paused_by_origin(job, schedule) {
            return Err(Obstacle::Paused(why.into()));
        }
        if Mutant::ScheduleWithoutLease.is_on() {
            return Ok(Vec::new());
        }
        let (places, key) = (self.places.lock(), key_of(&state, job));
        let runs = |place: &&Place| place.needs.get(&key).is_some_and(|need| need.runs);
        let place = places.get(&url_of(job, schedule)).filter(runs).ok_or(Obstacle::Pending)?;
        Err(match (place.standings.get(&key), &place.failure) {
            (Some(Standing::Held { until, owners }), _) if Instant::now() < *until => {
                return Ok(owners.clone());
            }
            (_, Some(failure)) => Obstacle::Failed(failure.clone()),
            (Some(Standing::Elsewhere(cluster)), _) => {
                Obstacle::Paused(format!("cluster {cluster} runs it; it continues here if that one stops"))
            }
            _ => Obstacle::Pending,
        })
    }

    /// Takes and releases leases as the jobs and their schedules change. Called on the meta leader.
    pub(super) fn follow(self: &Arc<Self>, state: &MetaState) {
        let mut wanted: HashMap<String, Needs> = HashMap::new();
        for (job, schedule) in scheduled(state)
            .filter(|(job, it)| !Mutant::ScheduleWithoutLease.is_on() && paused_by_origin(job, it).is_none())
        {
            let need = need_of(job, schedule);
            if need.runs || need.owns {
                wanted.entry(url_of(job, schedule)).or_default().insert(key_of(state, job), need);
            }
        }
        let mut places = self.places.lock();
        for (url, place) in places.iter_mut() {
            let needs = wanted.remove(url).unwrap_or_default();
            if place.needs != needs {
                // A failure while the schedules rested was no failure of a checkpoint.
                place.failure.take_if(|_| !runs(&place.needs));
                place.needs = needs;
                place.changed.notify_one();
            }
        }
        for (url, needs) in wanted {
            places.insert(url.clone(), Place { needs, ..Place::default() });
            self.markers.tasks.spawn(self.clone().hold(url, self.markers.stop.clone()));
        }
    }

    async fn hold(self: Arc<Self>, url: String, stop: CancellationToken) {
        let (mut lease, mut claimed, mut due_at, mut failures) = (None, Needs::new(), None, 0);
        while self.view.meta_leader_elsewhere().is_none() {
            let place =
                self.places.lock().get(&url).map(|place| (place.needs.clone(), place.changed.clone()));
            let Some((needs, changed)) = place.filter(|(needs, _)| !needs.is_empty()) else { break };
            let is_due = needs != claimed || due_at.is_some_and(|at| Instant::now() >= at);
            // The last survivor of a lost cluster must not keep the lease.
            if is_due && self.view.leading_meta().is_ok() {
                // Two clusters that have withdrawn for each other must not try again together.
                let began = Instant::now() - Duration::from_millis(evershard_process::random_id() % 500);
                let Some(renewed) = stop.run_until_cancelled(self.renew(&url, &mut lease, &needs)).await
                else {
                    break;
                };
                failures = if renewed.is_err() && !runs(&needs) { failures + 1 } else { 0 };
                let repeats = runs(&needs) || (1..=REST_RETRIES).contains(&failures);
                due_at = repeats.then(|| began + LEASE_RENEWED_EVERY * (1 << failures));
                if let Some(place) = self.places.lock().get_mut(&url) {
                    place.failure = renewed.map(|standings| place.standings = standings).err();
                }
                claimed.clone_from(&needs);
            }
            let pause = if runs(&needs) || needs != claimed { TEND_EVERY } else { REST_POLL };
            if stop.run_until_cancelled(timeout(pause, changed.notified())).await.is_none() {
                break;
            }
        }
        self.places.lock().insert(url.clone(), Place::default());
        let may_continue = stop.is_cancelled() && self.view.meta_state().nodes.len() > 1;
        // Another leader continues the same lease.
        if let Some(lease) = lease.filter(|_| self.view.meta_leader_elsewhere().is_none())
            && !matches!(timeout(RELEASE_WITHIN, lease.release(may_continue)).await, Ok(Ok(())))
        {
            tracing::warn!("cannot release the lease of a checkpoint schedule");
        }
        self.places.lock().remove(&url);
    }

    async fn renew(
        &self,
        url: &str,
        lease: &mut Option<Lease>,
        needs: &Needs,
    ) -> Result<BTreeMap<String, Standing>, String> {
        let state = self.view.meta_state();
        let renewed = async {
            // A restore of the whole cluster can change the name.
            if let Some(former) = lease.take_if(|lease| lease.cluster() != origin_of(&state)) {
                former.release(false).await.map_err(|error| error.to_string())?;
            }
            let lease = match lease {
                Some(lease) => lease,
                None => {
                    let target = match runs(needs) {
                        true => create_target(&self.config, url).await,
                        false => open_target(&self.config, url).await,
                    };
                    let target = target.map_err(|error| error.to_string())?;
                    lease.insert(Lease::new(target, origin_of(&state)))
                }
            };
            lease.renew(needs).await.map_err(|error| error.to_string())
        };
        timeout(RENEW_WITHIN, renewed).await.unwrap_or_else(|_| {
            let cause =
                lease.as_ref().and_then(Lease::last_failure).unwrap_or_else(|| "it does not answer".into());
            Err(format!("cannot renew the schedule's lease at its target: {cause}"))
        })
    }
}

fn runs(needs: &Needs) -> bool {
    needs.values().any(|need| need.runs)
}
