// A run's history, which the servers keep: its goodput, its step over time, and a list of the interruptions.

import { count, el, joined, moment, percent, plural, span, svg } from "./format.js";

/** In pixels. Horizontal positions are percentages, so the drawing needs no layout. */
const TOP = 18;
const BOTTOM = 70;
const HEIGHT = 84;
const NARROWEST_PERCENT = 0.25;

const KINDS = {
  restart: { symbol: "↻", label: "restart" },
  rewind: { symbol: "◀", label: "rewind" },
  fork: { symbol: "◈", label: "fork" },
  promotion: { symbol: "◈", label: "promotion" },
  stall: { symbol: "‖", label: "stall" },
  failover: { symbol: "▼", label: "server failover" },
  checkpoint: { symbol: "◆", label: "checkpoint" },
  abandoned: { symbol: "◇", label: "abandoned checkpoint" },
  start: { symbol: "▶", label: "start" },
  end: { symbol: "■", label: "end" },
};

const lost = (ms) => ms > 0 && `${span(ms)} lost`;

function historyEvents({ history, starts }, unit) {
  const kept = history.filter(({ kind }) => kind === "start");
  const first = starts <= kept.length && kept[0];
  return history.flatMap((entry) => {
    const { kind, copy_of, time_ms, host, step, end_ms, end_step, cause, lost_ms } = entry;
    if (copy_of) return { kind, time_ms, step, text: `of ${copy_of}, at ${unit} ${count(end_step)}` };
    if (kind === "rewind") return { kind, time_ms, step, text: joined(`to ${unit} ${count(end_step)}`, lost(lost_ms)) };
    const text = joined(host && `on ${host}`, lost(lost_ms));
    const start = { kind: entry === first ? "start" : "restart", time_ms, step, text };
    return end_ms === null ? start : [start, { kind: "end", time_ms: end_ms, step: end_step, text: cause }];
  });
}

function markEvent(mark) {
  const { kind, duration_ms, name, node, abandoned } = mark;
  if (kind === "stall") return { ...mark, text: `no step for ${span(duration_ms)}` };
  if (kind === "failover") return { ...mark, text: `node ${node} stopped answering` };
  return { ...mark, kind: abandoned ? "abandoned" : kind, text: name };
}

/** Oldest first. Each has a kind, a time, a step and a text. */
export function runEvents(run, unit = "step") {
  const events = [...historyEvents(run, unit), ...run.marks.map(markEvent)];
  return events.filter(({ kind }) => kind in KINDS).sort((a, b) => a.time_ms - b.time_ms);
}

/** For each start, the known [time, step] points. */
function curves({ history, marks, last_step_ms }, now) {
  const starts = history.filter(({ kind }) => kind === "start");
  const points = marks.flatMap(({ time_ms, duration_ms, step }) => [[time_ms, step], [time_ms + duration_ms, step]]);
  return starts.map(({ time_ms: from, step, end_ms, end_step: reached }, at) => {
    // Independent workers continue after one of them has failed.
    const to = Math.max(end_ms ?? now, at === starts.length - 1 ? (last_step_ms ?? 0) : 0);
    const within = [...points, [last_step_ms, reached]].filter(([time]) => time > from && time < to);
    return [[from, step], ...within.sort(([a], [b]) => a - b), [to, reached]];
  });
}

function drawing(lines, events, unit, now) {
  const times = [...lines.flat().map(([time]) => time), ...events.map(({ time_ms }) => time_ms)];
  const steps = lines.flat().map(([, step]) => step);
  const [from, to] = [Math.min(...times), Math.max(...times)];
  const [low, high] = [Math.min(...steps), Math.max(...steps)];
  const share = (ms) => (100 * ms) / Math.max(1, to - from);
  const x = (time) => `${share(time - from).toFixed(2)}%`;
  const y = (step) => (BOTTOM - 2 - ((BOTTOM - TOP - 4) * (step - low)) / Math.max(1, high - low)).toFixed(1);
  const band = (kind, time, ms) => {
    const width = `${Math.max(NARROWEST_PERCENT, share(ms)).toFixed(2)}%`;
    return svg("rect", { class: kind, x: x(time), y: TOP, width, height: BOTTOM - TOP });
  };
  const segments = (points) =>
    points.slice(1).map(([time, step], at) => {
      return svg("line", { x1: x(points[at][0]), y1: y(points[at][1]), x2: x(time), y2: y(step) });
    });
  const marker = ({ kind, time_ms, step, text }) => {
    const title = joined(moment(time_ms, now), `${KINDS[kind].label} at ${unit} ${count(step)}`, text);
    const place = { class: kind, x: x(time_ms), y: isCheckpoint({ kind }) ? HEIGHT - 2 : TOP - 5 };
    return svg("text", place, KINDS[kind].symbol, svg("title", "", title));
  };
  const marked = events.filter(({ kind }) => !["start", "end"].includes(kind));
  const key = Object.keys(KINDS).filter((kind) => marked.some((event) => event.kind === kind));
  return [
    svg(
      "svg",
      { height: HEIGHT, role: "img", "aria-label": "The run's step over time" },
      band("down", from, to - from),
      lines.map((points) => band("up", points[0][0], points.at(-1)[0] - points[0][0])),
      events.filter(({ kind }) => kind === "stall").map((stall) => band("stall", stall.time_ms, stall.duration_ms)),
      lines.map(segments),
      marked.map(marker),
    ),
    el(
      "p",
      "key muted",
      el("span", "", moment(from, now)),
      lines.length > 0 && el("span", "", `${unit}s ${count(low)} to ${count(high)}`),
      key.map(labelled),
      el("span", "", moment(to, now)),
    ),
  ];
}

const isCheckpoint = ({ kind }) => ["checkpoint", "abandoned"].includes(kind);
const labelled = (kind) => el("span", "", el("b", kind, KINDS[kind].symbol), ` ${KINDS[kind].label}`);

function summary({ goodput, elapsed_ms, lost_ms, starts }) {
  const causes = { restarts: "restarts", stalls: "stalls", discarded: "discarded steps" };
  const losses = Object.keys(causes).filter((key) => lost_ms[key] > 0);
  const details = joined(
    goodput !== null && ` over ${span(elapsed_ms)}`,
    plural(starts, "start"),
    losses.length > 0 && `lost ${losses.map((key) => `${span(lost_ms[key])} to ${causes[key]}`).join(", ")}`,
  );
  return el("p", "goodput", goodput !== null && el("b", "", `Goodput ${percent(goodput)}`), el("span", "muted", details));
}

export function timeline({ run, position }, now) {
  // A loop without `Run` has no `run.step`.
  const unit = position ? "step" : "clock";
  const events = runEvents(run, unit);
  if (events.length === 0) return null;
  const row = ({ kind, time_ms, step, text }) => {
    const cells = [el("span", "muted", moment(time_ms, now)), labelled(kind), el("span", "", `${unit} ${count(step)}`)];
    return el("div", "", cells, el("span", "detail", text));
  };
  return el(
    "div",
    "timeline",
    summary(run),
    drawing(curves(run, now), events, unit, now),
    el("div", "events", events.filter((event) => !isCheckpoint(event)).reverse().map(row)),
  );
}
