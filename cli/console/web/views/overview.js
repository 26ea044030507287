// The first view: the main figures, the ring, findings, charts, regions and leader changes.

import "../ring.js";

import { current, link } from "../address.js";
import { charts } from "../chart.js";
import { groups, readCluster, ringsOf } from "../cluster.js";
import {
  bytes,
  clock,
  count,
  date,
  duration,
  micros,
  plural,
  rate,
  UNKNOWN,
} from "../format.js";
import { noSamples, readHistory, readLatest, spanChoice } from "../history.js";
import {
  answered,
  badge,
  card,
  choice,
  disclosure,
  empty,
  nodeLink,
  note,
  shardLink,
  some,
  table,
} from "../parts.js";
import { fresh, read, state } from "../store.js";
import { visible } from "../text.js";
import { html } from "../vendor/lit-html/lit-html.js";
import { demo, ledger } from "./demo.js";
import { findings } from "./findings.js";
import { refusals, refusedNow } from "./limits.js";

/** @import { Line } from "../chart.js" */
/** @import { Cluster } from "../cluster.js" */
/** @import { Column } from "../parts.js" */
/** @import { ClusterStatus, History, Region } from "../views.js" */

/** @type {Line[]} */
const RATES = [
  ["Requests/s", "requestsPerSecond", rate],
  ["Errors/s", "errorsPerSecond", rate],
];
/** @type {Record<typeof state.latency, Line[]>} */
const LATENCIES = {
  p99: [
    ["Read p99", "readP99Us", micros],
    ["Write p99", "writeP99Us", micros],
  ],
  median: [
    ["Read median", "readP50Us", micros],
    ["Write median", "writeP50Us", micros],
  ],
};
/** Leader changes are noticed in rounds of 5 seconds, so those of one fault lie this close. */
const BURST_MS = 6000;
const BURSTS_SHOWN = 4;
const NO_NODE = "no node";

export function overview() {
  const [cluster, status] = [readCluster(), read("ClusterStatus", {}, 2000)];
  const isDemo = read("Console").data?.demo;
  const history = readHistory();
  const traffic = answered(history, (it) =>
    charts("traffic", it, state.lines === "cluster" ? it.cluster : undefined, trafficLines()),
  );
  const lines = { cluster: "Cluster", nodes: "Each node" };
  const tools = html`${choice("Lines", lines, state.lines, (it) => (state.lines = it))}
  ${trafficChoices()}`;
  const inRegions = status.data?.regions?.length
    ? card(
        "Regions",
        answered(status, (it) => regions(it.regions ?? [])),
      )
    : "";
  // This is the order on a phone. On a wider screen, views.css puts the charts first.
  return html`${figures(fresh(cluster), fresh(status))}
    <div class="overview">
      <div class="stack">${isDemo ? demo() : ""}${findings()}${refusedNow()}</div>
      ${card("Traffic", traffic, tools)}
      ${card(
        cluster.data?.rings.length ? "Rings" : "Ring",
        answered(cluster, (it) => rings(it, isDemo)),
        html`<a href=${link({}, "shards")}>As a table</a>`,
      )}
      ${card("Leader changes", answered(history, leaderChanges))}
    </div>
    ${inRegions}`;
}

export const trafficLines = () => [...RATES, ...LATENCIES[state.latency]];

export function trafficChoices() {
  const latencies = { p99: "p99", median: "Median" };
  return html`${choice("Latency", latencies, state.latency, (it) => (state.latency = it))}
  ${spanChoice()}`;
}

/** @param {Cluster} [cluster] @param {ClusterStatus} [status] */
function figures(cluster, status) {
  const { period, figure } = readLatest();
  const down = cluster?.arcs.filter((it) => it.tone === "critical").length;
  const hurt = cluster?.arcs.filter((it) => it.tone === "warning").length;
  let shardNote = /** @type {unknown} */ (cluster && "all are available");
  if (hurt) shardNote = badge("warning", `${count(hurt)} degraded`);
  if (down) shardNote = badge("critical", `${count(down)} unavailable`);
  const silent = cluster?.nodes.filter((it) => !it.answers) ?? [];
  /** @type {[string, string, unknown][]} */
  const tiles = [
    ["Requests/s", rate(figure("requestsPerSecond")), html`${period} ${refusals()}`],
    ["Read p99", micros(figure("readP99Us")), period],
    ["Write p99", micros(figure("writeP99Us")), period],
    ["Shards", count(cluster?.arcs.length), shardNote],
    [
      "Data on all replicas",
      bytes(cluster?.arcs.some((it) => it.leader == null) ? null : status?.stateBytes),
      silent.length
        ? html`without ${some(silent, (it) => `n${it.id}`, 2)}`
        : status && plural(status.keyspaces, "keyspace"),
    ],
    status?.role === "standby"
      ? ["Standby", duration(fresh(read("Standby", {}, 2000))?.behindMs), "behind its primary"]
      : [
          "Can lose",
          survives(status),
          status?.role ? badge("busy", "Retired") : "and keep serving",
        ],
  ];
  const drawn = tiles.map(
    ([name, text, below]) =>
      html`<div>
        <dt>${name}</dt>
        <dd>
          <b class=${text === NO_NODE ? "warning" : ""}>${text}</b><small>${below}</small>
        </dd>
      </div>`,
  );
  return html`<dl class="figures">${drawn}</dl>`;
}

/** @param {ClusterStatus} [status] */
function survives(status) {
  if (!status) return UNKNOWN;
  if (status.survives === "region") return "a region";
  if (status.zoneToLose) return "a zone";
  return status.nodesToLose ? plural(status.nodesToLose, "node") : NO_NODE;
}

/** @param {Cluster} cluster @param {boolean} [isDemo] */
function rings(cluster, isDemo) {
  // The demo's load runs on the last ring.
  const all = ringsOf(cluster).map(([name, part], index, { length }) =>
    ring(name, part, isDemo && index === length - 1),
  );
  return html`${cluster.rings.length ? html`<div class="rings">${all}</div>` : all}
    <div class="legend">
      <span class="key leader">Leader</span><span class="key follower">Follower</span>
      <span class="key learner">Learner</span><span class="key silent">Node down</span>
      <span class="key down">Unavailable</span>
    </div>`;
}

/** @param {string} name @param {Cluster} cluster @param {boolean} [hasLedger] */
function ring(name, cluster, hasLedger) {
  const up = cluster.arcs.filter((it) => it.tone !== "critical").length;
  const input = { cluster, selected: current().shard, isStill: state.isFrozen };
  const label = `${count(up)} of ${plural(cluster.arcs.length, "shard")} are available`;
  const centre = html`<b>${count(up)}</b
    ><span>of ${plural(cluster.arcs.length, "shard")}<br />are available</span>`;
  const picture = html`<div class="ring">
    <shard-ring
      .input=${input}
      tabindex="0"
      role="application"
      aria-label="The ring${name && ` ${name}`}: ${label}. The arrow keys select a shard."
    ></shard-ring>
    <div class="centre">${hasLedger ? ledger() : centre}</div>
  </div>`;
  return name ? html`<div><strong>${name}</strong>${picture}</div>` : picture;
}

/** @param {Region[]} all */
function regions(all) {
  /** @param {Region} from @param {Region} to */
  const trip = (from, to) => {
    const found = from.links.find((it) => it.to === to.name);
    const sent = found?.bytesPerSecond == null ? "" : ` · ${bytes(found.bytesPerSecond)}/s`;
    return html`${duration(found?.roundTripMs)}<span class="muted">${sent}</span>`;
  };
  /** @param {Region} it */
  const up = ({ nodes, nodesUp }) =>
    badge(
      nodesUp === nodes ? "good" : nodesUp ? "warning" : "critical",
      `${nodesUp} of ${nodes} up`,
    );
  /** @type {Column<Region>[]} */
  const columns = [
    [
      "Region",
      (it) =>
        html`<strong>${visible(it.name)}</strong>
          ${it.home ? html`<span class="tag">home</span>` : ""}`,
    ],
    ["Nodes", up],
    ["Voters per shard", (it) => count(it.voters), "number"],
    ["Read replicas per shard", (it) => count(it.readReplicas), "number"],
    ["Leaders", (it) => count(it.leaders), "number"],
    ...all.map(
      (to) =>
        /** @type {Column<Region>} */ ([
          `Round trip to ${to.name}`,
          (it) => trip(it, to),
          "number",
        ]),
    ),
  ];
  return html`${table("Regions", columns, all)}
  ${note("A round trip is the shortest of 10 to 20 s. The bytes sent there are a mean of 5 s.")}`;
}

/**
 * A timeline in which the changes away from one node, at about one time, are one entry.
 * @param {History} history
 */
function leaderChanges(history) {
  /** @type {History["leaderChanges"][]} */
  const bursts = [];
  for (const change of history.leaderChanges) {
    const burst = bursts.findLast(([it]) => it.previous === change.previous);
    if (burst && burst[0].noticedMs - change.noticedMs < BURST_MS) burst.push(change);
    else bursts.push([change]);
  }
  if (!bursts.length)
    return history.timesMs.length ? empty("No leader has changed.") : noSamples(history);
  const entries = bursts.map((burst) => {
    const [{ noticedMs, previous }] = burst;
    const heirs = groups(burst, (it) => String(it.leader)).map(([id]) => Number(id));
    const shards = [...new Set(burst.map((it) => it.shard))].sort((a, b) => a - b);
    const isRecent = Date.now() - noticedMs < 86_400_000;
    const what =
      heirs.length === 1 && heirs[0] === previous
        ? html`${nodeLink(previous)} was elected again`
        : html`${some(heirs, nodeLink, 4)} took
          over${previous ? html` from ${nodeLink(previous)}` : ""}`;
    return html`<li>
      <time title=${date(noticedMs)}
        >${isRecent ? clock(noticedMs) : date(noticedMs).slice(5, 10)}</time
      >
      <p>
        <span>${what}</span>
        <span class="muted"
          >${shards.length > 1 ? "Shards" : "Shard"} ${some(shards, (it) => shardLink(it))}</span
        >
      </p>
    </li>`;
  });
  const more = entries.length - BURSTS_SHOWN;
  const earlier = () =>
    html`<ol class="timeline">
      ${entries.slice(BURSTS_SHOWN)}
    </ol>`;
  return html`<ol class="timeline">
      ${entries.slice(0, BURSTS_SHOWN)}
    </ol>
    ${more > 0 ? disclosure("changes", `${more} earlier`, earlier) : ""}`;
}
