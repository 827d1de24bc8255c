// The shard map: one tile per Raft group, with its replicas by node.

import { count, el, groupName, joined, plural } from "./format.js";
import { votes } from "./health.js";

const LAGGING_ENTRIES = 1000;
const LARGE_TILES_MAX = 32;

const brief = new Intl.NumberFormat("en", { notation: "compact" });

function replicaClass(replica, group) {
  if (votes(replica)) return replica.node === group.leader ? "leader" : "follower";
  return ["learner", "starting"].includes(replica.role) ? "joining" : "lost";
}

function tile({ group, problem, lag, tone }, isLarge) {
  const rows = group.shard !== null && group.replicas.some(votes) && plural(group.rows, "row");
  const details = [
    joined(groupName(group.shard), rows, problem?.text),
    ...group.replicas.map(({ node, role, lag }) => `node ${node}: ${role}${lag ? `, lag ${count(lag)}` : ""}`),
  ];
  const name = group.shard === null ? "meta" : `${isLarge ? "shard " : ""}${group.shard}`;
  return el(
    "div",
    { class: `tile ${tone} ${group.shard === null ? "wide" : ""}`, title: details.join("\n") },
    el("div", "", el("span", tone && "mark", name), lag > 0 && el("span", "lag", `−${brief.format(lag)}`)),
    el("div", "", group.replicas.map((replica) => el("b", `replica ${replicaClass(replica, group)}`, replica.node))),
  );
}

export function shardMap(cluster, onlyProblems) {
  const groups = [cluster.meta, ...cluster.shards].filter(Boolean).map((group) => {
    const { problem } = group;
    const lag = Math.max(0, ...group.replicas.map((replica) => replica.lag ?? 0));
    const tone = problem?.verdict === "unavailable" ? "bad" : problem || lag >= LAGGING_ENTRIES ? "warn" : "";
    return { group, problem, lag, tone };
  });
  const shown = groups.filter(({ tone }) => tone || !onlyProblems);
  const isLarge = cluster.shards.length <= LARGE_TILES_MAX;
  const shards = groups.filter(({ group }) => group.shard !== null);
  const tally = (label, select) => {
    const found = shards.filter(select).length;
    return found > 0 && `${count(found)} ${label}`;
  };
  return {
    summary: joined(
      plural(shards.length, "shard"),
      tally("unavailable", ({ problem }) => problem?.verdict === "unavailable"),
      tally("under-replicated", ({ problem }) => problem?.verdict === "degraded"),
      tally("lagging", ({ lag }) => lag >= LAGGING_ENTRIES),
    ),
    tiles:
      shown.length > 0
        ? el("div", isLarge ? "tiles large" : "tiles", shown.map((group) => tile(group, isLarge)))
        : el("p", "muted", "None."),
  };
}
