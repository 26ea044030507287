// The demo's buttons, which break nodes, and its ledger of acknowledged and lost writes.

import { CallError, post } from "../api.js";
import { readCluster } from "../cluster.js";
import { count, plural, sentence } from "../format.js";
import { answered, badge, bar, card, nodeLink, shardLink } from "../parts.js";
import { read, redraw, refresh } from "../store.js";
import { html } from "../vendor/lit-html/lit-html.js";

/** @import { Actions, Demo } from "../views.js" */

/** The demo refuses a tenth node. */
const NODES_MAX = 9;
/** A full bar stands for this, or for the longest wait. */
const SCALE_MS_MIN = 1000;
const HINT = "The load records each acknowledged write, and after a fault it reads them back.";

/** The buttons whose command is running. @type {Set<string>} */
const busy = new Set();
let complaint = "";
let isFailingOver = false;

/** While the bars grow, the state is read often enough to see that. */
function readDemo() {
  const answer = read("Demo", {}, isFailingOver ? 100 : 500);
  isFailingOver = answer.data?.fault?.shards.some((it) => it.resumedMs == null) ?? false;
  return answer;
}

/** The centre of the ring. */
export function ledger() {
  const { acknowledged, lost } = readDemo().data ?? {};
  return html`<b>${count(acknowledged)}</b
    ><span>writes acknowledged</span> ${badge(lost ? "critical" : "good", `${count(lost)} lost`)}`;
}

export function demo() {
  return card("Break it", answered(readDemo(), controls));
}

/**
 * A button that is off keeps the focus, which the attribute `disabled` would take from it.
 * @param {string} name @param {keyof Actions} route
 * @param {{ node?: number, isOff?: boolean, kind?: string }} options
 */
function button(name, route, { node, isOff = false, kind = "" } = {}) {
  const id = `${route} ${node}`;
  /** @param {MouseEvent} event */
  const act = async ({ detail: clicks }) => {
    // A command can end between the clicks of a double click.
    if (isOff || busy.has(id) || clicks > 1) return;
    busy.add(id);
    complaint = "";
    redraw();
    await post(route, { node }).catch((error) => (complaint = CallError.of(error).message));
    busy.delete(id);
    refresh("Demo");
  };
  return html`<button
    class=${kind}
    aria-disabled=${isOff || busy.has(id)}
    aria-label=${node ? `${name} n${node}` : name}
    @click=${act}
  >
    ${name}
  </button>`;
}

/** @param {Demo} demo */
function controls({ nodes, hotKey, fault, lost }) {
  const rows = nodes.map(({ id: node, zone, state }) => {
    const isOff = state !== "running";
    return html`<li>
      <span><strong>${nodeLink(node)}</strong> <span class="muted">zone ${zone}</span></span>
      ${badge(isOff ? "warning" : "good", sentence(state))}
      <span class="buttons">
        ${button("Kill", "demo/kill", { node, isOff, kind: "small" })}
        ${button("Pause", "demo/pause", { node, isOff, kind: "small" })}
        ${button("Isolate", "demo/isolate", { node, isOff, kind: "small" })}
        ${button("Restore", "demo/restore", { node, isOff: !isOff, kind: "small restore" })}
      </span>
    </li>`;
  });
  const hasFault = nodes.some((it) => it.state !== "running");
  return html`<div class="buttons main">
      ${button("Kill the busiest leader", "demo/kill", { isOff: hasFault, kind: "primary" })}
      ${button("Add a node", "demo/add", { isOff: nodes.length >= NODES_MAX })}
      ${button(hotKey ? "Cool the hot key" : "Make a key hot", "demo/hot")}
    </div>
    <p role="alert" class="complaint">${complaint && badge("warning", sentence(complaint))}</p>
    <ul class="victims">
      ${rows}
    </ul>
    ${fault ? failover(fault, lost) : html`<p class="note">${HINT}</p>`}`;
}

/** @param {number} ms */
const seconds = (ms) => `${(ms / 1000).toFixed(ms < 100 ? 2 : 1)} s`;

/** @param {NonNullable<Demo["fault"]>} fault @param {number} lost */
function failover({ kind, node, agoMs, shards, keysReadBack, keysLeft }, lost) {
  const waits = shards.map((it) => it.resumedMs ?? agoMs);
  const longest = Math.max(0, ...waits);
  const bars = shards.map(({ shard, resumedMs }, index) => {
    const tone = resumedMs == null ? "warning" : "";
    return html`<li>
      ${shardLink(shard, "Shard ")}${bar(waits[index] / Math.max(SCALE_MS_MIN, longest), tone)}
      <span>${seconds(waits[index])}${resumedMs == null ? "…" : ""}</span>
    </li>`;
  });
  const waiting = shards.filter((it) => it.resumedMs == null).length;
  const resumed = shards.length ? `Writes resumed after ${seconds(longest)}.` : "It led no shard.";
  const losses = plural(lost, "acknowledged write");
  const checked = `${plural(keysReadBack, "key")} read back, ${losses} lost.`;
  // An earlier fault may have stopped shards that this node did not lead.
  const stopped = readCluster().data?.arcs.filter((it) => it.tone === "critical").length;
  let verdict = `${resumed} ${keysLeft ? "Reading the keys back…" : checked}`;
  if (waiting) verdict = `Waiting for a write on ${plural(waiting, "shard")}…`;
  if (stopped) verdict = `Writes have stopped on ${plural(stopped, "shard")}.`;
  const progress =
    keysLeft && !waiting ? bar(keysReadBack / (keysReadBack + keysLeft), "quiet") : "";
  return html`<div class="failover">
    <h3>
      n${node} was ${kind}${shards.length ? ". Time until the next acknowledged write:" : "."}
    </h3>
    <ul>
      ${bars}
    </ul>
    <p role="status" class="verdict ${lost || stopped ? "critical" : ""}">${verdict}</p>
    ${progress}
  </div>`;
}
