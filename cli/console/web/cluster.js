// Joins the lists of nodes and shards, and judges the state of each.

import { ofNode, readDiagnosis, toneOf, troubles } from "./diagnosis.js";
import { most, plural, sentence } from "./format.js";
import { fresh, read } from "./store.js";

/** @import { Tone } from "./parts.js" */
/** @import { Finding, Lag, Node, Shard } from "./views.js" */
/** @typedef {Shard & { from: number, to: number, tone: Tone, word: string }} Arc */
/**
 * @typedef {object} Cluster
 * @property {Node[]} nodes Those that have not left.
 * @property {Set<number>} silent Those that do not answer the console, or their peers.
 * @property {Arc[]} shards With the meta group.
 * @property {Arc[]} arcs Without it, in the order of their starts.
 * @property {[name: string, part: Cluster][]} rings Each ring with its nodes, if there are several.
 */

/** The state of a shard that one of these problems concerns. @type {Record<string, string>} */
const UNAVAILABLE = {
  quorum_lost: "No quorum",
  no_leader: "No leader",
  writes_refused: "No writes",
};

/** @type {{ sources: unknown[], cluster?: Cluster }} */
let latest = { sources: [] };

/** Returns the cluster, which stays the same object until its lists or findings change. */
export function readCluster() {
  const [nodes, shards] = [read("NodeList"), read("ShardList")];
  const sources = [nodes.data, shards.data, readDiagnosis().data];
  if (sources.some((it, index) => it !== latest.sources[index])) {
    const cluster = nodes.data && shards.data && join(nodes.data.items, shards.data.items);
    latest = { sources, cluster };
  }
  return { ...(nodes.failure ? nodes : shards), data: latest.cluster };
}

/** @param {Node[]} all @param {Shard[]} list @returns {Cluster} */
export function join(all, list) {
  const nodes = all.filter((it) => it.state !== "gone" && it.state !== "decommissioned");
  const found = troubles();
  const down = new Set(all.filter((it) => !it.answers).map((it) => it.id));
  const unheard = found.filter((it) => it.problem === "node_down");
  const silent = new Set([...down, ...unheard.map((it) => Number(it.subject.slice(1)))]);
  // A later entry replaces an earlier one.
  const worst = new Map(
    [...found, ...found.filter((it) => UNAVAILABLE[it.problem])].flatMap((finding) =>
      finding.shards.map((id) => [id, finding]),
    ),
  );
  const shards = list.map((shard) => {
    const [from, to] = [shard.start, shard.end].map((it) => parseInt(it, 16) / 2 ** 64);
    return { ...shard, from, to: to || 1, ...judge(shard, down, worst.get(shard.id)) };
  });
  const arcs = shards.filter((it) => it.id !== 0).sort((a, b) => a.from - b.from);
  const names = [...new Set(list.flatMap((it) => it.ring ?? []))];
  /** @param {string} name @returns {[string, Cluster]} */
  const part = (name) => {
    const own = arcs.filter((it) => it.ring === name);
    const hosts = new Set(own.flatMap((it) => [...it.voters, ...it.learners, ...it.joining]));
    const regions = new Set(all.filter((it) => hosts.has(it.id)).map((it) => it.region));
    const near = nodes.filter((it) => regions.has(it.region));
    return [name, { nodes: near, silent, shards: own, arcs: own, rings: [] }];
  };
  return { nodes, silent, shards, arcs, rings: names.map(part) };
}

/**
 * Returns what one picture each shows. The only ring has no name.
 * @param {Cluster} cluster @returns {Cluster["rings"]}
 */
export const ringsOf = (cluster) => (cluster.rings.length ? cluster.rings : [["", cluster]]);

/**
 * @param {Shard} shard @param {Set<number>} down @param {Finding} [finding]
 * @returns {{ tone: Tone, word: string }}
 */
function judge(shard, down, finding) {
  const live = Math.min(shard.live, shard.voters.filter((it) => !down.has(it)).length);
  // A leader may stay in office without a quorum, but it serves nothing.
  if (live * 2 <= shard.voters.length) return { tone: "critical", word: "No quorum" };
  if (shard.leader == null) return { tone: "critical", word: "No leader" };
  if (finding && UNAVAILABLE[finding.problem]) {
    return { tone: "critical", word: UNAVAILABLE[finding.problem] };
  }
  if (live < shard.voters.length) {
    return { tone: "warning", word: `${live} of ${shard.voters.length} live` };
  }
  if (finding) return { tone: "warning", word: "Degraded" };
  if (shard.joining.length || shard.leaving.length) return { tone: "busy", word: "Moving" };
  return { tone: "good", word: "Healthy" };
}

/** Without a leader, a shard's figures are unknown. @param {Shard} shard @param {number} figure */
export const ifLed = (shard, figure) => (shard.leader == null ? null : figure);

/** @param {Shard} shard */
export const loadOf = (shard) => ifLed(shard, shard.readsPerSecond + shard.writesPerSecond);

/** Returns the lag of each replica, by shard. */
export function readLags() {
  return new Map(fresh(read("LagList"))?.items.map((it) => [it.shard, it.replicas]));
}

/** A shard's lag is that of its last replica, so it is known only if all are. @param {Lag[]} all */
export function shardLagMs(all = []) {
  return all.some((it) => it.ms == null) ? null : most(all.map((it) => it.ms));
}

/** @param {Node[]} nodes */
export function answering(nodes) {
  return `${nodes.filter((it) => it.answers).length} of ${plural(nodes.length, "node")}`;
}

/** @param {Node} node @returns {[Tone, string]} */
export function nodeState(node) {
  const heard = read("Console").data?.nodes.find((it) => it.id === node.id);
  // Red is for what is unavailable, and one node's shards go on without it.
  if (!node.answers) return ["warning", heard?.state === "refused" ? "Refused" : "Down"];
  const absence = ofNode(node.id).find((it) => ["node_down", "isolated"].includes(it.problem));
  if (absence) return [toneOf(absence), "Cut off"];
  return node.state === "active" ? ["good", "Up"] : ["busy", sentence(node.state)];
}

/** Returns what else is wrong with a node that answers. @param {Node} node */
export function nodeTroubles({ id, answers }) {
  return answers ? ofNode(id).filter((it) => it.problem !== "node_down") : [];
}

/**
 * Groups items by a name, in the order of the names.
 * @template T @param {T[]} items @param {(item: T) => string} name @returns {[string, T[]][]}
 */
export function groups(items, name) {
  /** @type {Map<string, T[]>} */
  const found = new Map();
  for (const item of items) found.set(name(item), [...(found.get(name(item)) ?? []), item]);
  return [...found].sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true }));
}
