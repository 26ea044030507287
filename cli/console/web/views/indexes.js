// Shows a keyspace's indexes, and how far each is filled.

import { about } from "../diagnosis.js";
import { count, plural } from "../format.js";
import { answered, card, note, some, standing, table } from "../parts.js";
import { read } from "../store.js";
import { visible } from "../text.js";
import { html } from "../vendor/lit-html/lit-html.js";

/** @import { Index, Keyspace, Reads } from "../views.js" */

/** While an index fills, the answer comes from all nodes. */
const EVERY_MS = 2000;

/** Draws nothing for a keyspace without an index. @param {Keyspace} [keyspace] */
export function indexes(keyspace) {
  if (!keyspace?.indexes) return "";
  const answer = read("IndexList", { keyspace: keyspace.name }, EVERY_MS);
  return card(
    "Indexes",
    answered(answer, (all) => list(keyspace, all)),
  );
}

/** @param {Keyspace} keyspace @param {Reads["IndexList"]} list */
function list(keyspace, { items }) {
  /** @param {Index} index */
  const state = ({ name, filled }) => {
    const stuck = about(`index ${name} of keyspace ${keyspace.name}`, /^index_stuck$/);
    const word = keyspace.state === "closed" ? "Waits for the opening" : "Filling";
    return filled ? standing(["good", "Filled"], []) : standing(["busy", word], stuck);
  };
  /** @param {Index} index */
  const progress = ({ filled, shards, shardsFilled, keysRead }) =>
    filled
      ? plural(shards, "shard")
      : `${count(shardsFilled)} of ${plural(shards, "shard")}, ${plural(keysRead, "key")} read`;
  const code = (/** @type {string} */ text) => html`<bdi class="exact">${visible(text)}</bdi>`;
  const rows = table(
    "Indexes",
    [
      ["Name", (it) => html`<strong>${visible(it.name)}</strong>`],
      ["Fields", (it) => some(it.fields, code)],
      ["Keys", (it) => (it.match ? code(it.match) : "all")],
      ["State", state],
      ["Filled on", progress],
    ],
    items,
    (it) => it.name,
  );
  const isFilled = items.every((it) => it.filled);
  return html`${rows}${isFilled ? "" : note("An index refuses queries until it is filled.")}`;
}
