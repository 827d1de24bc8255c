// Builds the banner from the server's verdict and the jobs' progress, which only successive polls show.

import { duration, listed, percent, plural } from "./format.js";
import { runEvents } from "./timeline.js";

const PAUSE_MS = 5000;
const STALL_MS = 30_000;
const STALL_STEPS = 5;
const WINDOW_POLLS = 20;
const AWAITED_POLLS = 14;
const OVERDUE_INTERVALS = 3;
const OVERDUE_MS = 30_000;
const RECENT_MS = 15 * 60_000;
const NAMED_MAX = 3;

/** The most severe first. */
const VERDICTS = {
  unavailable: { tone: "bad", headline: "The cluster is unavailable" },
  denied: { tone: "bad", headline: "This node cannot authenticate with the others" },
  stopped: { tone: "bad", headline: "A job has stopped" },
  degraded: { tone: "warn", headline: "Degraded" },
};

const finding = (verdict, text) => ({ verdict, text });
const median = (values) => [...values].sort((a, b) => a - b)[values.length >> 1];
const isLive = (worker) => worker.state === "live";
const withHost = ({ rank, name }) => (name ? `${rank} (${name})` : rank);
const ranks = (workers) => listed("worker", workers.map(workers.length > NAMED_MAX ? ({ rank }) => rank : withHost));

export const votes = (replica) => ["leader", "follower", "candidate"].includes(replica.role);

function clusterFindings({ health }, jobs) {
  const found = health.findings.filter(({ verdict }) => verdict !== "healthy");
  if (jobs === null && health.status !== "unavailable") {
    found.push(finding("degraded", "jobs: unknown, because the meta leader did not answer"));
  }
  return found;
}

/** Follows one job across polls, because a single answer shows neither stalls nor stragglers. */
class JobWatch {
  /** By rank, for live workers: when the clock last changed, when it last had nothing to do, and the most recent polls. */
  #workers = new Map();
  /** Recent times between two clock changes of a worker. */
  #stepTimes = [];
  #noCheckpointSince = null;

  judge(job, now) {
    const live = job.workers.filter(isLive);
    const waiters = new Map();
    for (const rank of live.flatMap((worker) => worker.waits_for)) waiters.set(rank, (waiters.get(rank) ?? 0) + 1);
    // Without events there are no steps, so only time with lag that can be trained counts toward a stall.
    const isQuiet = job.ready_lag === 0 && waiters.size === 0;
    this.#record(live, waiters, isQuiet, now);

    const stepMs = median(this.#stepTimes);
    const stallMs = Math.max(STALL_MS, STALL_STEPS * (stepMs ?? 0));
    const idleMs = ({ rank }) => now - this.#workers.get(rank).movedAt;
    const progress = ({ polls }) => (polls.length < WINDOW_POLLS ? null : polls.at(-1).clock - polls[0].clock);
    const usual = median([...this.#workers.values()].map(progress).filter((steps) => steps !== null));
    const condition = (worker) => {
      if (!isLive(worker) || job.aborted) return worker.state;
      if (worker.delay) return worker.delay;
      if (worker.waits_for.length > 0 || (worker.busy_ms > 0 && job.state === "stalled")) return worker.state;
      const watched = this.#workers.get(worker.rank);
      if (now - watched.excusedAt > stallMs && idleMs(worker) > stallMs) return "stalled";
      // A worker without events ticks only after the others, so they wait for it and it trails them.
      if (watched.polls.some((poll) => poll.isIdle)) return "live";
      const isSlow = usual >= 10 && (progress(watched) ?? usual) < usual / 2;
      const isAwaited = watched.polls.filter((poll) => poll.isAwaited).length >= AWAITED_POLLS;
      return isSlow || isAwaited ? "straggling" : "live";
    };
    const clocks = (live.length > 0 ? live : job.workers).map((worker) => worker.clock);
    const judged = {
      ...job,
      workers: job.workers.map((worker) => ({
        ...worker,
        condition: condition(worker),
        isAwaited: waiters.has(worker.rank),
      })),
      isRunning: live.length > 0 && !job.aborted,
      isQuiet,
      clock: live.length > 0 ? Math.min(...clocks) : Math.max(0, ...clocks),
    };
    judged.isOverdue = this.#isOverdue(judged, now);
    const jobIdleMs = Math.min(...live.map(idleMs));
    judged.isAdvancing = isQuiet || (stepMs !== undefined && jobIdleMs <= Math.max(PAUSE_MS, 2 * stepMs));
    judged.findings = jobFindings(judged, live.length > 0 && jobIdleMs > stallMs ? jobIdleMs : null);
    return judged;
  }

  #record(live, waiters, isQuiet, now) {
    const previous = this.#workers;
    const stepTimes = [];
    this.#workers = new Map();
    for (const { rank, clock, ready_lag } of live) {
      let watched = previous.get(rank);
      // A restore moves clocks back.
      if (!watched || clock < watched.polls.at(-1).clock) {
        watched = { movedAt: now, excusedAt: now, polls: [] };
      } else if (clock > watched.polls.at(-1).clock) {
        stepTimes.push(now - watched.movedAt);
        watched.movedAt = now;
      }
      if (isQuiet) watched.movedAt = now;
      const isIdle = ready_lag === 0;
      if (isIdle && !waiters.has(rank)) watched.excusedAt = now;
      const isAwaited = waiters.has(rank) && waiters.get(rank) * 2 >= live.length - 1;
      watched.polls = [...watched.polls, { clock, isAwaited, isIdle }].slice(-WINDOW_POLLS);
      this.#workers.set(rank, watched);
    }
    if (stepTimes.length > 0) this.#stepTimes = [...this.#stepTimes, median(stepTimes)].slice(-WINDOW_POLLS);
  }

  #isOverdue({ checkpoint, isRunning, clock }, now) {
    // The servers make no checkpoint of a job that has not advanced.
    const steps = checkpoint && isRunning ? clock - (checkpoint.step ?? 0) : 0;
    this.#noCheckpointSince = steps > 0 && checkpoint.age_ms === null ? (this.#noCheckpointSince ?? now) : null;
    if (steps <= 0) return false;
    const age = checkpoint.age_ms ?? now - this.#noCheckpointSince;
    const exceeds = (value, interval) => interval > 0 && value > OVERDUE_INTERVALS * interval;
    return age > OVERDUE_MS && (exceeds(age, checkpoint.every_ms) || exceeds(steps, checkpoint.every_steps));
  }
}

/** `stalledMs` is null while the job advances. */
function jobFindings(job, stalledMs) {
  const about = (verdict, text) => finding(verdict, `job “${job.name}”: ${text}`);
  if (job.aborted) return [about("stopped", `aborted (${job.aborted})`)];
  const found = [];
  const report = (verdict, condition, text, select = () => true) => {
    const workers = job.workers.filter((worker) => worker.condition === condition && select(worker));
    if (workers.length > 0) found.push(about(verdict, `${ranks(workers)} ${text}`));
  };
  if (job.run?.problem) found.push(about("stopped", job.run.problem));
  report("stopped", "hung", "hung");
  if (job.state === "stalled" && found.length === 0) found.push(about("stopped", "stalled"));
  report("degraded", "slow", "slow");
  for (const one of found) Object.assign(one, { job: job.name, isFromServers: true });
  if (stalledMs === null) {
    report("degraded", "stalled", "stalled");
    report("degraded", "straggling", "straggling");
  } else if (job.state !== "stalled") {
    const blockers = job.workers.filter((worker) => worker.isAwaited && worker.waits_for.length === 0);
    const cause = blockers.length > 0 ? `, waiting for ${ranks(blockers)}` : "";
    found.push(about("stopped", `no step for ${duration(stalledMs)}${cause}`));
  }
  if (job.isRunning) {
    report("stopped", "dead", "dead, and the job waits for a replacement", (worker) => worker.isAwaited);
    report("degraded", "dead", "dead", (worker) => !worker.isAwaited);
    report("degraded", "absent", "not joined yet", (worker) => worker.isAwaited);
  } else {
    report("stopped", "dead", "dead, and none is live");
  }
  if (job.isOverdue && !job.checkpoint.failure) found.push(about("degraded", "checkpoint overdue"));
  return found;
}

let watches = new Map();
let latest = { jobs: null, time_ms: 0 };

/** Call once per poll. Returns the jobs with their clock, findings and each worker's condition; null if unknown. */
export function judgeJobs(cluster) {
  // A busy meta leader misses single polls, which must not make the verdict flicker.
  if (cluster.jobs === null) return cluster.time_ms - latest.time_ms <= PAUSE_MS ? latest.jobs : null;
  const jobs = cluster.jobs.filter((job) => !job.internal);
  watches = new Map(jobs.map(({ name }) => [name, watches.get(name) ?? new JobWatch()]));
  const { time_ms } = cluster;
  latest = { jobs: jobs.map((job) => watches.get(job.name).judge(job, time_ms)), time_ms };
  return latest.jobs;
}

/** A run's recent interruptions, as a reason for the banner. Short stalls, such as validations, do not count. */
function interruptions({ name, run }, now) {
  if (!run) return [];
  const recent = runEvents(run)
    .filter(({ time_ms, duration_ms }) => now - time_ms - (duration_ms ?? 0) <= RECENT_MS)
    .filter(({ kind, duration_ms }) => kind !== "stall" || duration_ms > STALL_MS);
  const tallies = ["restart", "rewind", "stall", "failover"].flatMap((kind) => {
    const found = recent.filter((event) => event.kind === kind).length;
    return found > 0 ? plural(found, kind) : [];
  });
  if (tallies.length === 0) return [];
  const goodput = run.goodput === null ? "" : `; goodput ${percent(run.goodput)}`;
  return { text: `job “${name}”: ${tallies.join(", ")} in the last ${duration(RECENT_MS)}${goodput}` };
}

/** The banner: a tone, a headline and the reasons, causes first. */
export function verdict(cluster, jobs) {
  if (!cluster.cluster_id) {
    const text = `node ${cluster.node} is waiting for a cluster to form, or to be added to one`;
    return { tone: "idle", headline: "No cluster yet", reasons: [{ text }] };
  }
  const problems = [...clusterFindings(cluster, jobs), ...(jobs ?? []).flatMap((job) => job.findings)];
  const warnings = cluster.health.findings
    .filter(({ verdict }) => verdict === "healthy")
    .map(({ text, remedy }) => ({ text: `warning: ${text}`, remedy }));
  const running = (jobs ?? []).filter((job) => job.isRunning);
  const recent = running.flatMap((job) => interruptions(job, cluster.time_ms));
  // The servers' finding has more detail, and a remedy.
  const isKnown = ({ job, isFromServers }) =>
    isFromServers && cluster.health.findings.some(({ text }) => text.startsWith(`job ${JSON.stringify(job)} `));
  const reasons = [...problems.filter((found) => !isKnown(found)), ...warnings, ...recent];
  const worst = Object.keys(VERDICTS).find((verdict) => problems.some((found) => found.verdict === verdict));
  if (worst === "degraded" && running.length > 0 && running.every((job) => job.isAdvancing)) {
    return { tone: "warn", headline: "Degraded, but training continues", reasons };
  }
  if (worst) return { ...VERDICTS[worst], reasons };
  const workers = running.flatMap((job) => job.workers.filter(isLive));
  const active = `${plural(workers.length, "live worker")} in ${plural(running.length, "job")}`;
  const training = running.length > 0 ? active : "no job is running";
  const text = `${plural(cluster.nodes.length, "node")} ready, every shard fully replicated, ${training}`;
  if (recent.length > 0) {
    return { tone: "warn", headline: "Training was interrupted recently", reasons: [...reasons, { text }] };
  }
  return {
    tone: "good",
    headline: running.length > 0 ? "Training is healthy" : "The cluster is healthy",
    reasons: [{ text }, ...warnings],
  };
}
