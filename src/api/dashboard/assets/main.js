// Polls the serving node and keeps the page up to date.

import { Charts } from "./charts.js";
import { clock, duration, el, joined, update } from "./format.js";
import { judgeJobs, verdict } from "./health.js";
import {
  failoverEvents, failoversPanel, jobsPanel, movesPanel, namespacesPanel, nodesPanel, tablesPanel,
} from "./panels.js";
import { shardMap } from "./shards.js";

const POLL_MS = 1000;
const TIMEOUT_MS = 5000;
const REASONS_MAX = 8;

const byId = (id) => document.getElementById(id);
const fill = (id, ...children) => update(byId(id), children);
const main = document.querySelector("main");
const charts = new Charts(byId("charts"));
/** The last answer, and when it arrived by this browser's clock. */
let last = null;

function showVerdict({ tone, headline, reasons }) {
  byId("verdict").className = tone;
  document.title = `${headline} · Evershard`;
  fill("headline", headline);
  const shown = reasons.slice(0, REASONS_MAX);
  if (reasons.length > shown.length) shown.push({ text: `${reasons.length - shown.length} more` });
  const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? el("code", "", part) : part));
  const advice = (remedy) => remedy && el("span", "muted", " → ", withCode(remedy));
  fill("reasons", shown.map(({ text, remedy }) => el("li", "sentence", text, advice(remedy))));
}

function showShards(cluster) {
  const { summary, tiles } = shardMap(cluster, byId("only-problems").checked);
  fill("shard-summary", summary);
  fill("shards", tiles);
}

function show(cluster) {
  const jobs = judgeJobs(cluster);
  const failovers = failoverEvents(cluster);
  main.hidden = !cluster.cluster_id;
  main.classList.remove("stale");
  showVerdict(verdict(cluster, jobs));
  fill("identity", joined(cluster.cluster_id && `Cluster ${cluster.cluster_id}`, `seen from node ${cluster.node}`));
  fill("updated", `Updated ${clock(cluster.time_ms)}`);
  fill("jobs", jobsPanel(jobs, cluster));
  fill("nodes", nodesPanel(cluster));
  fill("failovers", failoversPanel(failovers, cluster));
  fill("moves", movesPanel(cluster));
  fill("namespaces", namespacesPanel(cluster));
  fill("tables", tablesPanel(cluster));
  showShards(cluster);
  charts.add(cluster, failovers);
}

function showStale(headline, advice) {
  charts.interrupt();
  main.classList.add("stale");
  const reasons = [advice, last && `the data below is stale: ${duration(Date.now() - last.receivedAt)} old`];
  showVerdict({ tone: "unknown", headline, reasons: reasons.filter(Boolean).map((text) => ({ text })) });
}

async function poll() {
  const node = last ? `Node ${last.cluster.node}` : "This node";
  // fetch refuses a URL with credentials, which a relative one would inherit from the page.
  const url = Object.assign(new URL("api/cluster", location.href), { username: "", password: "" });
  let cluster;
  try {
    const response = await fetch(url, { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    if ([401, 403].includes(response.status)) {
      return showStale(`${node} refuses the token`, "reload the page and enter a token with the role read");
    }
    if (!response.ok) return showStale(`${node} answers with HTTP ${response.status}`, "see the node's log");
    cluster = await response.json();
  } catch {
    return showStale(`${node} is not answering`, "the rest of the cluster may be fine: open another node's dashboard");
  }
  show(cluster);
  last = { cluster, receivedAt: Date.now() };
}

async function pollForever() {
  const started = performance.now();
  try {
    await poll();
  } catch (error) {
    console.error(error);
    showStale("The page cannot show this node's answer", "reload the page");
  }
  setTimeout(pollForever, Math.max(POLL_MS / 4, started + POLL_MS - performance.now()));
}

byId("only-problems").addEventListener("change", () => showShards(last.cluster));
pollForever();
