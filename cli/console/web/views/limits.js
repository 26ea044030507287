// Shows the rate limits and quotas, and whose requests the nodes refuse. A refusal is no error and
// no problem of the cluster, so nothing else shows it.

import { bytes, count, duration, rate, sum } from "../format.js";
import { answered, badge, card, coracle, empty, some, table } from "../parts.js";
import { fresh, read } from "../store.js";
import { message, visible } from "../text.js";
import { html } from "../vendor/lit-html/lit-html.js";

/** @import { Caller, Limit, Reads } from "../views.js" */

/** The usage comes from all nodes, and a limit seldom changes. */
const EVERY_MS = 5000;

/** The last two readings, the latest first. @type {{ usage: Reads["Usage"], atMs: number }[]} */
let readings = [];

function readUsage() {
  const answer = read("Usage", {}, EVERY_MS);
  if (answer.data && answer.data !== readings[0]?.usage) {
    readings = [{ usage: answer.data, atMs: answer.atMs }, ...readings.slice(0, 1)];
  }
  return answer;
}

/** Is unknown unless two recent readings cover the same nodes. @param {Caller} caller */
function refusedPerSecond({ principal, refused }) {
  const [now, before] = readings;
  if (!before || now.atMs - before.atMs > 3 * EVERY_MS) return null;
  if (now.usage.unreportedNodes.join() !== before.usage.unreportedNodes.join()) return null;
  const added = refused - (before.usage.items.find((it) => it.principal === principal)?.refused ?? 0);
  // A restarted node counts from zero.
  return added < 0 ? null : (added * 1000) / (now.atMs - before.atMs);
}

/** Links to the callers while the nodes refuse requests. */
export function refusals() {
  const all = sum(fresh(readUsage())?.items.map(refusedPerSecond) ?? []);
  return all ? html`<a href="#/load">${badge("warning", `${rate(all)} refused/s`)}</a>` : "";
}

const readLimits = () => read("LimitList", {}, EVERY_MS);

/** Says whom the nodes refuse now, and which limits there are, since no finding does. */
export function refusedNow() {
  const refused = fresh(readUsage())?.items.filter(refusedPerSecond) ?? [];
  if (!refused.length) return "";
  const names = some(refused, (it) => html`<strong>${visible(it.principal)}</strong>`, 3);
  return card(
    "Refused requests",
    html`<p>The nodes refuse requests from ${names} that exceed a limit or lack a grant.</p>
      ${answered(readLimits(), (list) => (list.items.length ? rules(list) : coracle("access ls")))}`,
    refusals(),
  );
}

export function limits() {
  return html`${card("Callers", answered(readUsage(), callers))}
  ${card("Limits", answered(readLimits(), rules))}`;
}

/** @param {Reads["Usage"]} usage */
function callers({ items, unreportedNodes }) {
  if (!items.length) return empty("No request has arrived yet.");
  /** @param {Caller} it */
  const now = (it) => {
    const refused = refusedPerSecond(it);
    return refused ? badge("warning", rate(refused)) : rate(refused);
  };
  const lacking = some(unreportedNodes, (id) => `n${id}`);
  return html`${table(
      "Callers",
      [
        ["Principal", (it) => visible(it.principal), "whole"],
        ["Operations", (it) => count(it.operations), "number"],
        ["Bytes", (it) => bytes(it.bytes), "number"],
        ["Refused", (it) => count(it.refused), "number"],
        ["Refused/s", now, "number"],
        ["Last seen", (it) => `${duration(it.idleMs)} ago`, "number"],
      ],
      items,
    )}
    <p class="note">
      Each node counts from its start, and refused/s covers ${duration(EVERY_MS)}. A node refuses a
      request that exceeds a limit or lacks a grant.
      ${unreportedNodes.length ? html`Without ${lacking}.` : ""}
    </p>`;
}

/** @param {Reads["LimitList"]} list */
function rules({ items }) {
  if (!items.length) return empty("No rate limit or quota is set.", "limit set NAME --ops 1000");
  /** @param {Limit} it */
  const stored = ({ storedBytes, quotaBytes }) => {
    if (quotaBytes == null) return "any";
    const text = `${bytes(storedBytes)} of ${bytes(quotaBytes)}`;
    return (storedBytes ?? 0) > quotaBytes ? badge("warning", text) : text;
  };
  const all = table(
    "Limits",
    [
      ["Name", (it) => html`<strong>${visible(it.name)}</strong>`],
      ["Principal", (it) => visible(it.principal ?? "all"), "whole"],
      ["Keyspace", (it) => (it.keyspace === "*" ? "all" : visible(it.keyspace))],
      ["Operations/s", ({ operationsPerSecond: it }) => (it ? count(it) : "any"), "number"],
      ["Bytes/s", ({ bytesPerSecond: it }) => (it ? bytes(it) : "any"), "number"],
      ["Stored on one replica", stored, "number"],
    ],
    items,
  );
  const next = "To change one, use coracle limit set; to remove one, coracle limit rm.";
  return html`${all}
    <p class="note">${message(next)}</p>`;
}
