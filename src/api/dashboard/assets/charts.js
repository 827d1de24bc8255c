// Computes rates and latency percentiles from successive polls, and draws them. Null is a gap.

import { UNKNOWN, bytes, clock, compact, el, latency, update } from "./format.js";

const HISTORY_SECONDS = 300;
const SHORTEST_AXIS_SECONDS = 60;
const HEIGHT = 112;
const JOB_LINES_MAX = 4;
const DASHES = [[], [6, 3], [2, 2], [8, 2, 2, 2]];

/** The largest finite histogram bound. Percentiles above it are drawn at twice its value. */
let largestBound = Infinity;

/** The increase of each series over all nodes, in total and per second; null if a node's share is unknown. */
export function increases(before, after) {
  const earlier = new Map(before.nodes.filter((node) => node.up).map((node) => [node.id, node]));
  const nodes = after.nodes.filter((node) => node.up);
  if (nodes.length === 0 || nodes.length !== earlier.size) return null;
  const totals = new Map();
  const rates = new Map();
  for (const node of nodes) {
    const old = earlier.get(node.id);
    if (!old || [old, node].some(({ metrics }) => Object.keys(metrics).length === 0)) return null;
    const seconds = (node.uptime_ms - old.uptime_ms) / 1000;
    const hasRestarted = seconds <= 0 || node.uptime_ms < after.time_ms - before.time_ms;
    if (hasRestarted) return null;
    for (const [series, value] of Object.entries(node.metrics)) {
      if (!/_(total|bucket)($|\{)/.test(series)) continue;
      const increase = value - (old.metrics[series] ?? 0);
      if (increase < 0) return null;
      totals.set(series, (totals.get(series) ?? 0) + increase);
      rates.set(series, (rates.get(series) ?? 0) + increase / seconds);
    }
  }
  return { totals, rates };
}

/** The sum over these counters and all their labels. */
export const rate =
  (...names) =>
  ({ rates }) =>
    [...rates]
      .filter(([series]) => names.some((name) => series.split("{")[0] === `evershard_${name}`))
      .reduce((sum, [, value]) => sum + value, 0);

/** The upper bound of the bucket that holds the percentile; null without events. */
export const percentile =
  (name, fraction) =>
  ({ totals }) => {
    const prefix = `evershard_${name}_bucket{le="`;
    const events = totals.get(`${prefix}+Inf"}`);
    if (!events) return null;
    const buckets = [...totals]
      .filter(([series]) => series.startsWith(prefix))
      .map(([series, below]) => ({ bound: parseFloat(series.slice(prefix.length)), below }))
      .filter(({ bound }) => Number.isFinite(bound))
      .sort((a, b) => a.bound - b.bound);
    largestBound = buckets.at(-1).bound;
    return buckets.find(({ below }) => below >= events * fraction)?.bound ?? 2 * largestBound;
  };

/** By job: the mean step rate of the workers that were live in both polls. */
export function stepRates(before, after) {
  const rates = new Map();
  // Two nodes' clocks do not give an interval.
  if (before.node !== after.node) return rates;
  const seconds = (after.time_ms - before.time_ms) / 1000;
  const liveWorkers = (job) => job?.workers.filter((worker) => worker.state === "live") ?? [];
  for (const job of after.jobs ?? []) {
    if (job.internal) continue;
    const old = before.jobs?.find(({ name }) => name === job.name);
    const clocks = new Map(liveWorkers(old).map(({ rank, clock }) => [rank, clock]));
    const runSteps = job.position && old?.position ? job.position.step - old.position.step : null;
    const steps = liveWorkers(job)
      .filter(({ rank }) => clocks.has(rank))
      .map(({ rank, clock }) => runSteps ?? clock - clocks.get(rank));
    if (steps.length > 0 && steps.every((step) => step >= 0)) {
      rates.set(job.name, steps.reduce((sum, step) => sum + step) / steps.length / seconds);
    }
  }
  return rates;
}

const line = (label, compute) => ({ label, value: (sample) => sample.increases && compute(sample.increases) });

/** By job, for those that read a stream. */
function streamLags({ jobs }) {
  const streaming = (jobs ?? []).filter((job) => Number.isFinite(job.stream_lag));
  return new Map(streaming.map((job) => [job.name, job.stream_lag]));
}

/** Lines for the jobs that most recently had a value in this field of the samples. */
const jobLines = (field) => (samples) => {
  const names = new Set([...samples].reverse().flatMap((sample) => [...sample[field].keys()]));
  const shown = [...names].slice(0, JOB_LINES_MAX).sort();
  return shown.map((name) => ({ label: name, value: (sample) => sample[field].get(name) ?? null }));
};

const latencyChart = (title, name) => ({
  title,
  isLatency: true,
  format: (value) => (value > largestBound ? `> ${latency(largestBound)}` : `≤ ${latency(value)}`),
  lines: () => [line("p50", percentile(name, 0.5)), line("p99", percentile(name, 0.99))],
});

const rateChart = (title, format, label, ...names) => ({ title, format, lines: () => [line(label, rate(...names))] });

const CHARTS = [
  { title: "Steps per second", format: compact, lines: jobLines("steps"), empty: "No steps seen" },
  rateChart("Pushes per second", compact, "pushes", "pushes_total", "step_pushes_total"),
  rateChart("Bytes pushed per second", bytes, "bytes", "push_bytes_total", "step_bytes_total"),
  rateChart("Pulls per second", compact, "pulls", "pulls_total"),
  rateChart("Rows pulled per second", compact, "rows", "pull_rows_total"),
  { ...latencyChart("Pull latency", "pull_seconds"), empty: "No pulls seen" },
  { ...latencyChart("Push latency", "push_seconds"), empty: "None outside BSP steps" },
  { ...latencyChart("Log fsync latency", "log_fsync_seconds"), empty: "No fsync seen" },
  { title: "Stream lag in offsets (Kafka messages or bytes of files)", format: compact, lines: jobLines("lags") },
];

const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);

class Chart {
  #plot = null;
  #lines = [];
  #failovers = [];
  #legend = el("div", "legend");
  #area = el("div", "plot");
  #figure;

  constructor(parent, definition) {
    this.definition = definition;
    this.#figure = el("figure", "", el("figcaption", "", definition.title), this.#legend, this.#area);
    parent.append(this.#figure);
    new ResizeObserver(() => this.#plot?.setSize(this.#size())).observe(this.#area);
    // Colors are functions, so a redraw picks up the new scheme.
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.#plot?.redraw(false, true));
  }

  show(samples, failovers) {
    const lines = this.definition.lines(samples);
    this.#figure.hidden = lines.length === 0 && !this.definition.empty;
    const values = lines.map((line) => samples.map(line.value));
    const isRebuilt = !this.#plot || lines.length !== this.#lines.length;
    this.#lines = lines;
    this.#failovers = failovers;
    const data = [samples.map((sample) => sample.seconds), ...values];
    if (isRebuilt) {
      this.#plot?.destroy();
      this.#plot = new uPlot(this.#options(), data, this.#area);
    } else {
      this.#plot.setData(data);
    }
    const isEmpty = values.flat().every((value) => value === null);
    this.#area.dataset.note = isEmpty && samples.length > 2 ? (this.definition.empty ?? "No data") : "";
    this.#showLegend();
  }

  #size() {
    return { width: this.#area.clientWidth, height: HEIGHT };
  }

  /** The values under the cursor, or else the latest. */
  #showLegend() {
    if (!this.#plot) return;
    const { data, cursor } = this.#plot;
    const entries = this.#lines.map(({ label }, index) => {
      const value = data[index + 1]?.at(cursor.idx ?? -1);
      const text = value == null ? UNKNOWN : this.definition.format(value);
      return el("span", { class: `line-${index}`, title: label }, el("span", "muted name", label), el("b", "", text));
    });
    update(this.#legend, entries);
  }

  #drawFailovers(plot) {
    const { ctx, bbox } = plot;
    ctx.save();
    ctx.fillStyle = color("bad");
    for (const { time_ms } of this.#failovers) {
      const x = Math.round(plot.valToPos(time_ms / 1000, "x", true));
      if (x < bbox.left || x > bbox.left + bbox.width) continue;
      const size = 4 * devicePixelRatio;
      ctx.fillRect(x, bbox.top, devicePixelRatio, bbox.height);
      ctx.fill(new Path2D(`M${x - size} ${bbox.top - size}h${2 * size + 1}L${x} ${bbox.top + size}z`));
    }
    ctx.restore();
  }

  #options() {
    const { format, isLatency } = this.definition;
    const axis = {
      stroke: () => color("muted"),
      font: `11px ${color("font")}`,
      grid: { stroke: () => color("line"), width: 1 },
      ticks: { show: false },
    };
    const valueLabels = (_, ticks) => ticks.map(isLatency ? latency : format);
    // A label at the right edge would be cut off.
    const fits = (plot, time) => plot.valToPos(time, "x") < plot.bbox.width / devicePixelRatio - 24;
    const timeLabels = (plot, ticks) => ticks.map((time) => (fits(plot, time) ? clock(time * 1000) : ""));
    return {
      ...this.#size(),
      padding: [8, 4, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, sync: { key: "time" } },
      scales: {
        x: { range: (_, first, last) => [Math.min(first, last - SHORTEST_AXIS_SECONDS), last] },
        y: { range: (_, low, high) => (high ? uPlot.rangeNum(0, high, 0.1, true) : [0, 1]) },
      },
      axes: [
        { ...axis, size: 20, gap: 4, space: 62, grid: { show: false }, values: timeLabels },
        { ...axis, size: 52, gap: 4, space: 20, values: valueLabels },
      ],
      series: [
        {},
        ...this.#lines.map((_, index) => ({
          stroke: () => color(`line-${index}`),
          width: 1.5,
          dash: DASHES[index].map((length) => length * devicePixelRatio),
          // A value between two gaps has no line to show it.
          points: { show: false, size: 3, fill: () => color(`line-${index}`), filter: isolated },
        })),
      ],
      hooks: { setCursor: [() => this.#showLegend()], draw: [(plot) => this.#drawFailovers(plot)] },
    };
  }
}

function isolated({ data }, series) {
  const values = data[series];
  return [...values.keys()].filter((at) => values[at] != null && values[at - 1] == null && values[at + 1] == null);
}

export class Charts {
  #charts;
  #samples = [];
  #previous = null;

  constructor(parent) {
    this.#charts = CHARTS.map((definition) => new Chart(parent, definition));
  }

  add(cluster, failovers) {
    const previous = this.#previous;
    if (previous?.time_ms === cluster.time_ms) return;
    const seconds = cluster.time_ms / 1000;
    const isComparable = previous?.cluster_id === cluster.cluster_id && previous.time_ms < cluster.time_ms;
    this.#previous = cluster;
    this.#samples = this.#samples.filter((old) => old.seconds < seconds && old.seconds >= seconds - HISTORY_SECONDS);
    this.#samples.push({
      seconds,
      increases: isComparable ? increases(previous, cluster) : null,
      steps: isComparable ? stepRates(previous, cluster) : new Map(),
      lags: streamLags(cluster),
    });
    for (const chart of this.#charts) chart.show(this.#samples, failovers);
  }

  /** Leaves a gap before the next poll. */
  interrupt() {
    this.#previous = null;
  }
}
