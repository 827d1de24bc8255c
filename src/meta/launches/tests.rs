//! Seats and rounds through takeovers, failures and the reuse of a name.

use std::collections::BTreeMap;

use evershard_proto::v1::HostAction::{Fail, Finished, Leave, Ready, Stay};
use evershard_proto::v1::LaunchState::{Gathering, Running};
use evershard_proto::v1::meta_command::Command;
use evershard_proto::v1::{CreateJob, JobDefinition, JoinMetaJob, MetaCommand};
use proptest::prelude::*;

use super::*;
use crate::state::apply;
use crate::testing::run;

/// A launcher, which remembers its last standing.
#[derive(Clone)]
struct Host {
    request: AttendRequest,
    standing: Standing,
}

impl Host {
    fn new(id: u64, seats: u32) -> Self {
        let label = format!("host {id}");
        let request = AttendRequest { name: "ml".into(), host: id, label, seats, ..AttendRequest::default() };
        Host { request, standing: Standing::default() }
    }

    fn with_key(mut self, key: &str) -> Self {
        self.request.key = key.into();
        self
    }

    fn try_to(&mut self, state: &mut MetaState, action: HostAction) -> String {
        self.request.set_action(action);
        self.request.text = format!("text of {}", self.request.host);
        let error = log(state, &self.request);
        self.standing = standing(state, &self.request);
        self.request.number = self.standing.number;
        let has_round = self.standing.state() == Running && self.standing.seat.is_some();
        if action == Ready && has_round {
            self.request.round = self.standing.round;
        }
        error
    }

    fn act(&mut self, state: &mut MetaState, action: HostAction) -> (LaunchState, u64, Option<u32>) {
        assert_eq!(self.try_to(state, action), "");
        (self.standing.state(), self.standing.round, self.standing.seat)
    }

    fn seating(&self) -> Seating {
        Seating { launch: "ml".into(), number: self.request.number, round: self.request.round }
    }
}

fn new_state() -> MetaState {
    MetaState { cluster_version: CLUSTER_VERSION_SAFE_DEFAULTS, ..MetaState::default() }
}

fn log(state: &mut MetaState, request: &AttendRequest) -> String {
    let attend = AttendLaunch { request: Some(request.clone()), time_ms: 5, random: state.last_launch + 100 };
    run(state, Command::AttendLaunch(attend))
}

fn expire(state: &mut MetaState, hosts: &[u64]) {
    let launch = state.last_launch;
    run(state, Command::ExpireHosts(ExpireHosts { launch, hosts: hosts.to_vec(), time_ms: 9 }));
}

/// Hosts 1 and 2 run round 1, and host 3 is a spare.
fn running(key: &str) -> (MetaState, [Host; 3]) {
    let mut state = new_state();
    let mut hosts = [1, 2, 3].map(|id| Host::new(id, 2).with_key(key));
    for at in [0, 1, 2, 0] {
        hosts[at].act(&mut state, Ready);
    }
    (state, hosts)
}

fn finished(key: &str) -> (MetaState, [Host; 3]) {
    let (mut state, mut hosts) = running(key);
    hosts[0].act(&mut state, Finished);
    hosts[1].act(&mut state, Finished);
    (state, hosts)
}

fn join(state: &mut MetaState, seating: Option<Seating>, nonce: u8) -> MetaOutcome {
    let definition = JobDefinition { name: "job".into(), workers: 1, lease_ms: 5000, ..Default::default() };
    assert_eq!(run(state, Command::CreateJob(CreateJob { definition: Some(definition) })), "");
    let join =
        JoinMetaJob { job: "job".into(), nonce: vec![nonce; 16].into(), seating, ..Default::default() };
    apply(state, MetaCommand { command: Some(Command::JoinJob(join)) })
}

#[test]
fn a_spare_takes_a_silent_hosts_seat_and_that_hosts_ranks_are_fenced() {
    let (mut state, [mut first, mut second, mut spare]) = running("");
    assert_eq!(first.standing.master, "text of 1");
    assert_eq!(join(&mut state, Some(first.seating()), 1).error, "");
    expire(&mut state, &[1]);
    assert_eq!(spare.act(&mut state, Ready), (Gathering, 2, Some(0)));
    assert_eq!(second.act(&mut state, Stay), (Gathering, 2, Some(1)));
    assert_eq!(second.act(&mut state, Ready), (Running, 2, Some(1)));
    assert_eq!(spare.act(&mut state, Ready), (Running, 2, Some(0)));
    assert_eq!(spare.standing.master, "text of 3");
    assert_eq!(spare.standing.id, first.standing.id);

    let replacement = join(&mut state, Some(spare.seating()), 2).worker.expect("it joins");
    assert_eq!(join(&mut state, Some(first.seating()), 3).kind, ErrorKind::Fenced as u32);
    assert!(crate::jobs::live_worker(&state, &replacement).is_ok());
    assert_eq!(first.act(&mut state, Ready), (Running, 2, None));

    let takeover = &of_job(&state, "job").expect("the job has a launch").takeovers[0];
    assert_eq!((takeover.from.as_str(), takeover.to.as_str()), ("host 1", "host 3"));
    join(&mut state, None, 4);
    assert_eq!(of_job(&state, "job"), None, "a worker of another launcher");
}

#[test]
fn a_finished_host_may_go_but_runs_again_if_another_is_lost() {
    let (mut state, [mut first, mut second, _]) = running("");
    first.act(&mut state, Finished);
    let mut gone = state.clone();
    expire(&mut gone, &[1]);
    assert_eq!(second.clone().act(&mut gone, Finished).0, LaunchState::Finished);

    second.act(&mut state, Leave);
    assert_eq!(first.act(&mut state, Finished), (Gathering, 2, Some(0)));
    assert_eq!(first.act(&mut state, Ready), (Running, 2, Some(0)));
    assert_eq!(second.act(&mut state, Stay).2, None, "a late call does not bring it back");
    assert_eq!(find(&state, "ml").expect("it exists").hosts.len(), 2);
}

#[test]
fn a_failure_ends_the_launch_only_without_a_spare_and_keeps_its_id() {
    let (mut state, [mut first, mut second, mut spare]) = running("");
    first.act(&mut state, Fail);
    assert_eq!(spare.act(&mut state, Ready), (Gathering, 2, Some(0)));
    second.act(&mut state, Fail);
    assert_eq!(spare.act(&mut state, Ready).0, LaunchState::Failed);
    assert_eq!(spare.standing.error, "text of 2");

    let mut next = Host::new(4, 2);
    next.act(&mut state, Ready);
    assert_eq!(next.standing.number, 0, "it waits for the last host to hear of the failure");
    spare.act(&mut state, Leave);
    assert_eq!(next.act(&mut state, Ready), (Gathering, 3, Some(0)));
    assert_eq!((&next.standing.id, next.standing.reused), (&first.standing.id, false));
    assert_eq!(first.act(&mut state, Stay).0, LaunchState::Replaced);
}

#[test]
fn a_name_is_used_again_after_its_launch_has_finished() {
    for (before, after, expected) in [
        ("", "", (Gathering, true)),
        ("a", "a", (LaunchState::Finished, false)),
        ("a", "b", (Gathering, false)),
    ] {
        let (mut state, [first, _, mut spare]) = finished(before);
        expire(&mut state, &[1, 2, 3]);
        assert_eq!(spare.act(&mut state, Ready).0, LaunchState::Finished, "a spare that was frozen");
        let mut next = Host::new(4, 2).with_key(after);
        assert_eq!((next.act(&mut state, Ready).0, next.standing.reused), expected);
        assert_eq!(next.standing.id == first.standing.id, expected.0 == LaunchState::Finished);
    }
}

#[test]
fn another_job_is_refused_until_the_hosts_have_gone() {
    let (mut state, [first, ..]) = running("");
    let mut other_command = Host::new(4, 2);
    other_command.request.command = "other".into();
    for mut other in [Host::new(4, 3), Host::new(4, 2).with_key("b"), other_command] {
        assert!(other.try_to(&mut state, Ready).contains("is in use"));
    }
    expire(&mut state, &[1, 2, 3]);
    let mut smaller = Host::new(5, 1);
    assert_eq!(smaller.act(&mut state, Ready), (Running, 3, Some(0)));
    assert_eq!(smaller.standing.id, first.standing.id, "the launch has not finished");
}

#[test]
fn only_launches_without_hosts_are_forgotten() {
    let mut state = new_state();
    let named = |name: usize| AttendRequest { name: name.to_string(), ..Host::new(1, 1).request };
    (0..LAUNCHES_MAX).for_each(|name| assert_eq!(log(&mut state, &named(name)), ""));
    assert!(log(&mut state, &named(LAUNCHES_MAX)).contains("launches with hosts"));
    log(&mut state, &AttendRequest { action: Leave.into(), ..named(7) });
    assert_eq!(log(&mut state, &named(LAUNCHES_MAX)), "");
    assert_eq!((find(&state, "7"), state.launches.len()), (None, LAUNCHES_MAX));
}

#[test]
fn an_unfinished_launch_outlasts_all_others_while_its_job_exists() {
    let (mut state, [first, ..]) = running("");
    join(&mut state, Some(first.seating()), 1);
    expire(&mut state, &[1, 2, 3]);
    for name in 0..2 * LAUNCHES_MAX {
        let mut host = Host::new(9, 1);
        host.request.name = name.to_string();
        for action in [Ready, if name % 3 == 0 { Finished } else { Stay }, Leave] {
            host.act(&mut state, action);
        }
    }
    assert_eq!(
        (find(&state, "ml").map(|it| &it.id), state.launches.len()),
        (Some(&first.standing.id), LAUNCHES_MAX)
    );
    assert!(
        (3 * LAUNCHES_MAX / 2..2 * LAUNCHES_MAX).all(|name| find(&state, &name.to_string()).is_some()),
        "a recent launch was forgotten"
    );
}

#[test]
fn a_finished_host_that_returns_late_becomes_a_spare() {
    let (mut state, [mut first, ..]) = running("");
    first.act(&mut state, Finished);
    expire(&mut state, &[1]);
    assert_eq!(first.act(&mut state, Ready), (Running, 1, None));
}

#[test]
fn the_first_host_of_an_empty_launch_sets_the_lease() {
    let (mut state, _) = running("");
    expire(&mut state, &[1, 2, 3]);
    for (id, lease_ms) in [(4, 60_000), (5, 1000)] {
        let mut host = Host::new(id, 2);
        host.request.lease_ms = lease_ms;
        host.act(&mut state, Ready);
        assert_eq!(host.standing.lease_ms, 60_000);
    }
}

/// One start of a job, with all its hosts.
#[derive(Debug, Clone, PartialEq)]
struct Submission {
    key: &'static str,
    command: &'static str,
    layout: &'static str,
    seats: u32,
    requeues: u32,
}

impl Submission {
    fn any() -> impl Strategy<Value = Self> {
        let pick = |all: &'static [&'static str]| prop::sample::select(all);
        (
            pick(&["", "7", "7", "8"]),
            pick(&["a.py", "a.py", "a.py --fold 2", "b.py"]),
            pick(&["one", "one", "two"]),
            1..3_u32,
            0..2_u32,
        )
            .prop_map(|(key, command, layout, seats, requeues)| Submission {
                key,
                command,
                layout,
                seats,
                requeues,
            })
    }

    fn is_like(&self, other: &Submission) -> bool {
        Submission { requeues: other.requeues, ..self.clone() } == *other
    }

    fn host(&self, id: u64) -> Host {
        let mut host = Host::new(id, self.seats).with_key(self.key);
        host.request.command = self.command.into();
        host.request.layout = self.layout.into();
        host.request.requeues = self.requeues;
        host
    }
}

proptest! {
    /// Each submission finishes, fails, is stopped or falls silent. Another one arrives while it runs.
    #[test]
    fn every_submission_runs_or_has_finished_or_is_refused(
        submissions in prop::collection::vec((Submission::any(), Submission::any(), prop::sample::select(&[Finished, Fail, Leave, Stay][..])), 1..12),
    ) {
        let mut state = new_state();
        // The last one that ran, how it ended, and its id.
        let mut last: Option<(Submission, HostAction, String)> = None;
        for (first_id, (own, other, ending)) in (10..).step_by(10).zip(submissions) {
            let mut hosts = Vec::from_iter((first_id..).take(own.seats as usize).map(|id| own.host(id)));
            for _ in 0..2 {
                for host in hosts.iter_mut().filter(|host| host.request.round == 0) {
                    host.act(&mut state, Ready);
                }
            }
            let standing = hosts[0].standing.clone();
            let is_late = last.as_ref().is_some_and(|(then, ended, _)| then.is_like(&own) && own.requeues <= then.requeues && *ended == Finished && !own.key.is_empty());
            prop_assert_eq!(standing.state(), if is_late { LaunchState::Finished } else { Running });
            if is_late {
                continue;
            }
            if let Some((then, ended, id)) = &last {
                let may_continue = then.key == own.key && (*ended != Finished || !own.key.is_empty());
                prop_assert_eq!(standing.id == *id, may_continue && then.command == own.command);
                let is_doubtful = then.key == own.key && *ended != Finished && then.command != own.command;
                prop_assert!(standing.is_changed || !is_doubtful, "fresh=True would discard an unfinished run");
            }
            let is_spare = other.is_like(&own);
            let mut visitor = Submission { requeues: 0, ..other }.host(first_id + 9);
            prop_assert_eq!(visitor.try_to(&mut state, Ready).is_empty(), is_spare);
            visitor.act(&mut state, Leave);
            for host in &mut hosts {
                host.act(&mut state, ending);
            }
            expire(&mut state, &Vec::from_iter(first_id..first_id + 10));
            let continued = last.filter(|(then, ended, _)| then.is_like(&own) && matches!(ended, Leave | Stay));
            let requeues = continued.map_or(0, |(then, ..)| then.requeues).max(own.requeues);
            last = Some((Submission { requeues, ..own }, ending, standing.id));
        }
    }

    /// Events 0 to 4 are a host's actions. Event 5 ends its lease, and event 6 delivers an earlier call again.
    #[test]
    fn a_round_never_has_two_hosts_on_a_seat(
        events in prop::collection::vec((0..5_usize, prop_oneof![4 => Just(1), 1 => 0..7], any::<prop::sample::Index>()), 1..120),
    ) {
        let mut state = new_state();
        let mut hosts = [1, 2, 3, 4, 5].map(|id| Host::new(id, 2));
        let mut sent = vec![hosts[0].request.clone()];
        let mut holders = BTreeMap::new();
        for (new_id, (at, event, earlier)) in (10..).zip(events) {
            let host = &mut hosts[at];
            match HostAction::try_from(event) {
                Ok(action) => {
                    let request = AttendRequest { action: event, ..host.request.clone() };
                    sent.push(AttendRequest { text: format!("text of {}", request.host), ..request });
                    host.act(&mut state, action);
                    prop_assert!(!is_change(&state, &sent[sent.len() - 1]).expect("admitted"), "a retry is not logged");
                    if matches!(action, Leave | Fail) {
                        *host = Host::new(new_id, 2);
                    }
                }
                Err(_) if event == 5 => expire(&mut state, &[host.request.host]),
                Err(_) => drop(log(&mut state, earlier.get(&sent))),
            }
            let Some(launch) = find(&state, "ml") else { continue };
            let seated = Vec::from_iter(launch.hosts.iter().filter_map(|host| Some((host.seat?, host.id))));
            prop_assert_eq!(BTreeMap::from_iter(seated.clone()).len(), seated.len());
            prop_assert!(vacant(launch) == 0 || seated.len() == launch.hosts.len(), "a spare idles");
            if launch.state() == Running {
                for seat in 0..2 {
                    let holder = seated.iter().find(|(held, _)| *held == seat).map(|(_, id)| *id);
                    let first = *holders.entry((launch.number, launch.round, seat)).or_insert(holder);
                    prop_assert!(first.is_some() && (holder == first || (holder.is_none() && launch.finished.contains(&seat))));
                }
            }
        }
    }
}
