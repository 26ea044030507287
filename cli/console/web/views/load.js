// Shows where the load is: the heat map, a selection's hot keys and slow requests, and the callers.

import { clock, compact, duration, percent, rate } from "../format.js";
import { readCluster } from "../cluster.js";
import { columnsOf, decades } from "../heat.js";
import { noSamples, readHistory, spanChoice } from "../history.js";
import {
  answered,
  bar,
  card,
  disclosure,
  empty,
  nodeLink,
  note,
  shardLink,
  table,
} from "../parts.js";
import { on, read, state } from "../store.js";
import { exact } from "../text.js";
import { html } from "../vendor/lit-html/lit-html.js";
import { limits } from "./limits.js";
import { absent, slowRequests } from "./slow.js";

/** @import { History, Reads } from "../views.js" */

const HOT_KEYS_SHOWN = 20;
const SLOW_SHOWN = 5;

/** @type {[number, number] | undefined} */
let range;
/** @type {number | undefined} */
let shard;

export function load() {
  const zoomed =
    range &&
    html`<button @click=${on(() => (range = undefined))}>
      ${clock(range[0])} to ${clock(range[1])}: zoom out
    </button>`;
  const only =
    shard === undefined
      ? ""
      : html`<button @click=${on(() => (shard = undefined))}>Shard ${shard}: show all</button>`;
  const slow = answered(read("SlowRequestList", {}, 2000), (list) => {
    const items = list.items.filter(
      (it) =>
        (shard === undefined || it.shard === shard) &&
        (!range || (range[0] <= it.endedMs && it.endedMs <= range[1])),
    );
    return slowRequests({ ...list, items }, SLOW_SHOWN);
  });
  const tools = html`${only}${zoomed}${spanChoice()}`;
  const of = shard === undefined ? "" : ` of shard ${shard}`;
  return html`${card("Load around the ring", answered(readHistory(), heat), tools)}
  ${card(`Hot keys${of}`, answered(read("TopKeyList", {}, 2000), hotKeys))}
  ${card(`Slow requests${of}`, slow)}${limits()}`;
}

/** @param {History} history */
function heat(history) {
  if (!history.timesMs.length) return noSamples(history);
  const marks = Array.from(
    { length: decades(history) + 1 },
    (_, it) => html`<span>${compact(10 ** it)}</span>`,
  );
  const stacked = readCluster().data?.rings.length ? " The rings lie one below the other." : "";
  return html`<heat-map
      .input=${{ history, range, selected: shard, isUtc: state.isUtc }}
      role="img"
      aria-label="Keys per second by time and ring position. The table below has the figures."
      @zoom=${on((/** @type {CustomEvent} */ event) => (range = event.detail))}
      @pick=${on((/** @type {CustomEvent} */ event) => (shard = event.detail))}
    ></heat-map>
    <div class="spread muted">
      <span>Drag to zoom. Click a row to filter the lists below. Grey is unknown.${stacked}</span>
      <div class="scale">
        Keys/s, mean of ${duration(history.stepMs)}
        <div>${marks}</div>
      </div>
    </div>
    ${disclosure("heat", "Show as a table", () => busiest(history))}`;
}

/** @param {History} history */
function busiest(history) {
  const columns = columnsOf(history, range);
  /** @type {Map<number, { id: number, total: number, peak: number, peakMs: number }>} */
  const shards = new Map();
  for (const at of columns) {
    for (const [id, , , reads, writes] of history.heat[at]) {
      const row = shards.get(id) ?? { id, total: 0, peak: -1, peakMs: 0 };
      row.total += reads + writes;
      if (reads + writes > row.peak)
        Object.assign(row, { peak: reads + writes, peakMs: history.timesMs[at] });
      shards.set(id, row);
    }
  }
  const sampled = columns.filter((at) => history.cluster.nodesReporting[at]).length;
  return table(
    "Busiest shards",
    [
      [
        "Shard",
        (it) =>
          html`<button
            class="small"
            aria-pressed=${it.id === shard}
            @click=${on(() => (shard = it.id))}
          >
            ${it.id}
          </button>`,
      ],
      ["Mean keys/s", (it) => rate(it.total / sampled), "number"],
      ["Peak keys/s", (it) => rate(it.peak), "number"],
      ["At", (it) => clock(it.peakMs), "number"],
    ],
    [...shards.values()].sort((a, b) => b.peak - a.peak),
    (it) => it.id,
  );
}

/** @param {Reads["TopKeyList"]} list */
function hotKeys(list) {
  const items = list.items.filter((it) => shard === undefined || it.shard === shard);
  if (!items.length) return html`${empty("No key stands out now.")}${absent(list)}`;
  const hidden = html`<span class="muted">You may not scan this key.</span>`;
  return html`${table(
    "Hot keys",
    [
      [
        "Key",
        (it) => (it.key ? html`${exact(it.key, 200)}${it.truncated ? "…" : ""}` : hidden),
        "whole",
      ],
      ["Keyspace", (it) => it.keyspace],
      [
        "Shard",
        (it) => html`${shardLink(it.shard)} <span class="muted">on</span> ${nodeLink(it.node)}`,
      ],
      [
        "Share of its replica",
        (it) => html`<div class="paired">${bar(it.share)}<span>${percent(it.share)}</span></div>`,
      ],
      ["Reads/s", (it) => rate(it.readsPerSecond), "number"],
      ["Writes/s", (it) => rate(it.writesPerSecond), "number"],
    ],
    items,
    undefined,
    HOT_KEYS_SHOWN,
  )}${note("These are estimates from a sample of the last 4 to 8 s.")}${absent(list)}`;
}
