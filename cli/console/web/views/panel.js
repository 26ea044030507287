// Shows the selected node, shard or runbook beside the view.

import { current, link } from "../address.js";
import { charts } from "../chart.js";
import { ifLed, nodeState, nodeTroubles, readCluster, readLags, shardLagMs } from "../cluster.js";
import {
  bytes,
  cores,
  count,
  duration,
  micros,
  percent,
  rate,
  sentence,
  title,
  UNKNOWN,
} from "../format.js";
import { readHistory } from "../history.js";
import {
  answered,
  badge,
  command,
  coracle,
  disclosure,
  empty,
  facts,
  nodeLink,
  note,
  shardLink,
  standing,
  table,
  withFlags,
} from "../parts.js";
import { isOld, ONCE, read } from "../store.js";
import { message, visible } from "../text.js";
import { html } from "../vendor/lit-html/lit-html.js";
import { trafficChoices, trafficLines } from "./overview.js";
import { LAG_MEANING } from "./shards.js";

/** @import { Line } from "../chart.js" */
/** @import { Tone } from "../parts.js" */
/** @import { Lag, NodeStatus, Reads, Replica } from "../views.js" */

/** @type {Line[]} */
const RESOURCES = [
  ["Peak CPU", "cpuMillicores", cores],
  ["Peak memory", "memoryBytes", bytes],
];

/** @type {Record<Replica["state"], Tone>} */
const TONES = {
  leader: "good",
  following: "good",
  joining: "busy",
  missing: "warning",
  damaged: "critical",
  down: "warning",
};

/** Returns the panel, or nothing without a selection. */
export function panel() {
  const { node, shard, runbook } = current();
  const [name, state, content] =
    (node !== undefined && ofNode(node)) ||
    (shard !== undefined && ofShard(shard)) ||
    (runbook && ofRunbook(runbook)) ||
    [];
  if (!name) return "";
  return html`<aside aria-labelledby="selected">
    <header>
      <h2 id="selected" aria-live="polite">${name}</h2>
      ${state}
      <a class="button small" href=${link({})} aria-keyshortcuts="Escape">Close</a>
    </header>
    ${content}
  </aside>`;
}

/** @param {string} problem */
function ofRunbook(problem) {
  const runbook = read("Runbook", { explain: problem }, ONCE);
  return [title(problem), "", answered(runbook, (it) => prose(it.text))];
}

/**
 * Reflows the paragraphs and lists of a runbook, which is Markdown for a terminal.
 * @param {string} text
 */
function prose(text) {
  const inline = (/** @type {string} */ words) =>
    words
      .replace(/\[([^\]]+)\]\([^)]*\)/g, "$1")
      .split(/(`[^`]+`|\*\*[^*]+\*\*)/)
      .map((part, index) => {
        if (index % 2 === 0) return part;
        return part[0] === "`"
          ? html`<code>${part.slice(1, -1)}</code>`
          : html`<strong>${part.slice(2, -2)}</strong>`;
      });
  const blocks = text.split(/^ *```.*\n?/m).flatMap((part, index) => {
    if (index % 2) return [command(part.trim().split(/\n */).map(withFlags).join("\n"))];
    return part
      .split(/\n\n+|\n(?= *(?:\d+\.|-) )/)
      .filter((it) => it.trim() && !it.startsWith("#"))
      .map((it) =>
        it.startsWith("|")
          ? html`<pre>${it}</pre>`
          : html`<p>${inline(it.replace(/^ *- /, "• "))}</p>`,
      );
  });
  return html`<div class="prose">${blocks}</div>`;
}

/** @param {number} id */
function ofNode(id) {
  const nodes = readCluster().data?.nodes;
  const node = nodes?.find((it) => it.id === id);
  if (nodes && !node) return [`Node n${id}`, "", empty("The cluster has no such node.")];
  const past = answered(readHistory(), (history) => {
    const series = history.nodes.find((it) => it.id === id);
    if (series && (series.state === "up" || series.nodesReporting.some(Boolean)))
      return charts("node", history, series, [...trafficLines(), ...RESOURCES]);
    return empty("A node's history is in its memory, and this one does not answer.");
  });
  const status = read("NodeStatus", { node: id });
  const content = html`${facts([
      ["Address", node?.address ?? UNKNOWN],
      ["Zone", visible([node?.region, node?.zone].filter(Boolean).join(" / ") || UNKNOWN)],
      ["Version", node?.version || UNKNOWN],
      ["Weight", node?.weight ?? UNKNOWN],
      ["Storage key", node?.answers ? (node.storageKeyId ?? "none") : UNKNOWN],
    ])}
    ${answered(status, vitals)}
    <h3>History</h3>
    <div class="tools">${trafficChoices()}</div>
    ${past} ${status.data && !isOld(status) ? relations(status.data) : ""}`;
  return [`Node n${id}`, node ? standing(nodeState(node), nodeTroubles(node)) : "", content];
}

/** @param {NodeStatus} status */
function vitals({ uptimeMs, logBytes, diskFreeBytes, diskTotalBytes, vitals, problems, warnings }) {
  const troubles = [...problems, ...warnings].map(
    (it) =>
      html`<p>
        <a href=${link({ runbook: it.name })}>${badge("warning", title(it.name))}</a>
        <br />${message(sentence(it.detail))}
      </p>`,
  );
  return html`${facts([
    ["Up for", duration(uptimeMs)],
    ["Disk free", `${bytes(diskFreeBytes)} of ${bytes(diskTotalBytes)}`],
    ["Raft log", bytes(logBytes)],
    ["Log sync p99, last 30 s", micros(vitals?.syncP99Us || null)],
    ["Locked entities", count(vitals?.lockedEntities)],
  ])}${troubles}`;
}

/** @param {NodeStatus} status */
function relations({ peers, groups }) {
  const replicas = () =>
    table(
      "Replicas",
      [
        ["Shard", (it) => shardLink(it.shard)],
        ["Role", (it) => sentence(it.role)],
        ["Size", (it) => bytes(it.stateBytes), "number"],
        ["Applied index", (it) => count(it.appliedIndex), "number"],
      ],
      groups,
      (it) => it.shard,
    );
  const others = () =>
    table(
      "Peers",
      [
        ["Peer", (it) => nodeLink(it.node)],
        ["Link", (it) => (it.connected ? badge("good", "Connected") : badge("warning", "None"))],
        ["Round trip", (it) => micros(it.roundTripUs || null), "number"],
        [
          "Last heard",
          (it) => (it.silentMs == null ? "never" : `${duration(it.silentMs)} ago`),
          "number",
        ],
      ],
      peers,
      (it) => it.node,
    );
  const contacts = () => html`${others()}${note("A round trip is the shortest of 10 to 20 s.")}`;
  return html`${disclosure("peers", html`<strong>Peers</strong> ${peers.length}`, contacts, true)}
  ${disclosure("replicas", html`<strong>Replicas</strong> ${groups.length}`, replicas, true)}`;
}

/** @param {number} id */
function ofShard(id) {
  const cluster = readCluster().data;
  const shard = cluster?.shards.find((it) => it.id === id);
  const lags = readLags().get(id);
  const figures =
    shard &&
    facts([
      ["Leader", nodeLink(shard.leader)],
      ["Term", count(shard.term || null)],
      id !== 0 && shard.ring !== undefined && ["Ring", shard.ring],
      id !== 0 && ["Starts at", html`<code>${shard.start}</code>`],
      id !== 0 && [
        "Share of the ring",
        shard.to - shard.from < 0.01 ? "under 1 %" : percent(shard.to - shard.from),
      ],
      ["Size", bytes(ifLed(shard, shard.stateBytes))],
      ["Applied index", count(ifLed(shard, shard.appliedIndex))],
      ["Keys read/s", rate(ifLed(shard, shard.readsPerSecond))],
      ["Keys written/s", rate(ifLed(shard, shard.writesPerSecond))],
      ["Lag", duration(shardLagMs(lags))],
    ]);
  const content = html`${figures}
    ${note("Size is that of one replica. Rates are means of about 30 s.")}
    <h3>Members</h3>
    ${answered(read("Shard", { shard: id }), (it) => members(it, lags, cluster?.silent))}
    ${note(LAG_MEANING)}
    <h3>In a terminal</h3>
    ${coracle(`shard show ${id}`)}`;
  return [id ? `Shard ${id}` : "Meta group", shard ? badge(shard.tone, shard.word) : "", content];
}

/** @param {Reads["Shard"]} shard @param {Lag[]} lags @param {Set<number>} [silent] */
function members({ replicas }, lags = [], silent) {
  const stateOf = (/** @type {Replica} */ { node, state }) =>
    TONES[state] === "good" && silent?.has(node)
      ? badge("warning", "Cut off")
      : badge(TONES[state], sentence(state));
  const lagOf = (/** @type {Replica} */ { replica }) => lags.find((it) => it.replica === replica);
  return table(
    "Members",
    [
      ["Node", (it) => html`${nodeLink(it.node)} <span class="muted">${it.role}</span>`],
      ["State", stateOf],
      ["Entries behind", (it) => count(lagOf(it)?.entries), "number"],
      ["Lag", (it) => duration(lagOf(it)?.ms), "number"],
    ],
    replicas,
    (it) => it.replica,
  );
}
