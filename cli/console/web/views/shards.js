// Shows the shards in a sortable table, of which only the visible rows exist.

import { current } from "../address.js";
import { ifLed, loadOf, readCluster, readLags, shardLagMs } from "../cluster.js";
import { SEVERITY } from "../diagnosis.js";
import { bytes, duration, plural, rate, UNKNOWN } from "../format.js";
import { answered, badge, card, nodeLink, note, shardLink } from "../parts.js";
import { on } from "../store.js";
import { repeat } from "../vendor/lit-html/directives/repeat.js";
import { html, nothing } from "../vendor/lit-html/lit-html.js";

/** @import { Arc, Cluster } from "../cluster.js" */
/** @import { Figure } from "../format.js" */
/** @typedef {Arc & { lagMs: Figure }} Row */

/** The height of a row in views.css. */
const ROW_PX = 36;
/** Rows beyond each edge, so that scrolling and the Tab key find them there. */
const ROWS_SPARE = 8;
const CHIPS_MAX = 7;
export const LAG_MEANING =
  "Lag is the age of the oldest entry that a replica lacks. It is known once the leader hears it.";

/** @param {Figure} figure */
const largestFirst = (figure) => (figure == null ? Infinity : -figure);

/**
 * A heading, a cell, its rank in the first order, and its class.
 * @type {[string, (shard: Row, silent: Set<number>) => unknown, (shard: Row) => number, string][]}
 */
const COLUMNS = [
  ["Shard", (it) => shardLink(it.id), (it) => it.id, "id"],
  ["State", (it) => badge(it.tone, it.word), (it) => SEVERITY[it.tone], "state"],
  ["Arc", arc, (it) => it.from, "minor arc-column"],
  ["Leader", (it) => nodeLink(it.leader), (it) => it.leader ?? 0, "id"],
  ["Replicas", replicas, (it) => -it.voters.length, "lesser replicas"],
  [
    "Size",
    (it) => bytes(ifLed(it, it.stateBytes)),
    (it) => largestFirst(ifLed(it, it.stateBytes)),
    "number lesser",
  ],
  ["Keys/s", (it) => rate(loadOf(it)), (it) => largestFirst(loadOf(it)), "number lesser"],
  ["Lag", (it) => duration(it.lagMs), (it) => largestFirst(it.lagMs), "number minor"],
];

/**
 * The last column, if there are several rings.
 * @param {Cluster} cluster @returns {typeof COLUMNS}
 */
function ringColumn({ rings }) {
  const rank = (/** @type {Row} */ shard) =>
    rings.findIndex(([name]) => name === shard.ring) + shard.from;
  return rings.length ? [["Ring", (it) => it.ring, rank, "state lesser"]] : [];
}

const sort = { column: 1, direction: 1 };
/** The order lasts until the user sorts, or the set of shards or their health changes. */
let order = { basis: "", ids: /** @type {number[]} */ ([]) };

/** @param {Arc} shard */
function arc({ id, from, to, start }) {
  if (id === 0) return UNKNOWN;
  return html`<span class="arc"
      ><i .style=${`left:${from * 100}%;width:${(to - from) * 100}%`}></i
    ></span>
    <code>${start.slice(0, 4)}</code>`;
}

/** @param {Arc} shard @param {Set<number>} silent */
function replicas({ voters, learners, joining, leader }, silent) {
  const all = [...new Set([...voters, ...joining, ...learners])];
  const chips = all.slice(0, CHIPS_MAX).map((node) => {
    let kind = voters.includes(node) ? "follower" : "learner";
    if (node === leader) kind = "leader";
    if (silent.has(node)) kind = "silent";
    const word = kind === "silent" ? "node down" : kind;
    return html`<span class="chip ${kind}" title=${word}>n${node}</span>`;
  });
  return html`${chips}${all.length > CHIPS_MAX ? `+${all.length - CHIPS_MAX}` : ""}`;
}

/** @param {Row[]} shards @param {typeof COLUMNS} columns */
function ordered(shards, columns) {
  const health = sort.column === 1 ? shards.map((it) => SEVERITY[it.tone]) : [];
  const basis = [sort.column, sort.direction, shards.map((it) => it.id), health].join();
  if (basis !== order.basis) {
    const rank = (columns[sort.column] ?? columns[0])[2];
    const sorted = shards.toSorted((a, b) => sort.direction * (rank(a) - rank(b)) || a.id - b.id);
    order = { basis, ids: sorted.map((it) => it.id) };
  }
  return order.ids;
}

/** @param {(typeof COLUMNS)[number]} column @param {number} index */
function heading([name, , , kind], index) {
  const isSorted = index === sort.column;
  const choose = on(() =>
    Object.assign(sort, { column: index, direction: isSorted ? -sort.direction : 1 }),
  );
  const ascends = sort.direction > 0 !== kind.includes("number");
  return html`<th
    class=${kind}
    aria-sort=${isSorted ? (ascends ? "ascending" : "descending") : nothing}
  >
    <button @click=${choose}>${name}</button>
  </th>`;
}

/** @param {Cluster} cluster */
function list(cluster) {
  const lags = readLags();
  const rows = cluster.shards.map((it) => ({ ...it, lagMs: shardLagMs(lags.get(it.id)) }));
  const columns = [...COLUMNS, ...ringColumn(cluster)];
  const ids = ordered(rows, columns);
  const byId = new Map(rows.map((it) => [it.id, it]));
  const scrolled = document.querySelector(".shards")?.scrollTop ?? 0;
  const first = Math.max(0, Math.floor(scrolled / ROW_PX) - ROWS_SPARE);
  const shown = ids.slice(first, first + Math.ceil(innerHeight / ROW_PX) + 2 * ROWS_SPARE);
  const selected = current().shard;
  const below = ids.length - first - shown.length;
  /** @param {Row} shard */
  const cells = (shard) =>
    columns.map(([, draw, , kind]) => html`<td class=${kind}>${draw(shard, cluster.silent)}</td>`);
  /** @param {number} id @param {number} index */
  const row = (id, index) =>
    html`<tr aria-rowindex=${first + index + 2} aria-current=${id === selected || nothing}>
      ${cells(/** @type {Row} */ (byId.get(id)))}
    </tr>`;
  const spacer = (/** @type {number} */ rows) =>
    html`<tr class="spacer" aria-hidden="true" .style=${`height:${rows * ROW_PX}px`}></tr>`;
  return html`<div class="table shards" @scroll=${on(() => {})}>
    <table aria-label="Shards" aria-rowcount=${ids.length + 1}>
      <thead>
        <tr aria-rowindex="1">
          ${columns.map(heading)}
        </tr>
      </thead>
      <tbody>
        ${spacer(first)}${repeat(shown, (id) => id, row)}${spacer(below)}
      </tbody>
    </table>
  </div>`;
}

export function shards() {
  const cluster = readCluster();
  const arcs = cluster.data?.arcs;
  const legend = html`<div class="legend lesser">
    <span class="key leader">Leader</span><span class="key follower">Follower</span>
    <span class="key learner">Learner</span><span class="key silent">Node down</span>
  </div>`;
  const meaning = html`<span class="lesser">
      Keys/s is a mean of about 30 s. Size is that of one replica.
    </span>
    <span class="minor">${LAG_MEANING}</span>`;
  const heading = arcs ? `${plural(arcs.length, "shard")} and the meta group` : "Shards";
  return card(heading, html`${note(meaning)}${answered(cluster, list)}`, legend);
}
