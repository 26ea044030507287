// Shows the nodes in a column for each zone: as cards, or as shaded tiles if there are many.

import { current, link } from "../address.js";
import { answering, groups, nodeState, nodeTroubles, readCluster } from "../cluster.js";
import { stateOf } from "../diagnosis.js";
import {
  bytes,
  compact,
  cores,
  count,
  duration,
  micros,
  most,
  percent,
  plural,
  rate,
  UNKNOWN,
} from "../format.js";
import { readLatest } from "../history.js";
import { answered, badge, bar, choice, facts, note } from "../parts.js";
import { fresh, read } from "../store.js";
import { visible } from "../text.js";
import { html, nothing } from "../vendor/lit-html/lit-html.js";

/** @import { Figure } from "../format.js" */
/** @import { Node, Series, TopNode } from "../views.js" */
/** @typedef {Node & { top?: TopNode, sampled: (field: keyof Series) => Figure }} Row */

const CARDS_MAX = 12;

/** @param {Figure} part @param {Figure} whole */
const share = (part, whole) => (part != null && whole ? part / whole : null);

/** @param {Row} node */
const cpuShare = ({ top }) => share(top?.cpuMillicores, top?.cpuLimitMillicores);

/** @param {Node} node */
const diskShare = ({ diskFreeBytes: free, diskTotalBytes: total }) =>
  free != null && total ? 1 - free / total : null;

/**
 * What can shade a tile.
 * @type {Record<string, [(node: Row) => Figure, (value: Figure) => string]>}
 */
const SHADES = {
  Requests: [(it) => it.sampled("requestsPerSecond"), (it) => `${compact(it)}/s`],
  "Write p99": [(it) => it.sampled("writeP99Us"), micros],
  Leaders: [(it) => it.leaders, count],
  CPU: [cpuShare, percent],
  "Disk used": [diskShare, percent],
};
let shade = "Requests";

export function nodes() {
  const figures = new Map(fresh(read("TopNodeList"))?.items.map((it) => [it.id, it]));
  const { period, figure } = readLatest();
  return answered(readCluster(), (cluster) => {
    /** @type {Row[]} */
    const rows = cluster.nodes.map((it) => ({
      ...it,
      top: figures.get(it.id),
      sampled: (field) => (it.answers ? figure(field, it.id) : null),
    }));
    const areTiles = rows.length > CARDS_MAX;
    const peak = most(rows.map(SHADES[shade][0]));
    const draw = (/** @type {Row} */ it) => (areTiles ? tile(it, peak) : nodeCard(it));
    const names = Object.fromEntries(Object.keys(SHADES).map((it) => [it, it]));
    const regions = groups(rows, (it) => it.region ?? "").map(([region, members]) => {
      const zones = groups(members, (it) => it.zone).map(
        ([zone, all]) =>
          html`<div class="zone">
            <h3>${zone ? html`Zone ${visible(zone)}` : "No zone"}</h3>
            <div class=${areTiles ? "tiles" : "stack"}>${all.map(draw)}</div>
          </div>`,
      );
      const up = answering(members);
      return html`<section class="region">
        <h2>
          ${region ? html`Region ${visible(region)}` : "All nodes"}
          <span class="muted">${up} answer</span>
        </h2>
        <div class="zones">${zones}</div>
      </section>`;
    });
    const tools = html`<div class="tools">
      <span class="muted">Shade by</span>${choice("Shade by", names, shade, (it) => (shade = it))}
    </div>`;
    const meaning = `Requests and latencies cover the ${period || "latest 10 s"}, and CPU the last
      30 s. Leaders are counted among a node's replicas of the
      ${plural(cluster.arcs.length, "shard")} and the meta group.`;
    return html`${areTiles ? tools : ""}${regions}${note(meaning)}`;
  });
}

/** @param {Row} node @param {Figure} peak */
function tile(node, peak) {
  const [figure, write] = SHADES[shade];
  const [tone, word] = nodeTroubles(node).map(stateOf)[0] ?? nodeState(node);
  const value = figure(node);
  const text = tone !== "good" ? word : value == null ? UNKNOWN : write(value);
  return html`<a
    class="tile ${tone}"
    href=${link({ node: node.id })}
    aria-current=${current().node === node.id || nothing}
    .style=${`--share:${Math.round((share(value, peak) ?? 0) ** 2 * 45)}%`}
  >
    <strong>n${node.id}</strong><span>${text}</span>
  </a>`;
}

/**
 * A bar beside the two figures that it compares.
 * @param {string} name @param {Figure} part @param {Figure} whole
 * @param {(value: Figure) => string} write
 */
function meter(name, part, whole, write) {
  const text = part != null && whole ? partOf(write(part), write(whole)) : write(part);
  return html`<span>${name}</span>${bar(share(part, whole))}<span>${text}</span>`;
}

/** Names a unit once if both figures have it. @param {string} part @param {string} whole */
function partOf(part, whole) {
  const [amount, unit] = part.split(" ");
  return `${whole.endsWith(` ${unit}`) ? amount : part} of ${whole}`;
}

/** @param {Row} node */
function nodeCard(node) {
  const [tone, word] = nodeState(node);
  const troubles = nodeTroubles(node).map(stateOf);
  const { top, sampled, storageKeyId: keyId } = node;
  const vitals = node.answers ? read("NodeStatus", { node: node.id }, 10_000).data?.vitals : null;
  const locked = vitals?.lockedEntities;
  const silentMs = read("Console").data?.nodes.find((it) => it.id === node.id)?.silentMs;
  const since = node.answers
    ? `up ${duration(node.uptimeMs)}`
    : silentMs != null && `last heard ${duration(silentMs)} ago`;
  const { diskFreeBytes: free, diskTotalBytes: total } = node;
  const meters = [
    meter("CPU", top?.cpuMillicores, top?.cpuLimitMillicores, cores),
    meter("Memory", top?.memoryBytes, vitals?.memoryLimitBytes, bytes),
    meter("Disk used", free != null && total ? total - free : null, total, bytes),
  ];
  return html`<a
    class="card node ${troubles[0]?.[0] ?? tone}"
    href=${link({ node: node.id })}
    aria-current=${current().node === node.id || nothing}
  >
    <div class="head"><strong>n${node.id}</strong>${badge(tone, word)}</div>
    <p class="muted">${[node.address, node.version, since].filter(Boolean).join(" · ")}</p>
    ${troubles.map((it) => badge(...it))}
    ${facts(
      [
        ["Leaders", node.answers ? `${count(node.leaders)} of ${count(node.replicas)}` : UNKNOWN],
        ["Requests/s", rate(sampled("requestsPerSecond"))],
        ["Read p99", micros(sampled("readP99Us"))],
        ["Write p99", micros(sampled("writeP99Us"))],
      ],
      "facts row",
    )}
    <div class="meters">${meters}</div>
    ${keyId ? html`<small class="muted">Encrypted with key ${keyId}</small>` : ""}
    ${locked ? html`<small class="muted">Locked entities: ${count(locked)}</small>` : ""}
  </a>`;
}
