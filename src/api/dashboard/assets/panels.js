// The panels for nodes, jobs, failovers, moves, namespaces and tables. Each returns the children of its section.

import {
  UNKNOWN, bytes, clock, compact, count, duration, el, groupBy, groupName, joined, latency, listed, plural,
} from "./format.js";
import { votes } from "./health.js";
import { hostsView } from "./hosts.js";
import { timeline } from "./timeline.js";

/** Failovers from one node that are at most this far apart belong to one event. */
const EVENT_MS = 10_000;
/** The server sends no more than this many, and prefers failovers. */
const ELECTIONS_MAX = 256;
const FAILOVERS_KEPT = 8192;
const NO_ZONE = "No zone";
const WORKER_ROWS_MAX = 8;
const WORKER_ROWS_WITH_GRID = 5;
const JOB_STATES = { running: "good", stalled: "bad", dead: "bad", finished: "idle", waiting: "idle" };
/** Worker conditions and their tones, the most urgent first. */
const CONDITIONS = {
  dead: "bad", hung: "bad", stalled: "bad", slow: "warn", straggling: "warn", absent: "idle", live: "good", done: "idle",
};

const heading = (title, note) => el("div", "heading", el("h2", "", title), el("span", "muted", note));
const muted = (text) => el("p", "muted", text);
const status = (tone, text) => el("span", `mark ${tone}`, text);
const scrolling = (...children) => el("div", "scroll", children);
const bar = (value, max) => el("progress", { value, max: max || 1 });
const cell = (...children) => el("td", "", children);
const number = (...children) => el("td", "number", children);

/** Titles that start with ">" are right-aligned. */
function table(titles, rows) {
  const header = titles.map((title) => el("th", title.startsWith(">") ? "number" : "", title.replace(">", "")));
  return el("table", "", el("thead", "", el("tr", "", header)), el("tbody", "", rows));
}

function timeLeft(expires_s, now) {
  if (!expires_s) return UNKNOWN;
  return 1000 * expires_s < now ? "expired" : duration(1000 * expires_s - now);
}

/** `certificate` is the text of the last column, or false without TLS. */
function nodeRows(node, leads, certificate) {
  const problem = node.condition;
  const { evershard_memory_used_bytes: used, evershard_memory_budget_bytes: budget } = node.metrics;
  const title = joined(node.address, node.version, node.up && `up ${duration(node.uptime_ms)}`);
  const notes = joined(node.up && node.problem, node.disk?.note, node.draining && "draining");
  return [
    el(
      "tr",
      { title },
      cell(el("b", "", `node ${node.id}`)),
      cell(problem ? status(node.up ? "warn" : "bad", problem) : status("good", "ready")),
      number(node.up ? count(leads) : UNKNOWN),
      number(bytes(used), budget > 0 && el("span", "muted", ` / ${bytes(budget)}`)),
      number(bytes(node.disk?.free_bytes)),
      certificate && number(certificate),
    ),
    notes && el("tr", "note", el("td", { colspan: 6, class: "muted" }, notes)),
  ];
}

/** By node. A node that is down does not report its zone. */
const knownZones = new Map();

export function nodesPanel({ nodes, shards, time_ms }) {
  const hasTls = nodes.some((node) => node.certificate_expires_s);
  const certificate = (node) => hasTls && timeLeft(node.certificate_expires_s, time_ms);
  const authorities = nodes.map((node) => node.authority_expires_s).filter(Boolean);
  const authority = authorities.length > 0 && `CA expiry: ${timeLeft(Math.min(...authorities), time_ms)}`;
  for (const { id, up, zone } of nodes) {
    if (up || zone) knownZones.set(id, zone ? `Zone ${zone}` : NO_ZONE);
  }
  const led = groupBy(shards, (group) => group.leader);
  const up = (nodes) => `${nodes.filter((node) => node.up).length} of ${nodes.length} up`;
  const hasZones = nodes.some(({ id }) => (knownZones.get(id) ?? NO_ZONE) !== NO_ZONE);
  const zones = groupBy(nodes, ({ id }) => (hasZones ? (knownZones.get(id) ?? "Unknown zone") : NO_ZONE));
  const rows = [...zones].sort(([a], [b]) => a.localeCompare(b)).map(([zone, members]) => [
    hasZones && el("tr", "zone", el("td", { colspan: 6 }, joined(zone, up(members)))),
    members.map((node) => nodeRows(node, led.get(node.id)?.length ?? 0, certificate(node))),
  ]);
  const titles = ["Node", "State", ">Leads", ">Row memory", ">Disk free", ...(hasTls ? [">Cert expiry"] : [])];
  return [heading("Nodes", joined(up(nodes), authority)), scrolling(table(titles, rows))];
}

function checkpointStatus({ checkpoint, run, position, isOverdue }) {
  if (!checkpoint) return el("span", "muted", "No checkpoint schedule");
  const { every_ms, every_steps, name, step, age_ms, failure } = checkpoint;
  const every = [every_ms > 0 && duration(every_ms), every_steps > 0 && plural(every_steps, "step")].filter(Boolean);
  const made = run ? run.last_checkpoint : age_ms !== null && { age_ms, step };
  const at = made && `${run && position ? "step" : "clock"} ${count(made.step)}`;
  const last = made ? `Checkpoint ${duration(made.age_ms)} ago at ${at}` : "No checkpoint yet";
  const problem = failure ? "the last attempt failed" : isOverdue && "overdue";
  const text = joined(last, `every ${every.join(" or ")}`, problem);
  return el("span", { class: problem ? "mark warn" : "muted", title: failure ?? name ?? "" }, text);
}

function workerViews(workers) {
  const fastest = Math.max(...workers.map((worker) => worker.clock));
  const isTimed = workers.some((worker) => worker.busy_ms > 0);
  const row = ({ rank, name, condition, clock, busy_ms, waits_for }) =>
    el(
      "tr",
      "",
      cell(el("b", "", `worker ${rank}`)),
      el("td", "name muted", name),
      cell(status(CONDITIONS[condition], condition)),
      number(count(clock)),
      number(condition === "done" ? UNKNOWN : count(fastest - clock)),
      isTimed && number(busy_ms > 0 ? latency(busy_ms / 1000) : UNKNOWN),
      el("td", "waits muted", waits_for.length > 0 && listed("worker", waits_for)),
    );
  const titles = ["Worker", "Name", "State", ">Clock", ">Behind", ...(isTimed ? [">Busy"] : []), "Waits for"];
  const rows = (shown) => table(titles, shown.map(row));
  if (workers.length <= WORKER_ROWS_MAX) return rows(workers);
  const square = ({ rank, name, condition, clock }) => {
    const title = joined(`worker ${rank}`, name, condition, `clock ${count(clock)}`);
    return el("span", { class: `worker ${condition} ${CONDITIONS[condition]}`, title });
  };
  const urgency = (worker) => Object.keys(CONDITIONS).indexOf(worker.condition);
  const worst = [...workers].sort((a, b) => urgency(a) - urgency(b) || a.clock - b.clock);
  return [el("div", "workers", workers.map(square)), rows(worst.slice(0, WORKER_ROWS_WITH_GRID))];
}

function progress({ position, clock }) {
  if (!position) return `clock ${count(clock)}`;
  const known = ["step", "epoch", "batch"].filter((key) => position[key] != null);
  return known.map((key) => `${key} ${count(position[key])}`).join(", ");
}

function jobView(job, now) {
  const problem = job.aborted ? "aborted" : job.run?.problem;
  const byCondition = groupBy(job.workers, (worker) => worker.condition);
  const present = Object.keys(CONDITIONS).filter((condition) => byCondition.has(condition));
  const tallies = present.map((condition) => `${count(byCondition.get(condition).length)} ${condition}`);
  const mode = job.mode === "SSP" ? `SSP, staleness ${job.staleness}` : job.mode;
  const waiting = job.isRunning && job.isQuiet ? ", waiting for events" : "";
  const lag = Number.isFinite(job.stream_lag) && `stream lag ${plural(job.stream_lag, "offset")}${waiting}`;
  return el(
    "article",
    "",
    el(
      "div",
      "heading",
      el("h3", "", job.name),
      problem ? status("bad", problem) : job.state && status(JOB_STATES[job.state], job.state),
      el("span", "muted", joined(mode, progress(job), tallies.join(", "), lag)),
      checkpointStatus(job),
    ),
    job.run && timeline(job, now),
    job.launch && hostsView(job.launch, now),
    (job.isRunning || job.findings.length > 0) && workerViews(job.workers),
  );
}

/** Takes the result of `judgeJobs`. */
export function jobsPanel(jobs, { nodes, time_ms }) {
  const times = nodes.map((node) => node.metrics.evershard_last_checkpoint_timestamp_seconds ?? 0);
  const latest = new Date(1000 * Math.max(0, ...times));
  const date = latest.toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });
  const title = heading("Jobs", latest > 0 && `Latest known checkpoint: ${date}`);
  if (jobs === null) return [title, muted("Unknown until the meta leader answers.")];
  if (jobs.length === 0) return [title, muted("None.")];
  const order = (job) => (job.isRunning ? 0 : job.findings.length > 0 ? 1 : 2);
  return [title, scrolling([...jobs].sort((a, b) => order(a) - order(b)).map((job) => jobView(job, time_ms)))];
}

/** Kept across polls, because a node's elections leave the answer when it fails or restarts. */
let failovers = new Map();

/** Groups the elections that one node's failure caused, newest first. `time_ms` is that of the first. */
export function failoverEvents({ elections }) {
  const reported = elections.filter(({ failover }) => failover);
  for (const election of reported) {
    const key = `${election.time_ms} ${election.shard}`;
    const mayBeCut = reported.length >= ELECTIONS_MAX && election.time_ms - reported.at(-1).time_ms <= EVENT_MS;
    if (!failovers.has(key)) failovers.set(key, { ...election, mayBeCut });
  }
  failovers = new Map([...failovers].sort(([, a], [, b]) => b.time_ms - a.time_ms).slice(0, FAILOVERS_KEPT));
  const events = [];
  for (const election of failovers.values()) {
    let event = events.find(({ from, time_ms }) => from === election.from && time_ms - election.time_ms <= EVENT_MS);
    if (!event) events.push((event = { from: election.from, elections: [] }));
    event.time_ms = election.time_ms;
    event.mayBeCut ||= election.mayBeCut;
    event.elections.push(election);
  }
  return events;
}

export function failoversPanel(events, cluster) {
  const ago = ({ time_ms }) => `${duration(cluster.time_ms - time_ms)} ago`;
  const distinct = (values) => [...new Set(values)].sort((a, b) => a - b);
  const item = (event) => {
    const shards = distinct(event.elections.map(({ shard }) => shard).filter((shard) => shard !== null));
    const hasMeta = event.elections.some(({ shard }) => shard === null);
    const groups = [shards.length > 0 && listed("shard", shards), hasMeta && "the meta group"].filter(Boolean);
    const winners = listed("node", distinct(event.elections.map(({ to }) => to)));
    return el(
      "li",
      "",
      el(
        "div",
        "heading",
        el("b", "", `${event.from === null ? "A leader" : `Node ${event.from}`} stopped answering`),
        el("span", "muted", joined(clock(event.time_ms), ago(event))),
      ),
      el("div", "muted sentence", `${winners} took over ${event.mayBeCut ? "at least " : ""}${groups.join(" and ")}`),
    );
  };
  const change = cluster.elections.find(({ failover, from }) => !failover && from !== null);
  return [
    heading("Recent failovers", change && `Last other leader change ${ago(change)}`),
    events.length > 0 ? scrolling(el("ul", "", events.map(item))) : muted("None."),
  ];
}

/** The size is an estimate, and the later phases copy only what was pushed meanwhile. */
function copyProgress({ bytes: size, progress }) {
  if (!progress) return bytes(size);
  const { phase, bytes_left } = progress;
  const isBulk = ["snapshot", "rows"].includes(phase);
  return [`${isBulk ? "" : `${phase}: `}${bytes(bytes_left)}`, size > 0 && bar(Math.max(0, size - bytes_left), size)];
}

export function movesPanel({ moves, planned_moves, splits, obstacles }) {
  const route = ({ from, to }) =>
    from === null ? `add on node ${to}` : to === null ? `drop from node ${from}` : `node ${from} → ${to}`;
  const row = (copy, change, reason) => {
    const cells = [cell(el("b", "", groupName(copy.shard))), cell(change), el("td", "muted", reason)];
    return el("tr", "", cells, number(copyProgress(copy)));
  };
  const rows = [
    ...moves.map((move) => row(move, route(move), move.reason)),
    ...splits.map((split) => row(split, `new shard ${split.new_shard}`, "split")),
  ];
  return [
    heading("Moves and splits", planned_moves > 0 && `${count(planned_moves)} planned`),
    scrolling(
      rows.length > 0 ? table(["Group", "Change", "Reason", ">Left to copy"], rows) : muted("None running."),
      obstacles.map((obstacle) => el("p", "muted sentence", obstacle)),
    ),
  ];
}

export function namespacesPanel({ namespaces }) {
  const against = (format, used, limit) => {
    if (!limit) return number(format(used));
    const text = [format(used), el("span", "muted", ` / ${format(limit)}`), format === bytes && bar(used, limit)];
    return number(used >= limit ? status("warn", text) : text);
  };
  const row = ({ name, quota, ...used }) =>
    el(
      "tr",
      "",
      el("td", "name", el("b", "", name)),
      against(count, used.tables, quota.tables),
      against(count, used.jobs, quota.jobs),
      against(bytes, used.bytes, quota.bytes),
    );
  const rows = namespaces.map(row);
  return [
    heading("Namespaces", "used / quota"),
    rows.length > 0 ? scrolling(table(["Name", ">Tables", ">Jobs", ">Size"], rows)) : muted("None."),
  ];
}

export function tablesPanel({ tables, shards }) {
  // The sizes omit shards that have no running replica.
  const isComplete = shards.every((group) => group.replicas.some(votes));
  const sorted = tables.filter((table) => !table.internal).sort((a, b) => b.memory_bytes - a.memory_bytes);
  const internal = tables.filter((table) => table.internal);
  const memory = (tables) => tables.reduce((sum, table) => sum + table.memory_bytes, 0);
  const total = memory(tables);
  const others = joined(plural(internal.length, "internal table"), isComplete && `${bytes(memory(internal))} in memory`);
  const row = ({ name, kind, dim, rows, rows_counted, memory_bytes, disk_bytes }) =>
    el(
      "tr",
      "",
      el("td", "name", el("b", "", name)),
      number(kind === "dense" ? "dense" : count(dim)),
      number(isComplete && rows_counted !== false && kind !== "dense" ? compact(rows) : UNKNOWN),
      number(isComplete ? [bytes(memory_bytes), bar(memory_bytes, total)] : UNKNOWN),
      number(isComplete ? bytes(disk_bytes) : UNKNOWN),
    );
  const titles = ["Name", ">Dim", ">Rows", ">Memory", ">Disk"];
  return [
    heading("Tables", tables.length > 0 && isComplete && `${bytes(total)} in memory per copy`),
    sorted.length > 0 ? scrolling(table(titles, sorted.map(row))) : muted("None."),
    internal.length > 0 && el("p", { class: "key muted", title: internal.map(({ name }) => name).join("\n") }, others),
  ];
}
