// Shows cluster operations and jobs, the balancer, and on request the plan of a rebalance.

import "../ring.js";

import { join, readCluster, ringsOf } from "../cluster.js";
import { about } from "../diagnosis.js";
import { ago, bytes, count, duration, percent, plural, sentence } from "../format.js";
import {
  answered,
  badge,
  bar,
  card,
  coracle,
  disclosure,
  empty,
  facts,
  nodeLink,
  runbookBadge,
  shardLink,
  table,
} from "../parts.js";
import { on, ONCE, read, refresh } from "../store.js";
import { message, visible } from "../text.js";
import { html } from "../vendor/lit-html/lit-html.js";

/** @import { Cluster } from "../cluster.js" */
/** @import { Tone } from "../parts.js" */
/** @import { Balancer, Operation, OperationState, Plan } from "../views.js" */

/** @type {Record<OperationState, Tone>} */
const TONES = {
  unknown: "quiet",
  pending: "quiet",
  running: "busy",
  paused: "warning",
  done: "good",
  cancelled: "quiet",
  failed: "critical",
};

/**
 * The rings of a plan, as they were when it arrived.
 * @type {{ plan?: Plan, rings?: Cluster[], stressed?: Set<number> } | undefined}
 */
let preview;

export function operations() {
  const list = read("OperationList");
  const ask = on(() => ((preview = {}), refresh("RebalancePlan")));
  const tools = html`<button class="primary small" @click=${ask}>Preview rebalance</button>`;
  const running = answered(list, ({ items }) => {
    const open = items.filter((it) => it.endedMs == null);
    if (!open.length)
      return empty("No operation is running. This one evens out the replicas:", "rebalance apply");
    return open.map(operation);
  });
  const ended = list.data?.items.some((it) => it.endedMs != null);
  return html`${card("In progress", running)}
  ${card(
    "Balancer",
    answered(read("RebalanceStatus", {}, 3000), (it) => balancer(it.balancer)),
    tools,
  )}
  ${preview ? card("Rebalance plan", answered(read("RebalancePlan", {}, ONCE), plan)) : ""}
  ${
    ended
      ? card(
          "Finished",
          answered(list, (it) => finished(it.items)),
        )
      : ""
  }`;
}

/** @param {Operation} it */
function subject({ node, split, merge, job }) {
  if (split) {
    const child = split.child ? html`, with the new shard ${shardLink(split.child)}` : "";
    return html`shard ${shardLink(split.shard)}${child}`;
  }
  if (merge) return html`shards ${shardLink(merge.left)} and ${shardLink(merge.right)}`;
  return job ? visible(job.url) : node ? nodeLink(node) : "";
}

/**
 * Returns the share that is done, and the same in words.
 * @param {Operation} it @returns {[number | null, string]}
 */
export function progress({ job, split, merge, movesDone, movesAll, bytesDone, bytesAll }) {
  if (job) {
    const parts = `${count(job.partsDone)} of ${plural(job.partsAll, "part")}`;
    return [
      job.partsDone / job.partsAll,
      `${parts} · ${plural(job.recordsDone, "record")} · ${bytes(job.storedBytes)}`,
    ];
  }
  const step = (split ?? merge)?.step;
  if (step) return [null, `Step: ${step}`];
  const moves = `${count(movesDone)} of ${plural(movesAll, "move")}`;
  return [
    bytesAll ? bytesDone / bytesAll : movesDone / movesAll,
    `${moves} · ${bytes(bytesDone)} of ${bytes(bytesAll)}`,
  ];
}

/** @param {Operation} it */
const stateOf = (it) =>
  badge(TONES[it.state], it.cancelling && it.endedMs == null ? "Cancelling" : sentence(it.state));

/** @param {Operation} it */
function operation(it) {
  const [share, words] = progress(it);
  const moves = () =>
    table(
      "Moves",
      [
        ["Shard", (move) => shardLink(move.shard)],
        ["Move", (move) => html`${nodeLink(move.fromNode)} → ${nodeLink(move.toNode)}`],
        ["State", (move) => badge(TONES[move.state], sentence(move.state))],
        ["Note", (move) => message(move.message)],
        ["Size", (move) => bytes(move.bytes), "number"],
      ],
      it.moves,
    );
  return html`<article class="entry">
    <header>
      <h3>${sentence(it.kind)} ${subject(it)}</h3>
      ${stateOf(it)} ${about(`operation ${it.id}`, /^operation_/).map(runbookBadge)}
      <span class="muted end">Operation ${it.id} · began ${ago(it.beganMs)}</span>
    </header>
    ${bar(share)}
    <p class="spread muted">
      <span>${words}</span
      ><span>${it.estimateMs == null ? "" : `about ${duration(it.estimateMs)} left`}</span>
    </p>
    ${it.message ? html`<p>${message(sentence(it.message))}</p>` : ""}
    ${it.moves.length ? disclosure(`moves ${it.id}`, plural(it.moves.length, "move"), moves) : ""}
  </article>`;
}

/** @param {Operation[]} all */
function finished(all) {
  return table(
    "Finished operations",
    [
      [
        "Operation",
        (it) =>
          html`<p><span class="muted">${it.id}</span> ${sentence(it.kind)} ${subject(it)}</p>`,
      ],
      ["State", stateOf],
      ["Result", (it) => message(it.message || progress(it)[1])],
      ["Took", (it) => duration((it.endedMs ?? 0) - it.beganMs), "number"],
      ["Ended", (it) => ago(it.endedMs), "number"],
    ],
    all.filter((it) => it.endedMs != null),
    (it) => it.id,
  );
}

/** @param {Balancer} it */
function balancer(it) {
  const tone = it.state === "stalled" ? "warning" : it.state === "ready" ? "good" : "quiet";
  return html`${facts([
    ["State", badge(tone, sentence(it.state))],
    ["Automatic", it.automatic ? "On" : "Off"],
    ["Moves at a time", count(it.movesAtATime)],
    ["Repairs after", duration(it.downAfterMs)],
    ["Fills disks to", percent(it.diskFillMax)],
    ["Splits at", it.splitBytes ? bytes(it.splitBytes) : "Never"],
  ])}${it.reasons.map((reason) => html`<p>${message(sentence(reason))}</p>`)}`;
}

/** Returns the cluster as the plan would leave it. @param {Cluster} cluster @param {Plan} plan */
function after({ nodes, shards }, { moves, transfers }) {
  const byId = new Map(shards.map((it) => [it.id, { ...it }]));
  for (const { shard: id, fromNode, toNode } of moves) {
    const shard = byId.get(id);
    if (!shard) continue;
    const role = shard.learners.some((it) => it === fromNode) ? "learners" : "voters";
    shard[role] = [...shard[role].filter((it) => it !== fromNode), ...(toNode ? [toNode] : [])];
    if (shard.leader === fromNode) shard.leader = toNode ?? shard.voters[0];
  }
  for (const { shard, toNode } of transfers)
    Object.assign(byId.get(shard) ?? {}, { leader: toNode });
  return join(nodes, [...byId.values()]);
}

/** @param {Plan} plan */
function save(plan) {
  const href = URL.createObjectURL(new Blob([JSON.stringify(plan)], { type: "application/json" }));
  Object.assign(document.createElement("a"), { href, download: "plan.json" }).click();
  URL.revokeObjectURL(href);
}

/**
 * `rebalance apply` refuses the plan of an earlier shard map. Leaders change without a new map.
 * @param {Plan} plan @param {Cluster} [cluster]
 */
function isOutdated({ epoch, moves, transfers }, cluster) {
  const leaders = new Map(cluster?.shards.map((it) => [it.id, it.leader]));
  const isMade = !moves.length && transfers.every((it) => leaders.get(it.shard) === it.toNode);
  return isMade || (read("ClusterStatus", {}, 2000).data?.mapEpoch ?? 0) > epoch;
}

/** @param {Plan} plan */
function plan(plan) {
  const stalled = plan.stalled.map(
    (it) => html`<p>${badge("warning", "Stalled")} ${message(it)}</p>`,
  );
  if (!plan.moves.length && !plan.transfers.length)
    return html`${stalled}${empty("A rebalance would move nothing.")}`;
  const cluster = readCluster().data;
  if (isOutdated(plan, cluster))
    return empty("The cluster has changed since this plan. Preview it again.");
  if (cluster && preview?.plan !== plan) {
    const stressed = new Set([...plan.moves, ...plan.transfers].map((it) => it.shard));
    preview = { plan, rings: [cluster, after(cluster, plan)], stressed };
  }
  const [now, planned] = preview?.rings?.map(ringsOf) ?? [];
  const changed = now?.flatMap(([name, part], at) =>
    !name || part.arcs.some((it) => preview?.stressed?.has(it.id)) ? [now[at], planned[at]] : [],
  );
  const rings = changed?.map(
    ([name, part], index) =>
      html`<div class="ring">
        <shard-ring
          .input=${{ cluster: part, isStill: true, stressed: preview?.stressed }}
          role="img"
          aria-label="The ring${name && ` ${name}`} ${index % 2 ? "after" : "before"} the plan"
        ></shard-ring>
        <div class="centre"><strong>${index % 2 ? "After" : "Before"}</strong>${name}</div>
      </div>`,
  );
  /** @param {"replicas" | "leaders" | "bytes"} name @param {(value: number) => string} write */
  const paired = (name, write) => {
    const peak = Math.max(
      1,
      ...plan.nodes.flatMap((it) => [it[`${name}Before`], it[`${name}After`]]),
    );
    return (/** @type {Plan["nodes"][number]} */ it) => {
      const [was, will] = [it[`${name}Before`], it[`${name}After`]];
      return html`<div class="paired">
        <div>${bar(was / peak, "quiet")}${bar(will / peak)}</div>
        <span>${write(was)} → ${write(will)}</span>
      </div>`;
    };
  };
  return html`${facts([
      ["Moves", count(plan.moves.length)],
      ["Leader transfers", count(plan.transfers.length)],
      ["To copy", bytes(plan.bytes)],
      plan.moves.length > 0 && ["Takes about", duration(plan.estimateMs)],
    ])}${stalled}
    <div class="rings">${rings}</div>
    ${table(
      "Nodes before and after",
      [
        ["Node", (it) => nodeLink(it.node)],
        ["Replicas", paired("replicas", count)],
        ["Leaders", paired("leaders", count)],
        ["Data", paired("bytes", bytes)],
      ],
      plan.nodes,
    )}
    <div class="tools">
      <button @click=${() => save(plan)}>Save plan.json</button
      >${coracle("rebalance apply plan.json")}
    </div>`;
}
